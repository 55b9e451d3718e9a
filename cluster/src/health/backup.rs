//! Reports failed backups, unfinished restores and writable directories.

use super::{Finding, HealthSummary, Level};
use crate::api::backup::{BackupStatus, RestoreState};
use crate::api::codes::FindingCode;
use crate::api::status::ModuleStatus;
use crate::health::incidents::Incident;
use fsrepl_types::report::OpenEnum;

/// Returns the code and the description of a problem with the scheduled backups of module `name`.
fn find_backup_problem(name: &str, backup: &BackupStatus) -> Option<(FindingCode, String)> {
    let last_success = (backup.history.last_success.as_ref())
        .map_or("none has succeeded yet".to_owned(), |time| {
            format!("the last success was at {time}")
        });
    let attempt = backup.history.last_attempt.as_ref();
    if let Some((node, error)) = attempt.and_then(|last| Some((&last.node, last.error.as_ref()?))) {
        let text = format!(
            "the backup of {name} failed on {node} ({error}), and {last_success}: run `understudy backup {name}` to repeat it and see its output"
        );
        return Some((FindingCode::BackupFailed, text));
    }
    backup.overdue.then(|| {
        let text = format!("the backup of {name} is overdue, and {last_success}: run `understudy backup {name}` to see the cause");
        (FindingCode::BackupOverdue, text)
    })
}

/// Returns the findings about the backups and restores of `module`.
pub(super) fn list_findings(module: &ModuleStatus) -> Vec<Finding> {
    let name = &module.name;
    let backup =
        (module.local.backup.as_ref()).and_then(|backup| find_backup_problem(name, backup));
    let restore = match module.restore_state() {
        RestoreState::None => None,
        RestoreState::Preparing | RestoreState::Replacing => Some((
            Level::Critical,
            FindingCode::RestoreUnfinished,
            format!(
                "{name} is down for a restore: if that was interrupted, run `understudy restore {name}` with --resume or --undo"
            ),
        )),
        RestoreState::Undoable => Some((
            Level::Ok,
            FindingCode::RestorePreserved,
            format!(
                "the files that a restore of {name} has replaced still use space: delete them with `understudy restore {name} --discard`"
            ),
        )),
    };
    let unguarded = module.nodes.iter().filter(|one| one.reachable && one.unguarded).map(|one| {
        let text = format!("the directories of {name} are writable on {}, so the copies may differ: `understudy start {name}` replicates any edits", one.node);
        (Level::Warning, FindingCode::OfflineEdits, text)
    });
    let findings = backup
        .map(|(code, text)| (Level::Warning, code, text))
        .into_iter()
        .chain(restore)
        .chain(unguarded);
    findings
        .map(|(level, code, text)| Finding {
            level,
            code: code.into(),
            module: name.clone(),
            text,
        })
        .collect()
}

/// Returns the health summary of a module that a restore keeps stopped.
pub(super) fn summarize_unfinished_restore(module: &ModuleStatus) -> Option<HealthSummary> {
    let name = &module.name;
    module
        .restore_state()
        .is_in_progress()
        .then(|| HealthSummary {
            level: Level::Critical,
            code: OpenEnum::from_name(FindingCode::RestoreUnfinished.into()),
            situation: format!("{name} is down for a restore."),
            lost: String::new(),
            next_step: format!(
                "If that was interrupted, run `understudy restore {name}` with --resume or --undo."
            ),
        })
}

/// Selects the changes of a module's backups that trigger a notification: the first failure, and
/// the next success.
#[derive(Debug, Default)]
pub struct BackupIncidents {
    is_reported: bool,
}

impl BackupIncidents {
    /// Records the current state, and returns the incident to report, if any.
    pub fn update(&mut self, module: &ModuleStatus) -> Option<(Incident, HealthSummary)> {
        let backup = module.local.backup.as_ref()?;
        let problem = find_backup_problem(&module.name, backup);
        // An overdue backup that has started has not succeeded yet.
        if problem.is_some() == self.is_reported || problem.is_none() && backup.running.is_some() {
            return None;
        }
        self.is_reported = problem.is_some();
        let (incident, level, code, situation) = match problem {
            Some((code, text)) => (Incident::BackupFailed, Level::Warning, code.into(), text),
            None => (
                Incident::BackupResolved,
                Level::Ok,
                "backup_done",
                format!("the backup of {} has succeeded", module.name),
            ),
        };
        let code = OpenEnum::from_name(code);
        Some((
            incident,
            HealthSummary {
                level,
                code,
                situation,
                lost: String::new(),
                next_step: String::new(),
            },
        ))
    }
}
