//! Sends operator requests to a module's engines, either to the one of a named directory or to all,
//! and merges their responses.

use super::super::node::Node;
use super::{build_usage_failure, repair};
use crate::config::Module;
use fsrepl::node::api::{
    Confirmed, ConflictCopies, ExportResponse, MergeResponses, Request, Status, SyncResponse,
    VerifyRequest, VerifyStatus, VerifyStopped, WaiveResponse,
};
use fsrepl::node::estimate::Estimate;
use fsrepl::node::{conflict_commands, control};
use fsrepl::report::{Failure, FailureKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// The engine of one directory.
struct DirectoryEngine<'a> {
    directory: &'a str,
    path: &'a Path,
    name: String,
}

/// The engines that receive a request, and the settings for calling them.
struct Engines<'a> {
    run: &'a Path,
    timeout: Duration,
    all: Vec<DirectoryEngine<'a>>,
}

/// Sends `request` to the engines of `module` on this node. `only` selects one directory by name or
/// path.
pub fn call_engines(
    node: &Node,
    module: &Module,
    request: &Request,
    only: Option<&str>,
    timeout: Duration,
) -> Result<Value, Failure> {
    let engines = Engines {
        run: &node.paths.run,
        timeout,
        all: select_engines(module, only)?,
    };
    match request {
        Request::Status {} => engines.call_all_and_merge_responses::<Status>(request),
        Request::Sync {} => engines.call_all_and_merge_responses::<SyncResponse>(request),
        Request::Estimate {} => engines.call_all_and_merge_responses::<Estimate>(request),
        Request::Resync { full: true } => engines.start_verify(VerifyRequest::full_resync()),
        Request::Resync { .. } => engines.call_all_and_merge_responses::<Confirmed>(request),
        Request::ListConflictCopies {} => {
            engines.call_all_and_merge_responses::<ConflictCopies>(request)
        }
        Request::VerifyPoll {} => engines.call_all_and_merge_responses::<VerifyStatus>(request),
        Request::VerifyStop {} => engines.call_all_and_merge_responses::<VerifyStopped>(request),
        Request::Verify(request) => engines.start_verify(*request),
        Request::KeptWaive { .. } => engines.call_all_and_merge_responses::<WaiveResponse>(request),
        Request::KeptRemove { .. } => engines.call_until_conflict_copy_found::<Confirmed>(request),
        Request::KeptExport { .. } => {
            engines.call_until_conflict_copy_found::<ExportResponse>(request)
        }
        // The remaining requests control the engine and are reserved for the daemon.
        _ => Err(build_usage_failure(
            "cannot send this request to the replication engine",
            "only the daemon may send it",
            "",
        )),
    }
}

/// Returns the merged status of the engines, or `None` if one does not respond.
pub fn query_merged_status(node: &Node, module: &Module, timeout: Duration) -> Option<Status> {
    serde_json::from_value(call_engines(node, module, &Request::Status {}, None, timeout).ok()?)
        .ok()
}

fn select_engines<'a>(
    module: &'a Module,
    only: Option<&str>,
) -> Result<Vec<DirectoryEngine<'a>>, Failure> {
    let mut all = Vec::new();
    for (replicate, name) in module.replicate.iter().zip(module.engine_names()) {
        if only.is_none_or(|only| only == replicate.name || replicate.directory == Path::new(only))
        {
            all.push(DirectoryEngine {
                directory: &replicate.name,
                path: &replicate.directory,
                name,
            });
        }
    }
    if all.is_empty() {
        let names: Vec<&str> = module
            .replicate
            .iter()
            .map(|replicate| replicate.name.as_str())
            .collect();
        let (reason, advice) = match only {
            Some(only) => (
                format!("{} has no directory {only}", module.name),
                format!("specify one of: {}", names.join(", ")),
            ),
            None => (
                format!("{} has no replicated directories", module.name),
                "specify a mirror module".to_owned(),
            ),
        };
        return Err(build_usage_failure(
            "cannot query the replication engine",
            reason,
            &advice,
        ));
    }
    Ok(all)
}

impl Engines<'_> {
    fn call_one_engine<A: DeserializeOwned>(
        &self,
        engine: &DirectoryEngine<'_>,
        request: &Request,
    ) -> Result<A, Failure> {
        match control::call_engine(self.run, &engine.name, request, self.timeout) {
            // Conflict copies can be accessed without a running engine.
            Err(failure) if failure.kind == FailureKind::Unreachable => match request {
                Request::ListConflictCopies {}
                | Request::KeptRemove { .. }
                | Request::KeptExport { .. } => control::decode_response(
                    &engine.name,
                    conflict_commands::handle_offline_request(engine.path, request)?,
                ),
                _ => {
                    let advice = format!(
                        "start it with `understudy start {}`",
                        engine.name.split(':').next().unwrap_or_default()
                    );
                    Err(Failure {
                        reason: "the module's replication engine is not running on that node"
                            .into(),
                        hint: advice,
                        ..failure
                    })
                }
            },
            response => response,
        }
    }

    /// Returns a single engine's response unchanged, or the merged responses of several.
    fn call_all_and_merge_responses<A: MergeResponses + Serialize + DeserializeOwned>(
        &self,
        request: &Request,
    ) -> Result<Value, Failure> {
        if let [engine] = self.all.as_slice() {
            return Ok(json!(self.call_one_engine::<A>(engine, request)?));
        }
        let mut responses = Vec::new();
        for engine in &self.all {
            let named = |failure: Failure| Failure {
                reason: format!("{} (directory {})", failure.reason, engine.directory),
                ..failure
            };
            responses.push((
                engine.directory.to_owned(),
                self.call_one_engine::<A>(engine, request).map_err(named)?,
            ));
        }
        Ok(json!(A::merge(responses)))
    }

    /// Starts a verify in every directory.
    fn start_verify(&self, mut request: VerifyRequest) -> Result<Value, Failure> {
        // The rate limit applies to all directories together. 0 means unlimited.
        if request.max_rate != 0 {
            request.max_rate = (request.max_rate / self.all.len() as u64).max(1);
        }
        request.wait_for_release = request.repair && self.all.len() > 1;
        if !request.wait_for_release {
            return self.call_all_and_merge_responses::<VerifyStatus>(&Request::Verify(request));
        }
        let mut repair = repair::Repair::new(self.run);
        let mut responses = Vec::new();
        for engine in &self.all {
            let status = self.call_one_engine::<VerifyStatus>(engine, &Request::Verify(request))?;
            repair.add_engine(&engine.name);
            responses.push((engine.directory.to_owned(), status));
        }
        repair.spawn_coordinator()?;
        Ok(json!(VerifyStatus::merge(responses)))
    }

    /// Returns the response of the first engine that has the requested conflict copy.
    fn call_until_conflict_copy_found<A: Serialize + DeserializeOwned>(
        &self,
        request: &Request,
    ) -> Result<Value, Failure> {
        let mut last = None;
        for engine in &self.all {
            match self.call_one_engine::<A>(engine, request) {
                Ok(response) => return Ok(json!(response)),
                // This directory has no conflict copy of that name.
                Err(failure) if failure.kind == FailureKind::Failed => last = Some(failure),
                Err(failure) => return Err(failure),
            }
        }
        Err(last.unwrap_or_else(|| {
            build_usage_failure(
                "cannot find the conflict copy",
                "the module has no replicated directories",
                "",
            )
        }))
    }
}
