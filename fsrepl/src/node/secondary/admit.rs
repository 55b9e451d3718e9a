//! Admits a primary: checks its greeting, records the session durably before accepting it, and
//! preserves the local data that the primary's data will replace.

use super::super::admission::{
    Admission, Local, Preserve, Sender, contains_application_data, decide_admission,
};
use super::{AdmittedPrimary, Secondary};
use crate::activity_log::DirtySet;
use crate::apply::{Exclude, read_directory};
use crate::id::ObjectId;
use crate::identity::{Cache, Identity, boot_id};
use crate::node::rollback;
use crate::objects::Objects;
use crate::replica::secondary::Session;
use crate::replica::{Compare, Hello, Refusal, Welcome};
use crate::report::{Cause, State, StateLine};
use crate::wire::Channel;
use crate::{conflict_copy, op};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use uuid::Uuid;

impl Secondary {
    /// Decides whether to accept a connection, and returns the encoded response to its greeting.
    pub(super) fn respond_to_handshake(
        &self,
        from: SocketAddr,
        channel: Channel,
        hello: &[u8],
    ) -> Result<Vec<u8>, Refusal> {
        let hello: Hello = op::decode(hello).map_err(|err| {
            build_refusal(
                "protocol",
                format!("the primary's handshake message is invalid: {err}"),
                "",
            )
        })?;
        match (channel, hello) {
            (
                Channel::Ordered,
                Hello::Ordered {
                    session: session_id,
                    sender,
                    incarnation,
                    id_high_water,
                    lost_power,
                    exclude,
                    timeout_ms,
                    dirty,
                },
            ) => {
                // Without this lock, the disk could record the number of a refused session while
                // another session is running.
                let _admission_guard = self.admission_lock.lock();
                self.ensure_no_other_session(&sender)?;
                let welcome = self.admit_primary(&sender, lost_power)?;
                let compare = welcome.compare;
                // Use the longer of the two timeouts, so that neither side times out sooner than it
                // is configured to.
                let timeout = Duration::from_millis(timeout_ms.clamp(100, 3_600_000))
                    .max(self.options.peer_timeout);
                let mut current = self.current.lock();
                if self.restoring.load(SeqCst) {
                    return Err(build_refusal(
                        "busy",
                        "the secondary is restoring its pre-resync snapshot",
                        "try again",
                    ));
                }
                self.options.write_order.begin_session();
                *current = Some(AdmittedPrimary {
                    session_id,
                    sender: *sender,
                    from,
                    exclude,
                    timeout,
                    incarnation,
                    id_high_water,
                    dirty: DirtySet::from_wire(dirty, id_high_water),
                    compare,
                    active_session: None,
                    bulk: None,
                });
                drop(current);
                Ok(op::encode(&welcome))
            }
            (
                Channel::Bulk,
                Hello::Bulk {
                    session: session_id,
                },
            ) => {
                let is_current = self
                    .current
                    .lock()
                    .as_ref()
                    .is_some_and(|current| current.session_id == session_id);
                if !is_current {
                    return Err(build_refusal(
                        "session",
                        "the replication connection was closed",
                        "connect again",
                    ));
                }
                Ok(op::encode(&Welcome {
                    reason: String::new(),
                    code: String::new(),
                    compare: Compare::Content,
                    session: 0,
                    next: ObjectId(0),
                    node: Uuid::nil(),
                }))
            }
            _ => Err(build_refusal(
                "protocol",
                "the handshake message does not match the type of the connection",
                "run the same version on both nodes",
            )),
        }
    }

    /// Ensures that no other session is active. Only one sender is admitted at a time; if the same
    /// sender reconnects, its old connection is dead and is closed.
    fn ensure_no_other_session(&self, sender: &Identity) -> Result<(), Refusal> {
        if self.quiesced.load(SeqCst) {
            return Err(build_refusal(
                "sealed",
                "the secondary is changing roles and no longer accepts data from this primary",
                "make that node the primary, or wait until it is a secondary again",
            ));
        }
        if self.restoring.load(SeqCst) {
            return Err(build_refusal(
                "busy",
                "the secondary is restoring its pre-resync snapshot",
                "try again",
            ));
        }
        if self.stopping.load(SeqCst) {
            return Err(build_refusal(
                "stopping",
                "the secondary is being stopped",
                "start `understudy receive` again",
            ));
        }
        let deadline = Instant::now() + Duration::from_secs(3);
        loop {
            let current = self.current.lock();
            let Some(existing) = current.as_ref() else {
                return Ok(());
            };
            if existing.sender.node != sender.node || Instant::now() > deadline {
                let reason = format!("the secondary is already receiving from {}", existing.from);
                return Err(build_refusal(
                    "busy",
                    reason,
                    "a replica can have only one primary: stop the other one first",
                ));
            }
            if let Some(session) = &existing.active_session {
                session.close();
            }
            drop(current);
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Accepts the sender if the admission rules allow it, and durably records that a resync is
    /// beginning.
    fn admit_primary(&self, sender: &Identity, lost_power: bool) -> Result<Welcome, Refusal> {
        let mut identity = self.identity.lock();
        let boot = boot_id().unwrap_or_default();
        let local = Local {
            has_data: self.has_data(),
            lost_power: identity
                .as_ref()
                .is_some_and(|local_identity| local_identity.has_lost_page_cache(&boot)),
            rebooted: identity.as_ref().is_some_and(|local_identity| {
                local_identity.state_given_boot_id(&boot).page_cache_state() == Some(Cache::Lost)
            }),
            identity: identity.clone(),
        };
        let admission = decide_admission(
            &Sender {
                identity: sender,
                lost_power,
            },
            &local,
            self.options.discard_local,
        );
        let (mut welcome, preserve) = match admission {
            Admission::Accept {
                reason,
                reason_code,
                compare,
                preserve,
            } => {
                let session = local
                    .identity
                    .as_ref()
                    .map_or(0, |local_identity| local_identity.session)
                    .max(sender.session)
                    + 1;
                (
                    Welcome {
                        reason,
                        code: reason_code.into(),
                        compare,
                        session,
                        next: self.next_object_id(),
                        node: Uuid::nil(),
                    },
                    preserve,
                )
            }
            Admission::Refuse {
                reason,
                reason_code,
                hint,
            } => {
                return Err(Refusal {
                    reason,
                    code: reason_code.into(),
                    hint,
                });
            }
        };
        let record_failed = |err: String| {
            build_refusal(
                "disk",
                format!("the secondary failed to record the new primary: {err}"),
                "see the secondary's log",
            )
        };
        if preserve == Preserve::Everything {
            let generation = local
                .identity
                .as_ref()
                .map_or(Uuid::nil(), |local_identity| local_identity.current);
            let reason = "this data existed before the initial sync from the other node";
            // Record the intent to move the local files into a conflict copy before writing the
            // identity, because afterwards they count as a copy of the peer's data.
            conflict_copy::record_conflict_copy_intent(&self.meta_dir, generation, reason)
                .map_err(|err| record_failed(err.to_string()))?;
        }
        let local_identity = local
            .identity
            .as_ref()
            .filter(|local_identity| local_identity.set == sender.set);
        let snapshot_context = (sender.current, local.lost_power);
        rollback::prepare_snapshot(
            &self.meta_dir,
            &self.root,
            local_identity,
            snapshot_context,
            self.options.snapshot_budget,
        )
        .map_err(|err| record_failed(err.to_string()))?;
        let mut next = local_identity
            .cloned()
            .unwrap_or_else(|| Identity::for_joining_replica(sender, &self.options.name, &boot));
        next.session = welcome.session;
        // Record the need for a conflict copy in the same write as the new session number, which
        // overwrites the evidence of the conflict.
        if let Preserve::Conflict(scope) = preserve {
            next.require_conflict_copy(scope);
        }
        next.begin_receiving(boot);
        if welcome.compare != Compare::Changed {
            next.require_full_resync();
        }
        next.peer = sender.node;
        welcome.node = next.node;
        next.store(&self.root)
            .map_err(|failure| record_failed(failure.to_string()))?;
        *identity = Some(next);
        self.registry
            .register(&self.options.name, &self.dir, sender.set)
            .map_err(|failure| record_failed(failure.to_string()))?;
        tracing::debug!(
            reason = welcome.reason,
            code = welcome.code,
            compare = ?welcome.compare,
            "accepted a connection from the primary"
        );
        Ok(welcome)
    }

    fn has_data(&self) -> bool {
        let Ok(objects) = self
            .root
            .try_clone()
            .map_err(|_| ())
            .and_then(|root| Objects::new(root).map_err(|_| ()))
        else {
            return true;
        };
        let Ok(root_dir) = objects.get_or_open(crate::id::ObjectId::ROOT) else {
            return true;
        };
        // An unreadable directory must not be mistaken for an empty one.
        let Ok(names) = read_directory(&root_dir) else {
            return true;
        };
        use std::os::unix::ffi::OsStrExt;
        contains_application_data(names.iter().map(|entry| entry.name.as_bytes()))
            || conflict_copy::has_recovered_files(&self.root)
    }

    /// Logs a rejected connection. Repetitions with the same address and reason are omitted, and
    /// rejections from many addresses are rate-limited.
    pub(super) fn log_rejection(&self, from: SocketAddr, reason: &str) {
        let rejection = Some((from.ip(), reason.to_owned()));
        let mut last = self.last_rejection.lock();
        if *last != rejection
            && let Some(suppressed) = self.rejection_log.try_acquire_permit()
        {
            *last = rejection;
            tracing::warn!(from = %from.ip(), reason, suppressed, "rejected a connection");
        }
    }

    /// Logs a refusal and shows it in the status, unless another primary is connected.
    pub(super) fn report_refusal(&self, from: SocketAddr, refusal: &Refusal) {
        self.log_rejection(from, &refusal.reason);
        let current = self.current.lock();
        if current.is_none() && !matches!(refusal.code.as_str(), "busy" | "stopping" | "session") {
            let reason = format!(
                "refused the primary at {}: {}; {}",
                from.ip(),
                refusal.reason,
                refusal.hint
            );
            let (data, reason_code, cause) = (
                self.data_state(),
                refusal.code.clone(),
                Some(Cause::PrimaryRefused),
            );
            self.status.set_state_line(StateLine {
                state: State::Wait,
                data,
                reason,
                reason_code,
                cause,
            });
        }
    }
}

fn build_refusal(code: &str, reason: impl Into<String>, hint: &str) -> Refusal {
    Refusal {
        reason: reason.into(),
        code: code.into(),
        hint: hint.into(),
    }
}

// Local data that the resync will overwrite is saved as a conflict copy before any operation from
// the primary is applied.

impl Secondary {
    /// Moves or copies the data that the resync would overwrite into a conflict copy.
    pub(super) fn save_conflict_copy_before_resync(
        self: &Arc<Secondary>,
        session: &Session,
        exclude: &Exclude,
        compare: Compare,
        sender_dirty: &DirtySet,
    ) -> Result<(), String> {
        conflict_copy::move_into_conflict_copy(session.objects().root(), &self.meta_dir, exclude)
            .map_err(|err| {
            format!(
                "failed to move the directory's content into a conflict copy ({err}); no data \
                 was lost: correct the error, or empty the directory manually"
            )
        })?;
        self.spawn_conflict_copy_measurement();
        self.create_pending_conflict_copy(session.objects(), exclude, compare, sender_dirty)
    }

    /// Counts the content of moved conflict copies in the background, while the resync runs.
    fn spawn_conflict_copy_measurement(self: &Arc<Secondary>) {
        if !conflict_copy::list_copies(&self.meta_dir)
            .is_ok_and(|trees| trees.iter().any(|tree| tree.moving.is_some()))
        {
            return;
        }
        let secondary = self.clone();
        let count = move || {
            match conflict_copy::complete_moved_copy_manifests(&secondary.meta_dir) {
                Ok(()) => {
                    tracing::warn!(
                        "the directory's previous content was saved as a conflict copy; see \
                         `understudy kept`"
                    )
                }
                Err(err) => tracing::warn!(%err, "failed to count the files in the conflict copy"),
            }
            secondary.status.notify_watchers();
        };
        if let Err(err) = std::thread::Builder::new()
            .name("conflict-count".into())
            .spawn(count)
        {
            tracing::warn!(
                %err,
                "failed to start the thread that counts the files in the conflict copy"
            );
        }
    }
}
