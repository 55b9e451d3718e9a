//! Records the user and the source address of each action.

use crate::login::AuthenticatedUser;
use cluster::daemon::console::DaemonHandle;
use cluster::module::events::LogEvent;
use cluster_api::events::EventKind;
use cluster_core::failover::ReasonCode;
use std::net::IpAddr;

/// Appends a request to the module's log on this node.
pub fn log_command(
    daemon: &DaemonHandle,
    module: &str,
    principal: &AuthenticatedUser,
    command: &str,
    from: IpAddr,
) {
    let reason = format!(
        "console user {} requested {command}, from {}",
        principal.name,
        from.to_canonical()
    );
    let (state, consequence) = (None, String::new());
    daemon.append_event(
        module,
        LogEvent {
            kind: EventKind::Command,
            state,
            reason,
            reason_code: ReasonCode::ConsoleCommand.into(),
            consequence,
        },
    );
}
