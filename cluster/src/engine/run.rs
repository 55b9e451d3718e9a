//! The entry point of an engine process. It converts the specification into options for
//! `fsrepl::engine`, and connects to the peer's engine over any of several networks, through the
//! port that all modules share.

use super::arbitration::EngineArbiter;
use super::link_choice::{LinkAdvice, SwitchPolicy};
use super::process::{record_clean_exit, record_start, write_exit_reason_file};
use super::settings::LiveSettings;
use super::spec::{EngineSpec, RoleSpec, read_spec};
use crate::net::client::connect_replication_over;
use crate::net::limits::KEEPALIVE;
use fsrepl::engine::options::{
    Ack, ClusterOptions, Dial, EngineResult, Listen, MountOptions, Promotion, ReceiveOptions,
    RuntimeDirs,
};
use fsrepl::engine::{primary, rehearsal, secondary};
use fsrepl_net::wire::keys::{Auth, KeyError, KeyRing, SharedKeys};
use fsrepl_types::report::{Failure, FailureKind, Reporter};
use parking_lot::Mutex;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Runs the engine that the file `spec` describes, until it is stopped or fails.
pub fn run(spec: &Path, dirs: RuntimeDirs, report: Reporter) -> EngineResult {
    // Do not inherit the timer slack of the daemon thread that started this process.
    fsrepl::os::sys::set_timer_slack(std::time::Duration::from_micros(50));
    let spec = read_spec(spec)?;
    let run = dirs.run.clone();
    fsrepl::log::MODULE_OUTPUT.get_or_init(|| run.join(format!("{}.out", spec.module)));
    record_start(&run, &spec.module);
    run_engine_as_primary_or_secondary(&spec, dirs, report)
        .inspect(|()| record_clean_exit(&run, &spec.module))
        .inspect_err(|failure| write_exit_reason_file(&run, &spec.module, failure))
}

/// Rehearses the start of the primary that the file `spec` describes, and changes nothing.
pub fn rehearse(spec: &Path, dirs: &RuntimeDirs) -> EngineResult {
    let spec = read_spec(spec)?;
    load_settings(&spec, dirs)?;
    rehearsal::run(&spec.module, &spec.directories, spec.idmap)
}

/// Loads the keys of the cluster and, for a primary, those of the witness.
fn load_settings(
    spec: &EngineSpec,
    dirs: &RuntimeDirs,
) -> Result<(SharedKeys, Arc<LiveSettings>), Failure> {
    let keys = SharedKeys::new(load_key_ring(&spec.key_file)?);
    let settings =
        LiveSettings::new(spec.clone(), keys.clone(), dirs.clone()).map_err(convert_key_error)?;
    Ok((keys, settings))
}

fn run_engine_as_primary_or_secondary(
    spec: &EngineSpec,
    dirs: RuntimeDirs,
    report: Reporter,
) -> EngineResult {
    let (keys, settings) = load_settings(spec, &dirs)?;
    let _settings_server = settings.serve();
    let auth = Auth::Keys(keys);
    match &spec.role {
        RoleSpec::Primary(begin) => {
            let begin = Promotion {
                generation: begin.generation,
                superseded: begin.superseded.clone(),
                accepted: begin.accepted,
                copies_differ: begin.copies_differ,
                is_revocable: begin.is_revocable,
            };
            let options = build_primary_options(spec, settings, auth, dirs, begin)?;
            primary::run(options, report)
        }
        RoleSpec::Secondary { discard } => {
            let options = build_secondary_options(spec, settings, auth, dirs, *discard);
            secondary::run(options, report)
        }
    }
}

/// Loads the keys from a key file.
pub fn load_key_ring(file: &Path) -> Result<KeyRing, Failure> {
    KeyRing::load(file).map_err(convert_key_error)
}

fn convert_key_error(err: KeyError) -> Failure {
    // The messages of most other errors already state what is expected.
    let hint = match &err {
        KeyError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            "copy it from another node or, for a new cluster, create one with `understudy keygen \
             FILE` and copy the same file to all nodes"
        }
        _ => "",
    };
    Failure::new(
        FailureKind::Usage,
        "cannot use the key file",
        err.to_string(),
        hint,
    )
}

fn build_primary_options(
    spec: &EngineSpec,
    settings: Arc<LiveSettings>,
    auth: Auth,
    dirs: RuntimeDirs,
    promotion: Promotion,
) -> Result<MountOptions, Failure> {
    let arbiter = EngineArbiter {
        settings: settings.clone(),
        local_node: spec.me,
        durable: spec.ack == Ack::Disk,
    };
    let dial = PeerDialer {
        engine: spec.module.clone(),
        peer: spec.peer_name.clone(),
        settings: settings.clone(),
        advice_file: LinkAdvice::path(&dirs.run, spec.peer),
        switch_policy: Mutex::default(),
        started: Instant::now(),
    };
    let fence_events = super::service_guard::start(spec, settings, &dirs.run).map_err(|err| {
        Failure::new(
            FailureKind::Failed,
            "failed to start the thread that renews the virtual IPs",
            err.to_string(),
            "",
        )
    })?;
    Ok(MountOptions {
        directories: spec.directories.clone(),
        to: None,
        auth,
        name: spec.module.clone(),
        ack: spec.ack,
        alone: true,

        low_latency: spec.low_latency,
        keeps_throttling: spec.keeps_throttling,
        points: spec.points,
        transport: spec.transport,
        idmap: spec.idmap,
        peer_timeout: spec.profile.degrade,
        passthrough: false,
        resync_max_rate: spec.resync_max_rate.unwrap_or(0),
        dirs,
        clustered: Some(ClusterOptions {
            arbiter: Arc::new(arbiter),
            dial: Arc::new(dial),
            promotion,
            fence_events,
        }),
    })
}

fn build_secondary_options(
    spec: &EngineSpec,
    settings: Arc<LiveSettings>,
    auth: Auth,
    dirs: RuntimeDirs,
    discard: bool,
) -> ReceiveOptions {
    ReceiveOptions {
        directories: spec.directories.clone(),
        listen: Listen::FromDaemon(spec.peer_addresses.iter().map(SocketAddr::ip).collect()),
        auth,
        name: spec.module.clone(),
        discard_local: discard,
        transport: spec.transport,
        peer_timeout: spec.profile.degrade,
        snapshot_budget: spec.snapshot_budget,
        keeps_throttling: spec.keeps_throttling,
        points: spec.points,

        dirs,
        clustered: Some(settings),
    }
}

/// Connects to the peer's engine, trying the networks in order of preference.
#[derive(Debug)]
pub struct PeerDialer {
    /// The engine's name, which is the same on both nodes.
    pub engine: String,
    /// The name of the peer.
    pub peer: String,
    /// The source of the addresses, the timeout and the rate limit.
    settings: Arc<LiveSettings>,
    /// The file in which the daemon names the lossy networks.
    advice_file: PathBuf,
    switch_policy: Mutex<SwitchPolicy>,
    started: Instant,
}

impl Dial for PeerDialer {
    fn begin_session(&self) -> Duration {
        self.settings.begin_session()
    }

    fn resync_max_rate(&self) -> u64 {
        self.settings.resync_max_rate()
    }

    fn dial(&self) -> io::Result<TcpStream> {
        let mut routes = self.settings.session_routes();
        let addresses: Vec<SocketAddr> = routes.iter().map(|route| route.peer).collect();
        let preferred = LinkAdvice::load(&self.advice_file).sort_by_preference(&addresses);
        routes.sort_by_key(|route| preferred.iter().position(|peer| *peer == route.peer));
        // The kernel must not give up during a pause that the session tolerates. On an idle
        // connection, its timeout may begin one keepalive interval before the pause, and be checked
        // one after it.
        let timeout = self.settings.session_timeout() + 2 * KEEPALIVE;
        connect_replication_over(&routes, &self.engine, timeout)
    }

    fn select_switch_target(&self, current: &[SocketAddr]) -> Option<SocketAddr> {
        let addresses = self.settings.replication_addresses();
        if addresses.len() < 2 {
            return None;
        }
        let (now, advice) = (self.started.elapsed(), LinkAdvice::load(&self.advice_file));
        self.switch_policy
            .lock()
            .select_switch_target(now, &advice, current, &addresses)
    }

    fn peer_label(&self) -> String {
        self.peer.clone()
    }
}
