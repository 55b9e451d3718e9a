//! Records that this server has been replaced by another one.
//!
//! A replaced server serves nothing, regardless of which nodes it can reach. The record is durable
//! and applies until the local configuration names this server again (`understudy node replace` on
//! another node).

use crate::io_queue::IoQueue;
use crate::net;
use cluster_config::Cluster;
use cluster_core::NodeId;
use fsrepl::os::durable;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time allowed for writing the record of a replacement.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// The file in the state directory that holds the serial number of the server that replaced this
/// one.
const FILE: &str = "replaced";
/// Precedes the node's ID in that file if the node was removed instead of replaced.
const REMOVED_PREFIX: &str = "removed ";

/// The persistent notice that this server has been replaced.
pub struct ReplacedNotice {
    file: PathBuf,
    me: NodeId,
    message: Mutex<Option<String>>,
}

impl ReplacedNotice {
    /// Loads the record that this server was replaced. It is discarded if the configuration gives
    /// this node the serial number of the replacement, or a higher one.
    pub fn load(state: &Path, cluster: &Cluster, me: NodeId) -> io::Result<ReplacedNotice> {
        let file = state.join(FILE);
        let recorded: Option<u32> = match std::fs::read_to_string(&file) {
            // An unparsable file still means that this server was replaced.
            Ok(text) => match text.trim().strip_prefix(REMOVED_PREFIX) {
                // A removed server may have joined again as a new node.
                Some(id) => (id == me.0.to_string()).then_some(net::REMOVED_SERIAL),
                None => Some(text.trim().parse().unwrap_or(net::REMOVED_SERIAL - 1)),
            },
            Err(err) if err.kind() == io::ErrorKind::NotFound => None,
            Err(err) => {
                return Err(io::Error::new(
                    err.kind(),
                    format!("{}: {err}", file.display()),
                ));
            }
        };
        let local_serial = cluster.node_replacement_serial(me);
        let recorded = recorded.filter(|&serial| serial > local_serial);
        if recorded.is_none() {
            let _ = std::fs::remove_file(&file);
        }
        let message = recorded
            .map(|serial| net::format_replaced_server_message(cluster.node_name(me), serial));
        Ok(ReplacedNotice {
            file,
            me,
            message: Mutex::new(message),
        })
    }

    /// Returns the message for the operator, or `None` if this server has not been replaced.
    pub fn message(&self) -> Option<String> {
        self.message.lock().clone()
    }

    /// Records a replacement that another node has reported.
    pub fn record(&self, serial: u32, message: &str) {
        let log_failure = |err: std::io::Error| {
            tracing::error!(
                %err,
                "failed to record that this server was replaced; if the daemon restarts, it will \
                 not know this until it reaches another node"
            );
        };
        let file = self.file.clone();
        let writer = IoQueue::new(1, move |text: String, _| {
            durable::replace_file_using_spare_file(&file, text.as_bytes())
                .unwrap_or_else(log_failure)
        });
        writer.push(match serial {
            net::REMOVED_SERIAL => format!("{REMOVED_PREFIX}{}\n", self.me.0),
            _ => format!("{serial}\n"),
        });
        // The modules must stop serving even if the disk hangs.
        if !writer.flush(RECORD_TIMEOUT) {
            log_failure(std::io::ErrorKind::TimedOut.into());
        }
        *self.message.lock() = Some(message.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_stays_marked_as_replaced_until_it_is_reconfigured() {
        let state = tempfile::tempdir().unwrap();
        let node = |number: u8| {
            format!("[[node]]\nname = \"node{number}\"\naddresses = [\"10.0.0.{number}\"]\n")
        };
        std::fs::write(
            state.path().join("cluster.toml"),
            format!(
                "schema = 1\nname = \"c\"\nkey_file = \"k\"\n{}{}",
                node(1),
                node(2)
            ),
        )
        .unwrap();
        let mut cluster = cluster_config::load_cluster(state.path()).unwrap();
        let me = NodeId(1);
        let load = |cluster: &Cluster| ReplacedNotice::load(state.path(), cluster, me).unwrap();
        let replaced = load(&cluster);
        assert_eq!(replaced.message(), None);
        replaced.record(1_764_261_836, "replaced");
        assert_eq!(replaced.message().as_deref(), Some("replaced"));
        let again = load(&cluster).message().unwrap();
        assert!(
            again.contains("replaced as node node2 on 2025-11-27T16:43:56Z"),
            "{again}"
        );
        std::fs::write(state.path().join(FILE), "rubbish").unwrap();
        assert!(load(&cluster).message().is_some());
        replaced.record(1_764_261_836, "replaced");
        cluster.nodes[1].serial = 1_764_261_836;
        assert_eq!(load(&cluster).message(), None);
        cluster.nodes[1].serial = 0;
        assert_eq!(load(&cluster).message(), None, "the notice was removed");
    }
}
