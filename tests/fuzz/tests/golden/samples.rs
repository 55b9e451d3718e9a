//! Decodes the stored samples and checks that encoding them again gives the same bytes.

use crate::{golden_path, read_golden};
use fsrepl::engine::control::api as engine;
use fsrepl::{op, replica};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::error::Error;
use std::fs;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Decodes one line of a sample file and encodes it again.
type RoundTrip = fn(&str) -> Result<String>;

/// The files in `tests/golden/samples`, without their extension.
pub const FORMATS: &[(&str, RoundTrip)] = &[
    (
        "replication-hello",
        reencode_compact_msgpack::<replica::Hello>,
    ),
    (
        "replication-welcome",
        reencode_compact_msgpack::<replica::Welcome>,
    ),
    ("replication-refusal", reencode_json::<replica::Refusal>),
    ("replication-create", reencode_compact_msgpack::<op::Create>),
    ("replication-name", reencode_compact_msgpack::<op::Name>),
    ("replication-rename", reencode_compact_msgpack::<op::Rename>),
    (
        "replication-setattr",
        reencode_compact_msgpack::<op::SetAttr>,
    ),
    (
        "replication-fallocate",
        reencode_compact_msgpack::<op::Fallocate>,
    ),
    ("replication-xattr", reencode_compact_msgpack::<op::Xattr>),
    ("replication-flags", reencode_compact_msgpack::<op::Flags>),
    (
        "replication-sync-names",
        reencode_compact_msgpack::<op::SyncNames>,
    ),
    (
        "replication-sync-meta",
        reencode_compact_msgpack::<op::SyncMeta>,
    ),
    ("replication-query", reencode_compact_msgpack::<op::Query>),
    (
        "replication-response",
        reencode_compact_msgpack::<op::QueryResponse>,
    ),
    ("replication-failed", reencode_compact_msgpack::<op::Failed>),
    (
        "cluster-identity",
        reencode_named_msgpack::<cluster::net::NodeIdentity>,
    ),
    (
        "cluster-message",
        reencode_named_msgpack::<cluster::net::Message>,
    ),
    (
        "cluster-heartbeat",
        reencode_compact_msgpack::<cluster_core::heartbeat::Heartbeat>,
    ),
    (
        "cluster-peer-status",
        reencode_json::<cluster::daemon::PeerStatus>,
    ),
    (
        "farm-heartbeat",
        reencode_compact_msgpack::<vip::farm::heartbeat::FarmHeartbeat>,
    ),
    (
        "witness-request",
        reencode_named_msgpack::<cluster::witness::WitnessQuery>,
    ),
    (
        "witness-response",
        reencode_named_msgpack::<cluster_core::quorum::witness::Reply>,
    ),
    (
        "invitation-hello",
        reencode_named_msgpack::<cluster::invite::InviteHello>,
    ),
    (
        "invitation-request",
        reencode_named_msgpack::<cluster::invite::JoinRequest>,
    ),
    (
        "invitation-response",
        reencode_named_msgpack::<cluster::invite::JoinResponse>,
    ),
    (
        "socket-daemon-request",
        reencode_json::<cluster_api::Request>,
    ),
    (
        "socket-daemon-command-result",
        reencode_json::<cluster_api::CommandResponse>,
    ),
    (
        "socket-engine-request",
        reencode_json::<engine::AddressedRequest>,
    ),
    ("socket-engine-view", reencode_json::<engine::EngineView>),
    (
        "socket-engine-event",
        reencode_json::<fsrepl_types::report::EngineNotice>,
    ),
    (
        "status-cluster",
        reencode_json::<cluster_api::status::ClusterStatus>,
    ),
    ("status-engine", reencode_json::<engine::Status>),
    ("status-farm", reencode_json::<vip::farm::FarmStatus>),
    ("status-conflicts", reencode_json::<engine::ConflictCopies>),
    ("status-verify", reencode_json::<engine::VerifyStatus>),
    (
        "status-estimate",
        reencode_json::<fsrepl::engine::control::estimate::Estimate>,
    ),
    (
        "disk-identity",
        reencode_json::<fsrepl_types::identity::Identity>,
    ),
    (
        "disk-manifest",
        reencode_json::<fsrepl::preserve::conflict_copy::Manifest>,
    ),
    (
        "disk-rollback-header",
        reencode_compact_msgpack::<fsrepl::preserve::snapshot::UndoHeader>,
    ),
    (
        "disk-registry",
        reencode_json::<fsrepl::engine::records::registry::ReplicaRecord>,
    ),
    (
        "disk-witness",
        reencode_json::<cluster_core::quorum::witness::Witness>,
    ),
    (
        "disk-desired-state",
        reencode_json::<cluster::daemon::status_store::DesiredState>,
    ),
    (
        "disk-engine-spec",
        reencode_json::<cluster::engine::EngineSpec>,
    ),
    (
        "disk-start-record",
        reencode_json::<cluster::module::application::StartRecord>,
    ),
    ("disk-event", reencode_json::<cluster_api::events::Entry>),
    (
        "disk-fence-attempt",
        reencode_json::<cluster_core::quorum::fence::Attempt>,
    ),
    ("disk-users", reencode_json::<cluster_console::users::Users>),
];

fn reencode_json<T: Serialize + DeserializeOwned>(line: &str) -> Result<String> {
    Ok(serde_json::to_string(&serde_json::from_str::<T>(line)?)?)
}

/// MessagePack with structs as arrays.
fn reencode_compact_msgpack<T: Serialize + DeserializeOwned>(line: &str) -> Result<String> {
    Ok(to_hex(&op::encode(&op::decode::<T>(&from_hex(line)?)?)))
}

/// MessagePack with structs as maps.
fn reencode_named_msgpack<T: Serialize + DeserializeOwned>(line: &str) -> Result<String> {
    let value: T = rmp_serde::from_slice(&from_hex(line)?)?;
    Ok(to_hex(&rmp_serde::to_vec_named(&value)?))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub fn from_hex(text: &str) -> Result<Vec<u8>> {
    let parse = |pair| Ok(u8::from_str_radix(str::from_utf8(pair)?, 16)?);
    text.as_bytes().chunks(2).map(parse).collect()
}

#[test]
fn golden_samples_reencode_unchanged() {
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
