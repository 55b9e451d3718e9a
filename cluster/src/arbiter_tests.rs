use super::*;
use crate::net::{ErrorCode, Server};
use crate::witness;
use cluster_core::quorum::{ConsentResponse, LeadRefusal};
use cluster_core::replica::{LeaseHolder, Replica};
use fsrepl_net::wire::Key;
use fsrepl_types::identity::{Identity, Side};
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The broadcast address of the loopback network. A ping to it fails without leaving the machine.
const UNREACHABLE_TIEBREAKER: &str = "127.255.255.255";

const SET: Uuid = Uuid::from_u128(77);
const LONG: Duration = Duration::from_secs(60);

fn test_keys(number: u8) -> SharedKeys {
    KeyRing::new(vec![Key::new([number; 16], [number; 32])])
        .unwrap()
        .into()
}

fn node_identity(number: u16) -> NodeIdentity {
    NodeIdentity::for_cluster_node("demo", NodeId(number), format!("node{number}"))
}

fn numbered_generation(number: u128) -> Generation {
    Uuid::from_u128(number)
}

/// Returns an in-sync primary that has lost its secondary and intends to begin generation 2.
fn primary_that_lost_its_secondary() -> Candidate {
    let mut identity = Identity {
        current: numbered_generation(1),
        ..Identity::for_new_replica_set("test")
    };
    identity.begin_generation(numbered_generation(1), &[], "boot".into());
    identity.begin_mirroring(Side::Primary, "boot".into());
    identity.lease_holder = LeaseHolder::Quorum;
    identity.record_pending_generation_request(numbered_generation(2));
    let replica = Replica::from_identity(&identity, "boot", false);
    Candidate {
        node: NodeId(1),
        replica,
        willing: true,
        serving: true,
    }
}

fn arbiter_settings(peer_addresses: Vec<SocketAddr>, quorum: QuorumClient) -> ArbiterSettings {
    let profile = Profile {
        suspend_timeout: LONG,
        ..Profile::LAN
    };
    ArbiterSettings {
        local: node_identity(1),
        peer: NodeId(2),
        peer_addresses,
        keys: test_keys(1),
        serials: Default::default(),
        module: "db".into(),
        quorum,
        profile,
    }
}

/// Starts a peer daemon that responds with `respond`.
fn start_peer(respond: impl Fn(&ConsentRequest) -> Message + Send + Sync + 'static) -> Server {
    let handler = move |_: &_, request: Vec<u8>| {
        Message::respond_to_encoded_request(&request, |message| match message {
            Message::ConsentRequest {
                module,
                request: query,
            } if module == "db" => respond(&query),
            _ => Message::error(ErrorCode::UnknownModule, "no such module"),
        })
    };
    Server::start(
        &["127.0.0.3:0".parse().unwrap()],
        &[],
        node_identity(2),
        (test_keys(1), Default::default()),
        Arc::new(handler),
        Arc::new(|_, _| {}),
    )
    .unwrap()
}

fn bind_unresponsive_listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.4:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn request_permission_to_continue_alone(settings: ArbiterSettings) -> ArbiterDecision {
    run_arbitration_for_candidate(
        &ClusterArbiter::new(settings),
        primary_that_lost_its_secondary(),
        numbered_generation(2),
    )
}

/// Requests generation `next` from the arbiter and waits for the decision, without ever cancelling.
fn run_arbitration_for_candidate(
    arbiter: &ClusterArbiter,
    candidate: Candidate,
    next: Generation,
) -> ArbiterDecision {
    arbiter.request_new_generation(
        SET,
        candidate,
        next,
        PeerLoss::default(),
        &|| false,
        &|| false,
    )
}

#[test]
fn one_working_network_suffices_to_get_peer_consent() {
    let server = start_peer(|query| Message::ConsentResponse {
        next: query.next,
        answer: ConsentResponse::Yes {
            abandoned: vec![numbered_generation(9)],
        },
    });
    let (_silent, dead) = bind_unresponsive_listener();
    let decision = request_permission_to_continue_alone(arbiter_settings(
        vec![dead, server.addresses()[0]],
        QuorumClient::Tiebreaker {
            address: UNREACHABLE_TIEBREAKER.parse().unwrap(),
        },
    ));
    assert_eq!(
        decision,
        ArbiterDecision::Granted {
            by: Granter::Peer,
            superseded: vec![numbered_generation(9)]
        }
    );
}

#[test]
fn peer_with_newer_data_refuses_consent() {
    let server = start_peer(|query| Message::ConsentResponse {
        next: query.next,
        answer: ConsentResponse::No(LeadRefusal::Newer),
    });
    // The tiebreaker is unreachable, so only the peer can decide, however late it responds.
    let decision = request_permission_to_continue_alone(arbiter_settings(
        server.addresses().to_vec(),
        QuorumClient::Tiebreaker {
            address: UNREACHABLE_TIEBREAKER.parse().unwrap(),
        },
    ));
    assert!(
        matches!(decision, ArbiterDecision::Refused { reason, .. } if reason.contains("newer"))
    );
}

#[test]
fn consent_request_is_retried_until_response_matches_it() {
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    let server = start_peer(move |query| match counted.fetch_add(1, Ordering::SeqCst) {
        0 => Message::error(ErrorCode::NotNow, "not yet"),
        1 => Message::ConsentResponse {
            next: numbered_generation(5),
            answer: ConsentResponse::Yes { abandoned: vec![] },
        },
        _ => Message::ConsentResponse {
            next: query.next,
            answer: ConsentResponse::Yes { abandoned: vec![] },
        },
    });
    let decision = request_permission_to_continue_alone(arbiter_settings(
        server.addresses().to_vec(),
        QuorumClient::Tiebreaker {
            address: UNREACHABLE_TIEBREAKER.parse().unwrap(),
        },
    ));
    assert!(matches!(
        decision,
        ArbiterDecision::Granted {
            by: Granter::Peer,
            ..
        }
    ));
    assert!(
        requests.load(Ordering::SeqCst) >= 3,
        "a response about another generation must be ignored"
    );
}

#[test]
fn witness_decides_when_the_peer_is_unreachable() {
    let temp = tempfile::tempdir().unwrap();
    let (keys_dir, state) = (temp.path().join("keys"), temp.path().join("state"));
    std::fs::create_dir(&keys_dir).unwrap();
    let ring = KeyRing::generate_file(&keys_dir.join("demo")).unwrap();
    let server =
        witness::WitnessServer::start("127.0.0.1:0".parse().unwrap(), &keys_dir, &state).unwrap();
    let (_silent, dead) = bind_unresponsive_listener();
    let quorum = QuorumClient::Witness {
        address: server.address().unwrap(),
        keys: ring.into(),
    };
    let arbiter = ClusterArbiter::new(arbiter_settings(vec![dead], quorum));
    // The witness has no record of the module, so it does not permit the new generation.
    let waits = AtomicUsize::new(0);
    let decision = arbiter.request_new_generation(
        SET,
        primary_that_lost_its_secondary(),
        numbered_generation(2),
        PeerLoss::default(),
        &|| false,
        &|| waits.fetch_add(1, Ordering::SeqCst) > 20,
    );
    assert_eq!(decision, ArbiterDecision::Cancelled);

    let witness = arbiter.witness().unwrap();
    let cluster_core::quorum::witness::Reply::Known { incarnation, .. } = witness
        .send_request(SET, &WitnessRequest::Query, LONG)
        .unwrap()
    else {
        panic!("known")
    };
    let in_sync = vec![NodeId(1), NodeId(2)];
    let register = WitnessRequest::Register {
        incarnation,
        version: 0,
        generation: numbered_generation(1),
        primary: NodeId(1),
        in_sync,
    };
    witness.send_request(SET, &register, LONG).unwrap();
    let decision = run_arbitration_for_candidate(
        &arbiter,
        primary_that_lost_its_secondary(),
        numbered_generation(2),
    );
    assert_eq!(
        decision,
        ArbiterDecision::Granted {
            by: Granter::Witness,
            superseded: vec![]
        }
    );
    // Another node's request based on the same old generation is refused, because the first request
    // has superseded that generation.
    let mut rival = primary_that_lost_its_secondary();
    rival.node = NodeId(2);
    let decision = run_arbitration_for_candidate(&arbiter, rival, numbered_generation(3));
    assert!(
        matches!(decision, ArbiterDecision::Refused { reason, .. } if reason.contains("quorum"))
    );
}

#[test]
fn promotion_is_granted_only_if_tiebreaker_answers_pings() {
    testbed::require_root();
    let (_silent, dead) = bind_unresponsive_listener();
    let decision = request_permission_to_continue_alone(arbiter_settings(
        vec![dead],
        QuorumClient::Tiebreaker {
            address: "127.0.0.1".parse().unwrap(),
        },
    ));
    assert_eq!(
        decision,
        ArbiterDecision::Granted {
            by: Granter::Tiebreaker,
            superseded: vec![]
        }
    );
    let mut short = arbiter_settings(
        vec![dead],
        QuorumClient::Tiebreaker {
            address: UNREACHABLE_TIEBREAKER.parse().unwrap(),
        },
    );
    short.profile.suspend_timeout = Duration::from_millis(300);
    assert_eq!(
        request_permission_to_continue_alone(short),
        ArbiterDecision::SuspendTimeout
    );
}

#[test]
fn isolated_node_may_continue_if_no_quorum_is_configured() {
    let (_silent, dead) = bind_unresponsive_listener();
    assert_eq!(
        request_permission_to_continue_alone(arbiter_settings(vec![dead], QuorumClient::None)),
        ArbiterDecision::Granted {
            by: Granter::NoQuorum,
            superseded: vec![]
        }
    );
    let mut lease_holder = primary_that_lost_its_secondary();
    lease_holder.replica.lease_holder = LeaseHolder::Here;
    let arbiter = ClusterArbiter::new(arbiter_settings(vec![dead], QuorumClient::None));
    assert_eq!(
        run_arbitration_for_candidate(&arbiter, lease_holder, numbered_generation(2)),
        ArbiterDecision::Granted {
            by: Granter::LocalLease,
            superseded: vec![]
        }
    );
}

#[test]
fn configured_witness_requires_its_key_file() {
    let temp = tempfile::tempdir().unwrap();
    let key_file = temp.path().join("witness.key");
    let address: SocketAddr = "10.0.0.9:7409".parse().unwrap();
    let configured = cluster_config::Quorum::Witness {
        address,
        key_file: key_file.clone(),
    };
    let from_config = |configured| QuorumClient::from_config(configured, "demo", temp.path());
    assert!(from_config(&configured).is_err());
    KeyRing::generate_file(&key_file).unwrap();
    assert_eq!(
        from_config(&configured).unwrap().kind(),
        QuorumKind::Witness
    );
    assert_eq!(
        from_config(&cluster_config::Quorum::Disabled)
            .unwrap()
            .kind(),
        QuorumKind::None
    );
}
