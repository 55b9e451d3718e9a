//! The settings that are fixed for one replication session. To change them, the session is
//! reopened, because a TCP connection cannot be moved.

use super::spec::EngineSpec;
use crate::net::client::Route;
use fsrepl_net::wire::KeyRing;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The reason why a replication session must be reopened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutdatedSetting {
    /// The key with which it was opened has been removed.
    Key,
    /// `degrade` or an address has changed.
    Configuration,
}

/// The settings with which a primary has opened a session, or last tried to.
pub(super) struct SessionSettings {
    /// The silence after which the secondary is considered lost.
    pub timeout: Duration,
    /// The networks that the session may use.
    pub routes: Vec<Route>,
    key_id: [u8; 16],
}

impl SessionSettings {
    /// Returns the settings for a session that begins now.
    pub fn new(spec: &EngineSpec, keys: &KeyRing) -> SessionSettings {
        SessionSettings {
            timeout: spec.profile.degrade,
            routes: spec.replication_routes(),
            key_id: keys.key_for_new_connections().id,
        }
    }

    /// Compares these settings with the current ones. An added key or network needs no new session.
    pub fn find_outdated(&self, spec: &EngineSpec, keys: &KeyRing) -> Option<OutdatedSetting> {
        let routes = spec.replication_routes();
        if keys.find(&self.key_id).is_none() {
            Some(OutdatedSetting::Key)
        } else if self.timeout != spec.profile.degrade
            || self.routes.iter().any(|route| !routes.contains(route))
        {
            Some(OutdatedSetting::Configuration)
        } else {
            None
        }
    }
}
