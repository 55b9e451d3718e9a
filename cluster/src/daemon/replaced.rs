//! Another server was put in this one's place. Nothing is served here from then on, whoever can be reached: what was told is
//! on the disk, and holds until the configuration here names this server (`understudy node replace` on another node).

use crate::config::Cluster;
use crate::net;
use crate::{NodeId, durable};
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};

/// In the state directory: the number of the server that counts.
const FILE: &str = "replaced";

/// What this server was told.
pub struct ReplacedNotice {
    file: PathBuf,
    words: Mutex<Option<String>>,
}

impl ReplacedNotice {
    /// What was told before. A configuration that names this server, or a later one, ends it.
    pub fn load(state: &Path, cluster: &Cluster, me: NodeId) -> io::Result<ReplacedNotice> {
        let file = state.join(FILE);
        let told: Option<u32> = match std::fs::read_to_string(&file) {
            // What cannot be read was told all the same.
            Ok(text) => Some(text.trim().parse().unwrap_or(u32::MAX)),
            Err(why) if why.kind() == io::ErrorKind::NotFound => None,
            Err(why) => {
                return Err(io::Error::new(
                    why.kind(),
                    format!("{}: {why}", file.display()),
                ));
            }
        };
        let own = cluster.serial_of(me);
        let told = told.filter(|&serial| serial > own);
        if told.is_none() {
            let _ = std::fs::remove_file(&file);
        }
        let words = told.map(|serial| net::replaced(cluster.name_of(me), serial));
        Ok(ReplacedNotice {
            file,
            words: Mutex::new(words),
        })
    }

    /// What the operator is told; none: this server is the node's.
    pub fn words(&self) -> Option<String> {
        self.words.lock().clone()
    }

    /// Another node says so.
    pub fn keep(&self, serial: u32, words: &str) {
        if let Err(why) = durable::renew(&self.file, format!("{serial}\n").as_bytes()) {
            tracing::error!(%why, "that this server was replaced cannot be kept: after a restart it has to be told again");
        }
        *self.words.lock() = Some(words.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_told_holds_until_the_configuration_names_this_server() {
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
        let mut cluster = crate::config::load_cluster(state.path()).unwrap();
        let me = NodeId(1);
        let load = |cluster: &Cluster| ReplacedNotice::load(state.path(), cluster, me).unwrap();
        let replaced = load(&cluster);
        assert_eq!(replaced.words(), None);
        replaced.keep(1_764_261_836, "words");
        assert_eq!(replaced.words().as_deref(), Some("words"));
        let again = load(&cluster).words().unwrap();
        assert!(
            again.contains("replaced as node node2 on 2025-11-27T16:43:56Z"),
            "{again}"
        );
        std::fs::write(state.path().join(FILE), "rubbish").unwrap();
        assert!(load(&cluster).words().is_some());
        replaced.keep(1_764_261_836, "words");
        cluster.nodes[1].serial = 1_764_261_836;
        assert_eq!(load(&cluster).words(), None);
        cluster.nodes[1].serial = 0;
        assert_eq!(load(&cluster).words(), None, "it was ended");
    }
}
