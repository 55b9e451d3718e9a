//! The engine's process: from its specification to `fsrepl::node`, and the way to the other node's engine: any of several networks, through
//! the port that all modules share.

use super::decide::{ClusterDecides, ConsistencyGroup};
use super::process::specification;
use super::spec::{EngineSpec, RoleSpec, SCHEMA};
use crate::arbiter::{ClusterArbiter, QuorumClient, Settings};
use crate::fencer::Fencer;
use crate::net::{Identity, Serials};
use fsrepl::node::options::{
    Ack, Begin, Clustered, Dial, Listen, MountOptions, Outcome, Places, ReceiveOptions, WriteOrder,
};
use fsrepl::node::{primary, receive};
use fsrepl::report::{Failure, FailureKind, Reporter};
use fsrepl::wire::keys::{Auth, KeyError, KeyRing};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

/// Runs the engine that `spec` describes until it is told to end.
pub fn run(spec: &Path, places: Places, report: Reporter) -> Outcome {
    // Not that of the daemon's thread that started it.
    fsrepl::sys::patient(std::time::Duration::from_micros(50));
    let spec = read(spec)?;
    let run = places.run.clone();
    serve(&spec, places, report)
        .inspect_err(|failure| super::process::write_end(&run, spec.name(), failure))
}

fn serve(spec: &EngineSpec, places: Places, report: Reporter) -> Outcome {
    let write_order = write_order(spec).map_err(|why| super::process::failed(spec.name(), why))?;
    let keys = ring(&spec.key_file)?;
    let auth = Auth::Keys(keys.clone());
    match &spec.role {
        RoleSpec::Primary(begin) => {
            let begin = Begin {
                generation: begin.generation,
                superseded: begin.superseded.clone(),
                accepted: begin.accepted,
            };
            primary::run(primary(spec, keys, places, begin, write_order)?, report)
        }
        RoleSpec::Secondary { discard } => {
            receive::run(secondary(spec, auth, places, *discard, write_order), report)
        }
    }
}

fn write_order(spec: &EngineSpec) -> io::Result<WriteOrder> {
    if !spec.write_order {
        return Ok(WriteOrder::default());
    }
    let order = WriteOrder::join(rustix::stdio::stdout(), &spec.engines, spec.place)?;
    rustix::stdio::dup2_stdout(std::fs::File::options().write(true).open("/dev/null")?)?;
    Ok(order)
}

fn unusable(path: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::new(
        FailureKind::Usage,
        format!("cannot use the specification {}", path.display()),
        why.to_string(),
        "engines of a cluster are started by `understudy daemon`",
    )
}

fn read(path: &Path) -> Result<EngineSpec, Failure> {
    let text = std::fs::read(path).map_err(|why| unusable(path, why))?;
    let spec: EngineSpec = serde_json::from_slice(&text).map_err(|why| unusable(path, why))?;
    if spec.schema != SCHEMA {
        return Err(unusable(
            path,
            format!("it has schema {}, not {SCHEMA}", spec.schema),
        ));
    }
    Ok(spec)
}

/// The keys of a file.
pub fn ring(file: &Path) -> Result<KeyRing, Failure> {
    KeyRing::load(file).map_err(no_key)
}

fn no_key(why: KeyError) -> Failure {
    let cure = "make one with `understudy keygen FILE`, and give all nodes the same file";
    Failure::new(
        FailureKind::Usage,
        "cannot use the key file",
        why.to_string(),
        cure,
    )
}

fn arbiter(spec: &EngineSpec, keys: KeyRing, places: &Places) -> Result<ClusterArbiter, Failure> {
    let quorum = QuorumClient::of(&spec.quorum, &spec.cluster, &places.state).map_err(no_key)?;
    let peer = (spec.peer, spec.peer_name.as_str());
    let fencer = spec
        .fence
        .clone()
        .map(|fence| Fencer::new(fence, &places.run, &spec.module, spec.me, peer));
    Ok(ClusterArbiter::new(Settings {
        me: Identity::node(&spec.cluster, spec.me, &spec.me_name).serial(spec.me_serial),
        peer: spec.peer,
        module: spec.module.clone(),
        peer_addresses: spec.peer_addresses.clone(),
        keys: keys.into(),
        // The daemons know who was replaced; what a replaced one answers is a no.
        serials: Serials::default(),
        quorum,
        profile: spec.profile,
    })
    .with_fencer(fencer))
}

/// Whom to ask when the quorum is another one than at the start: the daemon writes it into the specification. A witness that came to a
/// running pair was asked by the other node only, and both served.
fn instead(
    spec: EngineSpec,
    keys: KeyRing,
    places: Places,
) -> Box<dyn Fn() -> Option<ClusterArbiter> + Send + Sync> {
    Box::new(move || {
        let EngineSpec { quorum, fence, .. } =
            read(&specification(&places.run, spec.name())).ok()?;
        if quorum == spec.quorum && fence == spec.fence {
            return None;
        }
        let asked = arbiter(
            &EngineSpec {
                quorum,
                fence,
                ..spec.clone()
            },
            keys.clone(),
            &places,
        );
        asked
            .inspect_err(
                |why| tracing::error!(%why, "the new quorum cannot be asked, the former one is"),
            )
            .ok()
    })
}

fn primary(
    spec: &EngineSpec,
    keys: KeyRing,
    places: Places,
    begin: Begin,
    write_order: WriteOrder,
) -> Result<MountOptions, Failure> {
    let arbiter = ClusterDecides {
        arbiter: arbiter(spec, keys.clone(), &places)?,
        instead: instead(spec.clone(), keys.clone(), places.clone()),
        me: spec.me,
        durable: spec.durable,
        pace: ConsistencyGroup::of(&places.run, &spec.engines, spec.place),
        hold: spec.profile.hold,
        degrade: spec.profile.degrade,
    };
    let dial = Networks {
        engine: spec.name().to_owned(),
        peer: spec.peer_name.clone(),
        addresses: spec.replication_addresses.clone(),
    };
    Ok(MountOptions {
        dir: spec.directory.clone(),
        to: None,
        auth: Auth::Keys(keys),
        name: spec.name().to_owned(),
        ack: spec
            .ack
            .unwrap_or(if spec.durable { Ack::Disk } else { Ack::Memory }),
        alone: true,
        exclude: spec.exclude.clone(),
        low_latency: spec.low_latency,
        transport: spec.transport,
        idmap: spec.idmap,
        peer_timeout: spec.profile.degrade,
        passthrough: false,
        resync_max_rate: spec.resync_max_rate.unwrap_or(0),
        places,
        clustered: Some(Clustered {
            arbiter: Arc::new(arbiter),
            dial: Arc::new(dial),
            begin,
            write_order,
        }),
    })
}

fn secondary(
    spec: &EngineSpec,
    auth: Auth,
    places: Places,
    discard: bool,
    write_order: WriteOrder,
) -> ReceiveOptions {
    ReceiveOptions {
        dir: spec.directory.clone(),
        listen: Listen::Handed(spec.peer_addresses.iter().map(SocketAddr::ip).collect()),
        auth,
        name: spec.name().to_owned(),
        discard_local: discard,
        transport: spec.transport,
        peer_timeout: spec.profile.degrade,
        keep_budget: spec.keep_budget,
        write_order,
        places,
    }
}

/// The networks, in the order of preference.
#[derive(Clone, Debug)]
pub struct Networks {
    /// The engine's name, the same on both nodes.
    pub engine: String,
    /// The other node's name.
    pub peer: String,
    /// Where it is reached.
    pub addresses: Vec<SocketAddr>,
}

impl Dial for Networks {
    fn dial(&self) -> io::Result<TcpStream> {
        crate::net::connect_replication(&self.addresses, &self.engine)
    }

    fn peer(&self) -> String {
        self.peer.clone()
    }
}
