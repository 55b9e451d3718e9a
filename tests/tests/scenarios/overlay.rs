//! An overlay whose upper directory is replicated, as containers' storage has it: what was removed there or renamed away leaves
//! marks of its own (whiteouts, opaque directories), which the other node has to have as well.

use super::LIMIT;
use std::path::Path;
use tests::hosts::Host;
use tests::lab::scenario;
use tests::pair::Pair;

/// `$1` is the host's scratch directory, `$2` the replicated one.
const MOUNT: &str = r#"set -e
cd "$1"; mkdir -p lower/dir/below merged "$2/upper" "$2/work"
for name in kept changed removed renamed covered dir/inner dir/below/deep; do echo "lower $name" > "lower/$name"; done
mount -t overlay overlay -o "lowerdir=lower,upperdir=$2/upper,workdir=$2/work" merged"#;

const WORK: &str = r#"set -e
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

const LOOK: &str = r#"cd "$1/merged"; find . -type f | sort | xargs grep -H ''; find . -printf '%p %y %m %n\n' | grep -v '^\. ' | sort"#;

fn run(host: &Host, words: &str, dir: &Path) -> String {
    host.run([
        "sh".as_ref(),
        "-c".as_ref(),
        words.as_ref(),
        "-".as_ref(),
        host.dir.as_os_str(),
        dir.as_os_str(),
    ])
}

#[test]
fn an_overlay_lives_in_the_directory() {
    scenario("overlay", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        run(&pair.a, MOUNT, &pair.dir_a);
        run(&pair.a, WORK, &pair.dir_a);
        let (merged, replica) = (pair.a.dir.join("merged"), pair.dir_b.clone());
        let expected = run(&pair.a, LOOK, &pair.dir_a);
        assert!(
            expected.contains("./kept:50")
                && !expected.contains("removed")
                && !expected.contains("./renamed"),
            "{expected}"
        );
        // What a rename left behind alone, a device without a number, is an object like any other.
        let whiteouts = "find \"$2/upper\" -type c -printf '%P %m\n' | sort";
        assert!(run(&pair.a, whiteouts, &pair.dir_a).contains("renamed 0"));
        pair.must_be_equal();
        pair.a.run(["umount".as_ref(), merged.as_os_str()]);
        pair.finish();
        // Another machine lays the replica over a lower directory of its own.
        let other = lab.host("c");
        run(&other, MOUNT, &replica);
        assert_eq!(run(&other, LOOK, &replica), expected);
    });
}
