//! An overlayfs whose upper directory is replicated, as in container storage. Removals and renames
//! create whiteouts and opaque directories, which must be replicated too.

use super::LIMIT;
use std::path::Path;
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// `$1` is the host's scratch directory, and `$2` the replicated directory.
const MOUNT_SCRIPT: &str = r#"set -e
cd "$1"; mkdir -p lower/dir/below merged "$2/upper" "$2/work"
for name in kept changed removed renamed covered dir/inner dir/below/deep; do
    echo "lower $name" > "lower/$name"
done
mount -t overlay overlay -o "lowerdir=lower,upperdir=$2/upper,workdir=$2/work" merged"#;

const WORKLOAD_SCRIPT: &str = r#"set -e
cd "$1/merged"
echo more >> changed
rm removed
mv renamed elsewhere
echo upper > covered; mv covered dir/covered
rm -r dir/below; mkdir dir/below; echo new > dir/below/new
for n in $(seq 200); do echo "$n" > "file$n"; done
for n in $(seq 1 2 200); do mv "file$n" "dir/file$n"; done
ln dir/file1 link; chmod 4750 link; setfattr -n user.colour -v red link
for n in $(seq 50); do echo "$n" > kept.new; mv kept.new kept; done"#;

const LIST_SCRIPT: &str = r#"cd "$1/merged"
find . -type f | sort | xargs grep -H ''
find . -printf '%p %y %m %n\n' | grep -v '^\. ' | sort"#;

fn run_script(host: &Host, script: &str, dir: &Path) -> String {
    host.run([
        "sh".as_ref(),
        "-c".as_ref(),
        script.as_ref(),
        "-".as_ref(),
        host.dir.as_os_str(),
        dir.as_os_str(),
    ])
}

#[test]
fn overlay_upper_directory_is_replicated() {
    run_scenario("overlay", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        run_script(&pair.a, MOUNT_SCRIPT, &pair.dir_a);
        run_script(&pair.a, WORKLOAD_SCRIPT, &pair.dir_a);
        let (merged, replica) = (pair.a.dir.join("merged"), pair.dir_b.clone());
        let expected = run_script(&pair.a, LIST_SCRIPT, &pair.dir_a);
        assert!(
            expected.contains("./kept:50")
                && !expected.contains("removed")
                && !expected.contains("./renamed"),
            "{expected}"
        );
        // A whiteout left by a rename (a character device 0:0) is replicated like any other object.
        let whiteouts = "find \"$2/upper\" -type c -printf '%P %m\n' | sort";
        assert!(run_script(&pair.a, whiteouts, &pair.dir_a).contains("renamed 0"));
        pair.assert_equal();
        pair.a.run(["umount".as_ref(), merged.as_os_str()]);
        pair.stop_and_compare();
        // A third host mounts the replica over its own copy of the lower directory.
        let other = lab.start_host("c");
        run_script(&other, MOUNT_SCRIPT, &replica);
        assert_eq!(run_script(&other, LIST_SCRIPT, &replica), expected);
    });
}
