//! Lets clients judge the application: the peer must give them what the first node has given.

use crate::steps::Steps;
use cluster_api::protect::{ClientKind, ClientOutcome, TestClient};
use cluster_api::step::NodeStep;
use cluster_config::secrets::redact_url;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::Value;
use std::time::Duration;

/// The time for which a client is repeated. An application may open its port before it is ready.
const RETRY_TIME: Duration = Duration::from_secs(30);
/// The pause between two runs, so that a wrong password does not lock an account at once.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

/// A client that has worked on the first node, with its outcome there.
pub(super) type Reference<'a> = (&'a TestClient, ClientOutcome);

/// Runs `clients` while `node` serves for the first time. A port that the planner has found is
/// left out if it does not work, because it may speak another protocol.
pub(super) fn take_references<'a>(
    steps: &Steps<'_>,
    clients: &'a [TestClient],
    node: &str,
) -> Result<Vec<Reference<'a>>, Failure> {
    let mut references = Vec::new();
    for client in clients {
        let outcome = repeat(steps, client, node, |found| is_working(&client.kind, found))?;
        let text = describe(&client.kind, &outcome, node);
        match client.kind {
            _ if is_working(&client.kind, &outcome) => references.push((client, outcome)),
            ClientKind::FoundUrl(_) => steps.operation.warn(format!("{text}, so it is no test")),
            ClientKind::Url(_) | ClientKind::Command(_) => {
                return Err(steps.operation.fail(FailureKind::Failed, text, ""));
            }
        }
    }
    Ok(references)
}

/// The verdict of a client that does not get its reference.
pub(super) struct Rejection {
    /// The name of the client.
    pub client: String,
    /// A clause that may quote the output of a command, and is therefore only for the operator.
    pub details: String,
}

/// Runs the clients while `node` serves, and returns the first difference from their references.
pub(super) fn compare(
    steps: &Steps<'_>,
    references: &[Reference<'_>],
    node: &str,
) -> Result<Option<Rejection>, Failure> {
    for (client, expected) in references {
        let outcome = repeat(steps, client, node, |found| found == expected)?;
        if outcome == *expected {
            continue;
        }

        let mut text = describe(&client.kind, &outcome, node);
        if let (ClientOutcome::Status(_), ClientOutcome::Status(status)) = (&outcome, expected) {
            text += &format!(" instead of {status}");
        }
        return Ok(Some(Rejection {
            client: name(&client.kind),
            details: text,
        }));
    }
    Ok(None)
}

/// Returns true if one of the `references` shows that the application has served a client. A port
/// that the planner has found may answer with the default page of a web server.
pub(super) fn has_proof(references: &[Reference<'_>]) -> bool {
    let mut kinds = references.iter().map(|(client, _)| &client.kind);
    kinds.any(|kind| !matches!(kind, ClientKind::FoundUrl(_)))
}

/// Returns true if `outcome` can be a reference. An application need not have a page at `/`.
fn is_working(kind: &ClientKind, outcome: &ClientOutcome) -> bool {
    match outcome {
        ClientOutcome::Success | ClientOutcome::Status(200..400) => true,
        ClientOutcome::Status(400..500) => matches!(kind, ClientKind::FoundUrl(_)),
        ClientOutcome::Status(_) | ClientOutcome::Failure(_) => false,
    }
}

/// Runs `client` until `is_good` accepts the outcome or the time is over, and returns the last one.
fn repeat(
    steps: &Steps<'_>,
    client: &TestClient,
    node: &str,
    is_good: impl Fn(&ClientOutcome) -> bool,
) -> Result<ClientOutcome, Failure> {
    let operation = steps.operation;
    let text = format!("try {} while {node} serves", name(&client.kind));
    operation.begin_step(text, Value::Null);

    let clock = operation.default_wait().clock;
    let deadline = clock.now() + RETRY_TIME;
    loop {
        // This renews the locks, and learns of a cancellation.
        operation.inspect(&steps.watched)?;
        operation.check_interruption()?;

        let client = client.clone();
        let outcome = operation.request(None, NodeStep::RunClient { client })?;
        if is_good(&outcome) || clock.now() >= deadline {
            return Ok(outcome);
        }
        clock.sleep(RETRY_PAUSE);
    }
}

/// Names a client without its secrets.
fn name(kind: &ClientKind) -> String {
    match kind {
        ClientKind::Url(url) | ClientKind::FoundUrl(url) => redact_url(url),
        ClientKind::Command(_) => "the test command".into(),
    }
}

fn describe(kind: &ClientKind, outcome: &ClientOutcome, node: &str) -> String {
    let result = match outcome {
        ClientOutcome::Status(status) => format!("returned {status}"),
        ClientOutcome::Success => "succeeded".into(),
        ClientOutcome::Failure(reason) => format!("failed ({reason})"),
    };
    format!("while {node} was serving, {} {result}", name(kind))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn found_page_is_compared_but_proves_nothing() {
        let client = TestClient {
            address: Ipv4Addr::LOCALHOST.into(),
            kind: ClientKind::FoundUrl(String::new()),
        };
        let chosen = ClientKind::Url(String::new());
        for (status, is_reference, is_success) in [
            (200, true, true),
            (302, true, true),
            (404, true, false),
            (500, false, false),
        ] {
            let outcome = ClientOutcome::Status(status);
            assert_eq!(is_working(&client.kind, &outcome), is_reference, "{status}");
            assert_eq!(is_working(&chosen, &outcome), is_success, "{status}");
            assert!(!has_proof(&[(&client, outcome)]), "{status}");
        }
    }
}
