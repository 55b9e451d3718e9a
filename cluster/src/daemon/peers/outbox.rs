//! Sends messages to the other nodes. Each node has its own thread, so an unresponsive node delays
//! no other.

use super::module_digests::ModuleDigests;
use crate::daemon::mailbox::PeerStatus;
use crate::daemon::status_store::StatusStore;
use crate::net::{Client, Message};
use crate::shared_value::SharedValue;
use cluster_api::status::ConfigStatus;
use cluster_core::NodeId;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The capacity of the queue of messages to one node. Messages may be dropped, so a sender that
/// needs a response repeats its message.
const MESSAGE_QUEUE_LEN: usize = 1024;
/// The capacity of the job queue.
const JOB_QUEUE_LEN: usize = 1024;
/// The number of worker threads for slow jobs, such as remote requests.
const WORKERS: usize = 4;
/// Timeout for one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before retrying after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The interval at which the state of this node's modules is resent even if it was acknowledged.
pub const RESEND_INTERVAL: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;
/// The latest unsent message of each module. Each has exactly one entry in the queue.
type Unsent = Arc<Mutex<BTreeMap<String, Message>>>;

enum Outgoing {
    /// The module with this name has an [`Unsent`] message.
    Message(String),
    StateChanged,
    /// The files have changed, which the version of the state does not reflect.
    DigestsChanged,
}

struct Route {
    queue: Sender<Outgoing>,
    unsent: Unsent,
    acked_version: Arc<AtomicU64>,
}

/// The outboxes of all other nodes, and the worker pool.
pub struct Outboxes {
    routes: BTreeMap<NodeId, Route>,
    jobs: Sender<Job>,
    digests: Arc<ModuleDigests>,
}

/// The information about this node itself that is sent to the other nodes along with the state of
/// its modules.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The program version.
    pub version: String,
    /// The digest of the `cluster.toml` that this daemon has loaded.
    pub config_digest: SharedValue<String>,
    /// The differences between this node's files and its running configuration.
    pub config_status: SharedValue<ConfigStatus>,
}

impl Outboxes {
    /// Starts the threads.
    pub fn start(
        clients: &BTreeMap<NodeId, Arc<Client>>,
        status_store: &Arc<StatusStore>,
        node_info: &NodeInfo,
        digests: &Arc<ModuleDigests>,
    ) -> std::io::Result<Outboxes> {
        let mut routes = BTreeMap::new();
        for (&node, client) in clients {
            let (queue, receiver) = bounded(MESSAGE_QUEUE_LEN);
            let (unsent, acked_version) = (Unsent::default(), Arc::new(AtomicU64::new(0)));
            let worker = OutboxWorker {
                client: client.clone(),
                status_store: status_store.clone(),
                node_info: node_info.clone(),
                digests: digests.clone(),
                unsent: unsent.clone(),
                acked_version: acked_version.clone(),
            };
            std::thread::Builder::new()
                .name(format!("to-node{}", node.0))
                .spawn(move || worker.run(&receiver))?;
            routes.insert(
                node,
                Route {
                    queue,
                    unsent,
                    acked_version,
                },
            );
        }
        let (jobs, receiver) = bounded::<Job>(JOB_QUEUE_LEN);
        for number in 0..WORKERS {
            let receiver = receiver.clone();
            std::thread::Builder::new()
                .name(format!("work-{number}"))
                .spawn(move || receiver.iter().for_each(|job| job()))?;
        }
        Ok(Outboxes {
            routes,
            jobs,
            digests: digests.clone(),
        })
    }

    /// Queues a message of `module` for `node`. It is sent at most once, and is lost if the node
    /// does not respond.
    ///
    /// It replaces the module's previous message if that is still queued. Many modules repeat their
    /// messages faster than these can be sent, and a backlog would cause further repetitions.
    pub fn send(&self, node: NodeId, module: &str, message: Message) {
        if let Some(route) = self.routes.get(&node) {
            let mut unsent = route.unsent.lock();
            let enqueue = || route.queue.try_send(Outgoing::Message(module.into()));
            if unsent.contains_key(module) || enqueue().is_ok() {
                unsent.insert(module.into(), message);
            }
        }
    }

    /// Sends the latest state of this node's modules to all other nodes after a change.
    pub fn broadcast_state(&self) {
        for route in self.routes.values() {
            let _ = route.queue.try_send(Outgoing::StateChanged);
        }
    }

    /// Resends the state of this node's modules to a node whose daemon has restarted.
    pub fn resend_state(&self, node: NodeId) {
        if let Some(route) = self.routes.get(&node) {
            route.acked_version.store(0, SeqCst);
            let _ = route.queue.try_send(Outgoing::StateChanged);
        }
    }

    /// Sends the current digests of the module directories to all other nodes.
    pub fn broadcast_module_digests(&self) {
        self.digests.invalidate();
        for route in self.routes.values() {
            let _ = route.queue.try_send(Outgoing::DigestsChanged);
        }
    }

    /// Runs a slow job on a worker thread. The job is dropped if the queue is full.
    pub fn spawn_job(&self, job: impl FnOnce() + Send + 'static) {
        let _ = self.jobs.try_send(Box::new(job));
    }
}

struct OutboxWorker {
    client: Arc<Client>,
    status_store: Arc<StatusStore>,
    node_info: NodeInfo,
    digests: Arc<ModuleDigests>,
    unsent: Unsent,
    acked_version: Arc<AtomicU64>,
}

impl OutboxWorker {
    fn run(&self, queue: &Receiver<Outgoing>) {
        let mut sent_at = Instant::now();
        loop {
            match queue.recv_timeout(if self.has_unacknowledged_state() {
                RETRY_DELAY
            } else {
                RESEND_INTERVAL.saturating_sub(sent_at.elapsed())
            }) {
                Ok(Outgoing::Message(module)) => self.send_message(&module),
                Ok(Outgoing::StateChanged) => {}
                Ok(Outgoing::DigestsChanged) => self.acked_version.store(0, SeqCst),
                Err(RecvTimeoutError::Timeout) if !self.has_unacknowledged_state() => {
                    self.acked_version.store(0, SeqCst)
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if self.has_unacknowledged_state() {
                self.send_state();
                sent_at = Instant::now();
            }
        }
    }

    fn send_message(&self, module: &str) {
        let Some(message) = self.unsent.lock().remove(module) else {
            return;
        };
        let _ = self
            .client
            .send_raw_request(&message.encode(), SEND_TIMEOUT);
    }

    fn has_unacknowledged_state(&self) -> bool {
        self.acked_version.load(SeqCst) < self.status_store.advertised_state_version().max(1)
    }

    fn send_state(&self) {
        let (version, modules) = self.status_store.local_module_statuses_with_version();
        let text = |shown: &PeerStatus| {
            serde_json::to_string(shown).expect("a module's status should serialize to JSON")
        };
        let config = self.node_info.config_status.get();
        let conditions = self.status_store.local_conditions();
        let assessments = self.status_store.local_assessments();
        let message = Message::AdvertisedState {
            version,
            program: self.node_info.version.clone(),
            config_digest: self.node_info.config_digest.get(),
            modules: modules
                .iter()
                .map(|(name, shown)| (name.clone(), text(shown)))
                .collect(),
            digests: self.digests.get(),
            conditions: if conditions.is_empty() {
                String::new()
            } else {
                serde_json::json!(conditions).to_string()
            },
            assessments: if assessments.is_empty() {
                String::new()
            } else {
                serde_json::json!(assessments).to_string()
            },
            config: if config.is_applied() {
                String::new()
            } else {
                serde_json::json!(config).to_string()
            },
        };
        if self
            .client
            .send_raw_request(&message.encode(), SEND_TIMEOUT)
            .is_ok()
        {
            self.acked_version.store(version.max(1), SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn create_outboxes_without_threads() -> (Outboxes, Receiver<Outgoing>) {
        let (queue, receiver) = bounded(MESSAGE_QUEUE_LEN);
        let route = Route {
            queue,
            unsent: Unsent::default(),
            acked_version: Arc::default(),
        };
        let outboxes = Outboxes {
            routes: BTreeMap::from([(PEER, route)]),
            jobs: bounded(0).0,
            digests: Arc::new(ModuleDigests::new("/nonexistent".as_ref())),
        };
        (outboxes, receiver)
    }

    /// Regression test: repetitions filled the queue, so 32 modules on a busy machine could not
    /// fail over for more than 90 s.
    #[test]
    fn repeated_messages_do_not_delay_those_of_other_modules() {
        let (outboxes, queue) = create_outboxes_without_threads();
        for _ in 0..MESSAGE_QUEUE_LEN {
            outboxes.send(PEER, "one", Message::Done);
        }
        let latest = Message::Result("latest".into());
        outboxes.send(PEER, "two", Message::Done);
        outboxes.send(PEER, "one", latest.clone());
        let messages = Vec::from_iter(queue.try_iter().map(|entry| match entry {
            Outgoing::Message(module) => outboxes.routes[&PEER].unsent.lock().remove(&module),
            _ => None,
        }));
        assert_eq!(messages, [Some(latest), Some(Message::Done)]);
    }

    #[test]
    fn message_that_finds_the_queue_full_does_not_suppress_its_repetition() {
        let (outboxes, queue) = create_outboxes_without_threads();
        (0..MESSAGE_QUEUE_LEN).for_each(|_| outboxes.broadcast_state());
        outboxes.send(PEER, "one", Message::Done);
        assert_eq!(queue.try_iter().count(), MESSAGE_QUEUE_LEN);
        outboxes.send(PEER, "one", Message::Done);
        assert!(matches!(queue.try_recv(), Ok(Outgoing::Message(_))));
    }
}
