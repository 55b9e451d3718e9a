//! Decodes the stored samples and checks that encoding them again gives the same bytes.

use crate::{golden_path, read_golden};
use fsrepl::node::api as engine;
use fsrepl::{op, replica};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::error::Error;
use std::fs;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Decodes one line of a sample file and encodes it again.
type RoundTrip = fn(&str) -> Result<String>;

/// The files in `tests/golden/samples`, without their extension.
const FORMATS: &[(&str, RoundTrip)] = &[
    ("replication-hello", compact::<replica::Hello>),
    ("replication-welcome", compact::<replica::Welcome>),
    ("replication-refusal", json::<replica::Refusal>),
    ("replication-create", compact::<op::Create>),
    ("replication-name", compact::<op::Name>),
    ("replication-rename", compact::<op::Rename>),
    ("replication-setattr", compact::<op::SetAttr>),
    ("replication-fallocate", compact::<op::Fallocate>),
    ("replication-xattr", compact::<op::Xattr>),
    ("replication-flags", compact::<op::Flags>),
    ("replication-sync-names", compact::<op::SyncNames>),
    ("replication-sync-meta", compact::<op::SyncMeta>),
    ("replication-query", compact::<op::Query>),
    ("replication-response", compact::<op::QueryResponse>),
    ("replication-failed", compact::<op::Failed>),
    ("cluster-identity", named::<cluster::net::NodeIdentity>),
    ("cluster-message", named::<cluster::net::Message>),
    (
        "cluster-heartbeat",
        compact::<cluster::heartbeat::Heartbeat>,
    ),
    ("cluster-peer-status", json::<cluster::daemon::PeerStatus>),
    (
        "farm-heartbeat",
        compact::<vip::farm::heartbeat::FarmHeartbeat>,
    ),
    ("witness-request", named::<cluster::witness::WitnessQuery>),
    ("witness-response", named::<cluster::quorum::witness::Reply>),
    ("invitation-hello", named::<cluster::invite::InviteHello>),
    ("invitation-request", named::<cluster::invite::JoinRequest>),
    (
        "invitation-response",
        named::<cluster::invite::JoinResponse>,
    ),
    ("socket-daemon-request", json::<cluster::api::Request>),
    (
        "socket-daemon-command-result",
        json::<cluster::api::CommandResponse>,
    ),
    ("socket-engine-request", json::<engine::Request>),
    ("socket-engine-view", json::<engine::EngineView>),
    ("socket-engine-event", json::<fsrepl::report::EngineNotice>),
    (
        "status-cluster",
        json::<cluster::api::status::ClusterStatus>,
    ),
    ("status-engine", json::<engine::Status>),
    ("status-farm", json::<vip::farm::FarmStatus>),
    ("status-kept", json::<engine::ConflictCopies>),
    ("status-verify", json::<engine::VerifyStatus>),
    ("status-estimate", json::<fsrepl::node::estimate::Estimate>),
    ("disk-identity", json::<fsrepl::identity::Identity>),
    (
        "disk-identity-schema-1",
        json::<fsrepl::identity::flags::IdentityFlags>,
    ),
    ("disk-manifest", json::<fsrepl::conflict_copy::Manifest>),
    (
        "disk-rollback-header",
        compact::<fsrepl::conflict_copy::snapshot::UndoHeader>,
    ),
    (
        "disk-registry",
        json::<fsrepl::node::registry::ReplicaRecord>,
    ),
    ("disk-witness", json::<cluster::quorum::witness::Witness>),
    (
        "disk-desired-state",
        json::<cluster::daemon::status_store::DesiredState>,
    ),
    ("disk-engine-spec", json::<cluster::engine::EngineSpec>),
    (
        "disk-start-record",
        json::<cluster::module::application::StartRecord>,
    ),
    ("disk-event", json::<cluster::module::events::Entry>),
    (
        "disk-fence-attempt",
        json::<cluster::quorum::fence::Attempt>,
    ),
    ("disk-users", json::<cluster::login::Users>),
];

fn json<T: Serialize + DeserializeOwned>(line: &str) -> Result<String> {
    Ok(serde_json::to_string(&serde_json::from_str::<T>(line)?)?)
}

/// MessagePack with structs as arrays.
fn compact<T: Serialize + DeserializeOwned>(line: &str) -> Result<String> {
    Ok(to_hex(&op::encode(&op::decode::<T>(&from_hex(line)?)?)))
}

/// MessagePack with structs as maps.
fn named<T: Serialize + DeserializeOwned>(line: &str) -> Result<String> {
    let value: T = rmp_serde::from_slice(&from_hex(line)?)?;
    Ok(to_hex(&rmp_serde::to_vec_named(&value)?))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Result<Vec<u8>> {
    let parse = |pair| Ok(u8::from_str_radix(str::from_utf8(pair)?, 16)?);
    text.as_bytes().chunks(2).map(parse).collect()
}

#[test]
fn samples_are_encoded_again_unchanged() {
    let mut failures = String::new();
    for (name, round_trip) in FORMATS {
        let samples = read_golden(&format!("samples/{name}.txt"));
        assert!(!samples.is_empty(), "{name} has no samples");
        for (sample, number) in samples.lines().zip(1..) {
            match round_trip(sample) {
                Ok(encoded) if encoded == sample => {}
                Ok(encoded) => failures += &format!("{name}.txt:{number} became {encoded}\n"),
                Err(err) => failures += &format!("{name}.txt:{number} is rejected: {err}\n"),
            }
        }
    }
    assert!(failures.is_empty(), "a format has changed:\n{failures}");
}

#[test]
fn every_sample_file_belongs_to_a_format() {
    for entry in fs::read_dir(golden_path("samples")).expect("list the samples") {
        let path = entry.expect("read an entry").path();
        let stem = path.file_stem().expect("a file name");
        let is_known = FORMATS.iter().any(|(name, _)| stem == *name);
        assert!(is_known, "{} is not tested", path.display());
    }
}
