//! The settings that a running engine uses, and the socket on which it reports and updates them.
//!
//! An engine outlives the daemon that started it. A later daemon writes the settings that can
//! change at run time to the specification file, and then requests a reload. The engine also
//! rereads its arbiters before each arbitration, in case that request was lost.

use super::process::spec_path;
use super::session::{OutdatedSetting, SessionSettings};
use super::spec::{EngineSpec, RoleSpec, read_spec};
use crate::arbiter::{ArbiterSettings, ClusterArbiter, QuorumClient};
use crate::fencer::Fencer;
use crate::net::client::Route;
use crate::net::{NodeIdentity, Serials};
use cluster_api::keys::KeyFingerprints;
use cluster_api::keys::compute_ring_fingerprints;
use fsrepl::engine::control::{self, ControlServer};
use fsrepl::engine::options::{ReceiveSettings, RuntimeDirs};
use fsrepl_net::wire::keys::{KeyError, KeyRing, SharedKeys};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The timeout of a report, which an engine gives from memory.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a reload, which reads three small files and may remove addresses.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings that an engine uses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunningSettings {
    /// The specification, including the updates since the start.
    pub spec: EngineSpec,
    /// The fingerprint of the cluster keys.
    pub cluster_key: KeyFingerprints,
    /// The fingerprint of the witness keys. Only a primary with a witness has them.
    pub witness_key: Option<KeyFingerprints>,
    /// Set if a primary's last replication session was opened with earlier settings. Unlike the
    /// other fields, this changes without a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated_session: Option<OutdatedSetting>,
}

/// A request to an engine's settings socket. Each returns [`RunningSettings`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(tag = "verb", content = "args", rename_all = "kebab-case")]
pub enum SettingsRequest {
    /// Changes nothing.
    Report {},
    /// Rereads the specification file, the cluster keys and the witness keys.
    Reload {},
}

/// Returns the directory of the settings sockets. Other clients take every socket in `run` itself
/// for an engine's control socket.
fn socket_directory(run: &Path) -> PathBuf {
    run.join("settings")
}

/// Returns true if an engine of `module` has created a settings socket.
pub fn has_settings_socket(run: &Path, module: &str) -> bool {
    socket_directory(run)
        .join(format!("{module}.sock"))
        .exists()
}

/// Sends a request to the settings socket of the engine of `module`.
pub fn request_settings(
    run: &Path,
    module: &str,
    request: SettingsRequest,
) -> Result<RunningSettings, Failure> {
    let timeout = match request {
        SettingsRequest::Report {} => REPORT_TIMEOUT,
        SettingsRequest::Reload {} => RELOAD_TIMEOUT,
    };
    control::call_engine(&socket_directory(run), module, &request, timeout)
}

struct Current {
    settings: RunningSettings,
    /// `None` on a secondary, which never requests arbitration.
    arbiter: Option<Arc<ClusterArbiter>>,
}

/// The current settings of this engine process.
pub(super) struct LiveSettings {
    keys: SharedKeys,
    dirs: RuntimeDirs,
    /// Never held during I/O, so that a hung disk cannot block the renewal of the virtual IPs.
    current: Mutex<Current>,
    /// The settings of a primary's last session. Its lock is taken after that of `current`.
    session: Mutex<Option<SessionSettings>>,
}

impl std::fmt::Debug for LiveSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LiveSettings")
    }
}

impl ReceiveSettings for LiveSettings {
    fn peer_timeout(&self) -> Duration {
        // A secondary waits as long as a primary does. `Profile::consent_timeout` is much shorter.
        let profile = self.current.lock().settings.spec.profile;
        profile.degrade
    }

    fn primary_addresses(&self) -> Vec<IpAddr> {
        self.peer_addresses().iter().map(SocketAddr::ip).collect()
    }
}

impl LiveSettings {
    /// Creates the settings with which the engine starts.
    pub(super) fn new(
        spec: EngineSpec,
        keys: SharedKeys,
        dirs: RuntimeDirs,
    ) -> Result<Arc<LiveSettings>, KeyError> {
        let current = Mutex::new(build_current(spec, &keys, &dirs)?);
        Ok(Arc::new(LiveSettings {
            keys,
            dirs,
            current,
            session: Mutex::default(),
        }))
    }

    /// Serves requests until the result is dropped. A failure is only logged, because an engine
    /// must start even if the run directory is full.
    pub(super) fn serve(self: &Arc<Self>) -> Option<ControlServer> {
        let (settings, module) = (self.clone(), self.report().spec.module);
        let handler = move |request| {
            if let SettingsRequest::Reload {} = request {
                settings.reload(Reload::All)?;
            }
            Ok(serde_json::json!(settings.report()))
        };
        ControlServer::start(&socket_directory(&self.dirs.run), &module, handler)
            .inspect_err(|err| tracing::warn!(%err, "this engine cannot report its settings"))
            .ok()
    }

    fn report(&self) -> RunningSettings {
        let (current, keys) = (self.current.lock(), self.keys.key_ring());
        RunningSettings {
            // A reload may have replaced these keys before it failed.
            cluster_key: compute_ring_fingerprints(&keys),
            outdated_session: self
                .session
                .lock()
                .as_ref()
                .and_then(|session| session.find_outdated(&current.settings.spec, &keys)),
            ..current.settings.clone()
        }
    }

    /// Fixes the current settings for a primary's next session, and returns its timeout.
    pub(super) fn begin_session(&self) -> Duration {
        let spec = &self.current.lock().settings.spec;
        let session = SessionSettings::new(spec, &self.keys.key_ring());
        self.session.lock().insert(session).timeout
    }

    /// Returns the timeout of the last session, or zero if there has been none.
    pub(super) fn session_timeout(&self) -> Duration {
        self.session
            .lock()
            .as_ref()
            .map_or(Duration::ZERO, |session| session.timeout)
    }

    /// Returns the networks that the current session may use.
    pub(super) fn session_routes(&self) -> Vec<Route> {
        self.session
            .lock()
            .as_ref()
            .map_or_else(Vec::new, |session| session.routes.clone())
    }

    /// Returns the peer's current addresses for replication.
    pub(super) fn replication_addresses(&self) -> Vec<SocketAddr> {
        let spec = &self.current.lock().settings.spec;
        spec.replication_addresses.clone()
    }

    /// Returns the peer's current addresses on all networks.
    pub(super) fn peer_addresses(&self) -> Vec<SocketAddr> {
        self.current.lock().settings.spec.peer_addresses.clone()
    }

    /// Returns the current resync rate limit in bytes per second, or 0 for no limit.
    pub(super) fn resync_max_rate(&self) -> u64 {
        let spec = &self.current.lock().settings.spec;
        spec.resync_max_rate.unwrap_or(0)
    }

    /// Returns the virtual IPs that a primary renews, and those of them whose connections are
    /// reset at their removal.
    pub(super) fn leased_and_reset_ips(&self) -> (Vec<IpAddr>, Vec<IpAddr>) {
        let spec = &self.current.lock().settings.spec;
        (spec.leased_ips.clone(), spec.reset_ips.clone())
    }

    /// Returns the arbiter for the newest rules that the daemon has written, or `None` on a
    /// secondary.
    ///
    /// An engine that ignored a witness that was added later would not query it, while its peer
    /// would. Both nodes could then become primary.
    pub(super) fn load_current_arbiter(&self) -> Option<Arc<ClusterArbiter>> {
        if let Err(err) = self.reload(Reload::Arbiters) {
            tracing::error!(%err, "failed to reload the settings; using the previous ones");
        }
        self.current.lock().arbiter.clone()
    }

    fn reload(&self, scope: Reload) -> Result<(), Failure> {
        let old = self.report().spec;
        let mut new = old.clone();
        let written = read_spec(&spec_path(&self.dirs.run, &old.module))?;
        match scope {
            Reload::All => new.adopt_live_settings(&written),
            Reload::Arbiters => new.adopt_arbiters(&written),
        }
        if scope == Reload::Arbiters && new == old {
            return Ok(());
        }
        if scope == Reload::All {
            // The other settings must still take effect. The status reports the outdated keys.
            match KeyRing::load(&new.key_file) {
                Ok(ring) => self.keys.replace(ring),
                Err(err) => tracing::error!(%err, "failed to reload the cluster keys"),
            }
        }
        let mut dropped = old.leased_ips;
        dropped.retain(|ip| !new.leased_ips.contains(ip));
        let is_primary = matches!(new.role, RoleSpec::Primary(_));
        let current = build_current(new, &self.keys, &self.dirs).map_err(|err| {
            let operation = "cannot use the witness key";
            Failure::new(FailureKind::Failed, operation, err.to_string(), "")
        })?;
        *self.current.lock() = current;
        if is_primary
            && !dropped.is_empty()
            && let Err(err) = vip::lease::remove_leased_addresses(&dropped, &old.reset_ips)
        {
            tracing::warn!(%err, "failed to remove the previous virtual IPs; they expire instead");
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reload {
    All,
    /// Only the quorum, the fence agent and the addresses, because the application's I/O is
    /// suspended meanwhile.
    Arbiters,
}

fn build_current(
    spec: EngineSpec,
    keys: &SharedKeys,
    dirs: &RuntimeDirs,
) -> Result<Current, KeyError> {
    let quorum = match spec.role {
        RoleSpec::Primary(_) => Some(QuorumClient::from_config(
            &spec.quorum,
            &spec.cluster,
            &dirs.state,
        )?),
        RoleSpec::Secondary { .. } => None,
    };
    let witness_key = quorum.as_ref().and_then(QuorumClient::key_fingerprint);
    Ok(Current {
        arbiter: quorum.map(|quorum| Arc::new(build_arbiter(&spec, keys, quorum, dirs))),
        settings: RunningSettings {
            spec,
            cluster_key: compute_ring_fingerprints(&keys.key_ring()),
            witness_key,
            outdated_session: None,
        },
    })
}

fn build_arbiter(
    spec: &EngineSpec,
    keys: &SharedKeys,
    quorum: QuorumClient,
    dirs: &RuntimeDirs,
) -> ClusterArbiter {
    let peer = (spec.peer, spec.peer_name.as_str());
    let fencer = spec
        .fence
        .clone()
        .map(|fence| Fencer::new(fence, &dirs.run, &spec.module, spec.me, peer));
    ClusterArbiter::new(ArbiterSettings {
        local: NodeIdentity::for_cluster_node(&spec.cluster, spec.me, &spec.me_name)
            .with_server_serial(spec.me_serial),
        peer: spec.peer,
        module: spec.module.clone(),
        peer_addresses: spec.peer_addresses.clone(),
        keys: keys.clone(),
        // Serial numbers serve to detect a peer that `node replace` has replaced. The engine omits
        // that check, because a replaced server's daemon refuses its requests anyway.
        serials: Serials::default(),
        quorum,
        profile: spec.profile,
    })
    .with_fencer(fencer)
}
