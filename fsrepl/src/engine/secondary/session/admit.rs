//! Admits a primary: checks its handshake message, records the session durably before accepting it,
//! and saves the local data that will be replaced as a conflict copy.

use super::error::ResyncBlocked;
use super::{AdmittedDirectory, AdmittedPrimary, Secondary, SecondaryDirectory};
use crate::activity_log::{DirtySet, LogPositions};
use crate::apply::Exclude;
use crate::engine::admission::{
    Admission, Local, Preserve, Sender, UnusedSession, decide_admission,
};
use crate::engine::options::Listen;
use crate::engine::records::consistency::renew_flush_record;
use crate::engine::rollback;
use crate::id::Seq;
use crate::identity::boot_id;
use crate::op;
use crate::os::fs_limits::record_peer_limits;
use crate::preserve::{conflict_copy, snapshot};
use crate::replica::{Compare, DirectoryHello, DirectoryWelcome, Hello, Refusal, Welcome};
use fsrepl_net::wire::Channel;
use fsrepl_types::identity::{ConflictScope, Identity, MemberState};
use fsrepl_types::report::{Cause, DataState, EngineReason, State, StateLine};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The decision to accept the primary's data for one directory.
struct Accepted {
    reason: String,
    reason_code: EngineReason,
    compare: Compare,
    preserve: Preserve,
    /// See [`Local::find_flushed_seq`].
    flushed: Option<Seq>,
    /// True if the directory holds a copy of the sender's directory, however old or incomplete.
    is_same_set: bool,
}

impl Secondary {
    /// Decides whether to accept a connection, and returns the encoded response to its handshake
    /// message.
    pub(super) fn respond_to_handshake(
        &self,
        from: SocketAddr,
        channel: Channel,
        hello: &[u8],
    ) -> Result<Vec<u8>, Refusal> {
        let hello: Hello = op::decode(hello).map_err(|err| {
            build_refusal(
                EngineReason::ProtocolError,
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
                    lost_power,
                    timeout_ms,
                    directories,
                    sizes,
                },
            ) => {
                // Without this lock, the disk could record the number of a refused session while
                // another session is running.
                let _admission_guard = self.admission_lock.lock();
                self.ensure_no_other_session(&sender)?;
                self.check_same_directories(&sender, &directories)?;
                let excludes = directories
                    .iter()
                    .map(|hello| Exclude::new(&hello.exclude))
                    .collect::<Result<Vec<_>, _>>()
                    .map_err(|err| {
                        build_refusal(
                            EngineReason::ProtocolError,
                            err.to_string(),
                            "correct the exclude patterns on the primary",
                        )
                    })?;
                let (welcome, flushed) =
                    self.admit_primary(&sender, incarnation, lost_power, &directories)?;
                // After a failover, this node must enforce the limits without the other node.
                for (directory, hello) in self.directories.iter().zip(&directories) {
                    if let Some(limits) = hello.limits {
                        record_peer_limits(&directory.meta_dir, directory.limits, limits);
                    }
                }
                crate::faults::hold("UNDERSTUDY_TEST_ADMISSION_HOLD", || {
                    self.stopping.load(SeqCst)
                });
                let mut sizes = sizes.into_iter();
                let directories = directories
                    .into_iter()
                    .zip(excludes)
                    .zip(&welcome.directories)
                    .map(|((hello, exclude), welcome)| AdmittedDirectory {
                        exclude,
                        id_high_water: hello.id_high_water,
                        dirty: DirtySet::from_wire(hello.dirty, hello.id_high_water),
                        compare: welcome.compare,
                        volume: hello.volume,
                        size: sizes.next(),
                    })
                    .collect();
                let timeout = Duration::from_millis(timeout_ms.clamp(100, 3_600_000));
                let mut current = self.current.lock();
                if self.restoring.load(SeqCst) {
                    return Err(build_refusal(
                        EngineReason::Busy,
                        "the secondary is restoring its pre-resync snapshot",
                        "try again",
                    ));
                }

                *current = Some(AdmittedPrimary {
                    session_id,
                    sender: *sender,
                    from,
                    timeout,
                    incarnation,
                    directories,
                    flushed,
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
                        EngineReason::SessionEnded,
                        "the replication connection was closed",
                        "connect again",
                    ));
                }
                // The primary sends operations once it has this response. From then on, the
                // previous session number means a rollback, even from the same process: a virtual
                // machine can be restored together with its memory.
                *self.unused_session.lock() = None;
                Ok(op::encode(&Welcome::default()))
            }
            _ => Err(build_refusal(
                EngineReason::ProtocolError,
                "the primary sent the wrong handshake message for this connection",
                "run the same version on both nodes",
            )),
        }
    }

    /// Ensures that no other session is active. Only one sender is admitted at a time; if the same
    /// sender reconnects, its old connection is dead and is closed.
    fn ensure_no_other_session(&self, sender: &Identity) -> Result<(), Refusal> {
        if self.quiesced.load(SeqCst) {
            return Err(build_refusal(
                EngineReason::Quiesced,
                "the secondary is changing roles and no longer accepts data from this primary",
                "wait for the role change to finish; `understudy status` shows the current roles",
            ));
        }
        if self.restoring.load(SeqCst) {
            return Err(build_refusal(
                EngineReason::Busy,
                "the secondary is restoring its pre-resync snapshot",
                "try again",
            ));
        }
        if self.stopping.load(SeqCst) {
            return Err(build_refusal(
                EngineReason::Stopping,
                "the secondary is being stopped",
                "replication resumes when the secondary is started again",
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
                    EngineReason::Busy,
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

    /// Refuses a primary whose directories differ from this node's, so that no directory can
    /// receive the data of another. The name of a single directory does not matter.
    fn check_same_directories(
        &self,
        sender: &Identity,
        hellos: &[DirectoryHello],
    ) -> Result<(), Refusal> {
        let remote: Vec<&str> = sender
            .directories
            .iter()
            .map(|member| member.name.as_str())
            .collect();
        let local: Vec<&str> = self
            .options
            .directories
            .iter()
            .map(|options| options.name.as_str())
            .collect();
        let has_same_names = remote == local || remote.len() == 1 && local.len() == 1;
        let reason = if hellos.len() != local.len() || !has_same_names {
            format!(
                "the primary replicates the directories {}, but the secondary is configured for {}",
                remote.join(", "),
                local.join(", ")
            )
        } else if let Some(index) =
            (0..local.len()).find(|&index| self.has_other_form(index, sender, &hellos[index]))
        {
            format!(
                "{} is a volume on one node, but a directory on the other",
                local[index]
            )
        } else {
            return Ok(());
        };
        Err(build_refusal(
            EngineReason::DirectoriesDiffer,
            reason,
            "use the same module configuration on both nodes, and restart the module where it has \
             changed",
        ))
    }

    /// Returns true if only one of the nodes has moved directory `index` into a volume. Without a
    /// cluster, a secondary is not told what it receives.
    fn has_other_form(&self, index: usize, sender: &Identity, hello: &DirectoryHello) -> bool {
        let is_same_set =
            |own: Identity| own.directories[index].set == sender.directories[index].set;
        matches!(self.options.listen, Listen::FromDaemon(_))
            && self.options.directories[index].volume.is_some() != hello.volume.is_some()
            && !self.identity().is_some_and(is_same_set)
    }

    /// Applies the admission rules to one directory, as if it were a replica of its own.
    fn admit_directory(
        &self,
        directory: &SecondaryDirectory,
        sender: Sender<'_>,
        identity: Option<&Identity>,
        boot: &str,
    ) -> Result<Accepted, Refusal> {
        let sender_identity = sender
            .identity
            .for_directory(directory.index)
            .ok_or_else(|| {
                build_refusal(
                    EngineReason::ProtocolError,
                    "the primary's handshake message lacks the metadata of one of the replicated \
                     directories",
                    "",
                )
            })?;
        let session = identity.map_or(0, |identity| identity.session);
        let local = Local {
            has_data: directory.has_data(),
            lost_power: identity.is_some_and(|identity| identity.has_lost_page_cache(boot)),
            log_positions: directory
                .activity_log
                .read_positions(&directory.meta_dir, session),
            identity: identity.and_then(|identity| identity.for_directory(directory.index)),
        };
        let sender = Sender {
            identity: &sender_identity,
            ..sender
        };
        match decide_admission(&sender, &local, self.options.discard_local) {
            Admission::Accept {
                reason,
                reason_code,
                compare,
                preserve,
            } => Ok(Accepted {
                reason,
                reason_code,
                compare,
                preserve,
                flushed: local.find_flushed_seq(compare),
                is_same_set: local
                    .identity
                    .is_some_and(|own| own.set == sender_identity.set),
            }),
            Admission::Refuse {
                reason,
                reason_code,
                hint,
            } => {
                let reason = match self.directories.len() {
                    1 => reason,
                    _ => format!("{reason} (directory {})", directory.options.name),
                };
                let hint = match self.options.listen {
                    Listen::FromDaemon(_) => {
                        refusal_hint_for_cluster_mode(reason_code, &self.options.name)
                            .unwrap_or(hint)
                    }
                    _ => hint,
                };
                Err(build_refusal(reason_code, reason, &hint))
            }
        }
    }

    /// Accepts the sender if the admission rules allow it for every directory, and durably records
    /// that a resync is beginning. Also returns [`AdmittedPrimary::flushed`].
    fn admit_primary(
        &self,
        sender: &Identity,
        incarnation: Uuid,
        lost_power: bool,
        hellos: &[DirectoryHello],
    ) -> Result<(Welcome, Option<Seq>), Refusal> {
        let mut identity = self.identity.lock();
        let reported = sender.session;
        let unused = *self.unused_session.lock();
        let retried = unused.filter(|unused| {
            identity
                .as_ref()
                .is_some_and(|local| unused.is_retried_by(sender, incarnation, local))
        });
        let sender = &Identity {
            session: retried.map_or(reported, |unused| unused.recorded),
            ..sender.clone()
        };
        let boot = boot_id().unwrap_or_default();
        let admit = |directory: &Arc<SecondaryDirectory>| {
            self.admit_directory(
                directory,
                Sender {
                    identity: sender,
                    lost_power,
                    // The positions of a retry belong to the previous session,
                    // and were judged then.
                    log_positions: match retried {
                        None => hellos[directory.index].log_positions,
                        Some(_) => LogPositions::default(),
                    },
                },
                identity.as_ref(),
                &boot,
            )
        };
        let accepted = self
            .directories
            .iter()
            .map(admit)
            .collect::<Result<Vec<_>, _>>()?;
        let next_ids: Vec<_> = self
            .directories
            .iter()
            .map(|directory| directory.next_object_id())
            .collect();
        let record_failed = |err: String| {
            build_refusal(
                EngineReason::DiskError,
                format!("the secondary failed to record the new primary: {err}"),
                "see the secondary's log",
            )
        };
        let mut copy_id = None;
        for (directory, accepted) in self.directories.iter().zip(&accepted) {
            if accepted.preserve == Preserve::Everything {
                let generation = identity.as_ref().map_or(Uuid::nil(), |local| local.current);
                let reason = "this data existed before the initial sync from the other node";
                let id = copy_id.get_or_insert_with(|| {
                    conflict_copy::choose_copy_id_for_all_directories(
                        self.directories.iter().map(|directory| &directory.meta_dir),
                        generation,
                        |copy| copy.moving == Some(conflict_copy::MoveStage::Names),
                    )
                });
                // Record the intent to move the local files into a conflict copy before writing the
                // replica's metadata, because afterwards they count as a copy of the peer's data.
                conflict_copy::record_pending_move_to_conflict_copy(
                    &directory.meta_dir,
                    id,
                    generation,
                    reason,
                )
                .map_err(|err| record_failed(err.to_string()))?;
            }
        }
        let local = identity.as_ref().filter(|local| local.set == sender.set);
        let meta_dirs: Vec<_> = self
            .directories
            .iter()
            .map(|directory| &directory.meta_dir)
            .collect();
        // A snapshot would lack the files of the replica that are moved into a conflict copy.
        let can_be_restored = |local: &&Identity| {
            let mut members = local.directories.iter().zip(&accepted);
            !members.any(|(member, accepted)| {
                member.has_data() && accepted.preserve == Preserve::Everything
            })
        };
        let has_space = rollback::prepare_snapshots(
            &meta_dirs,
            local.filter(can_be_restored),
            sender.current,
            self.options.snapshot_budget,
        )
        .map_err(|err| record_failed(err.to_string()))?;
        if !has_space {
            self.record_snapshot_failure(snapshot::DISK_FULL.into());
        } else if local.is_some_and(|local| local.data_state() != DataState::Inconsistent) {
            self.clear_snapshot_failure();
        }
        let is_short_of_space = self.is_short_of_space();
        let mut next = local
            .cloned()
            .unwrap_or_else(|| self.identity.join(sender, &self.options.name, &boot));
        let previous = identity.as_ref().map_or(0, |local| local.session);
        next.session = match retried {
            Some(unused) => unused.recorded,
            None => previous.max(reported) + 1,
        };
        update_identity_for_accepted_primary(&mut next, sender, &accepted);
        if is_short_of_space && next.data_state() != DataState::Inconsistent {
            // The copy remains usable until the resync is expected to fit.
            next.mark_superseded();
        } else {
            next.begin_receiving(boot);
        }
        let replaced = local.cloned();
        identity
            .replace(next.clone())
            .map_err(|failure| record_failed(failure.without_hint()))?;
        if let Some(previous) = &replaced {
            for meta_dir in meta_dirs {
                renew_flush_record(meta_dir, previous, &next);
            }
        }
        let (session, node) = (next.session, next.node);
        *self.unused_session.lock() = Some(UnusedSession {
            incarnation,
            reported,
            recorded: session,
        });
        for directory in &self.directories {
            // Only a directory that awaits its first copy has content to move. Any other pending
            // move is left over from an admission that failed, and would empty a valid replica
            // without the activity log recording it.
            if next.directories[directory.index].state == MemberState::Current
                && !next.current.is_nil()
            {
                conflict_copy::cancel_pending_moves(&directory.meta_dir)
                    .map_err(|err| record_failed(err.to_string()))?;
            }
            self.registry
                .register(&self.options.name, &directory.path, sender.set)
                .map_err(|failure| record_failed(failure.without_hint()))?;
        }
        self.registry
            .retire_volume_sources(&self.options.name, &self.options.directories)
            .map_err(|failure| record_failed(failure.without_hint()))?;
        // Report the directory with the most expensive comparison, because it determines how long
        // the resync takes.
        let widest = accepted
            .iter()
            .rev()
            .max_by_key(|accepted| accepted.compare)
            .expect("a replica should have at least one directory");
        tracing::debug!(
            reason = widest.reason,
            code = <&str>::from(widest.reason_code),
            compare = ?widest.compare,
            "accepted a connection from the primary"
        );
        let welcome = Welcome {
            reason: widest.reason.clone(),
            code: widest.reason_code.into(),
            session,
            node,
            needs_sizes: is_short_of_space,
            directories: accepted
                .iter()
                .zip(next_ids)
                .zip(self.directories.iter())
                .map(|((accepted, next), directory)| DirectoryWelcome {
                    compare: accepted.compare,
                    next,
                    limits: directory.limits,
                })
                .collect(),
        };
        let flushed = accepted.iter().map(|accepted| accepted.flushed).min();
        Ok((welcome, flushed.flatten()))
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
            tracing::warn!(
                from = %from.ip(),
                reason,
                similar_messages_suppressed = suppressed,
                "rejected a connection"
            );
        }
    }

    /// Logs a refusal and shows it in the status, unless another primary is connected.
    pub(super) fn report_refusal(&self, from: SocketAddr, refusal: &Refusal) {
        self.log_rejection(from, &refusal.reason);
        let current = self.current.lock();
        if current.is_none()
            && !matches!(
                refusal.code.known(),
                Some(EngineReason::Busy | EngineReason::Stopping | EngineReason::SessionEnded)
            )
        {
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

/// Updates the replica's metadata for the resync that `accepted` describes. `identity` must already
/// have the new session number.
fn update_identity_for_accepted_primary(
    identity: &mut Identity,
    sender: &Identity,
    accepted: &[Accepted],
) {
    for (index, accepted) in accepted.iter().enumerate() {
        // Record the need for a conflict copy in the same write as the new session number, which
        // overwrites the evidence of the conflict.
        if let Preserve::Conflict(scope) = accepted.preserve {
            identity.require_conflict_copy(scope);
        }
        // The generations do not cover the time during which a directory was not in the module. If
        // only the sender's was removed, an inconsistent replica has already made its copy.
        let is_readded = std::mem::take(&mut identity.directories[index].readded)
            || sender.directories[index].readded && identity.state.last_activity().is_some();
        if is_readded && accepted.is_same_set {
            identity.require_conflict_copy(ConflictScope::Everything);
        }
        let member = &mut identity.directories[index];
        if !accepted.is_same_set {
            (member.set, member.state) = (sender.directories[index].set, MemberState::Receiving);
        }
        // Record the need for a full comparison only for a `Current` directory, because any other
        // `MemberState` already implies one.
        if member.state == MemberState::Current && accepted.compare != Compare::Changed {
            identity.require_full_resync();
        }
    }
    // Both nodes count from the same number, so that only an image of this one can fall behind.
    identity.checkpoint = sender.checkpoint;
    identity.peer = sender.node;
}

fn build_refusal(code: EngineReason, reason: impl Into<String>, hint: &str) -> Refusal {
    Refusal {
        reason: reason.into(),
        code: code.into(),
        hint: hint.into(),
    }
}

// Local data that the resync will overwrite is saved as a conflict copy before any operation from
// the primary is applied.

impl Secondary {
    /// Moves the content that a directory had before its first copy into a conflict copy, if the
    /// admission has recorded that intent.
    pub(super) fn move_preexisting_data_to_conflict_copy(
        self: &Arc<Secondary>,
        directory: &Arc<SecondaryDirectory>,
        exclude: &Exclude,
    ) -> Result<(), ResyncBlocked> {
        let copies = conflict_copy::list_copies(&directory.meta_dir);
        let copies = copies.map_err(ResyncBlocked::MoveContent)?;
        if copies.iter().any(|copy| copy.moving.is_some()) {
            self.discard_points("this node's data was replaced");
        }
        conflict_copy::move_into_conflict_copy(
            directory.root.as_fd(),
            &directory.meta_dir,
            exclude,
        )
        .map_err(ResyncBlocked::MoveContent)?;
        self.spawn_conflict_copy_file_counter(directory.clone());
        Ok(())
    }

    /// Counts, in the background, the files that were moved into conflict copies, while the resync
    /// runs.
    fn spawn_conflict_copy_file_counter(self: &Arc<Secondary>, directory: Arc<SecondaryDirectory>) {
        if !conflict_copy::list_copies(&directory.meta_dir)
            .is_ok_and(|trees| trees.iter().any(|tree| tree.moving.is_some()))
        {
            return;
        }
        let secondary = self.clone();
        let count = move || {
            match conflict_copy::count_moved_files_and_update_manifests(&directory.meta_dir) {
                Ok(()) => {
                    tracing::warn!(
                        "the directory's previous content was saved as a conflict copy; see \
                         `understudy conflicts`"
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

/// Returns the hint for a refusal in a cluster, which has no `mount`, `receive` or
/// `--discard-local`. Returns `None` if the standalone hint also applies to a cluster.
fn refusal_hint_for_cluster_mode(reason_code: EngineReason, module: &str) -> Option<String> {
    match reason_code {
        EngineReason::OtherSet | EngineReason::UnrelatedData => Some(format!(
            "check that the right disk is mounted on both nodes, because these files may be the \
             only copy; if the primary has the right data, stop the module on the secondary, run \
             `understudy unguard {module}` there, and move the files elsewhere"
        )),
        EngineReason::Diverged => Some(format!(
            "on the node whose data you want to keep, run `understudy promote {module} --accept \
             split`; the other node saves its changes as a conflict copy"
        )),
        EngineReason::LocalNewer | EngineReason::SenderLostPower => Some(format!(
            "run `understudy stop {module}` and then `understudy start {module}`, so that the \
             node with the newest data becomes primary"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_hints_name_only_cluster_commands() {
        for (code, command) in [
            (EngineReason::OtherSet, "understudy unguard db"),
            (EngineReason::UnrelatedData, "understudy unguard db"),
            (EngineReason::Diverged, "promote db --accept split"),
            (EngineReason::LocalNewer, "understudy start db"),
            (EngineReason::SenderLostPower, "understudy start db"),
        ] {
            let hint = refusal_hint_for_cluster_mode(code, "db").expect("a cluster hint");
            assert!(hint.contains(command), "{hint}");
            assert!(!hint.contains("--discard-local"), "{hint}");
        }
    }
}
