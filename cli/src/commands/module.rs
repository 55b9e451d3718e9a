//! `understudy module`: modules made from templates.

use crate::args::{CreateArgs, Global, ModuleCommand, ModuleCommandArgs, TemplatesArgs};
use crate::output;
use cluster::config::create::{find_out, must_be_name, write};
use cluster::config::{self, Problem};
use cluster::templates::{self, Rendered, Template, Values};
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::path::Path;

pub fn run(args: &ModuleCommandArgs, global: &Global) -> Outcome {
    match &args.command {
        ModuleCommand::Templates(args) => list(args, global),
        ModuleCommand::Create(args) => create(args, global),
    }
}

pub(super) fn usage(what: &str, why: &dyn std::fmt::Display, cure: &str) -> Failure {
    Failure::new(FailureKind::Usage, what, why.to_string(), cure)
}

fn find(name: &str) -> Result<&'static Template, Failure> {
    templates::find(name).map_err(|why| {
        usage(
            "cannot use that template",
            &why,
            "see `understudy module templates`",
        )
    })
}

fn list(args: &TemplatesArgs, global: &Global) -> Outcome {
    let one = args.name.as_deref().map(find).transpose()?;
    let all: Vec<&Template> =
        one.map_or_else(|| templates::templates().iter().collect(), |one| vec![one]);
    if global.json {
        let templates: Vec<Value> = all.iter().map(|template| describe(template)).collect();
        output::line(&json!({ "schema": output::SCHEMA, "templates": templates }).to_string());
    } else if one.is_some() {
        all.iter()
            .for_each(|template| output::text(&keys(template)));
    } else {
        let width = all
            .iter()
            .map(|template| template.name.len())
            .max()
            .unwrap_or(0);
        for template in all {
            output::line(&format!(
                "{:<width$}  {:<7}  {}{}",
                template.name,
                template.kind,
                template.summary,
                proof(template)
            ));
        }
        output::line("\nthe keys of one: understudy module templates NAME");
    }
    Ok(())
}

fn proof(template: &Template) -> String {
    if template.proven {
        format!(" (tested with {})", template.proven_on)
    } else {
        " (not tested with the application)".into()
    }
}

fn describe(template: &Template) -> Value {
    let keys: Vec<Value> = template
        .keys
        .iter()
        .map(|key| json!({ "name": key.name, "meaning": key.meaning, "default": key.default, "required": key.required, "example": key.example }))
        .collect();
    json!({ "name": template.name, "kind": template.kind, "summary": template.summary, "proven": template.proven,
            "proven_on": template.proven_on, "keys": keys })
}

fn keys(template: &Template) -> String {
    let mut text = format!(
        "{}  {}\n  {}{}\n",
        template.name,
        template.kind,
        template.summary,
        proof(template)
    );
    for key in &template.keys {
        let need = match (&key.default, key.required) {
            (_, true) => "needed".to_owned(),
            (Some(default), _) => format!("default {default}"),
            (None, _) => "may be left out".to_owned(),
        };
        text += &format!(
            "  --set {}={}\n      {} ({need})\n",
            key.name, key.example, key.meaning
        );
    }
    text
}

fn create(args: &CreateArgs, global: &Global) -> Outcome {
    must_be_name(&args.name)?;
    let mut values = Values::new();
    for (key, value) in &args.set {
        if values.insert(key.clone(), value.clone()).is_some() {
            return Err(usage(
                "cannot make the module",
                &format!("{key} is set twice"),
                "set it once",
            ));
        }
    }
    let seen = args
        .from_unit
        .as_deref()
        .map(|unit| super::unit::propose(unit, &mut values))
        .transpose()?;
    let template = find(args.from.as_deref().unwrap_or(cli::unit::TEMPLATE))?;
    let cure = format!("see `understudy module templates {}`", template.name);
    let found = find_out(template, &mut values, &global.config)?;
    let mut files = templates::render(template, &values)
        .map_err(|why| usage("cannot make the module", &why, &cure))?;
    if let Some(seen) = &seen {
        files[0].bytes = seen.complete(&files[0].bytes);
    }
    if args.dry_run {
        // The scripts are the template's, and long.
        tell_files(if seen.is_some() { &files[..1] } else { &files }, global);
        return Ok(());
    }
    let folder = global.config.join("modules").join(&args.name);
    write(&folder, &files)?;
    let checked = problems(&global.config, &args.name);
    if !global.json {
        if !found.is_empty() {
            output::line(&format!("found: {}", found.join(", ")));
        }
        seen.iter().for_each(|seen| output::text(&seen.words()));
    }
    tell(
        &folder,
        &files,
        checked.as_deref(),
        (args, template),
        global,
    );
    match checked.unwrap_or_default().first() {
        None => Ok(()),
        Some(first) => {
            let what = format!("{} was made, and has to be corrected", folder.display());
            Err(usage(
                &what,
                first,
                "correct it, then run `understudy config check`",
            ))
        }
    }
}

/// What is wrong with the new module; none: there is no cluster yet that it could be judged by.
pub(super) fn problems(directory: &Path, name: &str) -> Option<Vec<Problem>> {
    if !directory.join(config::load::CLUSTER_FILE).exists() {
        return None;
    }
    Some(match config::load_cluster(directory) {
        Ok(cluster) => config::load_module(directory, name, &cluster)
            .err()
            .unwrap_or_default(),
        Err(problems) => problems,
    })
}

pub(super) fn tell_files(files: &[Rendered], global: &Global) {
    if global.json {
        let all: Vec<Value> = files
            .iter()
            .map(|file| json!({ "path": file.path, "executable": file.executable, "text": String::from_utf8_lossy(&file.bytes) }))
            .collect();
        return output::line(
            &json!({ "schema": output::SCHEMA, "event": "dry_run", "files": all }).to_string(),
        );
    }
    for file in files {
        let mark = if file.executable { " (executable)" } else { "" };
        output::line(&format!(
            "==> {}{mark} <==\n{}",
            file.path,
            String::from_utf8_lossy(&file.bytes)
        ));
    }
}

fn tell(
    folder: &Path,
    files: &[Rendered],
    checked: Option<&[Problem]>,
    (args, template): (&CreateArgs, &Template),
    global: &Global,
) {
    if global.json {
        let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
        let value = json!({ "schema": output::SCHEMA, "module": args.name, "folder": folder.display().to_string(), "files": paths,
                            "checked": checked.is_some(), "problems": checked.unwrap_or_default() });
        return output::line(&value.to_string());
    }
    output::line(&format!(
        "{} made from {}",
        folder.display(),
        args.from_unit.as_deref().unwrap_or(template.name)
    ));
    match checked {
        None => output::line(
            "not checked: there is no cluster.toml yet; make one with `understudy init`",
        ),
        Some([]) => {
            let start = match template.kind.as_str() {
                "mirror" => format!(
                    "on the node that has the good data `understudy promote {} --accept first`",
                    args.name
                ),
                _ => format!("`understudy start {}`", args.name),
            };
            output::line(&format!(
                "next: `understudy config push`, then {start}; {}/README.md has more",
                folder.display()
            ));
        }
        Some(problems) => problems
            .iter()
            .for_each(|problem| output::line(&output::one_line(&problem.to_string()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_template_says_what_it_takes() {
        for template in templates::templates() {
            let text = keys(template);
            assert!(
                template
                    .keys
                    .iter()
                    .all(|key| text.contains(&format!("--set {}=", key.name))),
                "{text}"
            );
        }
    }
}
