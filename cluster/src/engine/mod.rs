//! Engines as the daemon sees them: processes of their own, which live on when the daemon ends and are found again.
//!
//! ```text
//! daemon ── spec.rs ──► run.rs (in the engine's process) ──► fsrepl::node
//!        ── process.rs: start, find, end; why one has ended
//!        ◄─ fsrepl::node::api: what an engine says of itself, by long polls on its control socket
//! group.rs: the engines of a module's directories as one     decide.rs: what engines ask and tell each other without the daemon
//! ```

mod decide;
mod group;
mod process;
mod run;
mod spec;

pub use decide::ClusterDecides;
pub use group::Group;
pub use process::{Ended, Engine, Home, News, is_of_a_module, turn_own_log};
pub use run::{Networks, ring, run};
pub use spec::{BeginSpec, EngineSpec, RoleSpec, SCHEMA as SPEC_SCHEMA};

use fsrepl::node::api::{Recorded, Request};
use fsrepl::report::Failure;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::time::Duration;

/// An engine answers from memory, or after one write to its disk.
const ANSWER: Duration = Duration::from_secs(25);

/// Asks the engine of `module`.
pub fn call<A: DeserializeOwned>(
    run: &Path,
    module: &str,
    request: &Request,
) -> Result<A, Failure> {
    fsrepl::node::control::call(run, module, request, ANSWER)
}

/// Lets the engine record a change of its replica; on disk when this returns.
pub fn record(
    run: &Path,
    module: &str,
    change: &fsrepl::node::change::Change,
) -> Result<(), Failure> {
    call::<Recorded>(
        run,
        module,
        &Request::Record {
            change: change.clone(),
        },
    )
    .map(drop)
}
