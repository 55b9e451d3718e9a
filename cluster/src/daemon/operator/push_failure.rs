//! Describes a `config push` that has failed on some nodes.

use fsrepl_types::report::Failure;

/// Combines the `failures` of the named nodes into one, or returns `None` if there are none.
/// `updated` lists the nodes that have loaded the configuration.
pub(super) fn combine_push_failures(
    failures: &[(&str, Failure)],
    updated: &[&str],
) -> Option<Failure> {
    let (_, first) = failures.first()?;
    let (mut names, mut reasons, mut hints) = (Vec::new(), Vec::new(), Vec::new());
    for (name, failure) in failures {
        names.push(*name);
        reasons.push(format!("{name}: {}", failure.without_hint()));
        if !failure.hint.is_empty() && !hints.contains(&failure.hint) {
            hints.push(failure.hint.clone());
        }
    }
    if !updated.is_empty() {
        reasons.push(format!("the push succeeded on {}", updated.join(", ")));
    }
    Some(Failure::new(
        first.kind,
        format!("cannot complete the push to {}", names.join(", ")),
        reasons.join("; "),
        hints.join("; "),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::report::FailureKind;

    #[test]
    fn failure_names_the_failed_and_the_updated_nodes() {
        assert!(combine_push_failures(&[], &["b"]).is_none());
        let failure = Failure::new(FailureKind::Unreachable, "cannot query", "down", "start it");
        let failures = [("b", failure.clone()), ("d", failure)];
        let combined = combine_push_failures(&failures, &["c"]).unwrap();
        assert_eq!(combined.kind, FailureKind::Unreachable);
        assert_eq!(
            combined.to_string(),
            "cannot complete the push to b, d: b: cannot query: down; d: cannot query: down; the \
             push succeeded on c; start it"
        );
    }
}
