//! Lists and makes the recovery points of a module, and reaches the node that has one.

use crate::journal::Page;
use crate::operation::Daemon;
use crate::restore::Description;
use cluster_api::Request;
use cluster_api::backup::{RewindRequest, RewindSelection, RewindStep};
use cluster_api::codes::FailureCode;
use cluster_api::status::{ClusterStatus, ModuleOnNode, ModuleStatus};
use cluster_core::failover::State;
use fsrepl::engine::control::{api as engine, decode_response};
use fsrepl::engine::points::ENABLING_HINT;
use fsrepl::preserve::points::{Point, PointCause, PointList};
use fsrepl_types::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;
use uuid::Uuid;

/// A point, and the node that has it.
pub struct LocatedPoint {
    pub node: String,
    pub point: Point,
}

/// The points of all nodes of a module.
#[derive(Default)]
pub struct Survey {
    /// Oldest first.
    pub points: Vec<LocatedPoint>,
    /// The disk space of the points on each node that has answered.
    pub sizes: Vec<(String, u64)>,
    /// The other nodes, each with the reason.
    pub missing: Vec<(String, String)>,
}

pub fn survey_points(daemon: &dyn Daemon, module: &ModuleStatus) -> Survey {
    let mut survey = Survey::default();
    for member in &module.nodes {
        let node = member.node.clone();
        if !member.reachable {
            survey.missing.push((node, "it is unreachable".to_owned()));
            continue;
        }

        let request = engine::Request::ListPoints {};
        match daemon.call_engine::<PointList>(&module.name, &node, None, request) {
            Ok(list) => {
                for point in list.points {
                    let node = node.clone();
                    survey.points.push(LocatedPoint { node, point });
                }
                survey.sizes.push((node, list.bytes));
            }
            Err(failure) if is_unknown_request(&failure) => {
                let reason = "its engine has an earlier version; complete the upgrade";
                survey.missing.push((node, reason.to_owned()));
            }
            Err(failure) => survey.missing.push((node, failure.without_hint())),
        }
    }

    survey.points.sort_by_key(|located| located.point.time_ms);
    survey
}

/// Returns true if a request without arguments has failed because its receiver does not know it.
fn is_unknown_request(failure: &Failure) -> bool {
    failure.kind == FailureKind::Usage && !failure.has_code(FailureCode::UnknownModule)
}

/// Returns true if a running engine of `module` keeps points.
pub fn keeps_points(module: &ModuleStatus) -> bool {
    let mut nodes = module.nodes.iter();
    nodes.any(|node| node.recovery_points.is_some())
}

/// Makes a point that contains everything written so far, if possible on the secondary.
pub fn make_point(
    daemon: &dyn Daemon,
    module: &ModuleStatus,
    cause: PointCause,
) -> Result<LocatedPoint, Failure> {
    let name = &module.name;
    let refuse = |reason: &str, hint: &str| {
        let operation = format!("cannot make a recovery point of {name}");
        Failure::new(FailureKind::Refused, operation, reason, hint)
    };
    let primary = module.primary_node();
    let primary = primary.ok_or_else(|| refuse("it has no primary", "start the module"))?;
    if !keeps_points(module) {
        return Err(refuse("it keeps none", ENABLING_HINT));
    }
    daemon.call_engine::<Value>(name, &primary.node, None, engine::Request::Sync {})?;

    let make_on = |member: &ModuleOnNode| {
        let request = engine::Request::MakePoint { cause };
        Ok(LocatedPoint {
            point: daemon.call_engine(name, &member.node, None, request)?,
            node: member.node.clone(),
        })
    };
    let is_secondary = |member: &&ModuleOnNode| member.reachable && member.state == State::Second;
    match module.nodes.iter().find(is_secondary) {
        Some(secondary) => make_on(secondary).or_else(|_| make_on(primary)),
        None => make_on(primary),
    }
}

/// The modules that a risky change concerns.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    Module(&'a str),
    /// Those whose primary is this node, by default the local one.
    Node(Option<&'a str>),
}

/// Makes the points before a risky change, and returns the failures. They must not prevent the
/// change, which may be the repair.
pub fn mark_event(
    daemon: &dyn Daemon,
    status: &ClusterStatus,
    subject: Subject<'_>,
    cause: PointCause,
) -> Vec<Failure> {
    let is_concerned = |module: &&ModuleStatus| {
        module.primary_node().is_some_and(|primary| match subject {
            Subject::Module(name) => module.name == name,
            Subject::Node(node) => primary.node == node.unwrap_or(&module.node),
        })
    };
    let modules = status.modules.iter().filter(is_concerned);
    modules
        .filter(|module| keeps_points(module))
        .filter_map(|module| make_point(daemon, module, cause).err())
        .collect()
}

/// Sends the steps of a rewind to the node that has the point, which may be the local one.
pub struct RewindClient<'a> {
    pub daemon: &'a dyn Daemon,
    pub module: &'a str,
    pub node: &'a str,
}

impl RewindClient<'_> {
    fn send<A: DeserializeOwned>(&self, step: RewindStep) -> Result<A, Failure> {
        let request = Request::Rewind(RewindRequest {
            module: self.module.to_owned(),
            node: self.node.to_owned(),
            step,
        });
        decode_response(self.node, self.daemon.call(request)?)
    }

    pub fn plan(&self, selection: &RewindSelection) -> Result<Description, Failure> {
        self.send(RewindStep::Plan(selection.clone()))
    }

    /// Starts the operation that `plan` describes, and returns its ID. `timeout` limits each wait
    /// for the application.
    pub fn begin(
        &self,
        selection: RewindSelection,
        plan: &Description,
        timeout: Duration,
    ) -> Result<Uuid, Failure> {
        self.send(RewindStep::Begin {
            selection,
            confirmed: plan.changes.clone(),
            timeout,
        })
    }

    /// Returns the events of the operation `id` after the first `skip`.
    pub fn poll(&self, id: Uuid, skip: usize) -> Result<Page, Failure> {
        self.send(RewindStep::Poll { id, skip })
    }
}
