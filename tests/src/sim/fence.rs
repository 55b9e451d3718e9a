//! The fence agent and the power switch behind it. The agent may fail or be slow, and the fenced
//! node may boot again before the agent exits. The switch is reached like the quorum host.

use super::log::node_name;
use super::queue::{Ms, Proc, SimEvent};
use super::world::World;
use cluster_core::quorum::fence::{self, Attempt, AttemptState, FenceQuery, FenceStep};
use cluster_core::quorum::{ArbitrationEvent, LeadRequest};
use std::time::Duration;

const DELAY: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Enables fencing for an arbitration request of `node` if the cluster uses it.
    pub(super) fn add_fencing_to_request(
        &self,
        node: usize,
        requester: Proc,
        request: LeadRequest,
        since_contact: Duration,
    ) -> LeadRequest {
        if !self.policy_of(node, requester).arbitrates_by_fencing {
            return request;
        }
        request.with_fencing(Self::fence_delay(node), since_contact)
    }

    pub(super) fn fence_delay(node: usize) -> Duration {
        fence::local_fence_delay(Self::node_id(node), Self::node_id(1 - node), DELAY)
    }

    pub(super) fn poll_fence(&mut self, node: usize, requester: Proc, mut query: FenceQuery) {
        if self.defects.reuses_fence_result {
            query.since_contact = Duration::MAX;
        }
        let host = &self.hosts[node];
        match fence::decide_fence_step(host.fence, query, host.clock.local_time(self.now)) {
            FenceStep::Fenced if requester == Proc::Daemon => {
                self.advance_daemon_arbitration(node, ArbitrationEvent::Fenced)
            }
            FenceStep::Fenced => self.advance_engine_arbitration(node, ArbitrationEvent::Fenced),
            FenceStep::Run => self.start_fence_agent(node),
            FenceStep::Wait => {}
        }
    }

    fn start_fence_agent(&mut self, node: usize) {
        self.log.info(self.now, node_name(node), || {
            "starts the fence agent".into()
        });
        let host = &mut self.hosts[node];
        let (started, boot) = (host.clock.local_time(self.now), host.boot);
        host.fence = Some(Attempt {
            started,
            state: AttemptState::Running {
                deadline: started + TIMEOUT,
            },
        });
        let succeeds = !self.rng.one_in(5);
        let switched = self.now + self.random_fence_agent_latency();
        // A power-off command that was sent takes effect even if its sender fails or loses power.
        let is_sent = succeeds || self.rng.one_in(3);
        let reaches_device = self.net.reaches_quorum_host(node);
        if is_sent && reaches_device && !self.defects.fence_agent_lies {
            self.queue
                .push(switched, SimEvent::PowerSwitch { node: 1 - node });
        }
        let exits = switched + self.random_fence_agent_latency();
        self.queue.push(
            exits,
            SimEvent::AgentExits {
                node,
                boot,
                started,
                succeeds: succeeds && reaches_device,
            },
        );
    }

    fn random_fence_agent_latency(&mut self) -> Ms {
        let max_latency = self.rng.pick(&[50, 50, 200, 900]);
        1 + self.rng.random_below(max_latency)
    }

    pub(super) fn power_cycle_node(&mut self, node: usize) {
        self.log
            .info(self.now, node_name(node), || "is fenced".into());
        self.power_off(node, true, false);
        let boots_at = self.now + 20 + self.rng.random_below(1000);
        self.queue.push(boots_at, SimEvent::Boot { node });
    }

    pub(super) fn handle_fence_agent_exit(
        &mut self,
        node: usize,
        boot: u32,
        started: Duration,
        succeeds: bool,
    ) {
        let host = &mut self.hosts[node];
        if !host.up || host.boot != boot {
            return;
        }
        let ended = host.clock.local_time(self.now);
        let state = if succeeds {
            AttemptState::Succeeded
        } else {
            AttemptState::Failed { ended }
        };
        host.fence = Some(Attempt { started, state });
        self.log.info(self.now, node_name(node), || {
            format!("fence agent: {state:?}")
        });
    }
}
