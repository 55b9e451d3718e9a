//! Tests of the text of the metrics page.

use super::super::metrics::render_metrics;
use crate::daemon::ModuleSnapshot;
use crate::daemon::http::metrics::{
    AddressMetrics, ConnectionStats, Metrics, ModuleMetrics, PeerMetrics,
};
use cluster_api::health::{Condition, ConditionCode};
use cluster_api::status::CheckStatus;
use cluster_config::ModuleKind;
use cluster_core::failover::{Readiness, ReasonCode, State};
use cluster_core::heartbeat::{LinkState, Presence};
use fsrepl::engine::control::api::Resync;
use fsrepl_types::report::DataState;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

fn from_json<T: serde::de::DeserializeOwned>(value: &serde_json::Value) -> T {
    serde_json::from_value(value.clone()).unwrap()
}

fn build_mirror_metrics() -> ModuleMetrics {
    let mut snapshot = ModuleSnapshot::without_replica(
        ModuleKind::Mirror,
        State::Prim,
        Readiness::Ready,
        "in sync with node2",
        ReasonCode::InSync,
    );
    snapshot.data = Some(DataState::Uptodate.into());
    snapshot.serves = true;
    snapshot.failover_on = true;
    snapshot.can_fail_over.now = true;
    let check = |(name, ok): (&str, Option<bool>)| CheckStatus {
        name: name.into(),
        ok,
        ..CheckStatus::default()
    };
    snapshot.checks = [("sql", Some(true)), ("disk", Some(false)), ("new", None)]
        .map(check)
        .to_vec();
    snapshot.resync = Some(Resync {
        bytes_total: 100,
        bytes_done: 40,
        files_total: 3,
        files_done: 1,
        rate_bytes_per_second: 12,
        ..Resync::default()
    });
    ModuleMetrics {
        name: "pg".into(),
        snapshot,
        age: Some(Duration::from_millis(1500)),
        flush_age: Some(Duration::from_secs(2)),
        restarts: 2,
        addresses: vec![AddressMetrics {
            address: "10.0.0.100".into(),
            held: true,
        }],
        replicates: true,
        engine: Some(from_json(&json!({
            "directory": "/var/lib/secret",
            "conflict_copies": [
                { "id": "one", "bytes": 10, "path": "/var/lib/secret/kept" },
                { "id": "two", "bytes": 3, "directory": "data" },
                { "id": "two", "bytes": 2, "directory": "wal" },
            ],
            "commit_histograms": { "network": {
                "count": 3, "sum": 20.5,
                "buckets": [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 1],
            } },
            "counters": {
                "sequence": 12,
                "acknowledged": 10,
                "operations_sent": 11,
                "bytes_sent": 4096,
                "objects": 7,
                "activity_log_flushes": 3,
                "activity_log_hits": 4,
                "activity_log_slots": 5,
            },
        }))),
        health: Some(from_json(&json!({
            "level": "warning",
            "code": "failover_off",
            "situation": "secret",
            "data_loss": "",
            "next_step": "",
        }))),
        space: vec![from_json(&json!({
            "name": "data", "kind": "directory", "path": "/var/lib/secret",
            "free_bytes": 300, "total_bytes": 1000,
        }))],
        farm: None,
    }
}

fn build_farm_metrics() -> ModuleMetrics {
    let farm = json!({
        "drained": true,
        "error": null,
        "map": { "error": null, "servers": [{ "name": "node1", "share": 0.25 }] },
    });
    let snapshot = ModuleSnapshot::without_replica(
        ModuleKind::Farm,
        State::Up,
        Readiness::Transient,
        "drained",
        ReasonCode::Drained,
    );
    ModuleMetrics {
        name: "web".into(),
        snapshot,
        age: None,
        flush_age: None,
        restarts: 0,
        addresses: vec![],
        replicates: false,
        engine: None,
        health: None,
        space: vec![],
        farm: Some(from_json(&farm)),
    }
}

fn build_sample_metrics() -> Metrics {
    Metrics {
        version: "1.2.3".into(),
        cluster: "demo".into(),
        node: "node1".into(),
        quorum: "witness".into(),
        modules: vec![build_mirror_metrics(), build_farm_metrics()],
        conditions: vec![Condition::new(ConditionCode::NetworkFailed, "", "node2", "secret"); 2],
        peers: vec![PeerMetrics {
            name: "node2".into(),
            presence: Presence::Reachable,
            networks: vec![
                (0, LinkState::Up, Duration::from_millis(20)),
                (1, LinkState::Down, Duration::from_secs(9)),
            ],
        }],
        connections: vec![ConnectionStats {
            port: "public",
            open: 1,
            refused: 6,
        }],
    }
}

#[test]
fn every_metric_is_exported() {
    let page = render_metrics(build_sample_metrics()).unwrap();
    for line in [
        r#"understudy_build_info{version="1.2.3"} 1"#,
        r#"understudy_node_info{cluster="demo",node="node1",quorum="witness"} 1"#,
        r#"understudy_http_connections_refused_total{port="public"} 6"#,
        r#"understudy_module_health_level{module="pg"} 1"#,
        r#"understudy_module_health_info{module="pg",code="failover_off"} 1"#,
        concat!(
            r#"understudy_condition{module="",node="node2",code="network_failed","#,
            r#"level="warning",acknowledged="false"} 1"#
        ),
        r#"understudy_module_state{module="pg",state="PRIM"} 1"#,
        r#"understudy_module_state{module="pg",state="ALONE"} 0"#,
        r#"understudy_module_info{module="pg",kind="mirror",reason_code="in_sync"} 1"#,
        r#"understudy_module_readiness{module="pg",readiness="ready"} 1"#,
        r#"understudy_module_role{module="pg",role="primary"} 1"#,
        r#"understudy_module_data{module="pg",data="uptodate"} 1"#,
        r#"understudy_module_in_sync{module="pg"} 1"#,
        r#"understudy_module_can_fail_over{module="pg"} 1"#,
        r#"understudy_module_state_age_seconds{module="pg"} 1.5"#,
        r#"understudy_module_flush_age_seconds{module="pg"} 2"#,
        r#"understudy_module_serving{module="pg"} 1"#,
        r#"understudy_module_serving{module="web"} 0"#,
        r#"understudy_module_failover_enabled{module="pg"} 1"#,
        r#"understudy_application_restarts_total{module="pg"} 2"#,
        r#"understudy_check_result{module="pg",check="sql",result="pass"} 1"#,
        r#"understudy_check_result{module="pg",check="disk",result="fail"} 1"#,
        r#"understudy_check_result{module="pg",check="new",result="unknown"} 1"#,
        r#"understudy_virtual_ip_held{module="pg",address="10.0.0.100"} 1"#,
        r#"understudy_resync_active{module="pg"} 1"#,
        r#"understudy_resync_bytes{module="pg"} 100"#,
        r#"understudy_resync_done_bytes{module="pg"} 40"#,
        r#"understudy_resync_rate_bytes_per_second{module="pg"} 12"#,
        r#"understudy_engine_up{module="pg"} 1"#,
        r#"understudy_commit_seconds_sum{module="pg",part="network"} 20.5"#,
        r#"understudy_commit_seconds_bucket{le="0.25",module="pg",part="network"} 2"#,
        r#"understudy_commit_seconds_bucket{le="+Inf",module="pg",part="network"} 3"#,
        r#"understudy_disk_errors_total{module="pg"} 0"#,
        r#"understudy_engine_sent_bytes_total{module="pg"} 4096"#,
        r#"understudy_engine_operations_unacknowledged{module="pg"} 2"#,
        r#"understudy_engine_activity_log_flushes_total{module="pg"} 3"#,
        r#"understudy_conflict_copies{module="pg"} 2"#,
        r#"understudy_conflict_copy_bytes{module="pg"} 15"#,
        r#"understudy_space_free_bytes{module="pg",name="data",kind="directory"} 300"#,
        r#"understudy_space_size_bytes{module="pg",name="data",kind="directory"} 1000"#,
        r#"understudy_farm_drained{module="web"} 1"#,
        r#"understudy_farm_share_ratio{module="web",server="node1"} 0.25"#,
        r#"understudy_peer_reachable{peer="node2"} 1"#,
        r#"understudy_network_state{peer="node2",network="1",state="down"} 1"#,
        r#"understudy_heartbeat_silence_seconds{peer="node2",network="1"} 9"#,
    ] {
        let found = page
            .lines()
            .any(|found| found == line || found == format!("{line}.0"));
        assert!(found, "{line}\nin\n{page}");
    }
    assert_eq!(page.matches("understudy_condition{").count(), 1);
    assert!(page.ends_with("# EOF\n"));
    assert!(
        !page.contains('/') && !page.contains("secret"),
        "metrics must not contain paths"
    );
    assert!(
        !page.contains("resync_eta_seconds"),
        "unknown values must be omitted"
    );
}

#[test]
fn metric_names_are_unique_and_documented() {
    let mut metrics = build_sample_metrics();
    metrics.modules[0]
        .snapshot
        .resync
        .as_mut()
        .unwrap()
        .eta_seconds = Some(7.0);
    metrics.modules[0]
        .engine
        .as_mut()
        .unwrap()
        .counters
        .insert("applied".into(), 1);
    let page = render_metrics(metrics).unwrap();
    let document = include_str!("../../../../../docs/http.md");
    let mut seen = BTreeSet::new();
    for (name, kind) in page
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
    {
        assert!(seen.insert(name.to_owned()), "{name} appears twice");
        let name = if kind == "counter" {
            format!("{name}_total")
        } else {
            name.to_owned()
        };
        assert!(
            document.contains(&format!("`{name}`")),
            "docs/http.md does not document {name}"
        );
    }
    assert!(seen.len() > 30);
}

#[test]
fn special_characters_in_labels_are_escaped() {
    let mut metrics = build_sample_metrics();
    metrics.peers[0].name = "a\"b\\c\nd".into();
    assert!(
        render_metrics(metrics)
            .unwrap()
            .contains(r#"understudy_peer_reachable{peer="a\"b\\c\nd"} 1"#)
    );
}
