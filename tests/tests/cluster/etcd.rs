//! An etcd holds what a witness would: it grants once, whatever happens to its members, and nothing from an old snapshot.
//! Whole clusters with one are in `host_gone.rs`, `witness_away.rs` and `paused.rs`.

use crate::{LIMIT, WORK};
use cluster::config;
use cluster::quorum::witness::{Reply, WitnessRequest};
use cluster::witness::{EtcdSettings, WitnessClient};
use cluster::{NodeId, net::CallError};
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tests::cluster::client::enter;
use tests::cluster::etcd::{Etcd, endpoints};
use tests::engine::wait_for;
use tests::hosts::Host;
use tests::lab::scenario;
use uuid::Uuid;

const SET: Uuid = Uuid::from_u128(77);
const HERE: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// As a node asks with the profile `lan`.
const CALL: Duration = Duration::from_secs(1);

/// An etcd on a host of its own, which this thread is on from now on.
fn start(lab: &std::sync::Arc<tests::lab::Lab>, count: usize) -> (Host, Etcd) {
    let host = lab.host("hub");
    enter(&format!("/proc/{}/ns/net", host.first_process())).expect("enter the host's network");
    let etcd = Etcd::start(&host, HERE, count, None);
    (host, etcd)
}

fn plain(count: usize) -> config::Etcd {
    config::Etcd {
        endpoints: endpoints(HERE, count),
        ca: None,
        identity: None,
        login: None,
    }
}

/// Node `name`, which has a disk of its own.
fn client(host: &Host, name: &str, etcd: config::Etcd) -> WitnessClient {
    let state = host.dir.join(name);
    fs::create_dir_all(&state).expect("create a state directory");
    WitnessClient::etcd(EtcdSettings::new(etcd, "demo", &state))
}

fn generation(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn claim(by: u16, next: u128) -> WitnessRequest {
    WitnessRequest::Claim {
        by: NodeId(by),
        lineage: vec![generation(1)],
        next: generation(next),
    }
}

/// Asks until there is an answer.
fn ask(client: &WitnessClient, request: &WitnessRequest) -> Reply {
    let mut failed = None;
    let answer = wait_for(WORK, || {
        client
            .ask(SET, request, CALL)
            .map_err(|why| failed = Some(why))
            .ok()
    });
    answer.unwrap_or_else(|| panic!("no answer: {failed:?}"))
}

/// The pair of generation 1 is in sync.
fn register(client: &WitnessClient) {
    let Reply::Known {
        incarnation,
        record,
    } = ask(client, &WitnessRequest::Query)
    else {
        panic!("a query is answered")
    };
    let (version, in_sync) = (
        record.map_or(0, |record| record.version),
        vec![NodeId(1), NodeId(2)],
    );
    let request = WitnessRequest::Register {
        incarnation,
        version,
        generation: generation(1),
        primary: NodeId(1),
        in_sync,
    };
    assert_eq!(
        ask(client, &request),
        Reply::Granted {
            generation: generation(1)
        }
    );
}

fn is_granted(reply: &Reply) -> bool {
    matches!(reply, Reply::Granted { .. })
}

#[test]
fn one_claim_is_granted_whatever_happens_to_the_members() {
    scenario("c-etcd-members", LIMIT, |lab| {
        let (host, mut etcd) = start(lab, 3);
        let nodes = [1u16, 2].map(|node| client(&host, &node.to_string(), plain(3)));
        assert_eq!(
            ask(&nodes[0], &claim(1, 2)),
            Reply::Blank,
            "nobody has registered"
        );
        register(&nodes[0]);
        let replies: Vec<Reply> = std::thread::scope(|scope| {
            let one = |number: u16| {
                let nodes = &nodes;
                scope.spawn(move || {
                    ask(
                        &nodes[usize::from(number % 2)],
                        &claim(1 + number % 2, 10 + u128::from(number)),
                    )
                })
            };
            let all: Vec<_> = (0..8).map(one).collect();
            all.into_iter()
                .map(|claim| claim.join().expect("asking does not panic"))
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
            claim(1 + won % 2, 10 + u128::from(won)),
        );
        assert!(
            is_granted(&ask(winner, &same)),
            "the same request gets the same answer"
        );

        // Those who ask the leader first wait for it in vain, and go on to another member.
        let leader = etcd.leader(&host);
        etcd.members[leader].as_ref().expect("it runs").freeze();
        assert!(is_granted(&ask(winner, &same)));
        etcd.members[leader].as_ref().expect("it runs").thaw();

        let left = etcd.leader(&host);
        (0..3)
            .filter(|&which| which != left)
            .for_each(|which| etcd.kill(which));
        for request in [&same, &WitnessRequest::Query] {
            let answer = winner.ask(SET, request, CALL);
            assert!(answer.is_err(), "answered without a majority: {answer:?}");
        }
        etcd.run_all(&host);
        assert!(is_granted(&ask(winner, &same)));
        assert!(matches!(ask(winner, &claim(1, 99)), Reply::Refused { .. }));
    });
}

#[test]
fn a_snapshot_that_is_put_back_grants_nothing() {
    scenario("c-etcd-snapshot", LIMIT, |lab| {
        let (host, mut etcd) = start(lab, 1);
        let nodes = [1u16, 2].map(|node| client(&host, &node.to_string(), plain(1)));
        register(&nodes[0]);
        let snapshot = etcd.save(&host);
        // As their daemons do at their start, and every half minute.
        for (client, name) in nodes.iter().zip(["1", "2"]) {
            client.remember().expect("start a thread");
            let noted = || {
                host.dir
                    .join(name)
                    .join("etcd-count")
                    .exists()
                    .then_some(())
            };
            assert!(wait_for(WORK, noted).is_some(), "node {name} notes nothing");
        }
        assert!(is_granted(&ask(&nodes[1], &claim(2, 2))));
        // The control: whoever remembers nothing is granted the same generation again.
        etcd.put_back(&host, &snapshot);
        assert!(is_granted(&ask(
            &client(&host, "forgetful", plain(1)),
            &claim(1, 3)
        )));

        etcd.put_back(&host, &snapshot);
        assert_eq!(ask(&nodes[0], &claim(1, 3)), Reply::Blank);
        assert_eq!(ask(&nodes[1], &claim(2, 2)), Reply::Blank);
        register(&nodes[0]);
        assert!(is_granted(&ask(&nodes[0], &claim(1, 3))));
        // Nothing at all is left.
        etcd.control(&host, &["del", "--prefix", "understudy/demo/"]);
        assert_eq!(ask(&nodes[1], &claim(2, 2)), Reply::Blank);
    });
}

#[test]
fn with_certificates_and_a_user() {
    scenario("c-etcd-tls", LIMIT, |lab| {
        let host = lab.host("hub");
        enter(&format!("/proc/{}/ns/net", host.first_process())).expect("enter the host's network");
        let write = |name: &str, text: &str| {
            let path = host.dir.join(name);
            fs::write(&path, text).expect("write a file");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("make it private");
            path
        };
        // It vouches for itself, at both ends.
        let mut wanted =
            rcgen::CertificateParams::new(vec![HERE.to_string()]).expect("an address is a subject");
        // A common name would be refused on the way for JSON where there are users.
        wanted.distinguished_name = rcgen::DistinguishedName::new();
        wanted
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, "pair");
        let private = rcgen::KeyPair::generate().expect("make a key");
        let made = wanted.self_signed(&private).expect("make a certificate");
        let (certificate, key) = (
            write("cert.pem", &made.pem()),
            write("key.pem", &private.serialize_pem()),
        );
        let words = |names: [&str; 3]| {
            let files = [&certificate, &key, &certificate].map(|file| file.display().to_string());
            names
                .iter()
                .zip(files)
                .flat_map(|(name, file)| [(*name).to_owned(), file])
                .collect::<Vec<_>>()
        };
        let mut member = words(["--cert-file", "--key-file", "--trusted-ca-file"]);
        member.push("--client-cert-auth".to_owned());
        let etcd = Etcd::start(
            &host,
            HERE,
            1,
            Some([member, words(["--cert", "--key", "--cacert"])]),
        );
        for order in [
            "user add root:secret",
            "user grant-role root root",
            "role add understudy",
            "role grant-permission understudy --prefix=true readwrite understudy/demo/",
            "user add pair:word",
            "user grant-role pair understudy",
            "auth enable",
        ] {
            etcd.control(&host, &order.split(' ').collect::<Vec<_>>());
        }
        let password = write("password", "word\n");
        let whole = config::Etcd {
            ca: Some(certificate.clone()),
            identity: Some((certificate, key)),
            login: Some(("pair".into(), password.clone())),
            ..plain(1)
        };
        let node = client(&host, "1", whole.clone());
        register(&node);
        assert!(is_granted(&ask(&node, &claim(2, 2))));
        let refused = |etcd: config::Etcd| {
            client(&host, "2", etcd)
                .ask(SET, &WitnessRequest::Query, WORK)
                .expect_err("it is let in")
        };
        assert!(matches!(
            refused(config::Etcd {
                login: None,
                ..whole.clone()
            }),
            CallError::Refused(_)
        ));
        let stranger = refused(config::Etcd {
            identity: None,
            ..whole.clone()
        });
        assert!(matches!(stranger, CallError::Interrupted(_)), "{stranger}");
        write("password", "wrong");
        assert!(matches!(refused(whole.clone()), CallError::Refused(_)));
        fs::set_permissions(&password, fs::Permissions::from_mode(0o644)).expect("make it public");
        assert!(refused(whole).to_string().contains("chmod 600"));
    });
}
