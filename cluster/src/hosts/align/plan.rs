//! Plans `understudy align`.

use super::advice::Advice;
use super::outcome::Outcome;
use super::selection::{self, Naming};
use super::{accounts, files};
use crate::hosts::compare::{Difference, Hosts};
use crate::hosts::conditions::choose_code;
use crate::hosts::ledger::Finding;
use crate::hosts::limits::MAX_PLAN_ITEMS;
use crate::hosts::relevance::{Relevance, assess_for_pair};
use crate::redaction::mask;
use cluster_api::align::{AlignItem, AlignPlan, AlignRequest, HostChange};
use cluster_api::hosts::{Content, Inventory, Subject};
use std::collections::BTreeSet;
use std::time::SystemTime;

/// A plan with the steps that perform it.
#[derive(Debug, Default)]
pub struct Alignment {
    pub plan: AlignPlan,
    /// The changes to the peer, in order, each with the subject that needs it.
    pub steps: Vec<(Subject, HostChange)>,
    /// The differences that become accepted.
    pub acceptances: Vec<Difference>,
}

/// A name on the command line that matches nothing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is on neither node, or is not compared")]
pub struct UnknownName(String);

/// Plans the changes that make the peer like the local host.
pub fn plan_alignment(
    hosts: Hosts<'_>,
    findings: &[Finding],
    request: &AlignRequest,
) -> Result<Alignment, UnknownName> {
    if let Some(name) = selection::find_unknown_name(request, hosts) {
        return Err(UnknownName(name));
    }
    let mut planner = Planner {
        hosts,
        target: hosts.peer.inventory.clone(),
        advice: Advice::default(),
        alignment: Alignment::default(),
        digest: blake3::Hasher::new(),
    };

    let assess = |finding| Assessment::new(hosts, finding);
    let mut assessments = Vec::from_iter(findings.iter().map(assess));
    // The target of a link may be one of the other files.
    assessments.sort_by_key(|it| is_link(hosts.local.inventory, &it.difference.subject));

    // A user needs its private group, even if the lack of that was accepted.
    let pending = assessments.iter().filter(|it| it.is_pending);
    let pending_accounts =
        BTreeSet::from_iter(pending.filter_map(|it| find_account_name(it.difference)));

    for assessment in assessments {
        let difference = assessment.difference;
        let relevance = assessment.relevance;
        let is_open = match find_account_name(difference) {
            Some(name) if !request.accepts => pending_accounts.contains(name),
            _ => assessment.is_pending,
        };

        let naming = match selection::find_naming(request, &difference.subject) {
            // A file that is local on purpose is not overwritten together with its directory.
            Some(naming) if naming >= Naming::Exact => naming,
            Some(Naming::Directory) if relevance != Relevance::Exempt => Naming::Directory,
            Some(_) if is_open => Naming::Unnamed,
            None if selection::has_names(request) => continue,
            None if is_open => Naming::Unnamed,
            _ if relevance == Relevance::EmptyDirectory => continue,
            _ => {
                planner.list_as_accepted(difference);
                continue;
            }
        };

        match request.accepts {
            _ if planner.alignment.plan.changes.len() == MAX_PLAN_ITEMS => {
                planner.alignment.plan.omitted += 1;
            }
            true => planner.accept(difference, relevance),
            false => planner.remove(difference, relevance, naming),
        }
    }
    Ok(planner.finish())
}

/// A difference with its importance for the pair.
struct Assessment<'a> {
    difference: &'a Difference,
    relevance: Relevance,
    /// True if the status reports it.
    is_pending: bool,
}

impl<'a> Assessment<'a> {
    fn new(hosts: Hosts<'_>, finding: &'a Finding) -> Assessment<'a> {
        let relevance = assess_for_pair(hosts, &finding.difference);
        let code = choose_code(relevance, finding.standing, SystemTime::UNIX_EPOCH);
        Assessment {
            difference: &finding.difference,
            relevance,
            is_pending: code.is_some(),
        }
    }
}

fn find_account_name(difference: &Difference) -> Option<&str> {
    match &difference.subject {
        Subject::Account(account) => Some(&account.name),
        _ => None,
    }
}

fn is_link(inventory: &Inventory, subject: &Subject) -> bool {
    let Subject::File(path) = subject else {
        return false;
    };
    let entry = inventory.files.get(path);
    entry.is_some_and(|entry| matches!(entry.content, Content::Link(_)))
}

struct Planner<'a> {
    hosts: Hosts<'a>,
    /// The peer as it will be after the steps so far.
    target: Inventory,
    advice: Advice,
    alignment: Alignment,
    digest: blake3::Hasher,
}

impl Planner<'_> {
    fn list_as_accepted(&mut self, difference: &Difference) {
        let plan = &mut self.alignment.plan;
        match plan.accepted.len() {
            MAX_PLAN_ITEMS => plan.omitted += 1,
            _ => plan.accepted.push(build_item(difference, String::new())),
        }
    }

    fn accept(&mut self, difference: &Difference, relevance: Relevance) {
        if relevance == Relevance::OwnerConflict {
            let reason = "cannot be accepted, because that ID owns replicated files";
            self.advice.add(difference);
            return self.record(difference, Outcome::Leave(reason.into()));
        }
        self.alignment.acceptances.push(difference.clone());
        self.record(difference, Outcome::Change("accept".into(), Vec::new()));
    }

    fn remove(&mut self, difference: &Difference, relevance: Relevance, naming: Naming) {
        let hosts = self.hosts;
        let is_wanted = relevance > Relevance::Minor || naming >= Naming::Exact;
        let target = &mut self.target;
        let outcome = match &difference.subject {
            Subject::File(path) => files::plan_file(hosts, target, path, naming),
            Subject::Account(account) => {
                let is_needed = relevance >= Relevance::Used || naming >= Naming::Exact;
                accounts::plan_account(hosts, target, account, naming, is_needed)
            }
            Subject::Login(user) => accounts::plan_login(hosts, target, user, naming),
            Subject::Password(user) => accounts::plan_password(user, naming),
            Subject::Member { user, group } => {
                accounts::plan_member(hosts, target, user, group, naming)
            }
            Subject::Package(_) | Subject::Locale(_) => {
                Advice::plan_software(hosts, difference, is_wanted)
            }
        };
        if matches!(outcome, Outcome::Advise) {
            self.advice.add(difference);
        }
        self.record(difference, outcome);
    }

    fn record(&mut self, difference: &Difference, outcome: Outcome) {
        let plan = &mut self.alignment.plan;
        match outcome {
            Outcome::Change(action, changes) => {
                let subject = &difference.subject;
                let line = format!("{subject:?} {} {action}", difference.fingerprint);
                self.digest.update(line.as_bytes());
                plan.changes.push(build_item(difference, action));

                let steps = changes.into_iter().map(|change| (subject.clone(), change));
                self.alignment.steps.extend(steps);
            }
            _ if plan.remaining.len() == MAX_PLAN_ITEMS => plan.omitted += 1,
            Outcome::Leave(reason) => plan.remaining.push(build_item(difference, reason)),
            Outcome::Advise => {
                let action = "needs the commands below".to_owned();
                plan.remaining.push(build_item(difference, action));
            }
        }
    }

    fn finish(self) -> Alignment {
        let plan = AlignPlan {
            schema: cluster_api::SCHEMA,
            id: self.digest.finalize().to_hex().to_string(),
            node: self.hosts.local.name.to_owned(),
            peer: self.hosts.peer.name.to_owned(),
            advice: self.advice.list_commands(self.hosts, &self.target),
            ..self.alignment.plan
        };
        Alignment {
            plan,
            ..self.alignment
        }
    }
}

fn build_item(difference: &Difference, action: String) -> AlignItem {
    AlignItem {
        name: mask(&difference.subject.to_string()),
        difference: difference.text.clone(),
        action,
    }
}
