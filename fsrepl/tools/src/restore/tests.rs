//! Restores and undoes on plain directories, with an interruption at every flush.

#[allow(dead_code, reason = "these tests set no inode flags")]
#[path = "../../../src/resync/tests/compare.rs"]
mod compare;

use super::*;
use compare::diff_trees;
use std::process::Command;

/// Fails the flush with this ordinal number.
struct FailingHost(u32);

impl Host for FailingHost {
    fn flush(&mut self) -> io::Result<()> {
        self.0 = self.0.wrapping_sub(1);
        if self.0 == 0 {
            Err(Errno::IO.into())
        } else {
            Ok(())
        }
    }

    fn report_progress(&mut self, _bytes: u64) -> Result<(), rustix::io::Errno> {
        Ok(())
    }
}

const RELIABLE: u32 = 0;

/// Makes `dir` a directory that stays in place.
fn exclude_local_files(_root: &Path) -> Exclude {
    Exclude::new(&["/dir/local".into()]).unwrap()
}

/// Two directories `a` and `b`, their copy in `original`, and a different backup.
struct Fixture {
    temp: tempfile::TempDir,
    roots: Vec<PathBuf>,
    source: PathBuf,
}

impl Fixture {
    fn new() -> Fixture {
        let temp = tempfile::tempdir().unwrap();
        let base = temp.path().canonicalize().unwrap();
        let roots = vec![base.join("a"), base.join("b")];
        let fixture = Fixture {
            roots,
            source: base.join("backup"),
            temp,
        };
        fixture.run_script(
            "mkdir -p a/dir b original backup$PWD/a/dir/deep/er backup$PWD/b
             echo live > a/dir/file; echo new > a/created; echo wal > b/log; chmod 750 a
             cp -a a b original; cd backup$PWD
             echo old > a/dir/file; ln a/dir/file a/link; ln -s nowhere a/symlink; chmod 710 a
             echo deep > a/dir/deep/er/file; chmod 701 a/dir/deep; truncate -s 1M b/sparse",
        );
        fixture
    }

    fn run_script(&self, script: &str) {
        let base = self.roots[0].parent().unwrap();
        let status = Command::new("sh")
            .args(["-ec", script])
            .current_dir(base)
            .status();
        assert!(status.unwrap().success(), "{script}");
    }

    fn set_roots(&mut self, names: &[&str]) {
        self.roots = Vec::from_iter(names.iter().map(|name| self.source.with_file_name(name)));
    }

    fn find_targets(&self, paths: &[&str]) -> Vec<Target> {
        let base = self.roots[0].parent().unwrap();
        paths
            .iter()
            .map(|path| Target::find(&self.roots, &base.join(path)).unwrap())
            .collect()
    }

    /// Continues or repeats a restore, as the command does.
    fn restore(&self, paths: &[&str], failing_flush: u32) -> Result<(), ReplaceError> {
        let (mut restorer, host) = (
            Restorer::open(&self.roots, exclude_local_files)?,
            &mut FailingHost(failing_flush),
        );
        restorer.cancel_copy(host)?;
        if restorer.journal().pending.is_none() && restorer.journal().restores.is_empty() {
            restorer.stage_restore(&self.source, &self.find_targets(paths), host)?;
        }
        restorer.replace_files(host).map(drop)
    }

    fn undo(&self, failing_flush: u32) -> Result<(), ReplaceError> {
        let (mut restorer, host) = (
            Restorer::open(&self.roots, exclude_local_files)?,
            &mut FailingHost(failing_flush),
        );
        restorer.cancel_copy(host)?;
        restorer.replace_files(host)?;
        restorer.stage_reversal(false, host)?;
        restorer.replace_files(host).map(drop)
    }

    /// Returns the differences between the directories and their counterparts in `parent`.
    fn diff_with(&self, parent: &str) -> Vec<String> {
        self.run_script(&format!(
            "rm -rf seen; mkdir seen; for root in a b; do cp -a $root seen; \
rm -rf seen/$root/{RESTORE_DIR}
             touch -r {parent}/$root seen/$root; done; rm -rf expected; cp -a {parent} expected"
        ));
        let diff = |name| {
            diff_trees(
                &self.temp.path().join("seen").join(name),
                &self.temp.path().join("expected").join(name),
            )
        };
        ["a", "b"].into_iter().flat_map(diff).collect()
    }
}

#[test]
fn interrupted_restore_and_undo_can_be_repeated() {
    for failing_flush in 1.. {
        let fixture = Fixture::new();
        assert!(
            !fixture.diff_with("backup$PWD").is_empty(),
            "the control must differ"
        );
        let is_complete = fixture.restore(&["a", "b"], failing_flush).is_ok();
        fixture.restore(&["a", "b"], RELIABLE).unwrap();
        assert_eq!(
            fixture.diff_with("backup$PWD"),
            [""; 0],
            "flush {failing_flush}"
        );
        let _ = fixture.undo(failing_flush);
        fixture.undo(RELIABLE).unwrap();
        assert_eq!(
            fixture.diff_with("original"),
            [""; 0],
            "flush {failing_flush}"
        );
        if is_complete {
            break;
        }
    }
}

#[test]
fn interrupted_restore_can_be_undone() {
    for failing_flush in 1.. {
        let fixture = Fixture::new();
        let is_complete = fixture.restore(&["a", "b"], failing_flush).is_ok();
        fixture.undo(RELIABLE).unwrap();
        assert_eq!(
            fixture.diff_with("original"),
            [""; 0],
            "flush {failing_flush}"
        );
        if is_complete {
            break;
        }
    }
}

#[test]
fn undo_can_be_reversed_with_the_later_changes() {
    let fixture = Fixture::new();
    fixture.restore(&["a", "b"], RELIABLE).unwrap();
    fixture.run_script("echo later > a/later");
    fixture.undo(RELIABLE).unwrap();
    let (mut restorer, host) = (
        Restorer::open(&fixture.roots, exclude_local_files).unwrap(),
        &mut FailingHost(RELIABLE),
    );
    assert!(restorer.stage_reversal(true, host).unwrap());
    restorer.replace_files(host).unwrap();
    assert!(!restorer.stage_reversal(true, host).unwrap());
    fixture.run_script("grep -q later a/later");
    assert!(restorer.stage_reversal(false, host).unwrap());
    restorer.replace_files(host).unwrap();
    assert_eq!(fixture.diff_with("original"), [""; 0]);
}

#[test]
fn excluded_files_stay_in_place() {
    let fixture = Fixture::new();
    fixture.run_script("echo mine > a/dir/local; echo theirs > backup$PWD/a/dir/local");
    fixture.restore(&["a", "b"], RELIABLE).unwrap();
    fixture.run_script("grep -q mine a/dir/local; grep -q old a/dir/file");
    fixture.undo(RELIABLE).unwrap();
    fixture.run_script("grep -q mine a/dir/local; grep -q live a/dir/file");
}

/// Regression test: a private directory that was renamed into place got the backup's attributes.
#[test]
fn substituted_directory_does_not_receive_attributes() {
    let fixture = Fixture::new();
    // The seventh flush follows the record of the phase `Installing`.
    fixture.restore(&["a/dir"], 7).unwrap_err();
    fixture.run_script("rmdir a/dir; mkdir -m 700 a/dir; touch a/dir/canary");
    fixture.restore(&["a/dir"], RELIABLE).unwrap_err();
    fixture.run_script("[ $(stat -c %a a/dir) = 700 ]; mv a/dir a/private");
    fixture.restore(&["a/dir"], RELIABLE).unwrap();
    fixture.run_script("grep -q old a/dir/file");
}

fn assert_abandoned(result: Result<(), ReplaceError>, cause: &str) {
    assert!(
        matches!(&result, Err(ReplaceError::Abandoned(err)) if err.to_string().contains(cause)),
        "{result:?}"
    );
}

/// Regression test: the excluded files in the directory were deleted.
#[test]
fn file_does_not_replace_a_directory_that_may_contain_excluded_files() {
    let fixture = Fixture::new();
    fixture.run_script("rm -r backup$PWD/a/dir; touch backup$PWD/a/dir");
    for paths in [&["a/dir"][..], &["a", "b"]] {
        assert_abandoned(fixture.restore(paths, RELIABLE), "may contain excluded");
        assert_eq!(fixture.diff_with("original"), [""; 0]);
    }
    fixture.run_script("mv a/dir a/renamed");
    fixture.restore(&["a", "b"], RELIABLE).unwrap();
    fixture.run_script("[ -f a/dir ]");
}

/// Regression tests: the first undo deleted the preserved file, and the second could not be ended.
#[test]
fn undo_is_abandoned_if_the_configuration_no_longer_admits_the_preserved_files() {
    let fixture = Fixture::new();
    fixture.restore(&["a", "b"], RELIABLE).unwrap();
    let undo = |roots: &[PathBuf], pattern: &str| {
        let exclude = |_: &Path| Exclude::new(&[pattern.into()]).unwrap();
        let (mut restorer, host) = (Restorer::open(roots, exclude)?, &mut FailingHost(RELIABLE));
        restorer.stage_reversal(false, host)?;
        restorer.replace_files(host).map(drop)
    };
    assert_abandoned(undo(&fixture.roots, "/created"), "now excluded");
    assert_abandoned(undo(&fixture.roots[..1], "/none"), "no longer a directory");
    assert_eq!(fixture.diff_with("backup$PWD"), [""; 0]);
    fixture.undo(RELIABLE).unwrap();
    assert_eq!(fixture.diff_with("original"), [""; 0]);
}

/// Regression test: the undo removed the files, which the restore had not preserved.
#[test]
fn files_that_are_no_longer_excluded_stay_in_place() {
    for paths in [&["a", "b"][..], &["a/dir"]] {
        let fixture = Fixture::new();
        fixture.run_script("echo mine > a/dir/local");
        fixture.restore(paths, RELIABLE).unwrap();
        for (is_redo, content) in [(false, "live"), (true, "old"), (false, "live")] {
            let mut restorer = Restorer::open(&fixture.roots, |_| Exclude::default()).unwrap();
            let host = &mut FailingHost(RELIABLE);
            assert!(restorer.stage_reversal(is_redo, host).unwrap());
            restorer.replace_files(host).unwrap();
            fixture.run_script(&format!(
                "grep -q mine a/dir/local; grep -q {content} a/dir/file"
            ));
        }
    }
}

/// Regression tests: the undo removed the current files, and then succeeded or could not be ended.
#[test]
fn undo_is_abandoned_if_the_preserved_files_were_deleted() {
    for path in ["a", "a/dir", "a/dir/file"] {
        let fixture = Fixture::new();
        fixture.restore(&[path], RELIABLE).unwrap();
        fixture.run_script(&format!("rm -r a/{RESTORE_DIR}/2/0"));
        assert_abandoned(fixture.undo(RELIABLE), "have been deleted");
        fixture.run_script("grep -q old a/dir/file");
    }
}

#[test]
fn undo_removes_a_target_that_did_not_exist_and_returns_a_dangling_link() {
    let fixture = Fixture::new();
    fixture.run_script("ln -s nowhere a/link");
    fixture.restore(&["a/link", "a/symlink"], RELIABLE).unwrap();
    fixture.undo(RELIABLE).unwrap();
    fixture.run_script("[ -L a/link ]; [ ! -L a/symlink ]");
}

#[test]
fn abandoned_restore_returns_the_files_of_an_incomplete_move() {
    let (fixture, host) = (Fixture::new(), &mut FailingHost(RELIABLE));
    let mut restorer = Restorer::open(&fixture.roots, exclude_local_files).unwrap();
    let targets = fixture.find_targets(&["a", "b"]);
    restorer
        .stage_restore(&fixture.source, &targets, host)
        .unwrap();
    drop(restorer);
    fixture.run_script(&format!(
        "cd a; slot={RESTORE_DIR}/2; mkdir -p $slot/0; mkdir -m 700 $slot/0/dir; \
mkdir -m 750 $slot/0.root
         mv created $slot/0; mv dir/file $slot/0/dir"
    ));
    let mut restorer = Restorer::open(&fixture.roots[..1], exclude_local_files).unwrap();
    assert_abandoned(
        restorer.replace_files(host).map(drop),
        "no longer a directory",
    );
    fixture.run_script("touch -r original/a/dir a/dir");
    assert_eq!(fixture.diff_with("original"), [""; 0]);
}

/// Regression test: the undo could be neither completed nor cancelled.
#[test]
fn undo_is_abandoned_if_a_parent_has_disappeared() {
    let fixture = Fixture::new();
    fixture.restore(&["a/dir/file"], RELIABLE).unwrap();
    fixture.run_script("mv a/dir a/renamed");
    assert_abandoned(fixture.undo(RELIABLE), "no longer exists");
    fixture.run_script("mkdir a/dir");
    fixture.undo(RELIABLE).unwrap();
    fixture.run_script("grep -q live a/dir/file");
}

#[test]
fn partial_restore_creates_parents_and_leaves_other_files() {
    let fixture = Fixture::new();
    fixture
        .restore(&["a/dir/deep/er/file", "a/dir/file"], RELIABLE)
        .unwrap();
    fixture.run_script(
        "grep -q deep a/dir/deep/er/file; [ $(stat -c %a a/dir/deep) = 701 ]; grep -q old a/dir/file
         [ -e a/created ]; [ ! -e a/link ]; echo later > a/dir/file",
    );
    fixture.undo(RELIABLE).unwrap();
    fixture.run_script(&format!(
        "grep -q live a/dir/file; [ ! -e a/dir/deep/er/file ]; grep -rq later a/{RESTORE_DIR}"
    ));
}

#[test]
fn metadata_in_a_backup_is_not_restored() {
    let fixture = Fixture::new();
    fixture.run_script(
        "cd backup$PWD; mkdir b/.understudy; echo x > b/.understudy/identity; rm b/sparse",
    );
    let size = measure_source(&fixture.source, &fixture.find_targets(&["b"])[0]).unwrap();
    assert_eq!(size.files, 0);
    fixture.restore(&["b"], RELIABLE).unwrap();
    fixture.run_script("[ ! -e b/.understudy ]");
}

#[test]
fn links_and_foreign_work_areas_are_refused() {
    let fixture = Fixture::new();
    fixture.run_script("mkdir outside; ln -s ../../outside a/dir/deep");
    fixture
        .restore(&["a/dir/deep/er/file"], RELIABLE)
        .unwrap_err();
    fixture.run_script("rmdir outside; rm -r backup$PWD/b; ln -s $PWD/b backup$PWD/b");
    fixture.restore(&["b"], RELIABLE).unwrap_err();
    fixture.run_script(&format!("chmod 777 a/{RESTORE_DIR}"));
    assert!(Restorer::open(&fixture.roots, exclude_local_files).is_err());
    for path in ["../b", ".understudy/identity", RESTORE_DIR] {
        assert_eq!(
            Target::find(&fixture.roots, &fixture.roots[0].join(path)),
            None
        );
    }
}

/// Regression test: the recursion ran out of descriptors or stack, and could not be reversed.
#[test]
fn deep_tree_that_may_contain_excluded_files_is_refused() {
    for root in ["a", "backup$PWD/a"] {
        let fixture = Fixture::new();
        fixture.run_script(&format!("mkdir -p {root}/{}", "d/".repeat(600)));
        let exclude = |_: &Path| Exclude::new(&["/**/local".into()]).unwrap();
        let mut restorer = Restorer::open(&fixture.roots, exclude).unwrap();
        let (targets, host) = (fixture.find_targets(&["a"]), &mut FailingHost(RELIABLE));
        restorer
            .stage_restore(&fixture.source, &targets, host)
            .unwrap();
        assert_abandoned(restorer.replace_files(host).map(drop), "256 levels");
        fixture.run_script("grep -q live a/dir/file; [ -f a/created ]");
    }
}

/// Regression test: the journal was only in the first directory.
#[test]
fn undo_survives_added_removed_and_reordered_directories() {
    for names in [&["c", "a", "b"][..], &["b", "a"], &["b"], &["c", "b"]] {
        // The seventh flush follows the record of the phase `Installing`.
        for failing_flush in [RELIABLE, 7] {
            let mut fixture = Fixture::new();
            fixture.run_script("mkdir c; touch c/added");
            let result = fixture.restore(&["b"], failing_flush);
            assert_eq!(result.is_ok(), failing_flush == RELIABLE);
            fixture.set_roots(names);
            fixture.undo(RELIABLE).unwrap();
            assert_eq!(fixture.diff_with("original"), [""; 0], "{names:?}");

            // A directory that returns has an outdated copy of the journal.
            fixture.set_roots(&["a", "b", "c"]);
            fixture.undo(RELIABLE).unwrap();
            assert_eq!(fixture.diff_with("original"), [""; 0], "{names:?}");
            fixture.run_script("[ -e c/added ]");
        }
    }
}

#[test]
fn returning_directory_does_not_revive_a_discarded_restore() {
    let mut fixture = Fixture::new();
    fixture.restore(&["a", "b"], RELIABLE).unwrap();
    fixture.set_roots(&["b"]);
    let restorer = Restorer::open(&fixture.roots, exclude_local_files).unwrap();
    restorer
        .discard_preserved_files(&mut FailingHost(RELIABLE))
        .unwrap();
    fixture.set_roots(&["a", "b"]);
    assert_abandoned(fixture.undo(RELIABLE), "have been deleted");
    assert_eq!(fixture.diff_with("backup$PWD"), [""; 0]);

    // The new journal has fewer changes than the old one, and uses the same slots.
    fixture.run_script(&format!("rm -r b/{RESTORE_DIR}; touch b/later"));
    fixture.set_roots(&["b"]);
    fixture.restore(&["b"], RELIABLE).unwrap();
    fixture.set_roots(&["a", "b"]);
    fixture.undo(RELIABLE).unwrap();
    fixture.run_script("[ -e b/later ]; grep -q old a/dir/file");
}
