//! `understudy protect`, `unprotect` and `exec` (ADR 130).

use super::apply::confirm;
use super::module::{collect_values, usage_error};
use super::operation;
use crate::args::{ExecArgs, Global, ProtectArgs, UnprotectArgs};
use crate::render::cluster::wrap;
use crate::{node, output};
use cluster::module::hostname::Hostname;
use cluster_api::Request;
use cluster_api::codes::FailureCode;
use cluster_api::operation::{Intent, Task};
use cluster_api::protect::{ProtectRequest, ProtectTask, ProtectionPlan, UnprotectTask};
use cluster_config::{Problem, load_cluster, load_module};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::json;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The time for the inspection of both nodes.
const PLAN_TIMEOUT: Duration = Duration::from_secs(180);
const WRAP_COLUMNS: usize = 100;

pub fn run_protect(args: &ProtectArgs, global: &Global) -> EngineResult {
    let title = format!("cannot protect {}", args.units.join(", "));
    let make_absolute = |paths: &[PathBuf]| {
        let absolute = paths
            .iter()
            .map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
        absolute.map(|path| path.components().collect()).collect()
    };
    let request = ProtectRequest {
        units: args.units.clone(),
        name: args.name.clone(),
        peer: args.peer.clone(),
        address: args.address.clone(),
        directories: make_absolute(&args.directory),
        local_paths: make_absolute(&args.local),
        hostname: args.hostname.clone(),
        values: collect_values(&args.set, &title)?,
        replace: args.replace.clone(),
        skips_test: args.no_test,
    };
    global.leave_working_directory();
    let plan: ProtectionPlan =
        node::call_daemon(global, &Request::PlanProtection(request), PLAN_TIMEOUT)?;
    if global.json {
        let mut object = json!(plan);
        object["event"] = "plan".into();
        output::print_json(&object);
    } else {
        render_plan(&plan, args.options.dry_run)
            .iter()
            .for_each(|line| output::print_line(line));
    }
    let refuse = |reason| Failure::new(FailureKind::Refused, &title, reason, "nothing was changed");
    if !plan.problems.is_empty() {
        return Err(refuse("the plan has problems, which are listed above"));
    }
    if args.options.dry_run || !plan.changed {
        return Ok(());
    }
    if args.options.yes && !plan.questions.is_empty() {
        let reason = "--yes cannot answer the questions that are listed above";
        return Err(refuse(reason).with_code(FailureCode::ConfirmationRequired));
    }
    confirm(
        &title,
        "it interrupts the application",
        args.options.yes,
        global,
    )?;
    let ProtectTask {
        module, node, peer, ..
    } = &plan.task;
    let text = match args.no_test {
        true => format!(
            "{module} is running on {node}, and {peer} is in sync; test it with \
             `understudy swap {module}`"
        ),
        false => {
            format!("{module} is protected: it is running on {node}, and has worked on {peer}")
        }
    };
    perform(
        Task::Protect(plan.task.clone()),
        args.options.timeout,
        module,
        &text,
        global,
    )
}

/// Performs `task`, and prints `result` if it succeeds.
fn perform(
    task: Task,
    timeout: Duration,
    module: &str,
    result: &str,
    global: &Global,
) -> EngineResult {
    if !global.json {
        output::print_line("Steps:");
    }
    let started_at = Instant::now();
    operation::perform::<()>(Intent { task, timeout }, global, |event| {
        operation::print_event(event, "  ", global)
    })?;
    let seconds = started_at.elapsed().as_secs_f64();
    match global.json {
        true => output::print_json(
            &json!({ "event": "done", "module": module, "changed": true, "seconds": seconds }),
        ),
        false => output::print_line(&format!("{result} ({seconds:.1} s)")),
    }
    Ok(())
}

fn render_plan(plan: &ProtectionPlan, shows_file: bool) -> Vec<String> {
    let ProtectTask {
        module,
        node,
        peer,
        units,
        directories,
        text,
        ..
    } = &plan.task;
    if !plan.changed {
        return vec![format!(
            "module {module} already runs these units; nothing was changed"
        )];
    }
    // The texts contain names that the application has chosen.
    let paragraph = |text: &String| wrap(&output::to_single_line(text), WRAP_COLUMNS);
    let items =
        |texts: &[String]| {
            let lines = texts
                .iter()
                .flat_map(|text| paragraph(text).into_iter().enumerate());
            Vec::from_iter(lines.map(|(index, line)| {
                format!("  {}{}", if index == 0 { '-' } else { ' ' }, &line[1..])
            }))
        };
    let template = plan
        .template
        .as_ref()
        .map_or_else(String::new, |name| format!(", from the template {name}"));
    let directories = Vec::from_iter(
        directories
            .iter()
            .map(|directory| format!("{}: {}", directory.path.display(), directory.reason)),
    );
    let problems = plan.problems.iter().flat_map(|problem| {
        let commands = problem
            .commands
            .iter()
            .map(|command| format!("      {command}"));
        items(std::slice::from_ref(&problem.text))
            .into_iter()
            .chain(commands)
    });
    let file = text
        .lines()
        .filter(|_| shows_file)
        .map(|line| format!("  {line}").trim_end().to_owned());
    let mut lines = vec![format!("Module {module} on {node} and {peer}{template}")];
    for (title, section) in [
        (
            "Units, which are disabled on both nodes",
            paragraph(&units.join(", ")),
        ),
        ("Replicated directories", items(&directories)),
        ("Notes", items(&plan.notes)),
        ("module.toml", file.collect()),
        ("Warnings", items(&plan.warnings)),
        (
            "Questions",
            items(&Vec::from_iter(
                plan.questions.iter().map(|question| question.text.clone()),
            )),
        ),
        ("Expected interruption", paragraph(&plan.interruption)),
        ("Problems", problems.collect()),
    ] {
        if !section.is_empty() {
            lines.push(format!("{title}:"));
            lines.extend(section);
        }
    }
    lines
}

pub fn run_unprotect(args: &UnprotectArgs, global: &Global) -> EngineResult {
    global.leave_working_directory();
    let module = &args.module;
    let request = Request::PlanUnprotection {
        module: module.clone(),
    };
    let task: UnprotectTask = node::call_daemon(global, &request, node::REQUEST_TIMEOUT)?;
    let UnprotectTask {
        node, peer, units, ..
    } = &task;
    let units = units.join(", ");
    if global.json {
        output::print_json(&json!({ "event": "plan", "changed": true, "task": task }));
    } else {
        output::print_line(&format!(
            "The module {module} is stopped and removed, with any virtual IP. Its data stays. \
             systemd then runs {units} on {node}, without replication."
        ));
    }
    if args.options.dry_run {
        return Ok(());
    }
    let title = format!("cannot give {module} back to systemd");
    confirm(
        &title,
        "it ends the protection of the application",
        args.options.yes,
        global,
    )?;
    let text = format!(
        "systemd runs {units} on {node}; the copy on {peer} is read-only until you run `understudy \
         release {module}` there"
    );
    perform(
        Task::Unprotect(task.clone()),
        args.options.timeout,
        module,
        &text,
        global,
    )
}

/// Replaces this process with the command, so that its exit code and its terminal are the caller's.
pub fn run_exec(args: &ExecArgs, global: &Global) -> EngineResult {
    let title = format!("cannot run {}", args.command[0].display());
    cluster_config::create::validate_module_name(&args.module)?;
    let module = load_cluster(&global.config)
        .and_then(|cluster| load_module(&global.config, &args.module, &cluster))
        .map_err(|problems| {
            usage_error(
                &title,
                &Problem::summarize(&problems),
                "see `understudy status`",
            )
        })?;
    let program = std::env::current_exe().map_err(|err| Failure::from_io(&title, &err, ""))?;
    let command = match &module.hostname {
        Some(name) => Hostname::new(name, &module.name, &program, &global.run)
            .wrap_command(args.command.clone()),
        None => args.command.clone(),
    };
    let err = std::process::Command::new(&command[0])
        .args(&command[1..])
        .exec();
    Err(Failure::from_io(
        title,
        &err,
        "check the name of the program",
    ))
}
