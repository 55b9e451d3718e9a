//! Watches one session's connections from a thread that nothing holds up: it takes no lock that somebody keeps while he waits
//! for the secondary, and sends nothing where there is no room.

use super::{STUCK, Shared, thread};
use crate::limits::{APPLY_STILL, FLUSH_STILL, RESYNC_STUCK, RETRY_IS_NEWS};
use crate::replica::keepalive::{Keepalive, PeerHealth, Standstill};
use crate::replica::mode::{self, PATH, PEER_SILENT, PEER_STILL, Reason};
use crate::report::{Data, State};
use crate::resync::Watch;
use crate::transport::{Flow, Link};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Starts to watch session `epoch` over `links`, the ordered one and the one for questions. A resync that lasts is told, also
/// where the one before it failed.
pub(super) fn start(shared: &Arc<Shared>, epoch: u32, links: [Arc<Link>; 2], resync: String) {
    let watched = shared.clone();
    let beat = move || {
        watch(&watched, epoch, &links, resync);
        // Whoever asks the secondary something must not wait for an answer, nor for room to ask.
        links[1].shutdown();
    };
    if let Err(why) = thread("pulse", beat) {
        shared.primary.drop_peer(
            format!("its connection cannot be watched: {why}"),
            "internal",
        );
    }
}

fn watch(shared: &Shared, epoch: u32, links: &[Arc<Link>; 2], resync: String) {
    let primary = &shared.primary;
    let timeout = shared.options.peer_timeout;
    let (began, mut resync) = (Instant::now(), Some(resync));
    let mut pulse = Keepalive::new(timeout, primary.now());
    crate::sys::patient(pulse.slack());
    let mut stuck = Watch::new(RESYNC_STUCK, primary.now());
    let mut ways = [Standstill::new(timeout), Standstill::new(timeout)];
    let mut applies = Standstill::new(APPLY_STILL.max(timeout));
    let mut flushes = Standstill::new(FLUSH_STILL.max(timeout));
    let mut congested = false;
    while primary.try_attached(epoch) {
        let (heard, sent) = primary.heard_and_sent();
        let now = primary.now();
        std::thread::sleep(
            ways.iter()
                .fold(pulse.pause(now, heard, sent), |pause, way| {
                    way.pause(now, pause)
                }),
        );
        // Held: the resync must not end, and the state be PRIM, before this is said.
        let running = shared.progress.lock();
        let progress = running.clone();
        if progress.is_some()
            && began.elapsed() > RETRY_IS_NEWS
            && let Some(resync) = resync.take()
        {
            shared
                .status
                .set(State::Alone, Data::Uptodate, resync, "resync");
        }
        drop(running);
        let (heard, sent) = primary.heard_and_sent();
        let now = primary.now();
        match pulse.tick(now, heard, sent) {
            PeerHealth::Well => {}
            PeerHealth::Speak => primary.send_keepalive(),
            PeerHealth::Lost(_) if links[0].has_unread_bytes() => {}
            PeerHealth::Lost(silence) => {
                let reason = format!(
                    "the secondary has been silent for {:.1} s",
                    silence.as_secs_f32()
                );
                primary.drop_peer(reason, PEER_SILENT);
            }
        }
        if congested != primary.is_congested() {
            congested = !congested;
            shared.status.changed();
        }
        let acknowledged = primary.acknowledged();
        if let Some(progress) = &progress
            && let Some(still) = stuck.tick(now, acknowledged, progress)
        {
            let cause = progress.cause(acknowledged);
            primary.drop_peer(
                format!(
                    "the resync has not moved for {:.0} s: {cause}",
                    still.as_secs_f32()
                ),
                STUCK,
            );
        }
        // Where the secondary is not heard either, its silence is the reason, and due as soon.
        let is_heard = now.saturating_sub(heard) < timeout / 2;
        if let Some((reason, code)) =
            stands_still(shared, links, &mut ways, (now, pulse.forgiven())).filter(|_| is_heard)
        {
            primary.drop_peer(reason, code);
        }
        let arrived = links[0].flow().map_or(0, |flow| flow.arrived);
        // A resync has a longer patience, above, as long as no application waits for what it sends.
        let held_up = primary.holds_up() || shared.volume.objects.locks.are_waited_for();
        let waits = (progress.is_none() || held_up) && primary.is_behind(acknowledged);
        if let Some(still) = applies.tick(
            now,
            pulse.forgiven(),
            waits,
            acknowledged.wrapping_add(arrived),
        ) {
            let reason = format!(
                "the secondary is there and has applied nothing for {:.0} s: look at its disk and its log",
                still.as_secs_f32()
            );
            primary.drop_peer(reason, PEER_STILL);
        }
        let flush = primary.oldest_flush();
        if let Some(still) = flushes.tick(
            now,
            pulse.forgiven(),
            flush.is_some(),
            flush.unwrap_or_default(),
        ) {
            let reason = format!(
                "the secondary has not finished a flush for {:.0} s: look at its disk",
                still.as_secs_f32()
            );
            primary.drop_peer(reason, PEER_STILL);
        }
    }
}

/// Bytes on one of the ways do not arrive: why, as far as it can be known.
fn stands_still(
    shared: &Shared,
    links: &[Arc<Link>; 2],
    ways: &mut [Standstill; 2],
    (now, forgiven): (Duration, Duration),
) -> Option<Reason> {
    let [ordered, questions] = [links[0].flow()?, links[1].flow()?];
    let mut still = |at: usize, flow: Flow| {
        ways[at]
            .tick(now, forgiven, flow.on_way, flow.arrived)
            .is_some()
    };
    let (operations_stand, questions_stand) = (still(0, ordered), still(1, questions));
    if operations_stand {
        let unknown = (
            "what is sent to the secondary does not arrive".to_owned(),
            PATH,
        );
        return Some(shared.primary.explain(&links[0], unknown));
    }
    // The small words on the other connection do arrive.
    (questions_stand && !ordered.on_way).then(|| mode::narrow("the secondary"))
}
