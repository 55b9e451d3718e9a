//! Single sectors of a node's disk fail. An error must never appear as data, and the other node's
//! copy must stay good and be used for the repair.

mod checker;
mod controls;
mod damage;
mod failed_takeover;
mod postgresql;
mod read_errors;
mod read_repair;
mod recovery;
mod resync;
mod rig;
mod scrub;
mod sweep;

const LIMIT: std::time::Duration = std::time::Duration::from_secs(300);
