//! The events and requests that the daemon passes to the web console.

use cluster_api::{ConsoleLink, Request};
use cluster_config::Cluster;
use fsrepl_types::report::Failure;
use std::net::SocketAddr;
use std::path::Path;

/// The daemon's calls to the web console. They come from any thread, also before the console has
/// started and when it is disabled.
pub trait ConsoleHooks: Send + Sync {
    /// Loads the users and the authority's key, at startup and on each reload. `cluster` is the
    /// configuration with which the daemon has started.
    fn load_users(&self, config: &Path, cluster: &Cluster);

    /// Waits a limited time until the console has tried to listen and to issue its certificates.
    /// The daemon accepts requests before that.
    fn wait_until_started(&self);

    /// Merges the state that another node has sent in a [`Request::Users`].
    ///
    /// # Errors
    /// Fails if `text` is invalid or the users cannot be stored.
    fn merge_users(&self, config: &Path, text: &str) -> Result<(), Failure>;

    /// Replaces the authority's key if a removed node may have it. Returns the
    /// request that gives it to another node. Call this only after a rotation of the cluster key.
    ///
    /// # Errors
    /// Fails if the key cannot be generated or stored.
    fn renew_authority(&self, config: &Path) -> Result<Request, Failure>;

    /// Returns true if a removed node may have the authority's key. Must not block.
    fn is_authority_renewal_due(&self) -> bool;

    /// Reports that another node has become reachable. Must not block.
    fn handle_peer_reachable(&self);

    /// Reports that the modules were reloaded, so their virtual addresses may have changed.
    fn handle_modules_reloaded(&self);

    /// Creates a single-use login link to the console at `address`. Returns `None` if the console
    /// is not running.
    fn create_login_link(&self, address: SocketAddr) -> Option<ConsoleLink>;
}
