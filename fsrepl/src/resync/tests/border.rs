//! What is excluded gets a name that is not, and the other way round.

use super::act::{create, find, link, mkdir, put, remove, rename, set_flags, write, xattr};
use super::pair::Pair;
use crate::limits::CROSSING_BYTES;
use crate::op::kind;
use crate::resync::Plan;

/// In sync, where temporary files and what is in `cache` stay on their node.
fn mirror(prepare: impl FnOnce(&Pair)) -> Pair {
    let mut pair = Pair::excluding(1024, &["/**/*.tmp", "/cache/**"]);
    prepare(&pair);
    pair.session(Plan::everything(), &|| (), None).unwrap();
    pair
}

/// All of it went as operations of the mirror.
fn is_equal(pair: &Pair, what: &str) {
    assert!(!pair.was_let_go(), "{what}: left to a resync");
    pair.part();
    pair.must_be_equal(what);
}

/// The secondary was let go, and the next resync brings what is marked.
fn is_equal_after_resync(pair: &mut Pair, what: &str) {
    assert!(pair.was_let_go(), "{what}: no resync");
    let plan = pair.plan();
    assert!(!plan.dirty.is_everything(), "{what}");
    pair.session(plan, &|| (), None).unwrap();
    pair.part();
    pair.must_be_equal(what);
}

/// Refused with EXDEV, which no program expects within a directory.
#[test]
fn a_file_saved_under_an_excluded_name_takes_its_place() {
    let pair = mirror(|pair| put(&pair.here, "x", b"old").unwrap());
    let v = &pair.here;
    put(v, "x.tmp", &vec![7; 3 << 20]).unwrap();
    xattr(v, "x.tmp", "user.one", Some(b"value")).unwrap();
    set_flags(v, "x.tmp", 0x40).unwrap();
    rename(v, "x.tmp", "x", 0).unwrap();
    write(v, "x", 5, b"and then").unwrap();
    // Where nothing had the name; and what is no file.
    put(v, "new.tmp", b"new").unwrap();
    rename(v, "new.tmp", "new", libc::RENAME_NOREPLACE).unwrap();
    super::act::make(v, "link.tmp", libc::S_IFLNK | 0o777, Some("x")).unwrap();
    rename(v, "link.tmp", "link", 0).unwrap();
    is_equal(&pair, "saved");
}

#[test]
fn an_exchange_brings_one_and_takes_the_other() {
    let pair = mirror(|pair| put(&pair.here, "x", b"old").unwrap());
    let v = &pair.here;
    put(v, "x.tmp", b"new").unwrap();
    rename(v, "x.tmp", "x", libc::RENAME_EXCHANGE).unwrap();
    write(v, "x.tmp", 0, b"nobody hears of it").unwrap();
    rename(v, "x", "x.tmp", libc::RENAME_EXCHANGE).unwrap();
    write(v, "x", 0, b"here").unwrap();
    is_equal(&pair, "exchanged");
}

/// As a mail server delivers: written aside, linked, and the first name removed.
#[test]
fn another_name_brings_a_file_in_and_the_last_one_takes_it_out() {
    let pair = mirror(|_| ());
    let v = &pair.here;
    put(v, "mail.tmp", b"mail").unwrap();
    link(v, "mail.tmp", "mail").unwrap();
    remove(v, "mail.tmp").unwrap();
    write(v, "mail", 4, b" arrived").unwrap();
    link(v, "mail", "copy.tmp").unwrap();
    write(v, "copy.tmp", 0, b"MAIL").unwrap();
    remove(v, "mail").unwrap();
    write(v, "copy.tmp", 0, b"nobody hears of it").unwrap();
    link(v, "copy.tmp", "again").unwrap();
    rename(v, "copy.tmp", "third", 0).unwrap();
    write(v, "third", 0, b"both").unwrap();
    is_equal(&pair, "linked");
}

#[test]
fn what_is_renamed_to_an_excluded_name_is_gone_there() {
    let pair = mirror(|pair| {
        put(&pair.here, "x", b"old").unwrap();
        mkdir(&pair.here, "cache").unwrap();
    });
    rename(&pair.here, "x", "cache/x", 0).unwrap();
    write(&pair.here, "cache/x", 0, b"nobody hears of it").unwrap();
    is_equal(&pair, "left");
    assert!(!pair.root_there.join("x").exists() && !pair.root_there.join("cache/x").exists());
}

/// Its files never reached the other node, and both said that they were in sync.
#[test]
fn a_directory_that_gives_up_its_excluded_name_brings_what_is_in_it() {
    let mut pair = mirror(|pair| {
        let v = &pair.here;
        ["cache", "cache/deep"]
            .iter()
            .for_each(|dir| mkdir(v, dir).unwrap());
        put(v, "cache/deep/file", b"content").unwrap();
        put(v, "cache/large", &vec![7; 5 << 20]).unwrap();
    });
    let v = pair.here.clone();
    rename(&v, "cache", "data", 0).unwrap();
    write(&v, "data/deep/file", 0, b"CON").unwrap();
    create(&v, "data/deep/new").unwrap();
    is_equal_after_resync(&mut pair, "cache became data");
    assert!(pair.root_there.join("data/deep/new").exists());
    // And back: in a session, and then as a mirror.
    pair.session(pair.plan(), &|| (), None).unwrap();
    rename(&v, "data", "cache", 0).unwrap();
    write(&v, "cache/deep/file", 0, b"nobody hears of it").unwrap();
    is_equal_after_resync(&mut pair, "data became cache");
    // What the secondary has of it stays there as it is, and is no longer what counts.
    pair.session(pair.plan(), &|| (), None).unwrap();
    rename(&v, "cache", "data", 0).unwrap();
    is_equal_after_resync(&mut pair, "cache became data again");
}

/// On the secondary such a directory is not empty: that ended the session, and everything was compared.
#[test]
fn a_directory_with_leftovers_can_be_removed_and_replaced() {
    let mut pair = mirror(|pair| {
        ["data", "other", "new"]
            .iter()
            .for_each(|dir| mkdir(&pair.here, dir).unwrap());
        put(&pair.here, "data/file", b"content").unwrap();
    });
    std::fs::write(
        pair.root_there.join("other/mine.tmp"),
        "of the time when this node led",
    )
    .unwrap();
    std::fs::write(pair.root_there.join("new/mine.tmp"), "the same").unwrap();
    let v = pair.here.clone();
    remove(&v, "other").unwrap();
    mkdir(&v, "empty").unwrap();
    rename(&v, "empty", "new", 0).unwrap();
    rename(&v, "data", "cache", 0).unwrap();
    assert!(pair.was_let_go());
    pair.session(pair.plan(), &|| (), None).unwrap();
    remove(&v, "cache/file").unwrap();
    remove(&v, "cache").unwrap();
    is_equal(&pair, "removed");
}

#[test]
fn a_tree_that_was_excluded_itself_and_a_large_file_are_left_to_a_resync() {
    let mut pair = mirror(|_| ());
    let v = pair.here.clone();
    mkdir(&v, "tree.tmp").unwrap();
    put(&v, "tree.tmp/file", b"content").unwrap();
    rename(&v, "tree.tmp", "tree", 0).unwrap();
    is_equal_after_resync(&mut pair, "a tree");
    pair.session(pair.plan(), &|| (), None).unwrap();
    let large = create(&v, "large.tmp").unwrap();
    super::act::set(
        &v,
        "large.tmp",
        crate::apply::Wish {
            size: Some(CROSSING_BYTES + 1),
            ..super::act::NOTHING
        },
    )
    .unwrap();
    write(&v, "large.tmp", 9 << 20, b"content").unwrap();
    rename(&v, "large.tmp", "large", 0).unwrap();
    assert_eq!(find(&v, "large"), Ok(large));
    is_equal_after_resync(&mut pair, "a large file");
}

/// The resync has passed the directory, and takes the secondary for complete.
#[test]
fn a_file_saved_during_a_resync_is_not_forgotten() {
    let mut pair = mirror(|pair| {
        put(&pair.here, "x", b"old").unwrap();
        put(&pair.here, "y", b"other").unwrap();
        put(&pair.here, "x.tmp", &vec![7; 300_000]).unwrap();
    });
    pair.part();
    write(&pair.here, "y", 0, b"behind").unwrap();
    let v = pair.here.clone();
    let saved = std::cell::Cell::new(false);
    let between = || {
        if !saved.replace(true) {
            rename(&v, "x.tmp", "x", 0).unwrap();
        }
    };
    let figures = pair.session(pair.plan(), &between, None).unwrap();
    assert!(
        saved.get() && figures.kinds.contains_key(&kind::PLACE),
        "{figures:?}"
    );
    is_equal(&pair, "saved during a resync");
}
