//! Hands a running farm from one daemon to the next.
//!
//! The daemon leaves the addresses, rules and pinned connections in the kernel, however it exits. A
//! record, which is rewritten whenever new rules have been loaded, lets the next daemon continue
//! the same run or remove what is left.

use super::super::addresses::{self, HostError};
use super::super::filter::{FarmError, Filter, Loader};
use super::super::membership::SavedMembership;
use super::super::placement::Placement;
use super::super::rules::{self, LocalAddress};
use super::{Farm, Settings};
use crate::host::Snapshot;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tracing::{debug, info, warn};

const RECORD_SUFFIX: &str = ".json";

/// The record of a farm that is running in this host's kernel.
#[derive(Serialize, Deserialize)]
struct FarmRecord {
    /// The digest of the virtual addresses.
    digest: u64,
    locals: Vec<LocalAddress>,
    membership: SavedMembership,
}

pub(super) fn build_record_path(directory: &Path, module: &str) -> PathBuf {
    directory.join(format!("{module}{RECORD_SUFFIX}"))
}

/// Returns `None` if the record is missing or unreadable.
fn read_record(path: &Path) -> Option<FarmRecord> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Replaces the record atomically. It is not flushed, because it is useless after a reboot.
fn write_record(path: &Path, record: &FarmRecord) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let temporary = path.with_extension("new");
    fs::write(&temporary, serde_json::to_vec(record)?)?;
    fs::rename(&temporary, path)
}

pub(super) fn remove_record(path: &Path) {
    if let Err(err) = fs::remove_file(path)
        && err.kind() != io::ErrorKind::NotFound
    {
        warn!("failed to remove {}: {err}", path.display());
    }
}

/// Returns the modules that have a record in `directory`.
pub fn list_recorded_farms(directory: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter_map(|name| name.strip_suffix(RECORD_SUFFIX).map(str::to_owned))
        .collect()
}

/// Removes the addresses, rules and record that a previous daemon left for `module`. Does nothing
/// if there is no record in `directory`. The farm must not be running in this process.
///
/// # Errors
/// An address or the rules could not be removed. The record is kept for another attempt.
pub fn remove_recorded_farm(nft: &str, directory: &Path, module: &str) -> Result<(), FarmError> {
    let path = build_record_path(directory, module);
    if !path.exists() {
        return Ok(());
    }
    if let Some(record) = read_record(&path) {
        remove_recorded_addresses(&record)?;
    }
    Filter::new(nft, module).remove_tables()?;
    remove_record(&path);
    Ok(())
}

/// Resolves the addresses of a recorded farm that still holds them. A running farm tolerates
/// changes of the network that would prevent its start, and a restart of the daemon must
/// not end it.
pub(super) fn follow_recorded_addresses(
    path: &Path,
    settings: &Settings,
) -> Option<Vec<LocalAddress>> {
    let record = read_record(path).filter(|record| record.digest == settings.compute_digest())?;
    let snapshot = Snapshot::read().ok()?;
    let Placement { locals, fault } =
        Placement::resolve(&settings.addresses, &record.locals, &snapshot);
    let is_held = settings
        .addresses
        .iter()
        .zip(&locals)
        .all(|(address, local)| {
            address
                .interface
                .iter()
                .all(|name| *name == local.interface)
                && addresses::is_assigned(local, &snapshot)
        });
    (is_held && fault.is_none()).then_some(locals)
}

fn remove_recorded_addresses(record: &FarmRecord) -> Result<(), FarmError> {
    let snapshot = Snapshot::read().map_err(HostError::ListInterfaces)?;
    for local in &record.locals {
        if addresses::is_assigned(local, &snapshot) {
            addresses::remove_address(local)?;
        } else {
            addresses::remove_subnet_route(local);
        }
    }
    Ok(())
}

impl Farm {
    /// Adopts the farm of the previous daemon if its record matches, and otherwise starts a new
    /// run.
    pub(super) fn adopt_or_install(&mut self, now: Duration) -> Result<(), FarmError> {
        match self.record_path.as_deref().and_then(read_record) {
            Some(record) if self.can_adopt(&record) => self.adopt(record, now)?,
            Some(record) => {
                // The configuration may no longer contain the recorded addresses.
                remove_recorded_addresses(&record)?;
                Filter::new(&self.settings.nft, &self.settings.module).remove_tables()?;
                self.install_rules_and_addresses()?;
            }
            None => self.install_rules_and_addresses()?,
        }
        self.save_record();
        Ok(())
    }

    /// Returns true if the recorded rules fit the current settings and interfaces. A missing
    /// address indicates a reboot, in case the record has survived one.
    ///
    /// Servers, weights, rules, MAC addresses and host addresses may differ, because they can also
    /// change in a running farm.
    fn can_adopt(&self, record: &FarmRecord) -> bool {
        let hook =
            |local: &LocalAddress| (local.ip, local.interface.clone(), local.interface_index);
        record.digest == self.settings.compute_digest()
            && self.membership.can_resume(&record.membership)
            && record
                .locals
                .iter()
                .map(hook)
                .eq(self.locals.iter().map(hook))
            && Snapshot::read().is_ok_and(|snapshot| {
                self.locals
                    .iter()
                    .all(|local| addresses::is_assigned(local, &snapshot))
            })
    }

    fn adopt(&mut self, record: FarmRecord, now: Duration) -> Result<(), FarmError> {
        for (old, new) in record.locals.iter().zip(&self.locals) {
            if old.prefix != new.prefix {
                addresses::remove_subnet_route(old);
            }
        }
        self.membership.resume(record.membership, now);
        self.measured_network = self.membership.network_state();
        let mut filter = Filter::new(&self.settings.nft, &self.settings.module);
        let map = self.membership.membership_map();
        let seats = map.iter().flat_map(|map| &map.seats);
        let tracked_runs = seats.map(|seat| (seat.member, seat.joined)).collect();
        filter.set_run(self.membership.run_id(), tracked_runs);
        let check = rules::build_script_to_check_rules_are_loaded(&self.settings);
        if filter.run_nft_set_element_script(&check).is_err() {
            // The rules were removed while no daemon was running. Stop the kernel from resetting
            // the other servers' connections until the current map is known.
            filter.load_ruleset(rules::build_drop_all_ruleset(&self.settings, &self.locals))?;
        }
        self.start_loader(filter)?;
        info!(
            module = self.settings.module,
            "adopted the farm's addresses, rules and connections from the previous daemon"
        );
        Ok(())
    }

    /// Writes the record. After an error it is removed, because the next daemon must not resume
    /// from outdated state.
    pub(super) fn save_record(&self) {
        let Some(path) = &self.record_path else {
            return;
        };
        if self.locals.is_empty() {
            return remove_record(path);
        }
        let record = FarmRecord {
            digest: self.settings.compute_digest(),
            locals: self.locals.clone(),
            membership: self.membership.save(),
        };
        if let Err(err) = write_record(path, &record) {
            warn!(
                module = self.settings.module,
                "failed to write {}, so restarting the daemon would break this server's \
                 connections: {err}",
                path.display()
            );
            remove_record(path);
        }
    }

    /// Probes the kernels of the servers whose heartbeats are late, and records the responses.
    pub(super) fn probe_silent_servers(&mut self, now: Duration) {
        let Some(local) = self.locals.first() else {
            return;
        };
        let targets = self.membership.list_probe_targets(now);
        if let Err(err) = self.prober.send_due_probes(local, &targets, now) {
            debug!(module = self.settings.module, %err, "failed to probe a silent farm server");
        }
        for run in self.prober.receive_responses() {
            self.membership.record_probe_response(run, now);
        }
    }

    /// Stops managing the farm, and leaves its addresses, rules and record for the next daemon. The
    /// kernel keeps serving the established connections.
    pub fn detach(mut self) {
        self.stopped = true;
        drop(self.loader.take().and_then(Loader::stop));
    }
}
