//! The codes of the status and of command responses, other than the [`ReasonCode`] of a module and
//! the [`ConditionCode`](crate::health::ConditionCode)s.
//!
//! The names are a stable interface. `docs/reason-codes.md` explains each of them.
//!
//! [`ReasonCode`]: cluster_core::failover::ReasonCode

use strum::{Display, EnumString, IntoStaticStr, VariantNames};

/// The reason why a failover is or is not possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum FailoverReason {
    InSync,
    AfterDependency,
    Agreeing,
    ArbiterChanging,
    Alone,
    CannotQueryQuorum,
    FailoverOff,
    MayLag,
    NoQuorum,
    NotAMirror,
    NotServing,
    OtherConfiguration,
    PeerLost,
    QuorumUnreachable,
    Resync,
    SecondaryNotReady,
}

/// The reason why the node chosen as the source of the initial sync looks like the wrong one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum SourceProblem {
    Empty,
    Smaller,
    Older,
    NoSpace,
    Unreadable,
}

/// The reason code of a failed command or console request, if it is more specific than its exit
/// code and is not a refusal by the failover state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum FailureCode {
    AlreadyExists,
    Busy,
    /// An operator has cancelled the operation, or has stopped or promoted its module.
    Interrupted,
    ConfirmationRequired,
    NoSecondary,
    RolledBack,
    StatusNotOk,
    UnknownModule,

    // Only in the console's API.
    Forbidden,
    NotFound,
    TooManyLogins,
    Unauthenticated,
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_config::{ModuleKind, QuorumBackend};
    use cluster_core::controller::ScriptAction;
    use cluster_core::failover::{ReasonCode, State};
    use cluster_core::heartbeat::LinkState;
    use fsrepl_types::report::EngineReason;

    /// The names derive from Rust identifiers, so this also fails if a variant is renamed without
    /// `#[strum(serialize)]`.
    #[test]
    fn every_reason_code_is_documented() {
        let manual = include_str!("../../../docs/reason-codes.md");
        let enums: [(&[&str], &[&str]); 5] = [
            (FailureCode::VARIANTS, &["Errors"]),
            (FailoverReason::VARIANTS, &["Failover readiness"]),
            (SourceProblem::VARIANTS, &["Refused commands"]),
            (
                ReasonCode::VARIANTS,
                &["Node states", "Log events", "Refused commands"],
            ),
            (
                EngineReason::VARIANTS,
                &["Replication engine", "Log events"],
            ),
        ];
        for (codes, headings) in enums {
            let text: String = manual
                .split("\n## ")
                .filter(|section| headings.iter().any(|heading| section.starts_with(heading)))
                .collect();
            for code in codes {
                assert!(
                    text.contains(&format!("`{code}`")),
                    "docs/reason-codes.md does not list `{code}` under {headings:?}"
                );
            }
        }
    }

    #[test]
    fn serialized_names_of_states_kinds_and_actions_are_stable() {
        for (names, expected) in [
            (State::VARIANTS, "STOP WAIT ALONE PRIM SECOND UP"),
            (LinkState::VARIANTS, "new up one_way down"),
            (ModuleKind::VARIANTS, "mirror farm service"),
            (QuorumBackend::VARIANTS, "none witness etcd tiebreaker"),
            (
                ScriptAction::VARIANTS,
                "start stop restart swap failback failover fence",
            ),
        ] {
            assert_eq!(names.join(" "), expected);
        }
    }
}
