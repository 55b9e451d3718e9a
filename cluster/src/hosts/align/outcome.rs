//! The treatment of one difference in a plan.

use cluster_api::align::HostChange;

#[derive(Debug)]
pub enum Outcome {
    /// The description of the action, and its steps.
    Change(String, Vec<HostChange>),
    /// The difference remains, for this reason.
    Leave(String),
    /// The operator must run a command on the peer.
    Advise,
}

impl Outcome {
    pub fn change(action: &str, change: HostChange) -> Outcome {
        Outcome::Change(action.to_owned(), vec![change])
    }

    /// Leaves a difference whose removal has the given `effect`, and therefore needs its name.
    pub fn unless_named(effect: &str) -> Outcome {
        Outcome::Leave(format!("name it to {effect}"))
    }
}
