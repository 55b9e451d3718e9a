//! Watches a session's connections from a thread that nothing holds up.

use super::Follower;
use crate::limits::RETRY_IS_NEWS;
use crate::replica::keepalive::{Keepalive, PeerHealth, Standstill};
use crate::replica::mode::narrow;
use crate::replica::secondary::Session;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// Starts to watch `session`: the primary counts as lost after `timeout`.
pub(super) fn start(
    follower: Arc<Follower>,
    session: Arc<Session>,
    timeout: Duration,
) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("pulse".into())
        .spawn(move || watch(&follower, &session, timeout))
}

fn watch(follower: &Follower, session: &Session, timeout: Duration) {
    let mut told = false;
    let mut pulse = Keepalive::answering(timeout, session.now());
    let mut answers = Standstill::new(timeout);
    crate::sys::patient(pulse.slack());
    loop {
        let (heard, sent) = session.heard_and_sent();
        let now = session.now();
        if session.wait_over(answers.pause(now, pulse.pause(now, heard, sent))) {
            return;
        }
        if !told && session.now() > RETRY_IS_NEWS {
            told = true;
            follower.tell_resync();
        }
        let (heard, sent) = session.heard_and_sent();
        let now = session.now();
        match pulse.tick(now, heard, sent) {
            PeerHealth::Well => {}
            PeerHealth::Speak => session.speak(),
            PeerHealth::Lost(silence) => {
                let reason = format!(
                    "the primary has been silent for {:.1} s",
                    silence.as_secs_f32()
                );
                return session.hang_up_because(reason, "primary_silent");
            }
        }
        // Not when it is busy: the one who changes it may be waiting for the end of this session.
        let bulk = follower
            .current
            .try_lock()
            .and_then(|current| current.as_ref()?.bulk.clone());
        let Some((bulk, flow)) = bulk.and_then(|bulk| bulk.flow().map(|flow| (bulk, flow))) else {
            continue;
        };
        // Where small words do not arrive either, the primary ends the session.
        if answers
            .tick(now, pulse.forgiven(), flow.on_way, flow.arrived)
            .is_none()
            || !session.words_arrived()
        {
            continue;
        }
        let (reason, _) = narrow("the primary");
        bulk.shutdown();
        if session.was_in_sync() {
            // A mirror sends nothing large this way; only a verify does.
            tracing::warn!(reason, "a question of the primary stays without an answer");
        } else {
            session.fail(&reason);
            return session.hang_up();
        }
    }
}
