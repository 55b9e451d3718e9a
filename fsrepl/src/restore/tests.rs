//! Restores and undoes on plain directories, with an interruption at every flush.

use super::*;
use crate::resync::tests::compare::diff_trees;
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

    fn report_progress(&mut self, _bytes: u64) {}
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

    fn find_targets(&self, paths: &[&str]) -> Vec<Target> {
        let base = self.roots[0].parent().unwrap();
        (paths
            .iter()
            .map(|path| Target::find(&self.roots, &base.join(path)).unwrap()))
        .collect()
    }

    /// Continues or repeats a restore, as the command does.
    fn restore(&self, paths: &[&str], failing_flush: u32) -> io::Result<()> {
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

    fn undo(&self, failing_flush: u32) -> io::Result<()> {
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
            "rm -rf seen; mkdir seen; for root in a b; do cp -a $root seen; rm -rf seen/$root/{RESTORE_DIR}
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
    // A file replaces the directory.
    fixture.run_script("rm -r backup$PWD/a/dir; touch backup$PWD/a/dir");
    fixture.restore(&["a/dir"], RELIABLE).unwrap();
    fixture.run_script(&format!("[ -f a/dir ]; grep -rq mine a/{RESTORE_DIR}"));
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
