//! The thread of a primary engine that ties the virtual IPs and the application to the engine's
//! right to serve, whether or not the daemon is running.
//!
//! Until the engine is fenced, the thread only renews the addresses and performs no disk I/O.

use super::settings::LiveSettings;
use super::spec::EngineSpec;
use crate::module::application::StartRecord;
use crate::module::systemd::Systemd;
use crate::module::units::list_units_and_members;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use fsrepl::engine::options::FenceEvent;
use fsrepl::os::process::signal_session;
use fsrepl::wakeup::{align_delay, receive_without_spinning};
use rustix::process::Signal;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::lease::{LIFETIME_SECS, RENEWAL_INTERVAL, Renewer, remove_leased_addresses};

/// The time that the daemon has to respond to a fence before the engine kills the application. The
/// daemon takes precedence, because it runs the stop script.
const DAEMON_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the thread, and returns the channel on which the engine reports that it is fenced.
pub(super) fn start(
    spec: &EngineSpec,
    settings: Arc<LiveSettings>,
    run: &Path,
) -> io::Result<Sender<FenceEvent>> {
    let (sender, events) = bounded(16);
    let (spec, run) = (spec.clone(), run.to_owned());
    std::thread::Builder::new()
        .name("service-guard".into())
        .spawn(move || guard_service(&spec, &settings, &run, &events))?;
    Ok(sender)
}

fn guard_service(
    spec: &EngineSpec,
    settings: &LiveSettings,
    run: &Path,
    events: &Receiver<FenceEvent>,
) {
    let mut renewer = Renewer::default();
    let first = loop {
        let (leased_ips, _) = settings.leased_and_reset_ips();
        if let Err(err) = renewer.renew(&leased_ips, LIFETIME_SECS) {
            tracing::warn!(%err, "failed to renew the lifetime of the virtual IPs");
        }
        match receive_without_spinning(events, Instant::now() + align_delay(RENEWAL_INTERVAL)) {
            Ok(event) => break event,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    };
    let (leased_ips, reset_ips) = settings.leased_and_reset_ips();
    if !leased_ips.is_empty() {
        match remove_leased_addresses(&leased_ips, &reset_ips) {
            Ok(removed) => removed.iter().for_each(|address| {
                tracing::warn!("removed virtual IP {}: this node is fenced", address.ip)
            }),
            Err(err) => tracing::warn!(
                %err,
                "failed to remove the virtual IPs; they expire within {LIFETIME_SECS} s"
            ),
        }
    }
    if is_daemon_silent(first, events, DAEMON_RESPONSE_TIMEOUT) {
        kill_application(spec, run);
    }
}

/// Returns true if neither `first` nor an event within `timeout` comes from the daemon.
fn is_daemon_silent(first: FenceEvent, events: &Receiver<FenceEvent>, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let mut event = first;
    while event != FenceEvent::RequestedByDaemon {
        match events.recv_deadline(deadline) {
            Ok(next) => event = next,
            Err(err) => return err == RecvTimeoutError::Timeout,
        }
    }
    false
}

/// Kills the application that the daemon has recorded. No newer instance can exist, because the
/// daemon starts one only after this engine has exited.
///
/// Other users of the directories are left to the daemon. Searching for them could block this
/// process on its own mount, and their writes fail in any case.
fn kill_application(spec: &EngineSpec, run: &Path) {
    let record = match StartRecord::read(&run.join(format!("{}.app.json", spec.module))) {
        Ok(Some(record)) => record,
        Ok(None) => return,
        Err(err) => return tracing::warn!(%err, "failed to read the record of the application"),
    };
    if let Some(leader) = record.leader {
        signal_session(leader, Signal::KILL);
    }
    if let Some(systemd) = Systemd::detect() {
        let names = list_units_and_members(&systemd, &spec.application_units);
        let names = Vec::from_iter(names.iter().map(String::as_str));
        // Nothing checks the result, so the stop job must first keep systemd from
        // restarting a unit.
        for verb in [["stop", "--no-block"], ["kill", "--signal=SIGKILL"]] {
            let _ = systemd.control_units(&verb, &names);
        }
        systemd.kill_scope(&spec.module);
    }
    fsrepl::log::report_kill("the application: this node is fenced and its daemon is silent");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_is_left_to_a_daemon_that_responds() {
        let (sender, events) = bounded(4);
        let is_silent = |first| is_daemon_silent(first, &events, Duration::from_millis(10));
        assert!(!is_silent(FenceEvent::RequestedByDaemon));
        sender.send(FenceEvent::Fenced).unwrap();
        assert!(is_silent(FenceEvent::Fenced));
        sender.send(FenceEvent::RequestedByDaemon).unwrap();
        assert!(!is_silent(FenceEvent::Fenced));
    }
}
