//! The secondary's disk has no room for what the resync brings: the resync stops, both sides say why, the
//! application goes on, and it heals when there is room.

use crate::LIMIT;
use std::fs;
use std::path::Path;
use tests::engine::{PATIENCE, Said};
use tests::lab::scenario;
use tests::pair::Pair;

fn tells(said: &Said) -> bool {
    matches!(said, Said::State { reason, .. } if reason.contains("No space") || reason.contains("full") || reason.contains("space"))
}

/// The secondary's disk, to the last block.
fn fill(pair: &Pair, disk: &Path) {
    // Twice: what was only reserved comes back with the flush.
    for _ in 0..2 {
        tests::cluster::node::fill(&pair.b.view(disk));
        pair.b.run([Path::new("sync"), "-f".as_ref(), disk]);
    }
}

#[test]
fn resync_without_room() {
    scenario("resync-without-room", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let dir_a = a.dir.join("data");
        let dir_b = b.small_disk("disk", "ext4", 96).join("data");
        let mut pair = Pair::on(lab, a, b, dir_a, dir_b);
        pair.start();
        fs::write(pair.mounted().join("kept"), "in sync").expect("write");
        pair.lose_secondary();
        for n in 0..8 {
            fs::write(pair.mounted().join(format!("big{n}")), vec![n; 16 << 20])
                .expect("the primary has room");
        }
        let mark = pair.primary().mark();
        pair.secondary = Some(pair.receive().spawn());
        pair.secondary().wait_ready();
        pair.primary()
            .wait_since(mark, "a word about the room", PATIENCE, tells);
        pair.secondary()
            .wait_since(0, "a word about the room", PATIENCE, tells);
        fs::write(pair.mounted().join("meanwhile"), "the application goes on").expect("write");

        // Nothing in between is taken for the whole: the replica does not lead.
        let said = pair.secondary().said_since(0);
        assert!(!said.iter().any(
            |said| matches!(said, Said::State { data, .. } if data == "uptodate")
                && said.is_state("SECOND")
        ));
        for n in 2..8 {
            fs::remove_file(pair.mounted().join(format!("big{n}"))).expect("remove");
        }
        pair.wait_in_sync();
        pair.finish();
    });
}

/// What filled the disk was set aside until all names were in place, and setting more aside took room: it never healed.
#[test]
fn what_is_gone_on_the_primary_makes_the_room() {
    scenario("resync-makes-room", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let (dir_a, disk) = (a.dir.join("data"), b.small_disk("disk", "ext4", 96));
        let mut pair = Pair::on(lab, a, b, dir_a, disk.join("data"));
        pair.start();
        let root = pair.mounted();
        ["many", "moved/below", "later"]
            .iter()
            .for_each(|dir| fs::create_dir_all(root.join(dir)).expect("create"));
        let many = || (0..3000).map(|number| root.join(format!("many/{number}")));
        many().for_each(|file| fs::write(file, "").expect("write"));
        fs::write(
            root.join("moved/below/file"),
            "set aside, removed for room, and needed after all",
        )
        .expect("write");
        let mark = pair.primary().mark();
        fs::write(root.join("big"), vec![7; 128 << 20]).expect("the primary has room");
        pair.primary()
            .wait_since(mark, "a word about the room", PATIENCE, tells);
        pair.secondary.take().expect("it runs").stop();
        many()
            .chain([root.join("big")])
            .for_each(|file| fs::remove_file(file).expect("remove"));
        fs::rename(root.join("moved"), root.join("later/moved")).expect("rename");
        fill(&pair, &disk);
        pair.secondary_returns();
        pair.finish();
    });
}

/// Every resync ended at the first directory that it had to make, and never came to what filled the disk.
#[test]
fn directories_are_to_be_made_before_the_surplus_is_met() {
    scenario("resync-room-later", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let (dir_a, disk) = (a.dir.join("data"), b.small_disk("disk", "ext4", 96));
        let mut pair = Pair::on(lab, a, b, dir_a, disk.join("data"));
        pair.start();
        let root = pair.mounted();
        fs::create_dir_all(root.join("far/below")).expect("create");
        fs::write(
            root.join("far/moved"),
            "taken for surplus, and needed after all",
        )
        .expect("write");
        let mark = pair.primary().mark();
        fs::write(root.join("far/below/big"), vec![7; 128 << 20]).expect("the primary has room");
        pair.primary()
            .wait_since(mark, "a word about the room", PATIENCE, tells);
        pair.secondary.take().expect("it runs").stop();
        fs::remove_file(root.join("far/below/big")).expect("remove");
        (0..600)
            .for_each(|number| fs::create_dir(root.join(format!("new{number}"))).expect("create"));
        fs::rename(root.join("far/moved"), root.join("new0/moved")).expect("rename");
        fill(&pair, &disk);
        pair.secondary_returns();
        pair.finish();
    });
}
