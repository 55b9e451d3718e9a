//! The witness as a process: it remembers for many clusters who was granted what ([`crate::quorum::witness`] decides), and answers after
//! its disk has it. A key authorises voting for its own cluster and nothing else. Or an etcd remembers it: `etcd.rs`.
//!
//! Here: what travels to a witness and back, in the messages of [`crate::net::secure`]: two bytes of version, then MessagePack with names.

mod etcd;
mod server;
#[cfg(test)]
mod tests;

pub use etcd::EtcdSettings;
pub use server::WitnessServer;
#[doc(hidden)] // Public only for the fuzz targets.
pub use server::WitnessedCluster;

use crate::net::{CallError, Keys, Line, LinePurpose};
use crate::quorum::witness::{Reply, WitnessRequest};
use etcd::EtcdStore;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// Raised when what follows would be misread by an older program.
const VERSION: u16 = 2;
/// Bytes of a question: a claim names [`crate::quorum::witness::LINEAGE`] generations at most.
pub const QUESTION: usize = 16 * 1024;

/// A question about one module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// The replicated set.
    pub module: Uuid,
    /// What is asked.
    pub request: WitnessRequest,
}

fn encode(body: &impl Serialize) -> Vec<u8> {
    let mut bytes = VERSION.to_le_bytes().to_vec();
    bytes.extend(rmp_serde::to_vec_named(body).expect("plain data becomes MessagePack"));
    bytes
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let body = bytes.strip_prefix(&VERSION.to_le_bytes())?;
    rmp_serde::from_slice(body).ok()
}

impl Question {
    /// For the wire.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// From the wire.
    pub fn decode(bytes: &[u8]) -> Option<Question> {
        if bytes.len() > QUESTION {
            None
        } else {
            decode(bytes)
        }
    }
}

/// For the wire.
pub fn encode_reply(reply: &Reply) -> Vec<u8> {
    encode(reply)
}

/// From the wire.
pub fn decode_reply(bytes: &[u8]) -> Option<Reply> {
    decode(bytes)
}

/// The way to one witness. Many threads may share it.
pub struct WitnessClient {
    way: Backend,
}

enum Backend {
    /// To our own process.
    Process(Line),
    /// There is none: this node decides as it would, on what etcd holds.
    Etcd(Arc<EtcdStore>),
}

impl WitnessClient {
    /// `keys`: of the witness' key file, not the cluster's.
    pub fn new(address: SocketAddr, keys: Keys) -> WitnessClient {
        WitnessClient {
            way: Backend::Process(Line::new(LinePurpose::Witness, vec![address], keys)),
        }
    }

    /// An etcd holds the records.
    pub fn etcd(settings: EtcdSettings) -> WitnessClient {
        WitnessClient {
            way: Backend::Etcd(Arc::new(EtcdStore::new(settings))),
        }
    }

    /// Lets this node find out when etcd is put back to an old state, as long as this client is there. Once for each daemon.
    pub fn remember(&self) -> std::io::Result<()> {
        match &self.way {
            Backend::Process(_) => Ok(()),
            Backend::Etcd(etcd) => etcd.remember(),
        }
    }

    /// Asks about the replicated set `module`, and waits for the answer at most `timeout`. Requests may be repeated: the same one gets the
    /// same answer as long as nothing else was granted.
    pub fn ask(
        &self,
        module: Uuid,
        request: &WitnessRequest,
        timeout: Duration,
    ) -> Result<Reply, CallError> {
        let line = match &self.way {
            Backend::Process(line) => line,
            Backend::Etcd(etcd) => return etcd.ask(module, request, timeout),
        };
        let question = Question {
            module,
            request: request.clone(),
        };
        let answer = line.call(&question.encode(), timeout)?;
        decode_reply(&answer).ok_or_else(|| {
            CallError::Malformed("it is of another version: upgrade the older one".into())
        })
    }
}
