//! Who is let in, what is recorded of it before anything is promised, and what gives way for its data.

use super::super::admission::{Admission, GivesUp, Local, Sender, decide, has_data};
use super::{Current, Follower};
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
use crate::{kept, op};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use uuid::Uuid;

impl Follower {
    /// Decides about a connection, before anything is promised.
    pub(super) fn respond(
        &self,
        from: SocketAddr,
        channel: Channel,
        hello: &[u8],
    ) -> Result<Vec<u8>, Refusal> {
        let hello: Hello = op::decode(hello).map_err(|why| {
            refuse(
                "protocol",
                format!("its greeting makes no sense: {why}"),
                "",
            )
        })?;
        match (channel, hello) {
            (
                Channel::Ordered,
                Hello::Ordered {
                    session,
                    sender,
                    incarnation,
                    floor,
                    lost_power,
                    exclude,
                    timeout_ms,
                    dirty,
                },
            ) => {
                // Else the disk may hold the number of a session that was refused, beside the one that runs.
                let _alone = self.admitting.lock();
                self.make_room(&sender)?;
                let welcome = self.admit(&sender, lost_power)?;
                let compare = welcome.compare;
                // The longer of both: neither side may be more impatient than it was told to be.
                let timeout = Duration::from_millis(timeout_ms.clamp(100, 3_600_000))
                    .max(self.options.peer_timeout);
                let mut current = self.current.lock();
                if self.putting_back.load(SeqCst) {
                    return Err(refuse(
                        "busy",
                        "its last consistent state is being put back",
                        "try again",
                    ));
                }
                self.options.write_order.begin_session();
                *current = Some(Current {
                    session,
                    sender: *sender,
                    from,
                    exclude,
                    timeout,
                    incarnation,
                    floor,
                    dirty: DirtySet::from_wire(dirty, floor),
                    compare,
                    live: None,
                    bulk: None,
                });
                drop(current);
                Ok(op::encode(&welcome))
            }
            (Channel::Bulk, Hello::Bulk { session }) => {
                let known = self
                    .current
                    .lock()
                    .as_ref()
                    .is_some_and(|current| current.session == session);
                if !known {
                    return Err(refuse("session", "the session is over", "connect again"));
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
            _ => Err(refuse(
                "protocol",
                "a greeting for another kind of connection",
                "run the same version on both nodes",
            )),
        }
    }

    /// One sender at a time; the same one coming back means that its old connection is dead.
    fn make_room(&self, sender: &Identity) -> Result<(), Refusal> {
        if self.sealed.load(SeqCst) {
            return Err(refuse(
                "sealed",
                "this node has given up that history",
                "follow this node, or wait for it to follow",
            ));
        }
        if self.putting_back.load(SeqCst) {
            return Err(refuse(
                "busy",
                "its last consistent state is being put back",
                "try again",
            ));
        }
        if self.ending.load(SeqCst) {
            return Err(refuse(
                "stopping",
                "this node is being stopped",
                "start `understudy receive` again",
            ));
        }
        let until = Instant::now() + Duration::from_secs(3);
        loop {
            let current = self.current.lock();
            let Some(present) = current.as_ref() else {
                return Ok(());
            };
            if present.sender.node != sender.node || Instant::now() > until {
                let reason = format!("it already receives from {}", present.from);
                return Err(refuse(
                    "busy",
                    reason,
                    "a replica has one primary: stop the other one first",
                ));
            }
            if let Some(session) = &present.live {
                session.hang_up();
            }
            drop(current);
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Takes the sender's data if that is right, and records that this copy is in between from now on.
    fn admit(&self, sender: &Identity, lost_power: bool) -> Result<Welcome, Refusal> {
        let mut identity = self.identity.lock();
        let boot = boot_id().unwrap_or_default();
        let local = Local {
            has_data: self.has_data(),
            lost_power: identity.as_ref().is_some_and(|own| own.lost_power(&boot)),
            rebooted: identity
                .as_ref()
                .is_some_and(|own| own.state_in(&boot).cache() == Some(Cache::Lost)),
            identity: identity.clone(),
        };
        let decided = decide(
            &Sender {
                identity: sender,
                lost_power,
            },
            &local,
            self.options.discard_local,
        );
        let (mut welcome, gives_up) = match decided {
            Admission::Accept {
                reason,
                reason_code,
                compare,
                gives_up,
            } => {
                let session = local
                    .identity
                    .as_ref()
                    .map_or(0, |own| own.session)
                    .max(sender.session)
                    + 1;
                (
                    Welcome {
                        reason,
                        code: reason_code.into(),
                        compare,
                        session,
                        next: self.next_id(),
                        node: Uuid::nil(),
                    },
                    gives_up,
                )
            }
            Admission::Refuse {
                reason,
                reason_code,
                cure,
            } => {
                return Err(Refusal {
                    reason,
                    code: reason_code.into(),
                    cure,
                });
            }
        };
        let record = |why: String| {
            refuse(
                "disk",
                format!("it cannot record who it follows: {why}"),
                "see its log",
            )
        };
        if gives_up == GivesUp::Everything {
            let generation = local
                .identity
                .as_ref()
                .map_or(Uuid::nil(), |own| own.current);
            let reason = "it lay here before the first copy from the other node";
            // Before this replica says that it follows: from then on what is here counts as the peer's.
            kept::announce(&self.hidden, generation, reason)
                .map_err(|why| record(why.to_string()))?;
        }
        let own = local.identity.as_ref().filter(|own| own.set == sender.set);
        let about = (sender.current, local.lost_power);
        rollback::before_session(
            &self.hidden,
            &self.root,
            own,
            about,
            self.options.keep_budget,
        )
        .map_err(|why| record(why.to_string()))?;
        let mut next = own
            .cloned()
            .unwrap_or_else(|| Identity::join(sender, &self.options.name, &boot));
        next.session = welcome.session;
        // Recorded in the same write as the session, which hides the evidence for it.
        if let GivesUp::Conflict(scope) = gives_up {
            next.require_conflict_copy(scope);
        }
        next.follow(boot);
        if welcome.compare != Compare::Changed {
            next.counts_no_more();
        }
        next.peer = sender.node;
        welcome.node = next.node;
        next.store(&self.root)
            .map_err(|failure| record(failure.to_string()))?;
        *identity = Some(next);
        self.registry
            .remember(&self.options.name, &self.dir, sender.set)
            .map_err(|failure| record(failure.to_string()))?;
        tracing::debug!(reason = welcome.reason, code = welcome.code, compare = ?welcome.compare, "following a primary");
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
        let Ok(live) = objects.live(crate::id::ObjectId::ROOT) else {
            return true;
        };
        // A directory that cannot be read must not be taken for an empty one.
        let Ok(names) = read_directory(&live) else {
            return true;
        };
        use std::os::unix::ffi::OsStrExt;
        has_data(names.iter().map(|entry| entry.name.as_bytes()))
    }

    /// Says, once, why nobody is let in; what is known of the peer is its address. Many who come in turn are summed up.
    pub(super) fn turn_away(&self, from: SocketAddr, why: &str) {
        let news = Some((from.ip(), why.to_owned()));
        let mut last = self.unwanted.lock();
        if *last != news
            && let Some(unsaid) = self.refusals.say()
        {
            *last = news;
            tracing::warn!(from = %from.ip(), why, unsaid, "a connection was refused");
        }
    }

    /// The state says why this node waits, unless it follows somebody.
    pub(super) fn refused(&self, from: SocketAddr, refusal: &Refusal) {
        self.turn_away(from, &refusal.reason);
        let current = self.current.lock();
        if current.is_none() && !matches!(refusal.code.as_str(), "busy" | "stopping" | "session") {
            let reason = format!(
                "refused the primary at {}: {}; {}",
                from.ip(),
                refusal.reason,
                refusal.cure
            );
            let (data, reason_code, cause) = (
                self.data(),
                refusal.code.clone(),
                Some(Cause::PrimaryRefused),
            );
            self.status.put(StateLine {
                state: State::Wait,
                data,
                reason,
                reason_code,
                cause,
            });
        }
    }
}

fn refuse(code: &str, reason: impl Into<String>, cure: &str) -> Refusal {
    Refusal {
        reason: reason.into(),
        code: code.into(),
        cure: cure.into(),
    }
}

// What a secondary gives up for its primary's data is kept, before anything of that is applied.

impl Follower {
    /// What is given up for the primary's data is put aside before anything of that is applied.
    pub(super) fn keep_what_loses(
        self: &Arc<Follower>,
        session: &Session,
        exclude: &Exclude,
        compare: Compare,
        sender_dirty: &DirtySet,
    ) -> Result<(), String> {
        kept::move_aside(session.objects().root(), &self.hidden, exclude).map_err(|why| {
            format!("what is in the directory cannot be moved aside ({why}); nothing of it is lost: correct that, or empty the directory yourself")
        })?;
        self.count_kept();
        self.preserve_conflicts(session.objects(), exclude, compare, sender_dirty)
    }

    /// Says of trees that were moved aside how much is in them, beside the copy.
    fn count_kept(self: &Arc<Follower>) {
        if !kept::list(&self.hidden)
            .is_ok_and(|trees| trees.iter().any(|tree| tree.moving.is_some()))
        {
            return;
        }
        let follower = self.clone();
        let count = move || {
            match kept::count(&follower.hidden) {
                Ok(()) => {
                    tracing::warn!("what was in the directory is kept: see `understudy kept`")
                }
                Err(why) => tracing::warn!(%why, "what is kept was not counted"),
            }
            follower.status.changed();
        };
        if let Err(why) = std::thread::Builder::new().name("kept".into()).spawn(count) {
            tracing::warn!(%why, "what is kept is not counted");
        }
    }
}
