//! `understudy protect --system --discard`: deletes what a moved server has left on its node.

use super::apply::confirm;
use super::protect::render_item;
use crate::args::{ApplyOptions, Global};
use crate::output;
use cluster_ops::protect::system::old_data::{discard, has_old_data};
use cluster_ops::protect::system::{find_move, record::Stage};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::json;

const TITLE: &str = "cannot discard the old data";

pub fn discard_old_data(options: &ApplyOptions, global: &Global) -> EngineResult {
    let Some((Stage::Moved, record)) = find_move()? else {
        let reason = "this server has not moved into a system";
        let hint = "run the command where you ran `understudy protect --system`";
        return Err(Failure::new(FailureKind::Refused, TITLE, reason, hint));
    };
    let paths = Vec::from_iter(record.server.old_data.iter().filter(|it| has_old_data(it)));

    if global.json {
        let changed = !paths.is_empty();
        output::print_json(&json!({ "event": "plan", "changed": changed, "directories": paths }));
    } else if paths.is_empty() {
        output::print_line("there is no old data; nothing was changed");
    } else {
        let module = &record.module;
        output::print_line(&format!(
            "The files from before the move into {module} are in:"
        ));
        for path in &paths {
            output::print_line(&render_item(&path.to_string_lossy(), []));
        }
    }
    if options.dry_run || paths.is_empty() {
        return Ok(());
    }

    confirm(TITLE, "it deletes these files", options.yes, global)?;
    for path in paths {
        let operation = format!("{TITLE} in {}", path.display());
        discard(path).map_err(|err| Failure::from_io(operation, &err, ""))?;
    }
    match global.json {
        true => output::print_json(&json!({ "event": "done", "changed": true })),
        false => output::print_line("the old data was deleted"),
    }
    Ok(())
}
