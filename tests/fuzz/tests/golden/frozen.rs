//! Checks that the formats of every release can still be read. `UNDERSTUDY_BLESS` has no effect
//! here. See `tests/frozen/README.md`.

use crate::samples::{FORMATS, from_hex};
use crate::{read_golden, repository_root};
use cluster::net::Message;
use cluster::net::message::Preface;
use fsrepl_net::wire::datagram::DatagramOpener;
use fsrepl_net::wire::{Key, KeyRing};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory of each release in `tests/frozen`, and its digest. Never change an entry.
const RELEASES: &[(&str, &str)] = &[
    (
        "0.1.0",
        "a2b4a426ed173cfdf898882f8e9b3fb65360fa18b75ce59d449da392dd040405",
    ),
    (
        "0.1.0-2",
        "28fa91e0b6cb222fd3edf86486e808fa49c3b032e6f4f3c3f55546b2a74b18a3",
    ),
    (
        "0.2.0",
        "ee56bc8ba0faa2c7221223d97b6b2821b949c9d175b40841eeff4a7abdfed369",
    ),
];

/// The keys of the JSON files that no fixture contains, because they exist only in the run
/// directory, on real hosts, with etcd, or after a disk fault. Keys may be added to a file, but not
/// removed.
const FILE_KEYS: &[(&str, &str)] = &[
    ("operation lock", "operation pins_lease held stopped"),
    ("deferred outdate record", "schema yielded_to"),
    ("etcd memory", "schema etcd incarnation count"),
    ("etcd record", "incarnation record"),
    ("exit record", "schema pid state cause reason"),
    ("farm record", "digest locals membership"),
    (
        "farm membership",
        "run heartbeat_number roster map past_distributions peers",
    ),
    ("fencing state", "schema boot attempt error"),
    ("held addresses", "version boot_id addresses"),
    ("host differences", "schema peers"),
    ("host difference", "subject fingerprint standing"),
    ("job record", "schema jobs"),
    ("move of a server", "schema module text server is_settled"),
    ("neighbour record", "schema interfaces faults"),
    ("peer limits", "schema limits"),
];

fn release_dir(version: &str) -> PathBuf {
    repository_root().join("tests/frozen").join(version)
}

fn list_sorted(dir: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(dir).expect("list a directory");
    entries
        .map(|entry| entry.expect("read an entry").path())
        .collect()
}

fn compute_digest(path: &Path) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(path.file_name().expect("a name").as_encoded_bytes());
    if path.is_dir() {
        for entry in list_sorted(path) {
            hasher.update(compute_digest(&entry).as_bytes());
        }
    } else {
        hasher.update(&fs::read(path).expect("read a fixture"));
    }
    hasher.finalize()
}

#[test]
fn fixtures_of_releases_are_unmodified() {
    let dirs = list_sorted(&release_dir(""))
        .into_iter()
        .filter(|path| path.is_dir());
    let found: BTreeSet<_> = dirs
        .map(|dir| (dir.clone(), compute_digest(&dir).to_string()))
        .collect();
    let expected = RELEASES
        .iter()
        .map(|&(version, digest)| (release_dir(version), digest.to_owned()));
    assert_eq!(
        found,
        expected.collect(),
        "restore the files of a release with git, and add a new release to RELEASES"
    );
}

/// Returns true if `new` equals `old`, except for additional keys.
fn is_extension_of(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(key, old)| new.get(key).is_some_and(|new| is_extension_of(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len()
                && new
                    .iter()
                    .zip(old)
                    .all(|(new, old)| is_extension_of(new, old))
        }
        _ => new == old,
    }
}

/// Replaces the placeholder that a generated sample has where a daemon has always sent a time.
fn fill_in_times(samples: &str) -> String {
    let fill = |text: String, key: &str| {
        let time = format!(r#"{key}":"2027-01-01T00:00:00.000Z""#);
        text.replace(&format!(r#"{key}":"s""#), &time)
    };
    ["since", "served_until"]
        .into_iter()
        .fold(samples.to_owned(), fill)
}

#[test]
fn samples_of_releases_are_still_decoded() {
    for (version, _) in RELEASES {
        for path in list_sorted(&release_dir(version).join("samples")) {
            let name = path.file_stem().expect("a name").to_string_lossy();
            let format = FORMATS.iter().find(|(known, _)| *known == name);
            let (_, round_trip) = format.unwrap_or_else(|| panic!("{name} is no longer a format"));
            let samples = fs::read_to_string(&path).expect("read the samples");
            let samples = fill_in_times(&samples);
            for (sample, number) in samples.lines().zip(1..) {
                let location = format!("{}:{number}", path.display());
                let encoded = round_trip(sample).unwrap_or_else(|err| panic!("{location}: {err}"));
                // MessagePack in hexadecimal may happen to be a JSON number.
                if let Ok(old @ Value::Object(_)) = serde_json::from_str(sample) {
                    let new = serde_json::from_str(&encoded).expect("JSON");
                    assert!(is_extension_of(&new, &old), "{location} became {new}");
                }
            }
        }
    }
}

#[test]
fn files_without_a_fixture_keep_their_keys() {
    // `names.rs` checks that this file describes the sources.
    let types = read_golden("serialised-names.txt");
    for (file, keys) in FILE_KEYS {
        let has_all_keys = |line: &str| {
            let names: Vec<_> = line.split(['{', '}', ',', ' ']).collect();
            names[0] == "struct" && keys.split(' ').all(|key| names.contains(&key))
        };
        assert!(
            types.lines().any(has_all_keys),
            "the {file} has lost one of: {keys}"
        );
    }
}

/// The bytes were computed from `docs/internals/wire.md`, without the product.
#[test]
fn envelopes_of_version_1_are_unchanged() {
    let mut datagram = from_hex(
        "55535459627400010100050001010101010101010101010101010101030303030303030303030303\
         0303030307000000000000005e9ed840905a400ad2d0251273368172341898a6a568",
    )
    .expect("hexadecimal digits");
    let ring = KeyRing::new(vec![Key::new([1; 16], [2; 32])]).expect("one key");
    let opened = DatagramOpener::new(ring).open(5, &mut datagram);
    assert_eq!(opened, Ok((1, &b"frozen"[..])));

    let encode = |preface: Preface| preface.encode().expect("a valid preface");
    assert_eq!(encode(Preface::Control), b"USTY\x01\x01\0\0");
    let module = "db".to_owned();
    assert_eq!(
        encode(Preface::Replication { module }),
        b"USTY\x01\x02\x02\0db"
    );
    assert!(matches!(
        Message::decode(b"\x02\0\xa4Done"),
        Ok(Message::Done)
    ));
}
