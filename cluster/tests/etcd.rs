//! Tests etcd as the quorum. It must let only one node start the successor of a data generation,
//! regardless of member failures, and must grant nothing after being restored from an old snapshot.
//!
//! Tests of whole clusters with etcd are in `tests/tests/cluster`.

use cluster::net::CallError;
use cluster::witness::{EtcdSettings, WitnessClient};
use cluster_core::NodeId;
use cluster_core::quorum::witness::{Reply, WitnessRequest};
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tests::cluster::client::enter_namespace;
use tests::cluster::etcd::{Etcd, client_endpoints};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::run_scenario;
use uuid::Uuid;

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(150);
/// The time in which a request must get a response, including an election.
const WORK_TIMEOUT: Duration = Duration::from_secs(40);
const SET: Uuid = Uuid::from_u128(77);
const ADDRESS: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// The request timeout that a node uses with the `lan` profile.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts etcd on its own host and moves the calling thread into that host's network namespace.
fn start_etcd(lab: &std::sync::Arc<tests::lab::Lab>, count: usize) -> (Host, Etcd) {
    let host = lab.start_host("hub");
    enter_namespace(&format!("/proc/{}/ns/net", host.init_pid()))
        .expect("enter the host's network");
    let etcd = Etcd::start(&host, ADDRESS, count, None);
    (host, etcd)
}

fn config_without_tls(count: usize) -> cluster_config::Etcd {
    cluster_config::Etcd {
        endpoints: client_endpoints(ADDRESS, count),
        ca: None,
        identity: None,
        login: None,
    }
}

/// Creates a client for node `name`, with its own state directory.
fn create_client(host: &Host, name: &str, etcd: cluster_config::Etcd) -> WitnessClient {
    let state = host.dir.join(name);
    fs::create_dir_all(&state).expect("create a state directory");
    WitnessClient::with_etcd(EtcdSettings::new(etcd, "demo", &state))
}

fn generation_id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn build_new_generation_request(by: u16, next: u128) -> WitnessRequest {
    WitnessRequest::Claim {
        by: NodeId(by),
        lineage: vec![generation_id(1)],
        next: generation_id(next),
        checkpoint: None,
    }
}

/// Retries `request` until there is a response.
fn request_with_retry(client: &WitnessClient, request: &WitnessRequest) -> Reply {
    let mut failed = None;
    let response = poll_until_some(WORK_TIMEOUT, || {
        client
            .send_request(SET, request, CALL_TIMEOUT)
            .map_err(|err| failed = Some(err))
            .ok()
    });
    response.unwrap_or_else(|| panic!("no response: {failed:?}"))
}

/// Registers an in-sync pair in generation 1.
fn register_pair(client: &WitnessClient) {
    let Reply::Known {
        incarnation,
        record,
    } = request_with_retry(client, &WitnessRequest::Query)
    else {
        panic!("unexpected response to a query")
    };
    let (version, in_sync) = (
        record.map_or(0, |record| record.version),
        vec![NodeId(1), NodeId(2)],
    );
    let request = WitnessRequest::Register {
        incarnation,
        version,
        generation: generation_id(1),
        primary: NodeId(1),
        in_sync,
    };
    assert_eq!(
        request_with_retry(client, &request),
        Reply::Granted {
            generation: generation_id(1)
        }
    );
}

fn is_granted(reply: &Reply) -> bool {
    matches!(reply, Reply::Granted { .. })
}

#[test]
fn only_one_node_may_start_next_generation_despite_etcd_failures() {
    run_scenario("c-etcd-members", SCENARIO_TIMEOUT, |lab| {
        let (host, mut etcd) = start_etcd(lab, 3);
        let nodes =
            [1u16, 2].map(|node| create_client(&host, &node.to_string(), config_without_tls(3)));
        assert_eq!(
            request_with_retry(&nodes[0], &build_new_generation_request(1, 2)),
            Reply::Blank,
            "no pair has registered"
        );
        register_pair(&nodes[0]);
        let replies: Vec<Reply> = std::thread::scope(|scope| {
            let spawn_claim = |number: u16| {
                let nodes = &nodes;
                scope.spawn(move || {
                    request_with_retry(
                        &nodes[usize::from(number % 2)],
                        &build_new_generation_request(1 + number % 2, 10 + u128::from(number)),
                    )
                })
            };
            let all: Vec<_> = (0..8).map(spawn_claim).collect();
            all.into_iter()
                .map(|claim| claim.join().expect("the request thread does not panic"))
                .collect()
        });
        assert_eq!(
            replies.iter().filter(|reply| is_granted(reply)).count(),
            1,
            "{replies:?}"
        );
        let won = replies
            .iter()
            .position(is_granted)
            .expect("one was granted") as u16;
        let (winner, same) = (
            &nodes[usize::from(won % 2)],
            build_new_generation_request(1 + won % 2, 10 + u128::from(won)),
        );
        assert!(
            is_granted(&request_with_retry(winner, &same)),
            "a repeated request gets the same response"
        );

        // A client that contacts the frozen leader first times out and moves on to another member.
        let leader = etcd.wait_for_leader(&host);
        etcd.members[leader]
            .as_ref()
            .expect("the member is running")
            .freeze();
        assert!(is_granted(&request_with_retry(winner, &same)));
        etcd.members[leader]
            .as_ref()
            .expect("the member is running")
            .thaw();

        let survivor = etcd.wait_for_leader(&host);
        (0..3)
            .filter(|&which| which != survivor)
            .for_each(|which| etcd.kill_member(which));
        for request in [&same, &WitnessRequest::Query] {
            let response = winner.send_request(SET, request, CALL_TIMEOUT);
            assert!(
                response.is_err(),
                "responded without a majority: {response:?}"
            );
        }
        etcd.start_members(&host);
        assert!(is_granted(&request_with_retry(winner, &same)));
        assert!(matches!(
            request_with_retry(winner, &build_new_generation_request(1, 99)),
            Reply::Refused { .. }
        ));
    });
}

#[test]
fn etcd_restored_from_snapshot_grants_no_new_generation() {
    run_scenario("c-etcd-snapshot", SCENARIO_TIMEOUT, |lab| {
        let (host, mut etcd) = start_etcd(lab, 1);
        let nodes =
            [1u16, 2].map(|node| create_client(&host, &node.to_string(), config_without_tls(1)));
        register_pair(&nodes[0]);
        let snapshot = etcd.save_snapshot(&host);
        // Record the counter in etcd that later reveals a restore, because a snapshot has an older
        // value. A daemon does this at startup and every 30 seconds.
        for client in &nodes {
            client
                .advance_rollback_counter(WORK_TIMEOUT)
                .expect("record the counter");
        }
        assert!(is_granted(&request_with_retry(
            &nodes[1],
            &build_new_generation_request(2, 2)
        )));
        // Negative control: a client that has not recorded etcd's counter cannot detect the
        // restore, so etcd grants a second successor of the same data generation.
        etcd.restore_snapshot(&host, &snapshot);
        assert!(is_granted(&request_with_retry(
            &create_client(&host, "forgetful", config_without_tls(1)),
            &build_new_generation_request(1, 3)
        )));

        etcd.restore_snapshot(&host, &snapshot);
        assert_eq!(
            request_with_retry(&nodes[0], &build_new_generation_request(1, 3)),
            Reply::Blank
        );
        assert_eq!(
            request_with_retry(&nodes[1], &build_new_generation_request(2, 2)),
            Reply::Blank
        );
        register_pair(&nodes[0]);
        assert!(is_granted(&request_with_retry(
            &nodes[0],
            &build_new_generation_request(1, 3)
        )));
        // Delete all records.
        etcd.run_etcdctl(&host, &["del", "--prefix", "understudy/demo/"]);
        assert_eq!(
            request_with_retry(&nodes[1], &build_new_generation_request(2, 2)),
            Reply::Blank
        );
    });
}

#[test]
fn tls_and_user_authentication_are_enforced() {
    run_scenario("c-etcd-tls", SCENARIO_TIMEOUT, |lab| {
        let host = lab.start_host("hub");
        enter_namespace(&format!("/proc/{}/ns/net", host.init_pid()))
            .expect("enter the host's network");
        let write = |name: &str, text: &str| {
            let path = host.dir.join(name);
            fs::write(&path, text).expect("write a file");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("make it private");
            path
        };
        // Both sides use the same self-signed certificate.
        let mut params = rcgen::CertificateParams::new(vec![ADDRESS.to_string()])
            .expect("an address is a subject");
        // With authentication enabled, etcd's JSON gateway rejects certificates that have a common
        // name.
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, "pair");
        let issue_certificate = || {
            let private = rcgen::KeyPair::generate().expect("make a key");
            let issued = params.self_signed(&private).expect("make a certificate");
            (
                write("cert.pem", &issued.pem()),
                write("key.pem", &private.serialize_pem()),
            )
        };
        let (certificate, key) = issue_certificate();
        let tls_args = |names: [&str; 3]| {
            let files = [&certificate, &key, &certificate].map(|file| file.display().to_string());
            names
                .iter()
                .zip(files)
                .flat_map(|(name, file)| [(*name).to_owned(), file])
                .collect::<Vec<_>>()
        };
        let mut member = tls_args(["--cert-file", "--key-file", "--trusted-ca-file"]);
        member.push("--client-cert-auth".to_owned());
        let mut etcd = Etcd::start(
            &host,
            ADDRESS,
            1,
            Some([member, tls_args(["--cert", "--key", "--cacert"])]),
        );
        for command in [
            "user add root:secret",
            "user grant-role root root",
            "role add understudy",
            "role grant-permission understudy --prefix=true readwrite understudy/demo/",
            "user add pair:word",
            "user grant-role pair understudy",
            "auth enable",
        ] {
            etcd.run_etcdctl(&host, &command.split(' ').collect::<Vec<_>>());
        }
        let password = write("password", "word\n");
        let full_config = cluster_config::Etcd {
            ca: Some(certificate.clone()),
            identity: Some((certificate, key)),
            login: Some(("pair".into(), password.clone())),
            ..config_without_tls(1)
        };
        let node = create_client(&host, "1", full_config.clone());
        register_pair(&node);
        assert!(is_granted(&request_with_retry(
            &node,
            &build_new_generation_request(2, 2)
        )));
        let refused = |etcd: cluster_config::Etcd| {
            create_client(&host, "2", etcd)
                .send_request(SET, &WitnessRequest::Query, WORK_TIMEOUT)
                .expect_err("access must be denied")
        };
        assert!(matches!(
            refused(cluster_config::Etcd {
                login: None,
                ..full_config.clone()
            }),
            CallError::Refused(_)
        ));
        let anonymous = refused(cluster_config::Etcd {
            identity: None,
            ..full_config.clone()
        });
        assert!(
            matches!(anonymous, CallError::Interrupted(_)),
            "{anonymous}"
        );
        // A probe changes no record, but notices one that could not be changed.
        let probe = || node.probe(NodeId(1), &[SET], WORK_TIMEOUT);
        let before = request_with_retry(&node, &WitnessRequest::Query);
        let change_role = |command: &str| {
            let command = format!("--user root:secret role grant-permission understudy {command}");
            etcd.run_etcdctl(&host, &command.split(' ').collect::<Vec<_>>());
        };
        change_role("--prefix=true read understudy/demo/");
        change_role("readwrite understudy/demo/m understudy/demo/q");
        assert_eq!(node.probe(NodeId(1), &[], WORK_TIMEOUT), Ok(()));
        let cause = probe().expect_err("the record is read-only").to_string();
        assert!(cause.contains("permission denied"), "{cause}");
        change_role("--prefix=true readwrite understudy/demo/");
        assert_eq!(probe(), Ok(()));
        assert_eq!(request_with_retry(&node, &WitnessRequest::Query), before);

        let mut expired = params.clone();
        expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
        let private = rcgen::KeyPair::generate().expect("make a key");
        let expired = expired.self_signed(&private).expect("make a certificate");
        let cause = refused(cluster_config::Etcd {
            identity: Some((
                write("old.pem", &expired.pem()),
                write("old.key", &private.serialize_pem()),
            )),
            ..full_config.clone()
        });
        assert!(cause.to_string().contains("old.pem has expired"), "{cause}");
        // A running client loads a renewed password.
        for command in [
            "user delete pair",
            "user add pair:renewed",
            "user grant-role pair understudy",
        ] {
            let command = format!("--user root:secret {command}");
            etcd.run_etcdctl(&host, &command.split(' ').collect::<Vec<_>>());
        }
        write("password", "renewed");
        request_with_retry(&node, &WitnessRequest::Query);
        // It also loads a renewed certificate, key and authority.
        etcd.kill_member(0);
        issue_certificate();
        etcd.start_members(&host);
        request_with_retry(&node, &WitnessRequest::Query);
        write("password", "wrong");
        assert!(matches!(
            refused(full_config.clone()),
            CallError::Refused(_)
        ));
        fs::set_permissions(&password, fs::Permissions::from_mode(0o644)).expect("make it public");
        assert!(refused(full_config).to_string().contains("chmod 600"));
    });
}
