//! File servers identify files by handles that their clients keep for days.
//!
//! A handle must resolve to the same file after the kernel has evicted the inode, after a restart
//! of the engine, and on the other node. It must be stale once the file is deleted, and must never
//! resolve to a different file.

use super::LIMIT;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use tests::engine::{DEFAULT_TIMEOUT, EngineBuilder};
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::pair::{PORT, Pair};

const FILES: usize = 1000;
const ESTALE: &str = "116";

/// A script that uses handles as an NFS server does. `take` prints the handles of the names on
/// stdin. `open` prints what each handle resolves to: a directory's path and entries, a file's
/// content, or an error number.
const HANDLE_SCRIPT: &str = r#"
my ($verb, $dir) = @ARGV;
opendir my $top, $dir or die $!;
while (<STDIN>) {
    chomp;
    my ($name, $type, $hex) = split /\t/;
    if ($verb eq "take") {
        my ($path, $handle, $mount) = ("$dir/$name", pack("Il x128", 128, 0), pack("i", 0));
        syscall(303, -100, $path, $handle, $mount, 0) == 0 or die "$name: $!";
        my ($length, $type) = unpack "Il", $handle;
        print join("\t", $name, $type, unpack "H*", substr $handle, 8, $length), "\n";
        next;
    }
    my $handle = pack("Il", length($hex) / 2, $type) . pack("H*", $hex);
    my $fd = syscall 304, fileno $top, $handle, 0;
    if ($fd < 0) { print "$name\t", $! + 0, "\n"; next }
    if (-d "/proc/self/fd/$fd") {
        opendir my $in, "/proc/self/fd/$fd" or die "$name: $!";
        my $path = substr readlink("/proc/self/fd/$fd"), length $dir;
        print "$name\t$path: ", join(" ", sort grep !/^\.\.?$/, readdir $in), "\n";
    } else {
        open my $in, "<", "/proc/self/fd/$fd" or die "$name: $!";
        print "$name\t", <$in>, "\n";
    }
    require POSIX; POSIX::close($fd);
}
"#;

/// Runs the handle script on `host` and returns its output.
fn run_file_handle_script(host: &Host, verb: &str, dir: &Path, lines: &str) -> String {
    let mut server = host.command("perl");
    let mut server = server
        .args(["-e", HANDLE_SCRIPT, verb])
        .arg(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("run perl");
    let mut input = server.stdin.take().expect("stdin is piped");
    let lines = lines.to_owned();
    let writer = std::thread::spawn(move || input.write_all(lines.as_bytes()));
    let output = server.wait_with_output().expect("wait for perl");
    writer
        .join()
        .expect("the writer thread does not panic")
        .expect("write the names");
    assert!(output.status.success(), "{verb}: {}", output.status);
    String::from_utf8(output.stdout).expect("text")
}

/// The expected result of opening each handle, by original name.
type Expected = BTreeMap<String, String>;

fn assert_handles_resolve(when: &str, host: &Host, dir: &Path, handles: &str, expected: &Expected) {
    // Evict all unused inodes from the kernel's cache.
    fs::write("/proc/sys/vm/drop_caches", "2").expect("drop caches");
    let output = run_file_handle_script(host, "open", dir, handles);
    let found: Expected = output
        .lines()
        .filter_map(|line| line.split_once('\t'))
        .map(|(name, target)| (name.into(), target.into()))
        .collect();
    let differs = |(name, target): &(&String, &String)| found.get(*name) != Some(*target);
    let wrong: Vec<_> = expected
        .iter()
        .filter(differs)
        .map(|(name, target)| (name, target, found.get(name)))
        .take(9)
        .collect();
    assert!(
        wrong.is_empty() && found.len() == expected.len(),
        "{when}: handles resolve incorrectly (name, expected, found): {wrong:#?}"
    );
}

#[test]
fn handles_survive_eviction_restart_and_failover() {
    run_scenario("handles", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let path_of = |name: &str| pair.mount_path().join(name);
        let mut expected = Expected::new();
        for dir in ["one", "two", "one/deep", "one/deep/deeper"] {
            fs::create_dir(path_of(dir)).expect("create a directory");
        }
        for n in 0..FILES {
            let name = format!("{}/file{n}", ["one", "two", "one/deep/deeper"][n % 3]);
            fs::write(path_of(&name), format!("content {n}")).expect("write");
            expected.insert(name, format!("content {n}"));
        }
        let names: String = expected
            .keys()
            .map(|name| format!("{name}\n"))
            .chain(["one/deep\n".into(), "one/deep/deeper\n".into()])
            .collect();
        let handles = run_file_handle_script(&pair.a, "take", &pair.dir_a, &names);
        // Remove, link and move files after their handles were taken.
        fs::remove_file(path_of("one/file0")).expect("remove");
        expected.insert("one/file0".into(), ESTALE.into());
        fs::hard_link(path_of("two/file1"), path_of("one/another name")).expect("link");
        fs::remove_file(path_of("two/file1")).expect("remove the first name");
        fs::rename(path_of("two/file4"), path_of("one/deep/file4")).expect("move a file");
        fs::rename(path_of("one/deep"), path_of("two/moved")).expect("move a directory");
        for n in (0..FILES).filter(|n| n % 3 == 2 && *n != 2) {
            fs::rename(
                path_of(&format!("two/moved/deeper/file{n}")),
                path_of(&format!("one/moved{n}")),
            )
            .expect("move");
        }
        expected.insert("one/deep".into(), "/two/moved: deeper file4".into());
        expected.insert("one/deep/deeper".into(), "/two/moved/deeper: file2".into());

        assert_handles_resolve("without caches", &pair.a, &pair.dir_a, &handles, &expected);
        pair.primary.take().expect("the engine is running").stop();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        assert_handles_resolve("after a restart", &pair.a, &pair.dir_a, &handles, &expected);

        // Create a file after the last checkpoint, then kill the primary and promote the other
        // node.
        fs::write(pair.mount_path().join("young"), "young").expect("write");
        expected.insert("young".into(), "young".into());
        let handles = handles + &run_file_handle_script(&pair.a, "take", &pair.dir_a, "young\n");
        let mark = pair.secondary().event_count();
        pair.primary.take().expect("the engine is running").kill();
        // Wait until the secondary has detected the loss. If it were stopped earlier, it would
        // assume that the primary continues without it.
        pair.secondary()
            .wait_for_event_since(mark, "WAIT", DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        pair.secondary.take().expect("the engine is running").stop();
        let address_a = pair.link.first_host_socket_addr(PORT).to_string();
        let start = |host: &Host, verb: &str, dir: &Path, address_option: &str| {
            EngineBuilder::new(host, verb, dir)
                .args([address_option, &address_a, "--name", "pair", "--key"])
                .args([&pair.key])
                .spawn()
        };
        let new_secondary = start(&pair.a, "receive", &pair.dir_a, "--listen");
        new_secondary.wait_ready();
        let new_primary = start(&pair.b, "mount", &pair.dir_b, "--to");
        (pair.primary, pair.secondary) = (Some(new_primary), Some(new_secondary));
        pair.primary().wait_ready();
        assert_handles_resolve(
            "on the other node",
            &pair.b,
            &pair.dir_b,
            &handles,
            &expected,
        );
        pair.wait_in_sync();
        let meta_dir_handle = "hidden\t129\t000000000200000000000000\n";
        assert_handles_resolve(
            "hidden",
            &pair.b,
            &pair.dir_b,
            meta_dir_handle,
            &Expected::from([("hidden".into(), ESTALE.into())]),
        );
        pair.primary.take().expect("the engine is running").stop();
        pair.secondary.take().expect("the engine is running").stop();
    });
}

/// Regression test: IDs assigned after the last checkpoint were reused after a crash, so a client
/// could have written to the wrong file.
#[test]
fn pre_crash_handle_never_resolves_to_another_file() {
    run_scenario("handles-crash", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let mount = |pair: &Pair| pair.primary_engine_command().args(["--alone"]).spawn();
        pair.primary = Some(mount(&pair));
        pair.primary().wait_ready();
        let names: String = (0..100).map(|n| format!("old{n}\n")).collect();
        names
            .lines()
            .for_each(|name| fs::write(pair.mount_path().join(name), name).expect("write"));
        let handles = run_file_handle_script(&pair.a, "take", &pair.dir_a, &names);
        pair.primary.take().expect("the engine is running").kill();
        pair.primary = Some(mount(&pair));
        pair.primary().wait_ready();
        (0..200).for_each(|n| {
            fs::write(pair.mount_path().join(format!("new{n}")), "another").expect("write")
        });
        fs::write("/proc/sys/vm/drop_caches", "2").expect("drop caches");
        let found = run_file_handle_script(&pair.a, "open", &pair.dir_a, &handles);
        for line in found.lines() {
            let (name, target) = line.split_once('\t').expect("a name and its result");
            assert!(
                target == name || target == ESTALE,
                "{name} resolves to: {target}"
            );
        }
        pair.primary.take().expect("the engine is running").stop();
    });
}
