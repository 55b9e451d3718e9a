//! Another file system is mounted inside the directory. It would silently not be replicated, so the
//! engine refuses to start.

use crate::LIMIT;
use std::path::Path;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn nested_mount_is_refused() {
    run_scenario("mount-inside", LIMIT, |lab| {
        let pair = Pair::create_without_starting(lab);
        let inside = pair.dir_a.join("inside");
        std::fs::create_dir(&inside).expect("create");
        pair.a.run([
            Path::new("mount"),
            Path::new("-t"),
            Path::new("tmpfs"),
            Path::new("x"),
            &inside,
        ]);
        pair.primary_engine_command()
            .spawn()
            .assert_refuses_to_start(&["inside"]);
    });
}
