use super::*;
use crate::net::{CallError, SharedKeys};
use cluster_api::keys::KeyFingerprints;
use cluster_api::keys::compute_key_fingerprint;
use cluster_core::NodeId;
use cluster_core::quorum::witness::{
    Checkpoint, MAX_LINEAGE, MAX_SETS_PER_QUERY, Record, Reply, WitnessRequest,
};
use fsrepl_net::wire::{Key, KeyRing};
use fsrepl_types::report::FailureKind;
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
        fs::create_dir(dirs.keys_dir()).unwrap();
        for cluster in clusters {
            KeyRing::generate_file(&dirs.keys_dir().join(cluster)).unwrap();
        }
        dirs
    }

    fn keys_dir(&self) -> PathBuf {
        self.dir.path().join("keys")
    }

    fn state_dir(&self) -> PathBuf {
        self.dir.path().join("state")
    }

    /// Starts the witness, retrying while the lock is held. A child that another test has forked
    /// holds all descriptors until `exec`, including the lock of a stopped server.
    fn start_witness(&self) -> WitnessServer {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            match self.try_start_witness() {
                Ok(server) => return server,
                Err(err) => assert!(
                    err.kind == FailureKind::Refused && Instant::now() < deadline,
                    "{err}"
                ),
            }
            std::thread::yield_now();
        }
    }

    fn try_start_witness(&self) -> Result<WitnessServer, fsrepl_types::report::Failure> {
        WitnessServer::start(
            "127.0.0.1:0".parse().unwrap(),
            &self.keys_dir(),
            &self.state_dir(),
        )
    }

    fn load_cluster_keys(&self, cluster: &str) -> SharedKeys {
        KeyRing::load(&self.keys_dir().join(cluster))
            .unwrap()
            .into()
    }

    fn create_client(&self, server: &WitnessServer, cluster: &str) -> WitnessClient {
        WitnessClient::new(server.address().unwrap(), self.load_cluster_keys(cluster))
    }

    fn list_record_files(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.state_dir())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .filter(|path| path.extension().is_some_and(|end| end == "json"))
            .collect()
    }
}

fn generation_id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn build_claim_request(by: u16, from: u128, next: u128) -> WitnessRequest {
    WitnessRequest::Claim {
        by: NodeId(by),
        lineage: vec![generation_id(from)],
        next: generation_id(next),
        checkpoint: None,
    }
}

fn build_granted_reply(number: u128) -> Reply {
    Reply::Granted {
        generation: generation_id(number),
    }
}

fn send_witness_request(client: &WitnessClient, request: &WitnessRequest) -> Reply {
    client.send_request(MODULE, request, LONG).unwrap()
}

fn query_witness_storage_id(client: &WitnessClient) -> Uuid {
    match send_witness_request(client, &WitnessRequest::Query) {
        Reply::Known { incarnation, .. } => incarnation,
        other => panic!("{other:?}"),
    }
}

/// Registers the pair at generation 1.
fn register_both_nodes(client: &WitnessClient) {
    let (generation, primary, in_sync) = (generation_id(1), NodeId(1), vec![NodeId(1), NodeId(2)]);
    let request = WitnessRequest::Register {
        incarnation: query_witness_storage_id(client),
        version: 0,
        generation,
        primary,
        in_sync,
    };
    assert_eq!(
        send_witness_request(client, &request),
        build_granted_reply(1)
    );
}

#[test]
fn witness_remembers_its_decision_after_restart() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start_witness();
    register_both_nodes(&dirs.create_client(&server, "one"));
    assert_eq!(
        send_witness_request(
            &dirs.create_client(&server, "one"),
            &build_claim_request(2, 1, 2)
        ),
        build_granted_reply(2)
    );
    drop(server);
    let server = dirs.start_witness();
    let client = dirs.create_client(&server, "one");
    assert!(matches!(
        send_witness_request(&client, &build_claim_request(1, 1, 3)),
        Reply::Refused { record } if record.primary == NodeId(2)
    ));
    assert_eq!(
        send_witness_request(&client, &build_claim_request(2, 1, 2)),
        build_granted_reply(2),
        "a repeated request must get the same reply"
    );
}

#[test]
fn witness_grants_only_one_of_concurrent_takeover_requests() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start_witness();
    register_both_nodes(&dirs.create_client(&server, "one"));
    let replies: Vec<Reply> = std::thread::scope(|scope| {
        let claims: Vec<_> = (0..8u16)
            .map(|number| {
                let client = dirs.create_client(&server, "one");
                scope.spawn(move || {
                    send_witness_request(
                        &client,
                        &build_claim_request(1 + number % 2, 1, 10 + u128::from(number)),
                    )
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
fn lost_or_corrupt_state_file_makes_witness_start_empty() {
    let dirs = WitnessDirs::new(&["one"]);
    for damage in [
        |path: &PathBuf| fs::remove_file(path).unwrap(),
        |path: &PathBuf| fs::write(path, "{}\n{}\n").unwrap(),
    ] {
        let server = dirs.start_witness();
        let client = dirs.create_client(&server, "one");
        register_both_nodes(&client);
        let before = query_witness_storage_id(&client);
        drop(server);
        let records = dirs.list_record_files();
        assert_eq!(records.len(), 1);
        damage(&records[0]);
        let server = dirs.start_witness();
        let client = dirs.create_client(&server, "one");
        assert_ne!(query_witness_storage_id(&client), before);
        assert_eq!(
            send_witness_request(&client, &build_claim_request(2, 1, 2)),
            Reply::Blank
        );
        drop(server);
        fs::remove_file(&dirs.list_record_files()[0]).unwrap();
    }
}

#[test]
fn any_record_corruption_is_detected() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start_witness();
    register_both_nodes(&dirs.create_client(&server, "one"));
    drop(server);
    let path = dirs.list_record_files().remove(0);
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
    drop(dirs.start_witness());
    let path = dirs.list_record_files().remove(0);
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
    let failure = dirs.try_start_witness().err().unwrap();
    assert!(failure.to_string().contains("version 2"), "{failure}");
    assert_eq!(fs::read_to_string(&path).unwrap(), newer);
}

#[test]
fn witness_key_gives_access_only_to_its_own_cluster() {
    let dirs = WitnessDirs::new(&["one", "two"]);
    let server = dirs.start_witness();
    let (one, two) = (
        dirs.create_client(&server, "one"),
        dirs.create_client(&server, "two"),
    );
    register_both_nodes(&one);
    assert_eq!(
        send_witness_request(&two, &build_claim_request(2, 1, 2)),
        Reply::Blank,
        "a module with the same ID in another cluster must be unknown"
    );
    assert_ne!(
        query_witness_storage_id(&one),
        query_witness_storage_id(&two)
    );
    let unknown_cluster = WitnessDirs::new(&["three"]);
    let refused = unknown_cluster
        .create_client(&server, "three")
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
    let server = dirs.start_witness();
    let old = dirs.create_client(&server, "one");
    register_both_nodes(&old);
    let eventually = |description: &str, condition: &dyn Fn() -> bool| {
        let deadline = Instant::now() + LONG;
        while !condition() {
            assert!(Instant::now() < deadline, "{description}");
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    // Add another cluster.
    KeyRing::generate_file(&dirs.keys_dir().join("two")).unwrap();
    let two = dirs.create_client(&server, "two");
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
        fs::read_to_string(dirs.keys_dir().join("one")).unwrap(),
        fs::read_to_string(dirs.dir.path().join("fresh")).unwrap(),
    );
    let second = second.lines().last().unwrap();
    fs::write(dirs.keys_dir().join("one"), format!("{first}{second}\n")).unwrap();
    let new = WitnessClient::new(server.address().unwrap(), fresh.clone());
    eventually("the new key must be accepted", &|| {
        new.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_ok()
    });
    assert_eq!(
        query_witness_storage_id(&new),
        query_witness_storage_id(&old),
        "both keys must belong to the same cluster"
    );
    // Remove the first key.
    fs::write(
        dirs.keys_dir().join("one"),
        format!("understudy-keys 1\n{second}\n"),
    )
    .unwrap();
    eventually("the old key must be rejected", &|| {
        old.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_err()
    });
    assert_eq!(
        send_witness_request(&new, &build_claim_request(2, 1, 2)),
        build_granted_reply(2)
    );
    // The rotation survives a restart.
    drop((server, new));
    let server = dirs.start_witness();
    let new = WitnessClient::new(server.address().unwrap(), fresh);
    assert_eq!(
        send_witness_request(&new, &build_claim_request(2, 1, 2)),
        build_granted_reply(2)
    );
    fs::remove_file(dirs.keys_dir().join("one")).unwrap();
    eventually("a removed cluster must be rejected", &|| {
        new.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_err()
    });
}

/// Sends a request about keys. Returns the accepted keys and the added one, or `None` if the
/// witness reports a conflict.
fn change_keys(
    client: &WitnessClient,
    request: &KeyRequest,
) -> Option<(KeyFingerprints, Option<KeyRing>)> {
    match client.send_key_request(request, LONG).unwrap() {
        KeyResponse::Keys { accepted, added } => {
            let to_ring = |line: String| KeyRing::new(vec![Key::from_line(&line).unwrap()]);
            Some((accepted, added.and_then(to_ring)))
        }
        KeyResponse::Conflict => None,
        KeyResponse::Throttled => panic!("the request was throttled"),
    }
}

fn build_add_request(in_use: &KeyRing) -> KeyRequest {
    let in_use = in_use.iter().map(compute_key_fingerprint).collect();
    KeyRequest::AddKey { in_use }
}

fn connect(server: &WitnessServer, ring: &KeyRing) -> WitnessClient {
    WitnessClient::new(server.address().unwrap(), ring.clone().into())
}

fn is_accepted(server: &WitnessServer, ring: &KeyRing) -> bool {
    let client = connect(server, ring);
    let response = client.send_request(MODULE, &WitnessRequest::Query, LONG);
    assert_eq!(response.is_err(), client.is_key_rejected());
    response.is_ok()
}

#[test]
fn rotated_key_survives_restarts_and_is_revoked_with_its_file() {
    let dirs = WitnessDirs::new(&["one", "two"]);
    let [old, other] = ["one", "two"].map(|name| dirs.load_cluster_keys(name).key_ring());
    let restart = |server: WitnessServer| {
        drop(server);
        dirs.start_witness()
    };
    let server = dirs.start_witness();
    register_both_nodes(&connect(&server, &old));
    let storage = query_witness_storage_id(&connect(&server, &old));
    let (expected, new) = change_keys(&connect(&server, &old), &build_add_request(&old)).unwrap();
    let (new, server) = (new.unwrap(), restart(server));

    let open = connect(&server, &old);
    assert_eq!(query_witness_storage_id(&open), storage);
    change_keys(
        &connect(&server, &new),
        &KeyRequest::RetireKeys { expected },
    )
    .unwrap();
    assert!(
        open.send_request(MODULE, &WitnessRequest::Query, LONG)
            .is_err()
    );
    let server = restart(server);
    assert!(!is_accepted(&server, &old) && is_accepted(&server, &other));
    assert_eq!(query_witness_storage_id(&connect(&server, &new)), storage);

    // The operator may install the current key, and later restore a backup of the directory.
    let (file, mut server) = (dirs.keys_dir().join("one"), server);
    for installed in [&new, &old] {
        fs::write(&file, installed.to_file_text().as_bytes()).unwrap();
        server = restart(server);
        assert!(!is_accepted(&server, &old));
        assert_eq!(query_witness_storage_id(&connect(&server, &new)), storage);
    }
    fs::remove_file(&file).unwrap();
    let unrelated = KeyRing::generate_file(&file).unwrap();
    let server = restart(server);
    assert!(!is_accepted(&server, &new) && is_accepted(&server, &unrelated));

    drop(server);
    fs::write(dirs.state_dir().join("rotated-keys"), "{").unwrap();
    assert!(dirs.try_start_witness().is_err());
}

#[test]
fn abandoned_and_concurrent_rotations_never_drop_a_key_in_use() {
    let dirs = WitnessDirs::new(&["one", "two"]);
    let [old, other] = ["one", "two"].map(|name| dirs.load_cluster_keys(name).key_ring());
    let server = dirs.start_witness();
    let client = connect(&server, &old);
    assert!(change_keys(&client, &build_add_request(&other)).is_none());
    let add = || change_keys(&client, &build_add_request(&old)).unwrap();
    (0..fsrepl_net::limits::MAX_KEYS).for_each(|_| drop(add()));
    let [(expected, first), (_, second)] = [add(), add()];
    let (first, second) = (first.unwrap(), second.unwrap());
    let retire = KeyRequest::RetireKeys { expected };
    assert!(change_keys(&connect(&server, &first), &retire).is_none());
    assert!(
        [&old, &first, &second]
            .iter()
            .all(|ring| is_accepted(&server, ring))
    );

    let is_throttled =
        |_| client.send_key_request(&KeyRequest::ListKeys, LONG) == Ok(KeyResponse::Throttled);
    assert!((0..crate::net::limits::MAX_KEY_REQUESTS).any(is_throttled));
    assert!(change_keys(&connect(&server, &other), &KeyRequest::ListKeys).is_some());
}

#[test]
fn witness_grants_nothing_if_it_cannot_write_its_state_file() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start_witness();
    let client = dirs.create_client(&server, "one");
    register_both_nodes(&client);
    // Make the write fail by creating a directory at the path of the record's temporary file.
    let record = dirs.list_record_files().remove(0);
    let mut blocked = record.clone().into_os_string();
    blocked.push(".new");
    fs::remove_file(&blocked).unwrap();
    fs::create_dir(&blocked).unwrap();
    assert!(matches!(
        client.send_request(MODULE, &build_claim_request(2, 1, 2), LONG),
        Err(CallError::QuorumFailed(_))
    ));
    let probe = |timeout| client.probe(NodeId(1), &[MODULE], timeout);
    let before = send_witness_request(&client, &WitnessRequest::Query);
    assert!(probe(LONG).unwrap_err().to_string().contains("directory"));
    fs::remove_dir(&blocked).unwrap();

    // Opening a FIFO blocks like a hung disk.
    let (kind, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU);
    rustix::fs::mknodat(rustix::fs::CWD, blocked.as_os_str(), kind, mode, 0).unwrap();
    let cause = || probe(Duration::from_secs(1)).unwrap_err().to_string();
    let is_named = (0..60).any(|_| cause().contains("its disk does not respond"));
    let _reader = fs::File::open(&blocked).unwrap();
    fs::remove_file(&blocked).unwrap();
    assert!(is_named);
    let started = Instant::now();
    while probe(LONG).is_err() {
        assert!(started.elapsed() < LONG, "the witness did not recover");
    }
    assert_eq!(
        send_witness_request(&client, &WitnessRequest::Query),
        before
    );
    assert_eq!(
        send_witness_request(&client, &build_claim_request(1, 1, 3)),
        build_granted_reply(3),
        "the failed claim must not have been granted"
    );
}

#[test]
fn state_directory_is_locked_and_file_errors_are_reported() {
    let dirs = WitnessDirs::new(&["one"]);
    let server = dirs.start_witness();
    assert!(
        dirs.try_start_witness()
            .err()
            .unwrap()
            .to_string()
            .contains("another witness")
    );
    drop(server);
    fs::write(dirs.keys_dir().join("bad"), "no key").unwrap();
    let server = dirs.start_witness();
    register_both_nodes(&dirs.create_client(&server, "one"));
    drop(server);
    fs::remove_dir_all(dirs.keys_dir()).unwrap();
    assert!(
        dirs.try_start_witness()
            .err()
            .unwrap()
            .to_string()
            .contains("--keys")
    );
    let taken: SocketAddr = "192.0.2.1:1".parse().unwrap();
    assert!(WitnessServer::start(taken, &dirs.dir.path().join("none"), &dirs.state_dir()).is_err());
}

#[test]
fn largest_messages_fit_size_limits() {
    let lineage = (0..MAX_LINEAGE as u128).map(Uuid::from_u128).collect();
    let request = WitnessRequest::Claim {
        by: NodeId(1),
        lineage,
        next: Uuid::from_u128(7),
        checkpoint: None,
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
        checkpoint: Some(Checkpoint {
            number: u64::MAX,
            survives_power_cut: true,
        }),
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
