use super::*;
use crate::NodeId;
use crate::net::{CallError, SharedKeys};
use crate::quorum::witness::{MAX_LINEAGE, MAX_SETS_PER_QUERY, Record, Reply, WitnessRequest};
use fsrepl::report::FailureKind;
use fsrepl::wire::KeyRing;
use proptest::prelude::*;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use uuid::Uuid;

const LONG: Duration = Duration::from_secs(60);
const MODULE: Uuid = Uuid::from_u128(77);

/// The temporary directories of a witness.
struct WitnessDirs {
    dir: TempDir,
}

impl WitnessDirs {
    fn new(clusters: &[&str]) -> WitnessDirs {
        let dirs = WitnessDirs {
            dir: tempfile::tempdir().unwrap(),
        };
        fs::create_dir(dirs.keys()).unwrap();
        for cluster in clusters {
            KeyRing::generate_file(&dirs.keys().join(cluster)).unwrap();
        }
        dirs
    }

    fn keys(&self) -> PathBuf {
        self.dir.path().join("keys")
    }

    fn state(&self) -> PathBuf {
        self.dir.path().join("state")
    }

    /// Starts the witness, retrying while the lock is held. A child that another test has forked
    /// holds all descriptors until `exec`, including the lock of a stopped server.
    fn start(&self) -> WitnessServer {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            match self.try_start() {
                Ok(server) => return server,
                Err(err) => assert!(
                    err.kind == FailureKind::Refused && Instant::now() < deadline,
                    "{err}"
                ),
            }
            std::thread::yield_now();
        }
    }

    fn try_start(&self) -> Result<WitnessServer, fsrepl::report::Failure> {
        WitnessServer::start("127.0.0.1:0".parse().unwrap(), &self.keys(), &self.state())
    }

    fn ring(&self, cluster: &str) -> SharedKeys {
        KeyRing::load(&self.keys().join(cluster)).unwrap().into()
    }

    fn client(&self, server: &WitnessServer, cluster: &str) -> WitnessClient {
        WitnessClient::new(server.address().unwrap(), self.ring(cluster))
    }

    fn records(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.state())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .filter(|path| path.extension().is_some_and(|end| end == "json"))
            .collect()
    }
}

fn generation(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn claim(by: u16, from: u128, next: u128) -> WitnessRequest {
    WitnessRequest::Claim {
        by: NodeId(by),
        lineage: vec![generation(from)],
        next: generation(next),
    }
}

fn granted(number: u128) -> Reply {
    Reply::Granted {
        generation: generation(number),
    }
}

fn send(client: &WitnessClient, request: &WitnessRequest) -> Reply {
    client.send_request(MODULE, request, LONG).unwrap()
}

fn incarnation(client: &WitnessClient) -> Uuid {
    match send(client, &WitnessRequest::Query) {
        Reply::Known { incarnation, .. } => incarnation,
        other => panic!("{other:?}"),
    }
}

/// Registers the pair at generation 1.
fn register(client: &WitnessClient) {
    let (generation, primary, in_sync) = (generation(1), NodeId(1), vec![NodeId(1), NodeId(2)]);
    let request = WitnessRequest::Register {
        incarnation: incarnation(client),
        version: 0,
        generation,
        primary,
        in_sync,
    };
    assert_eq!(send(client, &request), granted(1));
}

#[test]
fn grant_survives_restart() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start();
    register(&dirs.client(&server, "one"));
    assert_eq!(
        send(&dirs.client(&server, "one"), &claim(2, 1, 2)),
        granted(2)
    );
    drop(server);
    let server = dirs.start();
    let client = dirs.client(&server, "one");
    assert!(
        matches!(send(&client, &claim(1, 1, 3)), Reply::Refused { record } if record.primary == NodeId(2))
    );
    assert_eq!(
        send(&client, &claim(2, 1, 2)),
        granted(2),
        "a repeated request must get the same reply"
    );
}

#[test]
fn only_one_concurrent_claim_is_granted() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start();
    register(&dirs.client(&server, "one"));
    let replies: Vec<Reply> = std::thread::scope(|scope| {
        let claims: Vec<_> = (0..8u16)
            .map(|number| {
                let client = dirs.client(&server, "one");
                scope.spawn(move || {
                    send(&client, &claim(1 + number % 2, 1, 10 + u128::from(number)))
                })
            })
            .collect();
        claims
            .into_iter()
            .map(|claim| claim.join().unwrap())
            .collect()
    });
    assert_eq!(
        replies
            .iter()
            .filter(|reply| matches!(reply, Reply::Granted { .. }))
            .count(),
        1,
        "{replies:?}"
    );
}

#[test]
fn lost_or_corrupt_record_starts_blank_incarnation() {
    let dirs = WitnessDirs::new(&["one"]);
    for damage in [
        |path: &PathBuf| fs::remove_file(path).unwrap(),
        |path: &PathBuf| fs::write(path, "{}\n{}\n").unwrap(),
    ] {
        let server = dirs.start();
        let client = dirs.client(&server, "one");
        register(&client);
        let before = incarnation(&client);
        drop(server);
        let records = dirs.records();
        assert_eq!(records.len(), 1);
        damage(&records[0]);
        let server = dirs.start();
        let client = dirs.client(&server, "one");
        assert_ne!(incarnation(&client), before);
        assert_eq!(send(&client, &claim(2, 1, 2)), Reply::Blank);
        drop(server);
        fs::remove_file(&dirs.records()[0]).unwrap();
    }
}

#[test]
fn any_record_corruption_is_detected() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start();
    register(&dirs.client(&server, "one"));
    drop(server);
    let path = dirs.records().remove(0);
    let content = fs::read(&path).unwrap();
    assert!(server::WitnessedCluster::load(&path).is_ok());
    for at in 0..content.len() - 1 {
        let mut altered = content.clone();
        altered[at] ^= 1;
        fs::write(&path, &altered).unwrap();
        assert!(
            matches!(
                server::WitnessedCluster::load(&path),
                Err(server::RecordError::Damaged(_))
            ),
            "byte {at}"
        );
    }
    for length in 0..content.len() - 1 {
        fs::write(&path, &content[..length]).unwrap();
        assert!(
            matches!(
                server::WitnessedCluster::load(&path),
                Err(server::RecordError::Damaged(_))
            ),
            "truncated to {length} bytes"
        );
    }
}

#[test]
fn record_with_newer_schema_is_not_modified() {
    let dirs = WitnessDirs::new(&["one"]);
    drop(dirs.start());
    let path = dirs.records().remove(0);
    let line = fs::read_to_string(&path)
        .unwrap()
        .lines()
        .next()
        .unwrap()
        .replace("\"schema\":1", "\"schema\":2")
        + "\n";
    let newer = format!(
        "{line}{{\"blake3\":\"{}\"}}\n",
        blake3::hash(line.as_bytes()).to_hex()
    );
    fs::write(&path, &newer).unwrap();
    let failure = dirs.try_start().err().unwrap();
    assert!(failure.to_string().contains("schema is 2"), "{failure}");
    assert_eq!(fs::read_to_string(&path).unwrap(), newer);
}

#[test]
fn key_is_limited_to_its_own_cluster() {
    let dirs = WitnessDirs::new(&["one", "two"]);
    let server = dirs.start();
    let (one, two) = (dirs.client(&server, "one"), dirs.client(&server, "two"));
    register(&one);
    assert_eq!(
        send(&two, &claim(2, 1, 2)),
        Reply::Blank,
        "a module with the same ID in another cluster must be unknown"
    );
    assert_ne!(incarnation(&one), incarnation(&two));
    let unknown_cluster = WitnessDirs::new(&["three"]);
    let refused = unknown_cluster
        .client(&server, "three")
        .send_request(MODULE, &WitnessRequest::Query, LONG)
        .unwrap_err();
    assert!(
        matches!(&refused, CallError::Refused(message) if message.contains("different keys")),
        "{refused}"
    );
}

#[test]
fn keys_are_added_rotated_and_removed_without_restart() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start();
    let old = dirs.client(&server, "one");
    register(&old);
    let eventually = |description: &str, condition: &dyn Fn() -> bool| {
        let deadline = Instant::now() + LONG;
        while !condition() {
            assert!(Instant::now() < deadline, "{description}");
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    // Add another cluster.
    KeyRing::generate_file(&dirs.keys().join("two")).unwrap();
    let two = dirs.client(&server, "two");
    eventually("the new cluster must be served", &|| {
        two.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_ok()
    });
    // Add a second key next to the first.
    KeyRing::generate_file(&dirs.dir.path().join("fresh")).unwrap();
    let fresh: SharedKeys = KeyRing::load(&dirs.dir.path().join("fresh"))
        .unwrap()
        .into();
    let (first, second) = (
        fs::read_to_string(dirs.keys().join("one")).unwrap(),
        fs::read_to_string(dirs.dir.path().join("fresh")).unwrap(),
    );
    let second = second.lines().last().unwrap();
    fs::write(dirs.keys().join("one"), format!("{first}{second}\n")).unwrap();
    let new = WitnessClient::new(server.address().unwrap(), fresh.clone());
    eventually("the new key must be accepted", &|| {
        new.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_ok()
    });
    assert_eq!(
        incarnation(&new),
        incarnation(&old),
        "both keys must belong to the same cluster"
    );
    // Remove the first key.
    fs::write(
        dirs.keys().join("one"),
        format!("understudy-keys 1\n{second}\n"),
    )
    .unwrap();
    eventually("the old key must be rejected", &|| {
        old.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_err()
    });
    assert_eq!(send(&new, &claim(2, 1, 2)), granted(2));
    // The rotation survives a restart.
    drop((server, new));
    let server = dirs.start();
    let new = WitnessClient::new(server.address().unwrap(), fresh);
    assert_eq!(send(&new, &claim(2, 1, 2)), granted(2));
    fs::remove_file(dirs.keys().join("one")).unwrap();
    eventually("a removed cluster must be rejected", &|| {
        new.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_err()
    });
}

#[test]
fn claim_is_not_granted_if_write_fails() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start();
    let client = dirs.client(&server, "one");
    register(&client);
    // Block the temporary file of the record with a directory.
    let record = dirs.records().remove(0);
    let mut blocked = record.clone().into_os_string();
    blocked.push(".new");
    fs::remove_file(&blocked).unwrap();
    fs::create_dir(&blocked).unwrap();
    assert!(matches!(
        client.send_request(MODULE, &claim(2, 1, 2), LONG),
        Err(CallError::Interrupted(_))
    ));
    fs::remove_dir(&blocked).unwrap();
    assert_eq!(
        send(&client, &claim(1, 1, 3)),
        granted(3),
        "the failed claim must not have been granted"
    );
}

#[test]
fn state_is_locked_and_file_errors_are_reported() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start();
    assert!(
        dirs.try_start()
            .err()
            .unwrap()
            .to_string()
            .contains("another witness")
    );
    drop(server);
    fs::write(dirs.keys().join("bad"), "no key").unwrap();
    let server = dirs.start();
    register(&dirs.client(&server, "one"));
    drop(server);
    fs::remove_dir_all(dirs.keys()).unwrap();
    assert!(
        dirs.try_start()
            .err()
            .unwrap()
            .to_string()
            .contains("--keys")
    );
    let taken: SocketAddr = "192.0.2.1:1".parse().unwrap();
    assert!(WitnessServer::start(taken, &dirs.dir.path().join("none"), &dirs.state()).is_err());
}

#[test]
fn largest_messages_fit_size_limits() {
    let lineage = (0..MAX_LINEAGE as u128).map(Uuid::from_u128).collect();
    let request = WitnessRequest::Claim {
        by: NodeId(1),
        lineage,
        next: Uuid::from_u128(7),
    };
    let request_message = WitnessQuery {
        module: Uuid::from_u128(1),
        request,
    };
    let bytes = request_message.encode();
    assert!(bytes.len() < MAX_QUERY_BYTES / 2);
    assert_eq!(WitnessQuery::decode(&bytes), Some(request_message));
    let many = WitnessRequest::QueryMany {
        sets: vec![Uuid::max(); MAX_SETS_PER_QUERY],
    };
    let bytes_of_many = WitnessQuery {
        module: Uuid::nil(),
        request: many,
    }
    .encode();
    assert!(bytes_of_many.len() < MAX_QUERY_BYTES / 2);
    let record = Record {
        generation: Uuid::max(),
        primary: NodeId(u16::MAX),
        in_sync: vec![NodeId(u16::MAX); 2],
        version: u64::MAX,
    };
    let encoded = encode_reply(&Reply::KnownMany {
        incarnation: Uuid::max(),
        records: vec![Some(record); MAX_SETS_PER_QUERY],
    });
    assert!(
        encoded.len() < crate::net::limits::MAX_PART_BYTES / 2,
        "{}",
        encoded.len()
    );
    assert_eq!(WitnessQuery::decode(&[&[9, 9], &bytes[2..]].concat()), None);
    assert_eq!(WitnessQuery::decode(&vec![0; MAX_QUERY_BYTES + 1]), None);
    assert_eq!(
        decode_reply(&encode_reply(&Reply::Blank)),
        Some(Reply::Blank)
    );
}

proptest! {
    #[test]
    fn decoding_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        if bytes.len() > 2 {
            bytes[..2].copy_from_slice(&VERSION.to_le_bytes());
        }
        let _ = (WitnessQuery::decode(&bytes), decode_reply(&bytes));
    }
}
