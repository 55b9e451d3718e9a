//! The conditions of a mirror's virtual IPs, engine and unreplicated data.

use super::Mirror;
use crate::daemon::mailbox::ModuleSnapshot;
use cluster_api::health::{Condition, ConditionCode, report_other_holders};

impl Mirror {
    /// Creates a condition of this module on this node.
    pub(super) fn build_condition(&self, code: ConditionCode, text: String) -> Condition {
        Condition::new(code, &self.module.name, self.node.name(), text)
    }

    pub(super) fn list_conditions(&self, status: &ModuleSnapshot) -> Vec<Condition> {
        let (name, node) = (&self.module.name, self.node.name());
        let mut found = self.list_address_conflicts();
        found.extend(self.find_unreachable_application());
        found.extend(self.find_data_left_behind().filter(|_| status.serves));
        if status.flush_failed && !self.verification.record.is_damaged() {
            let text = format!(
                "Flushing the data of {name} to disk failed on {node}, so that disk may lack \
                 acknowledged writes."
            );
            found.push(self.build_condition(ConditionCode::FlushFailed, text));
        }
        if self.engine.is_some() && self.engine_outdated {
            let text = format!(
                "On {node}, the replication engine of {name} is still running the version from \
                 before the upgrade."
            );
            let next_step = format!("Run `understudy swap {name}` to complete the upgrade.");
            let condition = self.build_condition(ConditionCode::UpgradeIncomplete, text);
            found.push(condition.with_item("engine").with_next_step(next_step));
        }
        found
    }

    fn find_data_left_behind(&self) -> Option<Condition> {
        let all = self
            .status_store
            .list_unreplicated_data_of_peer(&self.module.name);
        let (name, node, peer) = (&self.module.name, self.node.name(), &all.first()?.node);
        let reports = Vec::from_iter(all.iter().map(|report| report.text.as_str())).join(" ");
        let text = format!(
            "{name} has moved to {node} without some of its data, \
             which is still on {peer}. {reports}"
        );
        let condition = self.build_condition(ConditionCode::DataLeftBehind, text);
        Some(condition.with_paths(all.iter().flat_map(|report| report.paths.clone()).collect()))
    }

    /// Lists the other holders of the virtual IPs if this node should hold them, and otherwise the
    /// virtual IPs that are on its interfaces nevertheless.
    fn list_address_conflicts(&self) -> Vec<Condition> {
        let (name, node, manager) = (&self.module.name, self.node.name(), &self.node.addresses);
        let inspect = |ip| {
            if self.controller.should_hold_virtual_ips() {
                let holders = manager.list_other_holders(ip);
                return (!holders.is_empty())
                    .then(|| report_other_holders(name, node, ip, &holders));
            }
            let found = manager.find_local_address(ip)?;
            let (address, interface) = (format!("{ip}/{}", found.prefix), found.interface);
            let text = format!(
                "Virtual address {address} of {name} is on {node}, which is not the primary, so \
                 clients may reach the wrong node."
            );
            let next_step = format!(
                "On {node}, stop any program that manages the address, such as keepalived, and run \
                 `ip address del {address} dev {interface}`."
            );
            let condition = self.build_condition(ConditionCode::AddressConflict, text);
            Some(condition.with_item(address).with_next_step(next_step))
        };
        // An address that a script routes may be configured on both nodes permanently.
        let managed = self
            .module
            .virtual_ips
            .iter()
            .filter(|ip| ip.script.is_none());
        managed.filter_map(|ip| inspect(ip.address)).collect()
    }

    /// Reports the TCP checks and pings of the virtual IPs that fail while the peer is serving.
    fn find_unreachable_application(&self) -> Option<Condition> {
        let silent_addresses = self
            .client_paths
            .silent_addresses
            .iter()
            .filter(|_| self.peer_is_serving)
            .map(|ip| format!("{ip} no longer responds to ping"));
        let failed_checks = self
            .client_checks
            .status()
            .into_iter()
            .filter(|check| check.ok == Some(false))
            .map(|check| check.output);
        let causes = Vec::from_iter(failed_checks.chain(silent_addresses));
        (!causes.is_empty()).then(|| {
            let (name, node, causes) = (&self.module.name, self.node.name(), causes.join("; "));
            let text = format!(
                "{name} is running, but {node} cannot reach it as a client would: {causes}."
            );
            self.build_condition(ConditionCode::ApplicationUnreachable, text)
        })
    }
}
