//! The console state that is the same on all nodes, and its distribution.
//!
//! A node sends its whole state after each change and at startup, and retries until every node has
//! confirmed it. A receiver that knows more responds by sending its own state.

use crate::authority::{AuthorityKey, AuthorityStore};
use crate::user_store::UserStore;
use crate::users::Users;
use cluster::daemon::console::DaemonHandle;
use cluster_api::Request;
use fsrepl_types::report::Failure;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::sync::Notify;

/// The `text` of a [`Request::Users`].
#[derive(Serialize, Deserialize)]
pub struct SharedState {
    #[serde(flatten)]
    users: Users,
    #[serde(default)]
    authority: Option<AuthorityKey>,
}

/// This node's copy of the shared state.
#[derive(Default)]
pub struct SharedStore {
    pub users: UserStore,
    pub authority: AuthorityStore,
    /// True if another node may lack a change.
    needs_push: AtomicBool,
    /// Triggers an immediate attempt to update the other nodes. Until then, a new node has no
    /// users, and a node that was offline still accepts removed users and revoked sessions.
    pub push_now: Notify,
}

impl SharedStore {
    /// Returns true if another node may lack a change.
    pub fn needs_push(&self) -> bool {
        self.needs_push.load(SeqCst)
    }

    /// Schedules an update of the other nodes.
    pub fn request_push(&self) {
        self.needs_push.store(true, SeqCst);
        self.push_now.notify_one();
    }

    /// Merges the state that another node has sent.
    ///
    /// # Errors
    /// Fails if the result cannot be stored. It is in effect nevertheless.
    pub fn merge(&self, config: &Path, received: &SharedState) -> Result<(), Failure> {
        let before = self.users.current();
        let stored = self
            .users
            .enforce(config, |users| users.merge(&received.users));
        let do_keys_differ = match &received.authority {
            Some(key) => self.authority.merge(config, key),
            None => self.authority.current().is_some(),
        };
        let merged = self.users.current();
        // Pass changes on as well, because their origin may fail before it reaches a third node.
        if do_keys_differ || merged != before || merged.has_changes_missing_from(&received.users) {
            self.request_push();
        }
        stored.map_err(|err| {
            let hint = format!("make sure that {} is writable", config.display());
            Failure::from_io("cannot store the console's users", &err, &hint)
        })?;
        self.authority.flush(config)
    }

    /// Returns the request that gives the state to another node.
    pub fn build_update(&self) -> Request {
        let state = SharedState {
            users: Users::clone(&self.users.current()),
            authority: self.authority.current(),
        };
        let text = serde_json::json!(state).to_string();
        Request::Users { text }
    }

    /// Sends the state to the other nodes. Returns the names of those that could not be updated,
    /// which are retried later.
    pub fn send_to_peers(&self, daemon: &DaemonHandle) -> Vec<String> {
        // Clear the flag first, so that a concurrent change sets it again.
        self.needs_push.store(false, SeqCst);
        let missing = daemon.send_to_peers(&self.build_update());
        self.needs_push.fetch_or(!missing.is_empty(), SeqCst);
        missing
    }
}
