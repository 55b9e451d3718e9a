//! One thing each.

use super::act::{
    DEFAULT_ACL, NOTHING, acl, create, fallocate, find, link, make, mkdir, put, remove, rename,
    set, set_flags, write, xattr,
};
use super::pair::{Figures, Pair};
use crate::apply::Wish;
use crate::op::kind;
use crate::resync::Plan;
use crate::resync::source::ResyncError;
use std::cell::Cell;
use std::fs;
use std::os::unix::fs::MetadataExt;

const SLOTS: usize = 1024;

fn quiet(pair: &mut Pair, plan: Plan) -> Figures {
    let figures = pair.session(plan, &|| (), None).unwrap();
    assert_eq!(figures.mismatches, 0);
    pair.part();
    figures
}

/// Two equal replicas that have just lost each other.
fn apart(prepare: impl FnOnce(&Pair)) -> Pair {
    let mut pair = Pair::new(SLOTS);
    prepare(&pair);
    quiet(&mut pair, Plan::everything());
    pair.must_be_equal("after the first session");
    pair
}

/// Together again, by what is marked.
fn heal(pair: &mut Pair) -> Figures {
    let plan = pair.plan();
    assert!(!plan.dirty.is_everything());
    let figures = quiet(pair, plan);
    pair.must_be_equal("after the second session");
    figures
}

#[test]
fn what_is_renamed_moves_no_content_and_no_names() {
    let mut pair = apart(|pair| {
        let v = &pair.here;
        ["from", "to", "from/many", "a"]
            .iter()
            .for_each(|dir| mkdir(v, dir).unwrap());
        (0..600).for_each(|n| put(v, &format!("from/many/file {n}"), b"something").unwrap());
        put(v, "from/large", &vec![7; 20 << 20]).unwrap();
    });
    rename(&pair.here, "from/many", "to/many", 0).unwrap();
    rename(&pair.here, "from/large", "to/large", 0).unwrap();
    let figures = heal(&mut pair);
    assert!(figures.content == 0 && figures.sent < 4096, "{figures:?}");
}

/// Nothing is sent before the first question: there is no operation of this session that it could come after.
#[test]
fn a_session_that_names_no_directory_asks_at_once() {
    let mut pair = apart(|pair| put(&pair.here, "slot", b"before").unwrap());
    write(&pair.here, "slot", 0, b"behind").unwrap();
    let figures = heal(&mut pair);
    assert!(
        !figures.kinds.contains_key(&kind::SYNC_NAMES) && figures.questions > 0,
        "{figures:?}"
    );
}

#[test]
fn what_changed_in_place_travels_in_blocks() {
    let mut pair = apart(|pair| {
        put(&pair.here, "large", &vec![7; 24 << 20]).unwrap();
        put(&pair.here, "other", &vec![8; 1 << 20]).unwrap();
    });
    for at in [0, 100_000, 9 << 20, (9 << 20) + 70_000, (24 << 20) - 3] {
        write(&pair.here, "large", at, b"new").unwrap();
    }
    let figures = heal(&mut pair);
    assert_eq!(figures.content, 5 * 4096, "{figures:?}");
    // And at the end, where the file grew.
    write(&pair.here, "large", 24 << 20, &[9; 5000]).unwrap();
    let figures = heal(&mut pair);
    assert_eq!(figures.content, 5000, "{figures:?}");
}

#[test]
fn it_costs_what_changed() {
    let figures = [100, 2000].map(|files| {
        let mut pair = apart(|pair| {
            (0..files / 50).for_each(|dir| mkdir(&pair.here, &format!("dir {dir}")).unwrap());
            (0..files).for_each(|n| {
                put(&pair.here, &format!("dir {}/file {n}", n / 50), &[1; 3000]).unwrap()
            });
        });
        write(&pair.here, "dir 1/file 60", 100, b"new").unwrap();
        put(&pair.here, "dir 0/born", b"new").unwrap();
        heal(&mut pair)
    });
    assert_eq!(figures[0].kinds, figures[1].kinds);
    assert_eq!(figures[0].questions, figures[1].questions);
    // Larger ids are a few bytes longer.
    assert!(
        figures[0].sent.abs_diff(figures[1].sent) < 64,
        "{figures:?}"
    );
}

#[test]
fn names_that_swap_and_go_in_circles() {
    let mut pair = apart(|pair| {
        let v = &pair.here;
        for dir in ["a", "b", "c", "a/in a", "b/in b", "c/in c"] {
            mkdir(v, dir).unwrap();
        }
        put(v, "a/one", b"one").unwrap();
        put(v, "a/two", b"two").unwrap();
        put(v, "becomes a directory", b"").unwrap();
        mkdir(v, "becomes a file").unwrap();
        put(v, "becomes a file/gone", b"").unwrap();
        put(v, "shared", b"shared").unwrap();
        link(v, "shared", "a/shared").unwrap();
    });
    let v = pair.here.clone();
    rename(&v, "a/one", "a/two", libc::RENAME_EXCHANGE).unwrap();
    // a → b → c → a, each below another one afterwards.
    rename(&v, "a", "x", 0).unwrap();
    rename(&v, "c", "a", 0).unwrap();
    rename(&v, "b", "c", 0).unwrap();
    rename(&v, "x", "c/in b/b", 0).unwrap();
    rename(&v, "a", "c/in b/b/in a/a", 0).unwrap();
    remove(&v, "becomes a directory").unwrap();
    mkdir(&v, "becomes a directory").unwrap();
    put(&v, "becomes a directory/new", b"new").unwrap();
    remove(&v, "becomes a file/gone").unwrap();
    remove(&v, "becomes a file").unwrap();
    make(&v, "becomes a file", libc::S_IFIFO | 0o600, None).unwrap();
    remove(&v, "shared").unwrap();
    link(&v, "c/in b/b/shared", "becomes a directory/shared").unwrap();
    link(&v, "becomes a directory/new", "new").unwrap();
    drop(v);
    let figures = heal(&mut pair);
    assert_eq!(figures.content, 3, "only what is new: {figures:?}");
}

#[test]
fn parent_and_child_change_places() {
    // Each directory has to leave the other before it can take it in.
    let mut pair = apart(|pair| {
        ["a", "a/b", "a/b/c"]
            .iter()
            .for_each(|dir| mkdir(&pair.here, dir).unwrap());
        put(&pair.here, "a/b/c/file", b"file").unwrap();
    });
    rename(&pair.here, "a/b/c", "c", 0).unwrap();
    rename(&pair.here, "a/b", "c/b", 0).unwrap();
    rename(&pair.here, "a", "c/b/a", 0).unwrap();
    assert_eq!(heal(&mut pair).content, 0);
}

#[test]
fn a_directory_moves_into_one_that_is_still_below_it_there() {
    // Y is known, and so is the root that X leaves; but the secondary does not know yet that Y has left X.
    let mut pair = apart(|pair| {
        ["first", "x", "x/y", "z"]
            .iter()
            .for_each(|dir| mkdir(&pair.here, dir).unwrap());
    });
    rename(&pair.here, "x/y", "z/y", 0).unwrap();
    create(&pair.here, "first/file").unwrap();
    let (plan, volume, moved) = (pair.plan(), pair.here.clone(), Cell::new(false));
    let between = || {
        if !moved.replace(true) {
            rename(&volume, "x", "z/y/x", 0).unwrap();
        }
    };
    let figures = pair.session(plan, &between, None).unwrap();
    pair.part();
    assert!(
        moved.get() && figures.mismatches == 0 && figures.kinds.contains_key(&kind::RENAME),
        "{figures:?}"
    );
    pair.must_be_equal("after the session");
}

/// A directory that the plan takes for known, and that is not there any more.
fn lost_there() -> Pair {
    let pair = apart(|pair| {
        ["known", "known/below", "known/below/deep"]
            .iter()
            .for_each(|dir| mkdir(&pair.here, dir).unwrap());
        for name in ["known/a", "known/below/b", "known/below/deep/c"] {
            put(&pair.here, name, &[3; 10_000]).unwrap();
        }
        put(&pair.here, "file", b"file").unwrap();
    });
    fs::remove_dir_all(pair.root_there.join("known")).unwrap();
    create(&pair.here, "new").unwrap();
    pair
}

#[test]
fn what_had_to_be_made_anew_is_sent_whole() {
    let mut pair = lost_there();
    let figures = heal(&mut pair);
    assert_eq!(figures.content, 30_000, "{figures:?}");
}

#[test]
fn operations_on_what_is_being_made_anew_end_no_session() {
    let mut pair = lost_there();
    let (plan, volume, step) = (pair.plan(), pair.here.clone(), Cell::new(0));
    let between = || {
        step.set(step.get() + 1);
        if step.get() == 1 {
            remove(&volume, "known/a").unwrap();
            rename(&volume, "known/below/b", "b", 0).unwrap();
            write(&volume, "known/below/deep/c", 5000, b"live").unwrap();
            xattr(&volume, "known/below", "user.one", Some(b"live")).unwrap();
            put(&volume, "known/below/new", b"live").unwrap();
            link(&volume, "known/below/deep/c", "known/c").unwrap();
        }
    };
    let figures = pair.session(plan, &between, None).unwrap();
    pair.part();
    assert!(step.get() > 0 && figures.mismatches > 0, "{figures:?}");
    pair.must_be_equal("after the session");
}

#[test]
fn what_was_made_anew_is_remembered_when_the_session_breaks_off() {
    for cut in 2..12 {
        let mut pair = lost_there();
        let plan = pair.plan();
        let outcome = pair.session(plan, &|| (), Some(cut));
        assert!(
            matches!(outcome, Err(ResyncError::Connection | ResyncError::Bulk(_))),
            "{cut}"
        );
        heal(&mut pair);
    }
}

#[test]
fn surplus_goes_and_what_the_other_side_lost_comes_back() {
    let mut pair = apart(|pair| {
        ["a", "b", "a/inner"]
            .iter()
            .for_each(|dir| mkdir(&pair.here, dir).unwrap());
        put(&pair.here, "a/file", &[1; 50_000]).unwrap();
        put(&pair.here, "a/inner/moved", &[2; 50_000]).unwrap();
        put(&pair.here, "b/removed", &[3; 50_000]).unwrap();
    });
    let there = pair.there.clone();
    mkdir(&there, "a/surplus").unwrap();
    put(&there, "a/surplus/file", b"surplus").unwrap();
    rename(&there, "a/inner/moved", "a/surplus/moved", 0).unwrap();
    rename(&there, "a/inner", "a/surplus/inner", 0).unwrap();
    remove(&there, "b/removed").unwrap();
    write(&there, "a/file", 20_000, b"surplus").unwrap();
    set(
        &there,
        "a/file",
        Wish {
            size: Some(30_000),
            ..NOTHING
        },
    )
    .unwrap();
    drop(there);
    pair.forget_there();
    let figures = heal(&mut pair);
    // A block of 4 KiB, the end of the file, and what was removed.
    assert_eq!(
        figures.content,
        4096 + (50_000 - 30_000 / 4096 * 4096) + 50_000,
        "{figures:?}"
    );
}

#[test]
fn a_change_without_a_mark_is_found_by_the_judge_and_by_a_full_compare() {
    let mut pair = apart(|pair| {
        put(&pair.here, "file", &[1; 10_000]).unwrap();
        put(&pair.here, "other", b"other").unwrap();
    });
    let path = pair.root_here.join("file");
    let before = fs::metadata(&path).unwrap().modified().unwrap();
    fs::write(&path, [2; 10_000]).unwrap();
    fs::File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .set_modified(before)
        .unwrap();
    create(&pair.here, "new").unwrap();
    let plan = pair.plan();
    quiet(&mut pair, plan);
    assert_eq!(pair.differences().len(), 1, "{:?}", pair.differences());
    // Size and time are equal: only who is asked to looks at the content.
    let mut plan = Plan::everything();
    plan.hash = false;
    assert_eq!(quiet(&mut pair, plan).content, 0);
    assert_eq!(pair.differences().len(), 1);
    assert_eq!(quiet(&mut pair, Plan::everything()).content, 10_000);
    pair.must_be_equal("after everything was compared");
}

#[test]
fn holes_stay_holes() {
    let sparse = 64 << 20;
    let mut pair = apart(|pair| {
        create(&pair.here, "sparse").unwrap();
        set(
            &pair.here,
            "sparse",
            Wish {
                size: Some(sparse),
                ..NOTHING
            },
        )
        .unwrap();
        write(&pair.here, "sparse", 30 << 20, &[1; 100_000]).unwrap();
        put(&pair.here, "dense", &vec![5; 3 << 20]).unwrap();
    });
    let same = |pair: &Pair| {
        for name in ["sparse", "dense"] {
            let blocks = [&pair.root_here, &pair.root_there]
                .map(|root| fs::metadata(root.join(name)).unwrap().blocks());
            assert_eq!(blocks[0], blocks[1], "{name}");
        }
    };
    pair.must_be_equal("first");
    same(&pair);
    fallocate(
        &pair.here,
        "dense",
        libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
        1 << 20,
        1 << 20,
    )
    .unwrap();
    write(&pair.here, "sparse", 50 << 20, b"here").unwrap();
    let figures = heal(&mut pair);
    assert!(figures.content <= 4096, "{figures:?}");
    same(&pair);
}

/// Much is sent without asking where all before it differed: what differs not, and holes, have to come out right there, too.
#[test]
fn where_nearly_all_differs_most_is_not_asked_for() {
    const MIB: usize = 1 << 20;
    let (size, changed) = (160 * MIB, 120 * MIB);
    let mut pair = apart(|pair| {
        create(&pair.here, "dense").unwrap();
        (0..size / MIB).for_each(|number| {
            write(&pair.here, "dense", (number * MIB) as u64, &vec![1; MIB]).unwrap()
        });
    });
    (0..changed / MIB).for_each(|number| {
        write(&pair.here, "dense", (number * MIB) as u64, &vec![2; MIB]).unwrap()
    });
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    for at in [50, 75, 118, 140] {
        fallocate(&pair.here, "dense", punch, (at * MIB) as u64, MIB as u64).unwrap();
    }
    // All of it is marked.
    (changed / MIB..size / MIB)
        .step_by(4)
        .for_each(|number| write(&pair.here, "dense", (number * MIB) as u64, b"\x01").unwrap());
    let figures = heal(&mut pair);
    assert!(figures.content <= size as u64, "{figures:?}");
    assert!(figures.questions < 40, "{figures:?}");
}

#[test]
fn a_file_that_is_immutable_only_there_is_healed() {
    use crate::objects::flags;
    let mut pair = apart(|pair| {
        mkdir(&pair.here, "dir").unwrap();
        put(&pair.here, "dir/file", &[1; 10_000]).unwrap();
        put(&pair.here, "dir/other", &[1; 10_000]).unwrap();
    });
    for name in ["dir/file", "dir/other", "dir"] {
        let id = find(&pair.there, name).unwrap();
        let live = pair.there.objects.live(id).unwrap();
        let mut data = vec![0; 8];
        data[..4].copy_from_slice(&flags::LOCKING.to_ne_bytes());
        pair.there
            .inode_flags(id, crate::sys::SET_FLAGS, data, |result| {
                drop(result.unwrap())
            });
        drop(live);
    }
    write(&pair.here, "dir/file", 5000, b"new").unwrap();
    rename(&pair.here, "dir/other", "other", 0).unwrap();
    heal(&mut pair);
}

/// What goes is immutable there, and its attributes have not been sent: it goes all the same, or what is made in its
/// place would be missing, with everything in it.
#[test]
fn what_is_immutable_only_there_is_removed_beneath_an_application() {
    use crate::objects::flags;
    let mut pair = apart(|pair| {
        ["dir", "dir/inner"]
            .iter()
            .for_each(|dir| mkdir(&pair.here, dir).unwrap());
        put(&pair.here, "dir/file", b"file").unwrap();
        put(&pair.here, "other", b"other").unwrap();
    });
    for plan in [None, Some(Plan::everything())] {
        for name in ["dir/file", "dir/inner"] {
            // Beneath the engine: nothing is marked.
            let live = pair
                .there
                .objects
                .live(find(&pair.there, name).unwrap())
                .unwrap();
            assert!(flags::set(&live, flags::LOCKING));
            pair.there.objects.close(live.id);
        }
        write(&pair.here, "other", 0, b"OTHER").unwrap();
        let (plan, volume, step) = (
            plan.unwrap_or_else(|| pair.plan()),
            pair.here.clone(),
            Cell::new(0),
        );
        let session = |id| volume.objects.table.look(id, |entry| entry.names_epoch);
        let dir = find(&volume, "dir").unwrap();
        let between = || {
            if session(dir) == session(crate::id::ObjectId::ROOT) && step.replace(1) == 0 {
                remove(&volume, "dir/file").unwrap();
                remove(&volume, "dir/inner").unwrap();
                mkdir(&volume, "dir/inner").unwrap();
                put(&volume, "dir/inner/new", b"new").unwrap();
                remove(&volume, "dir/inner/new").unwrap();
                put(&volume, "dir/file", b"again").unwrap();
            }
        };
        let figures = pair.session(plan, &between, None).unwrap();
        pair.part();
        assert!(step.get() > 0 && figures.mismatches == 0, "{figures:?}");
        pair.must_be_equal("after the session");
    }
}

/// A directory whose names are known from the start and whose ACL is not: what an application creates in it meanwhile
/// inherits something else there. Found by power cuts of machines.
#[test]
fn what_is_created_where_another_acl_is_handed_down_is_looked_after() {
    let mut pair = apart(|pair| {
        // It is looked at first: the directory is still as it was when the application goes on.
        put(&pair.here, "other", b"other").unwrap();
        mkdir(&pair.here, "dir").unwrap();
        xattr(&pair.here, "dir", DEFAULT_ACL, Some(&acl(1))).unwrap();
    });
    xattr(&pair.there, "dir", DEFAULT_ACL, Some(&acl(2))).unwrap();
    write(&pair.here, "other", 0, b"OTHER").unwrap();
    let (plan, volume, step) = (pair.plan(), pair.here.clone(), Cell::new(0));
    let between = || {
        if step.replace(1) == 0 {
            mkdir(&volume, "dir/inner").unwrap();
            put(&volume, "dir/inner/deep", b"deep").unwrap();
            put(&volume, "dir/file", b"file").unwrap();
        }
    };
    let figures = pair.session(plan, &between, None).unwrap();
    pair.part();
    assert!(
        step.get() > 0 && figures.mismatches == 0 && !figures.kinds.contains_key(&kind::SYNC_NAMES),
        "{figures:?}"
    );
    pair.must_be_equal("after the session");
}

/// The former leader's marks went with the resync, and the new one was cut before its first checkpoint raised the floor:
/// files above it are known by name, their directory is unmarked, and nobody there has their ids. Found by power cuts of
/// machines: everything was compared.
#[test]
fn the_directory_of_a_young_file_is_listed_although_it_is_unmarked() {
    let mut pair = apart(|pair| {
        mkdir(&pair.here, "dir").unwrap();
        put(&pair.here, "dir/file", b"file").unwrap();
    });
    pair.floor = find(&pair.here, "dir").unwrap();
    pair.forget_there();
    write(&pair.here, "dir/file", 0, b"FILE").unwrap();
    heal(&mut pair);
}

/// A file that cannot be made in a directory that is immutable there, and takes another one's name: what had the name
/// there must not be moved in its place.
#[test]
fn a_rename_does_not_take_what_has_the_name_there() {
    use crate::objects::flags::LOCKING;
    let mut pair = apart(|pair| {
        put(&pair.here, "other", b"other").unwrap();
        ["from", "to"]
            .iter()
            .for_each(|dir| mkdir(&pair.here, dir).unwrap());
        put(&pair.here, "from/name", b"old").unwrap();
    });
    set_flags(&pair.there, "from", LOCKING).unwrap();
    write(&pair.here, "other", 0, b"OTHER").unwrap();
    let (plan, volume, step) = (pair.plan(), pair.here.clone(), Cell::new(0));
    let between = || {
        if step.replace(1) == 0 {
            create(&volume, "from/new").unwrap();
            rename(&volume, "from/new", "from/name", 0).unwrap();
            rename(&volume, "from/name", "to/name", 0).unwrap();
        }
    };
    pair.session(plan, &between, None).unwrap();
    pair.part();
    assert!(step.get() > 0);
    pair.must_be_equal("after the session");
}

/// A file with several names is on the list once for each; its data was shifted while the first pass over it was under way, and the
/// first finished what the second had begun: a part was never sent.
#[test]
fn data_that_shifts_during_two_passes_over_a_file() {
    const BLOCK: u64 = 4096;
    for (at, shifts) in (0..80).map(|n| (n / 2, n % 2 == 0)) {
        let mut pair = apart(|pair| {
            put(&pair.here, "a", &[1; 100]).unwrap();
            write(&pair.here, "a", 632 * BLOCK, &vec![2; 160_000]).unwrap();
            ["b", "c"]
                .iter()
                .for_each(|name| link(&pair.here, "a", name).unwrap());
        });
        fallocate(
            &pair.here,
            "a",
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
            632 * BLOCK,
            8 * BLOCK,
        )
        .unwrap();
        write(&pair.here, "a", 650 * BLOCK, &[3; 9000]).unwrap();
        let volume = pair.here.clone();
        let moment = Cell::new(0);
        let between = || match moment.replace(moment.get() + 1) == at {
            true if shifts => fallocate(
                &volume,
                "a",
                libc::FALLOC_FL_COLLAPSE_RANGE,
                24 * BLOCK,
                5 * BLOCK,
            )
            .unwrap(),
            true => write(&volume, "a", 645 * BLOCK, &[4; 5000]).unwrap(),
            false => {}
        };
        let plan = Plan {
            hash: true,
            ..Plan::everything()
        };
        pair.session(plan, &between, None).unwrap();
        pair.part();
        pair.must_be_equal(&format!("changed at moment {at}, shifted: {shifts}"));
    }
}

/// A large file is cut where the resync is, and grows again beyond what was asked about together: what was written into the gap lay behind
/// the cursor, which jumped over it.
#[test]
fn a_file_that_is_cut_and_grows_while_it_is_sent() {
    const MIB: u64 = 1 << 20;
    let mut pair = apart(|pair| {
        create(&pair.here, "large").unwrap();
        (0..24).for_each(|at| {
            write(
                &pair.here,
                "large",
                at * MIB,
                &vec![at as u8 + 1; MIB as usize],
            )
            .unwrap()
        });
    });
    let (volume, step) = (pair.here.clone(), Cell::new(0));
    let id = find(&volume, "large").unwrap();
    let size = |mib: u64| {
        set(
            &volume,
            "large",
            Wish {
                size: Some(mib * MIB),
                ..NOTHING
            },
        )
        .unwrap()
    };
    let between = || match (
        step.get(),
        volume.cursors.get(id).unwrap_or_default().at / MIB,
    ) {
        (0, 9) => {
            size(10);
            step.set(1);
        }
        (1, 10) => {
            write(&volume, "large", 12 * MIB, b"new").unwrap();
            size(24);
            step.set(2);
        }
        _ => {}
    };
    pair.session(Plan::everything(), &between, None).unwrap();
    pair.part();
    assert_eq!(step.get(), 2);
    pair.must_be_equal("after the session");
}
