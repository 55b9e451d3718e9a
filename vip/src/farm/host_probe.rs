//! Determines whether a server without a running daemon still has its rules and connections.
//!
//! A probe is an Ethernet frame that contains the server's run ID, and a rule in its kernel returns
//! the frame to the sender. Unlike a response to ARP or ping, this shows that the host has not
//! rebooted and that the farm has not been stopped on it.

use super::addresses::open_packet_socket;
use super::heartbeat::Mac;
use super::limits;
use super::membership::ProbeTarget;
use super::rules::{self, LocalAddress, Ruleset};
use crate::announce::announcer::{FARM_PROBE_RESPONSE_TYPE, Kind, PacketSocket};
use std::io;
use std::time::Duration;

/// The EtherType of a probe. IEEE 802 reserves it and that of the response for local use.
const REQUEST_TYPE: u16 = 0x88b5;
/// The offset of the run ID, which follows the Ethernet header.
const RUN_OFFSET: usize = 14;
/// The minimum length of an Ethernet frame.
const FRAME_LEN: usize = 60;
/// The maximum number of frames read in one call.
const MAX_BATCH_LEN: usize = 256;

/// Appends the rule that responds to probes for `run` on the interface of the first address.
pub fn append_responder(ruleset: &mut Ruleset, table: &str, locals: &[LocalAddress], run: u64) {
    // A missing interface has no ingress chain.
    let Some(local) = locals
        .first()
        .filter(|local| local.interface_index.is_some())
    else {
        return;
    };
    ruleset.text.push_str(&format!(
        "insert rule netdev {table} a0_in meta pkttype host ether type {REQUEST_TYPE:#x} \
         @ll,{},64 {run:#x} ether daddr set ether saddr ether saddr set {} ether type set \
         {FARM_PROBE_RESPONSE_TYPE:#x} fwd to \"{}\"\n",
        RUN_OFFSET * 8,
        rules::format_mac(local.mac),
        local.interface
    ));
}

/// Sends probes and receives their responses. It never waits for a response.
#[derive(Debug, Default)]
pub struct HostProber {
    /// `None` until the first probe, and after an error.
    socket: Option<PacketSocket>,
    next_probe: Duration,
}

impl HostProber {
    /// Probes `targets` from the interface of `local`, at most twice per heartbeat interval.
    pub fn send_due_probes(
        &mut self,
        local: &LocalAddress,
        targets: &[ProbeTarget],
        now: Duration,
    ) -> io::Result<()> {
        if targets.is_empty() || now < self.next_probe {
            return Ok(());
        }
        self.next_probe = now + limits::HEARTBEAT_INTERVAL / 2;
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => open_packet_socket(local, Kind::FarmProbe)?,
        };
        for target in targets {
            socket.send(&build_probe(local.mac, *target))?;
        }
        self.socket = Some(socket);
        Ok(())
    }

    /// Returns the run IDs of the queued responses.
    pub fn receive_responses(&self) -> Vec<u64> {
        let mut runs = Vec::new();
        let Some(socket) = &self.socket else {
            return runs;
        };
        let mut buffer = [0_u8; FRAME_LEN];
        for _ in 0..MAX_BATCH_LEN {
            let Ok(Some(frame)) = socket.receive(&mut buffer) else {
                break;
            };
            runs.extend(parse_run_id(frame));
        }
        runs
    }
}

fn build_probe(source: Mac, target: ProbeTarget) -> Vec<u8> {
    let mut frame = target.mac.to_vec();
    frame.extend(source);
    frame.extend(REQUEST_TYPE.to_be_bytes());
    frame.extend(target.run.to_be_bytes());
    frame.resize(FRAME_LEN, 0);
    frame
}

fn parse_run_id(frame: &[u8]) -> Option<u64> {
    let bytes = frame.get(RUN_OFFSET..)?.first_chunk::<8>()?;
    Some(u64::from_be_bytes(*bytes))
}
