//! Makes new connections to the virtual IPs wait while the application restarts or moves.
//!
//! The hold follows the transitions of the state machine, and has no effect on them.

use super::application::Application;
use super::context::ModuleContext;
use cluster_config::{Launch, Module};
use cluster_core::controller::Controller;
use cluster_core::failover::{Phase, Readiness, Step};
use rustix::io::Errno;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use vip::hold::{ConnectionHold, HoldScope, HoldTarget};
use vip::host::Snapshot;

/// The time after which a hold is narrowed, renewed or ended.
const REVIEW_INTERVAL: Duration = Duration::from_secs(20);
/// The time after which the kernel ends a hold that the daemon has not reviewed.
const LIFETIME: Duration = Duration::from_secs(30);

/// The effect of a transition on the hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Keep,
    Begin(HoldScope),
    End,
}

/// The properties of a module that the hold depends on.
#[derive(Clone, Copy, Debug)]
struct Policy {
    /// The connections that wait while the application starts.
    start_scope: HoldScope,
    /// True if clients may keep arriving after this node has handed over.
    has_scripted_address: bool,
}

impl Policy {
    /// Returns `None` if the module holds no connections.
    fn for_module(module: &Module) -> Option<Policy> {
        if module.virtual_ips.is_empty() {
            return None;
        }
        let start_scope = match module.application.as_ref()?.launch {
            // A foreground program shows that it is ready only by listening.
            Launch::Run(_) => HoldScope::ClosedPorts,
            Launch::Scripts { .. } | Launch::Units(_) => HoldScope::AllPorts,
        };
        Some(Policy {
            start_scope,
            has_scripted_address: module.virtual_ips.iter().any(|ip| ip.script.is_some()),
        })
    }

    /// Decides on the transition from `from` to `to`. A failed start ends the hold, and its retries
    /// begin none, so that clients learn of the outage.
    fn decide(self, from: Phase, to: Phase, is_holding: bool) -> Change {
        use Phase::{
            Alone, Joining, Prim, Promoting, Restarting, Second, Starting, Stopped,
            SwitchoverDrain, SwitchoverOffer, SwitchoverStop, Waiting,
        };
        match (from, to) {
            (Alone | Prim, Restarting | SwitchoverStop) => Change::Begin(HoldScope::AllPorts),
            (Promoting, Starting) => Change::Begin(self.start_scope),
            _ if from == to || !is_holding => Change::Keep,

            (Restarting | SwitchoverStop, Starting) => Change::Begin(self.start_scope),
            // Many applications count as started before they listen.
            (Starting, Alone | Prim) => Change::Begin(HoldScope::ClosedPorts),
            (SwitchoverOffer, Waiting | Stopped) if self.has_scripted_address => {
                Change::Begin(HoldScope::ClosedPorts)
            }

            (Restarting, SwitchoverStop)
            | (SwitchoverStop, SwitchoverDrain)
            | (SwitchoverDrain, SwitchoverOffer)
            | (Alone | Prim, Alone | Prim)
            | (Waiting | Joining, Joining | Second) => Change::Keep,
            _ => Change::End,
        }
    }
}

/// The hold of one module's new connections.
pub(super) struct ConnectionHolder {
    /// `None` on a host without nftables.
    rules: Option<ConnectionHold>,
    /// The time of the next review, while connections are held.
    review_at: Option<Instant>,
}

impl ConnectionHolder {
    pub fn new(ctx: &ModuleContext) -> ConnectionHolder {
        let open = |_| {
            let rules = ConnectionHold::open(&ctx.module.name);
            rules.inspect_err(|err| log_failure(ctx, *err)).ok()
        };
        ConnectionHolder {
            rules: Policy::for_module(&ctx.module).and_then(open),
            review_at: None,
        }
    }

    /// Follows a transition. Call it before the transition's actions are performed.
    pub fn follow_step(&mut self, ctx: &ModuleContext, controller: &Controller, step: &Step) {
        let change = match Policy::for_module(&ctx.module) {
            Some(policy) if !controller.inputs().is_in_maintenance => {
                policy.decide(step.from, step.to, self.review_at.is_some())
            }
            _ => Change::End,
        };
        match change {
            Change::Keep => {}
            Change::Begin(scope) => self.begin(ctx, scope),
            Change::End => self.end(),
        }
    }

    /// Admits the connections to an application whose start script has reported it as ready.
    pub fn admit_clients(&mut self, ctx: &ModuleContext, controller: &Controller) {
        if self.review_at.is_some() && controller.inputs().phase == Phase::Starting {
            self.begin(ctx, HoldScope::ClosedPorts);
        }
    }

    /// Ends a hold that is no longer needed, and narrows one whose step takes long.
    pub fn review(&mut self, ctx: &ModuleContext, controller: &Controller, app: &Application) {
        let Some(review_at) = self.review_at else {
            return;
        };
        let phase = controller.inputs().phase;
        let is_due = Instant::now() >= review_at;

        if phase.is_primary() && phase.readiness() == Readiness::Transient {
            // The step may itself be waiting for a connection from another host.
            if is_due {
                self.begin(ctx, HoldScope::ClosedPorts);
            }
        } else if is_due || phase.is_primary() && app.have_tcp_checks_passed(ctx) {
            self.end();
        }
    }

    fn begin(&mut self, ctx: &ModuleContext, scope: HoldScope) {
        let (Some(rules), Some(application)) = (&mut self.rules, &ctx.module.application) else {
            return;
        };
        if let Err(err) = install_rules(rules, ctx, scope) {
            log_failure(ctx, err);
            return self.end();
        }

        // The hold must not be the cause of a timeout.
        let shortest_timeout = application.start_timeout.min(application.stop_timeout);
        let interval = match scope {
            HoldScope::AllPorts => REVIEW_INTERVAL.min(shortest_timeout / 2),
            HoldScope::ClosedPorts => REVIEW_INTERVAL,
        };
        self.review_at = Some(Instant::now() + interval);
    }

    fn end(&mut self) {
        if let (Some(rules), Some(_)) = (&mut self.rules, self.review_at.take()) {
            rules.end();
        }
    }
}

fn install_rules(
    rules: &mut ConnectionHold,
    ctx: &ModuleContext,
    scope: HoldScope,
) -> Result<(), Errno> {
    let config = &ctx.node.config;
    let own_addresses = config.control_addresses_of(config.local_id, |_| true);
    let virtual_ips = &ctx.module.virtual_ips;
    let ips: Vec<IpAddr> = virtual_ips.iter().map(|ip| ip.address).collect();
    let host = Snapshot::read()?;

    let mut targets = Vec::new();
    for virtual_ip in virtual_ips {
        let ip = virtual_ip.address;
        // A mistake in module.toml must not cut this node off from its peer.
        if own_addresses.iter().any(|own| own.ip() == ip) {
            continue;
        }
        // A script may route an address that is in none of this node's subnets.
        let interface = host
            .select_interface(ip, virtual_ip.interface.as_deref(), &ips)
            .ok();
        targets.push(HoldTarget { ip, interface });
    }
    rules.begin(&targets, scope, LIFETIME)
}

fn log_failure(ctx: &ModuleContext, err: Errno) {
    tracing::warn!(
        module = ctx.module.name,
        "cannot hold new connections with nftables, so they are refused while the application \
         restarts or moves: {err}; check that the kernel module nf_tables is available"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use HoldScope::{AllPorts, ClosedPorts};
    use Phase::*;
    use cluster_core::failover::Action;
    use cluster_core::failover::table::build_transition_table;

    const POLICY: Policy = Policy {
        start_scope: AllPorts,
        has_scripted_address: false,
    };

    /// Returns the hold in each of `phases` after the first.
    fn follow(policy: Policy, phases: &[Phase]) -> Vec<Option<HoldScope>> {
        let mut hold = None;
        let mut holds = Vec::new();
        for pair in phases.windows(2) {
            hold = match policy.decide(pair[0], pair[1], hold.is_some()) {
                Change::Keep => hold,
                Change::Begin(scope) => Some(scope),
                Change::End => None,
            };
            holds.push(hold);
        }
        holds
    }

    #[test]
    fn hold_lasts_through_a_restart_and_an_aborted_switchover() {
        for stop in [Restarting, SwitchoverStop] {
            assert_eq!(
                follow(POLICY, &[Prim, stop, stop, Starting, Alone, Prim]),
                [AllPorts, AllPorts, AllPorts, ClosedPorts, ClosedPorts].map(Some)
            );
        }
    }

    #[test]
    fn former_primary_keeps_holding_only_a_scripted_address() {
        let stop = [Prim, SwitchoverStop, SwitchoverDrain, SwitchoverOffer];
        assert_eq!(follow(POLICY, &stop), [Some(AllPorts); 3]);

        let phases = [&stop[..], &[Waiting, Joining, Second]].concat();
        let scripted = Policy {
            has_scripted_address: true,
            ..POLICY
        };
        assert_eq!(follow(POLICY, &phases)[3..], [None; 3]);
        assert_eq!(follow(scripted, &phases)[3..], [Some(ClosedPorts); 3]);
    }

    #[test]
    fn retry_of_a_failed_start_holds_nothing() {
        let phases = [Promoting, Starting, Restarting, Starting, Prim];
        assert_eq!(follow(POLICY, &phases), [Some(AllPorts), None, None, None]);
    }

    #[test]
    fn every_failed_start_and_every_stop_ends_the_hold() {
        for row in build_transition_table() {
            let Some(to) = row.to else { continue };
            for &from in row.from.iter().filter(|&&from| from != to) {
                let has_failed = from == Starting && row.actions.contains(&Action::RecordFailure);
                let stays_down = matches!(
                    to,
                    RestartDelay | Returning | Fencing | StoppingApplication | Stopped
                );
                if has_failed || stays_down {
                    assert_eq!(
                        POLICY.decide(from, to, true),
                        Change::End,
                        "{from:?} {to:?}"
                    );
                }
            }
        }
    }
}
