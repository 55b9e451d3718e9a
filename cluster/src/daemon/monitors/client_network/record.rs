//! Records the established neighbours in the run directory. A daemon that starts during a fault
//! receives no responses, and without this record could not distinguish the fault from a link that
//! has no other hosts. Faults in progress are recorded too, so that a restart does not end them.

use super::state::EstablishedHosts;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

const SCHEMA: u32 = 1;

/// The established neighbours, by interface index. A recreated interface may be on another link,
/// and has a new index.
pub type HostsByInterface = BTreeMap<u32, EstablishedHosts>;

/// The result of `InterfaceState::save_fault` for each interface that is not healthy, by index.
pub type FaultsByInterface = BTreeMap<u32, u32>;

#[derive(Serialize, Deserialize)]
struct Content {
    schema: u32,
    interfaces: HostsByInterface,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    faults: FaultsByInterface,
}

/// The file `neighbors.json`. Errors only cause the neighbours to be forgotten.
pub struct NeighborRecord {
    path: PathBuf,
    /// The neighbours that were loaded, or last passed to [`NeighborRecord::store`].
    interfaces: HostsByInterface,
    faults: FaultsByInterface,
}

impl NeighborRecord {
    /// Reads the record in `directory`. It is empty if the file is missing, damaged or of another
    /// schema.
    pub fn load(directory: &Path) -> NeighborRecord {
        let path = directory.join("neighbors.json");
        let (interfaces, faults) = fs::read(&path)
            .ok()
            .and_then(|text| serde_json::from_slice::<Content>(&text).ok())
            .filter(|content| content.schema == SCHEMA)
            .map(|content| (content.interfaces, content.faults))
            .unwrap_or_default();
        NeighborRecord {
            path,
            interfaces,
            faults,
        }
    }

    /// Returns the recorded neighbours of the interface with this index.
    pub fn hosts(&self, index: u32) -> EstablishedHosts {
        self.interfaces.get(&index).cloned().unwrap_or_default()
    }

    /// Returns the recorded fault of the interface with this index, or `None` if it was healthy.
    pub fn fault(&self, index: u32) -> Option<u32> {
        self.faults.get(&index).copied()
    }

    /// Replaces the file if the neighbours or faults have changed.
    pub fn store(&mut self, interfaces: HostsByInterface, faults: FaultsByInterface) {
        if interfaces == self.interfaces && faults == self.faults {
            return;
        }
        let content = Content {
            schema: SCHEMA,
            interfaces,
            faults,
        };
        let written = serde_json::to_vec(&content)
            .map_err(io::Error::from)
            .and_then(|text| fsrepl::os::durable::replace_without_flush(&self.path, &text));
        if let Err(err) = written {
            tracing::debug!(%err, "failed to record the neighbours on the client network");
            // Hosts that have left must not count as evidence for the next daemon.
            let _ = fs::remove_file(&self.path);
        }
        self.interfaces = content.interfaces;
        self.faults = content.faults;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    #[test]
    fn record_is_versioned_and_written_only_on_change() {
        let directory = tempfile::tempdir().unwrap();
        let load = || NeighborRecord::load(directory.path());
        let hosts = EstablishedHosts::from([(IpAddr::from([10, 0, 0, 9]), [2, 0, 0, 0, 0, 9])]);
        let interfaces = HostsByInterface::from([(3, hosts.clone())]);
        let faults = FaultsByInterface::from([(3, 9)]);
        load().store(interfaces.clone(), FaultsByInterface::new());
        load().store(interfaces.clone(), faults.clone());
        let mut record = load();
        assert_eq!(record.hosts(3), hosts);
        assert!(record.hosts(4).is_empty());
        assert_eq!((record.fault(3), record.fault(4)), (Some(9), None));

        let text = fs::read_to_string(&record.path).unwrap();
        fs::write(&record.path, text.replace("\"schema\":1", "\"schema\":2")).unwrap();
        record.store(interfaces, faults);
        assert!(load().hosts(3).is_empty());
    }
}
