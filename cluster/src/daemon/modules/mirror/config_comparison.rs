//! Detects that the peer would run the module with another configuration.

use super::context::ModuleContext;
use crate::io_queue::BoundedReader;
use crate::module::limits::DIGEST_READ_TIMEOUT;
use cluster_config::load::compute_module_digest;
use cluster_core::failover::Event;
use std::time::{Duration, Instant};

/// The interval at which the local configuration files are reread while the nodes' configurations
/// differ, because a configuration push may be in progress.
const CONFIG_REREAD_INTERVAL: Duration = Duration::from_secs(2);

/// The result of the last configuration comparison.
#[derive(Default)]
pub(super) struct ConfigComparison {
    /// The time at which the local files were last read, and their digest.
    files: Option<(Instant, Option<String>)>,
    /// Computes the digest of the local files. It is created when first needed.
    reader: Option<BoundedReader<Option<String>>>,
    stale: bool,
}

impl ConfigComparison {
    /// Compares the nodes' configurations. A switchover waits until they match, but a failover
    /// proceeds regardless. Returns an event if the result has changed.
    pub fn compare(&mut self, ctx: &ModuleContext) -> Option<Event> {
        let peer_digest = ctx
            .status_store
            .remote_config_digest(ctx.peer, &ctx.module.name);
        let differs = is_peer_config_stale(peer_digest.as_deref(), &ctx.module.digest, None);
        if !differs {
            self.files = None;
        } else if self
            .files
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= CONFIG_REREAD_INTERVAL)
        {
            let dir = ctx.module.dir.clone();
            let digest = self
                .reader
                .get_or_insert_with(|| BoundedReader::new(move || compute_module_digest(&dir).ok()))
                .read(DIGEST_READ_TIMEOUT);
            self.files = Some((Instant::now(), digest));
        }
        let files = self.files.as_ref().and_then(|(_, files)| files.as_deref());
        let stale = is_peer_config_stale(peer_digest.as_deref(), &ctx.module.digest, files);
        (std::mem::replace(&mut self.stale, stale) != stale).then_some(Event::PeerStale(stale))
    }
}

/// Returns true if the peer would run the module with an unexpected configuration.
///
/// Files are edited on one node, pushed, and then reloaded on one node after the other. The peer
/// may therefore match either the configuration that this node runs (`running`) or its current
/// files (`files`). `peer` is `None` if the peer has not reported its configuration.
fn is_peer_config_stale(peer: Option<&str>, running: &str, files: Option<&str>) -> bool {
    peer.is_some_and(|peer| peer != running && Some(peer) != files)
}

#[cfg(test)]
mod tests {
    use super::is_peer_config_stale;

    /// Regression test: the files were pushed to both nodes but reloaded only on the primary. A
    /// switchover then ran the old files and failed four times.
    #[test]
    fn peer_config_that_differs_from_running_and_on_disk_config_is_detected() {
        assert!(is_peer_config_stale(Some("old"), "new", Some("new")));
        assert!(
            !is_peer_config_stale(Some("new"), "old", Some("new")),
            "the secondary reloaded first, and the switchover reloads this node too"
        );
        assert!(
            !is_peer_config_stale(Some("old"), "old", Some("new")),
            "neither node has reloaded yet"
        );
        assert!(
            is_peer_config_stale(Some("own"), "old", Some("old")),
            "the files were edited only on the peer"
        );
        assert!(
            !is_peer_config_stale(None, "old", Some("old")),
            "the peer has not reported a digest"
        );
    }
}
