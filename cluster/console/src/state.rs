//! The state of the daemon's console.

use crate::blocking::{LoginQueue, WorkerPools, Workload, run_with_permit};
use crate::certificate::CertificateStore;
use crate::feed::StatusFeed;
use crate::limits;
use crate::login::{self, Authenticator, Session};
use crate::response::{HttpFailure, decode_response};
use crate::session::SessionAuth;
use crate::shared::SharedStore;
use cluster::daemon::console::DaemonHandle;
use cluster::daemon::http::web::WebProcess;
use cluster_api::Request;
use cluster_core::Moment;
use fsrepl_net::connection_limiter::PortSlots;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::Notify;

/// The state that exists even if this node does not serve the console: such a node still stores the
/// users that it receives.
pub struct ConsoleAccess {
    pub login: Authenticator,
    pub shared: SharedStore,
    /// The certificates. There are none if this node does not serve the console.
    pub certificates: Arc<CertificateStore>,
    /// Signals that the authority's key or the virtual IPs may have changed.
    pub certificates_outdated: Arc<Notify>,
    created_at: Instant,
}

impl Default for ConsoleAccess {
    fn default() -> ConsoleAccess {
        ConsoleAccess {
            login: Authenticator::default(),
            shared: SharedStore::default(),
            certificates: Arc::default(),
            certificates_outdated: Arc::default(),
            created_at: Instant::now(),
        }
    }
}

impl ConsoleAccess {
    /// Returns the time for the expiry of login links and for the login backoff.
    pub fn now(&self) -> Moment {
        self.created_at.elapsed()
    }
}

/// The state shared by all requests.
pub struct Console {
    pub daemon: DaemonHandle,
    pub access: Arc<ConsoleAccess>,
    pub feed: StatusFeed,
    pub slots: Arc<PortSlots>,
    pub process: WebProcess,
    pub logins: LoginQueue,
    pools: WorkerPools,
}

impl Console {
    /// Creates this node's console, and starts its web process.
    pub fn new(daemon: DaemonHandle, access: Arc<ConsoleAccess>) -> Arc<Console> {
        Arc::new(Console {
            process: WebProcess::start("console", limits::CONSOLE_CONNECTIONS, daemon.faults()),
            daemon,
            access,
            feed: StatusFeed::default(),
            slots: PortSlots::new(limits::CONSOLE_CONNECTIONS, limits::CONSOLE_PER_CLIENT),
            logins: LoginQueue::default(),
            pools: WorkerPools::default(),
        })
    }

    /// Runs blocking work on a separate thread.
    pub async fn run_blocking<T: Send + 'static>(
        self: &Arc<Console>,
        workload: Workload,
        work: impl FnOnce(&DaemonHandle) -> T + Send + 'static,
    ) -> Result<T, HttpFailure> {
        let daemon = self.daemon.clone();
        run_with_permit(self.pools.permits(workload), move || work(&daemon)).await
    }

    /// Executes a read request as the command line would, on a separate thread.
    pub async fn execute_read<A: DeserializeOwned>(
        self: &Arc<Console>,
        request: Request,
    ) -> Result<A, HttpFailure> {
        decode_response(
            self.run_blocking(Workload::Read, move |daemon| daemon.execute(request))
                .await??,
        )
    }
}

impl SessionAuth for Console {
    fn authenticate(&self, session: &str) -> Option<Session> {
        login::verify_session(
            self.daemon.keys(),
            &self.access.shared.users.current(),
            session,
            SystemTime::now(),
        )
    }

    fn daemon(&self) -> Option<&DaemonHandle> {
        Some(&self.daemon)
    }

    fn connection_slots(&self) -> &Arc<PortSlots> {
        &self.slots
    }
}
