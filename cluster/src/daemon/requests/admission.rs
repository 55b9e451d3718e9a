//! Limits the read requests on the daemon's control socket, so that commands always find a free
//! connection.

use super::operator;
use crate::daemon::node::Node;
use cluster_api::Request;
use cluster_api::codes::FailureCode;
use fsrepl::panics::catch_panic;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum number of concurrent status requests that query engines.
const MAX_STATUS_QUERIES: usize = 16;
/// The maximum number of other concurrent reads. Each `log --follow` needs one for each node.
const MAX_SLOW_READS: usize = 64;
/// The maximum number of clients of the control socket.
pub const MAX_CLIENTS: usize = MAX_STATUS_QUERIES + MAX_SLOW_READS + 48;

/// The gate for the requests on the control socket.
pub struct Admission {
    status_queries: Semaphore,
    slow_reads: Semaphore,
}

impl Default for Admission {
    fn default() -> Admission {
        Admission {
            status_queries: Semaphore::new(MAX_STATUS_QUERIES),
            slow_reads: Semaphore::new(MAX_SLOW_READS),
        }
    }
}

impl Admission {
    /// Handles a request like [`operator::dispatch_request`], unless it is a surplus read.
    pub fn dispatch_request(&self, node: &Arc<Node>, request: Request) -> Result<Value, Failure> {
        let operation = || format!("cannot run the command `{}`", request.command_name());
        let _permit = match &request {
            Request::Status { module } => match self.status_queries.try_acquire() {
                Ok(permit) => permit,
                // Commands poll the status, so it must not be refused.
                Err(_) => return query_cached_status(node, &request, module.as_deref()),
            },
            Request::ReadLog(_)
            | Request::ReadTimeline(_)
            | Request::Support { .. }
            | Request::ConfigDiff { .. }
            | Request::ConfigFacts {} => self.slow_reads.try_acquire().map_err(|_| {
                let reason = format!("{MAX_SLOW_READS} read requests are already in progress");
                operator::build_refusal_failure(operation(), reason, "try again")
                    .with_code(FailureCode::Busy)
            })?,
            _ => return operator::dispatch_request(node, request),
        };
        // A read changes nothing, so its panic need not terminate the daemon.
        catch_panic(|| operator::dispatch_request(node, request.clone())).unwrap_or_else(|| {
            let hint = "report this bug with the daemon's log";
            Err(Failure::new(
                FailureKind::Failed,
                operation(),
                "internal error",
                hint,
            ))
        })
    }
}

/// Returns the status without the details for which it would have to wait.
fn query_cached_status(
    node: &Node,
    request: &Request,
    only: Option<&str>,
) -> Result<Value, Failure> {
    operator::wait_until_modules_loaded(node, request)?;
    let mut status = operator::status::cached_status(node);
    if let Some(name) = only {
        status.retain_module(name);
    }
    Ok(json!(status))
}
