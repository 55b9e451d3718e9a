//! The findings about unreplicated mounts, writes that may have bypassed replication, and stale loop devices.

use crate::api::codes::FindingCode;
use crate::api::status::{Finding, Level, ModuleStatus};

/// Returns a warning for each such problem on a reachable node.
pub(super) fn list_mount_problems(module: &ModuleStatus) -> Vec<Finding> {
    let name = &module.name;
    let mut findings = Vec::new();
    let mut add_warning = |code: FindingCode, text| {
        findings.push(Finding {
            level: Level::Warning,
            code: code.into(),
            module: name.clone(),
            text,
        });
    };
    let reachable = || module.nodes.iter().filter(|status| status.reachable);
    let is_exposed = reachable().any(|status| !status.writable_views.is_empty());
    for status in reachable() {
        let node = &status.node;
        for (directory, mounts) in &status.unreplicated_mounts {
            // The mount points are file names, which only administrators see.
            let location = match mounts.as_slice() {
                [] => format!("inside {directory}"),
                _ => format!("on {}", mounts.join(" and ")),
            };
            let text = format!(
                "on {node}, another file system is mounted {location}, so {name} would lack its \
                 files after a failover; unmount it and move the files into {directory}, or mount \
                 it elsewhere"
            );
            add_warning(FindingCode::UnreplicatedMount, text);
        }
        if let Some(first) = status.writable_views.first() {
            let processes = match first.is_empty() {
                true => String::new(),
                false => format!(" ({})", status.writable_views.join(", ")),
            };
            let text = format!(
                "on {node}, a container or mount namespace can modify the files of {name} without \
                 replication{processes}; stop it or make that mount read-only"
            );
            add_warning(FindingCode::UnreplicatedMount, text);
        }
        let verify = status.verify.clone().unwrap_or_default();
        let unverified = [
            (
                verify.failed,
                format!("because the data on {node} cannot be read"),
            ),
            (
                verify.required && !is_exposed,
                "since a container or mount namespace could modify them without replication".into(),
            ),
            (verify.overdue, "for twice the `verify_interval`".into()),
        ];
        if let Some((_, cause)) = unverified.iter().find(|(applies, _)| *applies) {
            let text = format!(
                "the copies of {name} have not been compared {cause}; run `understudy verify {name}`"
            );
            add_warning(FindingCode::CopiesUnverified, text);
        }
        for device in &status.stale_devices {
            let text = format!(
                "{device} on {node} no longer reaches its volume of {name}, but is still in use; \
                 stop the container or remove the mount that holds it (`grep -l {device} \
                 /proc/*/mountinfo`, `findmnt -t overlay`, `lsblk {device}`)"
            );
            add_warning(FindingCode::StaleDevice, text);
        }
    }
    findings
}
