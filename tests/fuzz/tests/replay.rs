//! Runs the seeds and the past crashes of every fuzz target, without libFuzzer.

use fuzz::Target;
use std::fs;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

fn regressions_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions")
}

/// Replays all inputs of the targets and reports every failure, not only the first.
fn replay_seeds_and_regressions(targets: impl Iterator<Item = &'static Target>) {
    let mut failures = Vec::new();
    for target in targets {
        let seeds = catch_unwind(target.seeds).unwrap_or_default();
        if seeds.is_empty() {
            failures.push(format!("{}: no seeds", target.name));
        }
        for (index, seed) in seeds.iter().enumerate() {
            // A rejected seed means that the target no longer reaches the code behind the parser.
            if !catch_unwind(|| target.run_input(seed)).unwrap_or(false) {
                failures.push(format!("{}: seed {index} was not accepted", target.name));
            }
        }
        for entry in fs::read_dir(regressions_dir().join(target.name))
            .into_iter()
            .flatten()
        {
            let path = entry.expect("list the regressions").path();
            let input = fs::read(&path).expect("read a regression");
            if catch_unwind(|| target.run_input(&input)).is_err() {
                failures.push(format!("{} panicked", path.display()));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn unprivileged_targets_pass_seeds_and_regressions() {
    replay_seeds_and_regressions(fuzz::all_targets().filter(|target| !target.needs_root));
}

#[test]
fn fuzz_targets_needing_root_pass_seeds_and_regressions() {
    testbed::require_root();
    replay_seeds_and_regressions(fuzz::all_targets().filter(|target| target.needs_root));
}

#[test]
fn every_saved_crash_input_belongs_to_a_fuzz_target() {
    for entry in fs::read_dir(regressions_dir()).expect("list the regressions") {
        let name = entry.expect("read an entry").file_name();
        assert!(
            fuzz::all_targets().any(|target| name == target.name),
            "there is no target named {name:?}"
        );
    }
}
