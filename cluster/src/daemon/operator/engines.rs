//! What an operator asks of a module's engines: the one of the directory that is named, else all, and their answers as one.

use super::super::node::Node;
use super::{repair, usage};
use crate::config::Module;
use fsrepl::node::api::{
    Confirmed, Exported, Kept, Request, Status, Synced, Together, VerifyRequest, VerifyStatus,
    VerifyStopped, Waived,
};
use fsrepl::node::estimate::Estimate;
use fsrepl::node::{control, keeping};
use fsrepl::report::{Failure, FailureKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// One directory's.
struct DirectoryEngine<'a> {
    directory: &'a str,
    path: &'a Path,
    name: String,
}

/// The engines that are asked, and how.
struct Engines<'a> {
    run: &'a Path,
    patience: Duration,
    all: Vec<DirectoryEngine<'a>>,
}

/// Asks the engines of `module` on this node; `only`: the one of that directory, by its name or its path.
pub fn ask(
    node: &Node,
    module: &Module,
    request: &Request,
    only: Option<&str>,
    patience: Duration,
) -> Result<Value, Failure> {
    let engines = Engines {
        run: &node.home.run,
        patience,
        all: chosen(module, only)?,
    };
    match request {
        Request::Status {} => engines.together::<Status>(request),
        Request::Sync {} => engines.together::<Synced>(request),
        Request::Estimate {} => engines.together::<Estimate>(request),
        Request::Resync { full: true } => engines.verify(VerifyRequest::full_resync()),
        Request::Resync { .. } => engines.together::<Confirmed>(request),
        Request::Kept {} => engines.together::<Kept>(request),
        Request::VerifyLook {} => engines.together::<VerifyStatus>(request),
        Request::VerifyStop {} => engines.together::<VerifyStopped>(request),
        Request::Verify(request) => engines.verify(*request),
        Request::KeptWaive { .. } => engines.together::<Waived>(request),
        Request::KeptRemove { .. } => engines.first::<Confirmed>(request),
        Request::KeptExport { .. } => engines.first::<Exported>(request),
        // What decides about an engine.
        _ => Err(usage(
            "cannot ask the engine that",
            "it is the daemon's business",
            "",
        )),
    }
}

/// What the engines say of themselves.
pub fn status(node: &Node, module: &Module, patience: Duration) -> Option<Status> {
    serde_json::from_value(ask(node, module, &Request::Status {}, None, patience).ok()?).ok()
}

fn chosen<'a>(module: &'a Module, only: Option<&str>) -> Result<Vec<DirectoryEngine<'a>>, Failure> {
    let mut all = Vec::new();
    for (replicate, name) in module.replicate.iter().zip(module.engines()) {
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
        let (why, cure) = match only {
            Some(only) => (
                format!("{} has no directory {only}", module.name),
                format!("name one of: {}", names.join(", ")),
            ),
            None => (
                format!("{} replicates nothing", module.name),
                "name a mirror".to_owned(),
            ),
        };
        return Err(usage("cannot ask its engine", why, &cure));
    }
    Ok(all)
}

impl Engines<'_> {
    fn call<A: DeserializeOwned>(
        &self,
        engine: &DirectoryEngine<'_>,
        request: &Request,
    ) -> Result<A, Failure> {
        match control::call(self.run, &engine.name, request, self.patience) {
            // What is kept lies there whether an engine runs or not.
            Err(failure) if failure.kind == FailureKind::Unreachable => match request {
                Request::Kept {} | Request::KeptRemove { .. } | Request::KeptExport { .. } => {
                    control::understand(
                        &engine.name,
                        keeping::answer_offline(engine.path, request)?,
                    )
                }
                _ => {
                    let cure = format!(
                        "start it with `understudy start {}`",
                        engine.name.split(':').next().unwrap_or_default()
                    );
                    Err(Failure {
                        why: "its engine does not run there".into(),
                        cure,
                        ..failure
                    })
                }
            },
            answer => answer,
        }
    }

    /// One engine's answer as it is, those of several as one.
    fn together<A: Together + Serialize + DeserializeOwned>(
        &self,
        request: &Request,
    ) -> Result<Value, Failure> {
        if let [engine] = self.all.as_slice() {
            return Ok(json!(self.call::<A>(engine, request)?));
        }
        let mut answers = Vec::new();
        for engine in &self.all {
            let named = |failure: Failure| Failure {
                why: format!("{} (directory {})", failure.why, engine.directory),
                ..failure
            };
            answers.push((
                engine.directory.to_owned(),
                self.call::<A>(engine, request).map_err(named)?,
            ));
        }
        Ok(json!(A::together(answers)))
    }

    /// Starts a verify in every directory.
    fn verify(&self, mut request: VerifyRequest) -> Result<Value, Failure> {
        // The limit applies to all directories together; 0 is no limit.
        if request.max_rate != 0 {
            request.max_rate = (request.max_rate / self.all.len() as u64).max(1);
        }
        request.wait_for_release = request.repair && self.all.len() > 1;
        if !request.wait_for_release {
            return self.together::<VerifyStatus>(&Request::Verify(request));
        }
        let mut repair = repair::Repair::new(self.run);
        let mut answers = Vec::new();
        for engine in &self.all {
            let status = self.call::<VerifyStatus>(engine, &Request::Verify(request))?;
            repair.add(&engine.name);
            answers.push((engine.directory.to_owned(), status));
        }
        repair.coordinate()?;
        Ok(json!(VerifyStatus::together(answers)))
    }

    /// From the directory that keeps it.
    fn first<A: Serialize + DeserializeOwned>(&self, request: &Request) -> Result<Value, Failure> {
        let mut last = None;
        for engine in &self.all {
            match self.call::<A>(engine, request) {
                Ok(answer) => return Ok(json!(answer)),
                // It keeps nothing of that name.
                Err(failure) if failure.kind == FailureKind::Failed => last = Some(failure),
                Err(failure) => return Err(failure),
            }
        }
        Err(last.unwrap_or_else(|| usage("cannot do that", "there is no engine", "")))
    }
}
