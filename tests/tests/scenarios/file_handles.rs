//! File servers name files by handles that their clients keep for days. A handle leads to the same file after the kernel has
//! forgotten it, after a restart of the engine and on the other node; to none when the file is gone; never to another one.

use super::LIMIT;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use tests::engine::{PATIENCE, Start};
use tests::hosts::Host;
use tests::lab::scenario;
use tests::pair::{PORT, Pair};

const FILES: usize = 1000;
const STALE: &str = "116";

/// As an NFS server does it: `take` tells the handles of the names on standard input, `open` what handles lead to: a directory's
/// path and names, a file's content, or the number of the error.
const SERVER: &str = r#"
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

/// A file server on `host`.
fn serve(host: &Host, verb: &str, dir: &Path, lines: &str) -> String {
    let mut server = host.command("perl");
    let mut server = server
        .args(["-e", SERVER, verb])
        .arg(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("run perl");
    let mut input = server.stdin.take().expect("it is piped");
    let lines = lines.to_owned();
    let feeding = std::thread::spawn(move || input.write_all(lines.as_bytes()));
    let output = server.wait_with_output().expect("wait for perl");
    feeding
        .join()
        .expect("no panic there")
        .expect("tell the names");
    assert!(output.status.success(), "{verb}: {}", output.status);
    String::from_utf8(output.stdout).expect("text")
}

/// What each handle has to lead to.
type Expected = BTreeMap<String, String>;

fn must_lead(when: &str, host: &Host, dir: &Path, handles: &str, expected: &Expected) {
    // Every inode that nobody uses leaves the kernel's memory.
    fs::write("/proc/sys/vm/drop_caches", "2").expect("drop caches");
    let told = serve(host, "open", dir, handles);
    let found: Expected = told
        .lines()
        .filter_map(|line| line.split_once('\t'))
        .map(|(name, what)| (name.into(), what.into()))
        .collect();
    let differs = |(name, what): &(&String, &String)| found.get(*name) != Some(*what);
    let wrong: Vec<_> = expected
        .iter()
        .filter(differs)
        .map(|(name, what)| (name, what, found.get(name)))
        .take(9)
        .collect();
    assert!(
        wrong.is_empty() && found.len() == expected.len(),
        "{when}: handles lead elsewhere (name, expected, found): {wrong:#?}"
    );
}

#[test]
fn handles_outlive_caches_engines_and_nodes() {
    scenario("handles", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        let at = |name: &str| pair.mounted().join(name);
        let mut expected = Expected::new();
        for dir in ["one", "two", "one/deep", "one/deep/deeper"] {
            fs::create_dir(at(dir)).expect("make a directory");
        }
        for n in 0..FILES {
            let name = format!("{}/file{n}", ["one", "two", "one/deep/deeper"][n % 3]);
            fs::write(at(&name), format!("content {n}")).expect("write");
            expected.insert(name, format!("content {n}"));
        }
        let names: String = expected
            .keys()
            .map(|name| format!("{name}\n"))
            .chain(["one/deep\n".into(), "one/deep/deeper\n".into()])
            .collect();
        let handles = serve(&pair.a, "take", &pair.dir_a, &names);
        // What happens to them meanwhile.
        fs::remove_file(at("one/file0")).expect("remove");
        expected.insert("one/file0".into(), STALE.into());
        fs::hard_link(at("two/file1"), at("one/another name")).expect("link");
        fs::remove_file(at("two/file1")).expect("remove the first name");
        fs::rename(at("two/file4"), at("one/deep/file4")).expect("move a file");
        fs::rename(at("one/deep"), at("two/moved")).expect("move a directory");
        for n in (0..FILES).filter(|n| n % 3 == 2 && *n != 2) {
            fs::rename(
                at(&format!("two/moved/deeper/file{n}")),
                at(&format!("one/moved{n}")),
            )
            .expect("move");
        }
        expected.insert("one/deep".into(), "/two/moved: deeper file4".into());
        expected.insert("one/deep/deeper".into(), "/two/moved/deeper: file2".into());

        must_lead("without caches", &pair.a, &pair.dir_a, &handles, &expected);
        pair.primary.take().expect("it runs").stop();
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        must_lead("after a restart", &pair.a, &pair.dir_a, &handles, &expected);

        // Younger than any checkpoint, and the primary dies: the other node leads.
        fs::write(pair.mounted().join("young"), "young").expect("write");
        expected.insert("young".into(), "young".into());
        let handles = handles + &serve(&pair.a, "take", &pair.dir_a, "young\n");
        let mark = pair.secondary().mark();
        pair.primary.take().expect("it runs").kill();
        // Told to stop before it knows, it would take the primary for one that goes on without it.
        pair.secondary()
            .wait_since(mark, "WAIT", PATIENCE, |said| said.is_state("WAIT"));
        pair.secondary.take().expect("it runs").stop();
        let at_a = pair.link.first_socket(PORT).to_string();
        let start = |host: &Host, verb: &str, dir: &Path, way: &str| {
            Start::new(host, verb, dir)
                .args([way, &at_a, "--name", "pair", "--key"])
                .args([&pair.key])
                .spawn()
        };
        let receiving = start(&pair.a, "receive", &pair.dir_a, "--listen");
        receiving.wait_ready();
        let mounting = start(&pair.b, "mount", &pair.dir_b, "--to");
        (pair.primary, pair.secondary) = (Some(mounting), Some(receiving));
        pair.primary().wait_ready();
        must_lead(
            "on the other node",
            &pair.b,
            &pair.dir_b,
            &handles,
            &expected,
        );
        pair.wait_in_sync();
        let hidden = "hidden\t129\t000000000200000000000000\n";
        must_lead(
            "hidden",
            &pair.b,
            &pair.dir_b,
            hidden,
            &Expected::from([("hidden".into(), STALE.into())]),
        );
        pair.primary.take().expect("it runs").stop();
        pair.secondary.take().expect("it runs").stop();
    });
}

/// Ids that were given after the last checkpoint were given once more after a crash: a client would have written into a
/// stranger's file.
#[test]
fn a_handle_from_before_a_crash_leads_to_no_other_file() {
    scenario("handles-crash", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let mount = |pair: &Pair| pair.mount().args(["--alone"]).spawn();
        pair.primary = Some(mount(&pair));
        pair.primary().wait_ready();
        let names: String = (0..100).map(|n| format!("old{n}\n")).collect();
        names
            .lines()
            .for_each(|name| fs::write(pair.mounted().join(name), name).expect("write"));
        let handles = serve(&pair.a, "take", &pair.dir_a, &names);
        pair.primary.take().expect("it runs").kill();
        pair.primary = Some(mount(&pair));
        pair.primary().wait_ready();
        (0..200).for_each(|n| {
            fs::write(pair.mounted().join(format!("new{n}")), "another").expect("write")
        });
        fs::write("/proc/sys/vm/drop_caches", "2").expect("drop caches");
        let found = serve(&pair.a, "open", &pair.dir_a, &handles);
        for line in found.lines() {
            let (name, what) = line.split_once('\t').expect("name and what it leads to");
            assert!(what == name || what == STALE, "{name} leads to: {what}");
        }
        pair.primary.take().expect("it runs").stop();
    });
}
