//! A module from a template in one order. Every node judges it before any has it: a browser cannot correct a file.

use super::super::node::Node;
use super::{config, refused, usage};
use crate::api::setup::{Checked, FieldFinding, NewModule, ServiceOn};
use crate::api::{Diff, Request, SCHEMA};
use crate::config::check::{Severity, check_module};
use crate::config::compare::{NodeFacts, compare, facts_for_compare};
use crate::config::create::{find_out, must_be_name, write};
use crate::config::load::{MODULE_FILE, MODULES, load_further, load_module};
use crate::config::{Module, Problem};
use crate::daemon::operator;
use crate::module::process::Plan;
use crate::module::systemd::Systemd;
use crate::templates::{self, Template, Values};
use fsrepl::node::{control, holders::holders};
use fsrepl::report::Failure;
use parking_lot::Mutex;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

const WHAT: &str = "cannot make the module";
/// For a service to stop: less than another node waits for the answer.
const STOP: Duration = Duration::from_secs(20);

fn unfit(why: templates::Error) -> Failure {
    usage(WHAT, why.to_string(), "correct that")
}

/// Checks it on all nodes; unless it is a dry run, writes it, carries it to the others, and only then stops what is in its way.
pub fn everywhere(node: &Arc<Node>, mut new: NewModule) -> Result<Checked, Failure> {
    // Two that are sound each may not go together.
    static ALONE: Mutex<()> = Mutex::new(());
    let _alone = ALONE
        .try_lock()
        .ok_or_else(|| refused(WHAT, "another one is being made", "try again"))?;
    let template = templates::find(&new.template).map_err(unfit)?;
    find_out(template, &mut new.values, &node.config)?;
    let mut all = Checked {
        schema: SCHEMA,
        values: new.values.clone(),
        ..Checked::default()
    };
    let files = match templates::render(template, &new.values) {
        Err(templates::Error::BadValue {
            key,
            expected,
            example,
            ..
        }) if new.dry_run => {
            let text = format!("expected {expected}, for example {example}");
            all.findings.push(FieldFinding {
                severity: Severity::Error,
                node: node.name().to_owned(),
                key: Some(key),
                text,
            });
            return Ok(all);
        }
        files => files.map_err(unfit)?,
    };
    let trial = Request::ModulePrepare(NewModule {
        dry_run: true,
        ..new.clone()
    });
    let mut facts = Vec::new();
    for member in &node.cluster.nodes {
        let there: Checked =
            control::understand(&member.name, operator::on(node, member.id, &trial)?)?;
        all.findings.extend(there.findings);
        all.services.extend(there.services);
        facts.extend(there.facts);
    }
    for pair in facts.windows(2) {
        let (node, differences) = (&pair[1].node, compare(&pair[0], &pair[1]));
        all.findings.extend(differences.iter().map(|one| {
            finding(
                node,
                one.severity,
                format!("{}; {}", one.text, one.cure),
                &new.values,
            )
        }));
    }
    // A push carries everything, and nobody has asked for more than this module.
    if let Some(other) = config::diff(node, None)?
        .nodes
        .iter()
        .find(|other| other.diff != Diff::Text(String::new()))
    {
        let why = format!(
            "the configuration of {} differs from that of {}",
            other.node,
            node.name()
        );
        return Err(refused(
            WHAT,
            why,
            "see `understudy config diff`, and say `understudy config push` where it is right",
        ));
    }
    if new.dry_run {
        return Ok(all);
    }
    if let Some(error) = all
        .findings
        .iter()
        .find(|finding| finding.severity == Severity::Error)
    {
        return Err(usage(
            WHAT,
            format!("{}: {}", error.node, error.text),
            "nothing was changed",
        ));
    }
    if let Some(ServiceOn { node, unit }) = all
        .services
        .iter()
        .find(|service| !new.stop.contains(service))
    {
        return Err(refused(
            WHAT,
            format!("{unit} runs on {node}"),
            "check again, and agree that it is stopped; nothing was changed",
        ));
    }
    write(&node.config.join(MODULES).join(&new.name), &files)?;
    let taken = if node.cluster.nodes.len() > 1 {
        config::push(node, None, false).map(drop)
    } else {
        config::reload(node).map(drop)
    };
    let cure = format!(
        "nothing was stopped; it is written on {}: say `understudy config push` there",
        node.name()
    );
    taken.map_err(|failure| Failure { cure, ..failure })?;
    // All at once: the browser's connection does not last for one after the other.
    let stop = Request::ModulePrepare(new);
    let stopped = std::thread::scope(|threads| {
        let asked: Vec<_> = node
            .cluster
            .nodes
            .iter()
            .map(|member| threads.spawn(|| operator::on(node, member.id, &stop)))
            .collect();
        asked.into_iter().try_for_each(|asked| {
            asked
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                .map(drop)
        })
    });
    let cure = "the module is made, and the application may be down: when its own service has stopped on every node, name the good data \
                on the module's page, which starts it";
    stopped.map_err(|failure| Failure {
        cure: cure.into(),
        ..failure
    })?;
    Ok(all)
}

/// See [`Request::ModulePrepare`].
pub fn prepare(node: &Node, new: &NewModule) -> Result<Checked, Failure> {
    must_be_name(&new.name)?;
    let template = templates::find(&new.template).map_err(unfit)?;
    if !new.dry_run {
        return stop_services(node, template, new);
    }
    if node.config.join(MODULES).join(&new.name).exists() {
        return Err(refused(
            WHAT,
            format!("{} has a module {} already", node.name(), new.name),
            "take another name",
        ));
    }
    let files = templates::render(template, &new.values).map_err(unfit)?;
    let aside = node
        .home
        .run
        .join(format!(".trial-{}", uuid::Uuid::new_v4()));
    let folder = aside.join(&new.name);
    let checked = write(&folder, &files).map(|()| {
        judge(
            node,
            template,
            &new.values,
            load_further(&node.config, &folder.join(MODULE_FILE)),
        )
    });
    let _ = fs::remove_dir_all(aside);
    checked
}

/// The module is here, and starts the application from now on.
fn stop_services(node: &Node, template: &Template, new: &NewModule) -> Result<Checked, Failure> {
    let checked = judge(
        node,
        template,
        &new.values,
        load_module(&node.config, &new.name, &node.cluster),
    );
    let failed =
        |unit: &str, why| refused(format!("cannot stop {unit} on {}", node.name()), why, "");
    // Not stopped: on Debian that would stop all instances.
    if let Some(unit) = started_at_boot(template).filter(|_| checked.facts.is_some()) {
        systemctl(&["disable"], &unit).map_err(|why| failed(&unit, why))?;
    }
    for ServiceOn { unit, .. } in checked
        .services
        .iter()
        .filter(|service| new.stop.contains(service))
    {
        tracing::info!(
            unit,
            module = new.name,
            "is stopped and disabled: the module starts the application from now on"
        );
        systemctl(&["disable", "--now"], unit).map_err(|why| failed(unit, why))?;
    }
    Ok(checked)
}

fn systemctl(verb: &[&str], unit: &str) -> Result<(), String> {
    let command = Systemd::detect()
        .ok_or("systemd does not run")?
        .control(verb, unit);
    Plan {
        command,
        folder: "/".into(),
        ..Plan::default()
    }
    .must("systemctl", STOP)
}

/// The distribution's unit, whether it runs now or not.
fn started_at_boot(template: &Template) -> Option<String> {
    let unit = format!("{}.service", template.service.as_ref()?);
    systemctl(&["is-enabled", "--quiet"], &unit)
        .ok()
        .map(|()| unit)
}

fn finding(node: &str, severity: Severity, text: String, values: &Values) -> FieldFinding {
    FieldFinding {
        severity,
        node: node.to_owned(),
        key: key_in(&text, values),
        text,
    }
}

fn judge(
    node: &Node,
    template: &Template,
    values: &Values,
    loaded: Result<Module, Vec<Problem>>,
) -> Checked {
    let mut checked = Checked::default();
    let mut add = |severity, text| {
        checked
            .findings
            .push(finding(node.name(), severity, text, values))
    };
    let module = match loaded {
        Ok(module) if module.nodes.contains(&node.me) => module,
        Ok(_) => return checked,
        Err(problems) => {
            for one in problems {
                // Of another module, where it is not the one on trial.
                let place = if one.file.starts_with(&node.config) {
                    format!("{}: ", one.file.display())
                } else {
                    String::new()
                };
                add(
                    Severity::Error,
                    format!(
                        "{place}{}: found {}, expected {}",
                        one.key, one.found, one.expected
                    ),
                );
            }
            return checked;
        }
    };
    check_module(&module)
        .iter()
        .for_each(|one| add(one.severity, format!("{}; {}", one.text, one.cure)));
    if let Some(unit) = started_at_boot(template) {
        add(
            Severity::Warning,
            format!(
                "{unit} will be disabled; other instances that it starts at boot have to be enabled one by one"
            ),
        );
    }
    for directory in module
        .replicate
        .iter()
        .map(|replicate| &replicate.directory)
    {
        let mut stranger = None;
        for holder in holders(directory) {
            let groups =
                fs::read_to_string(format!("/proc/{}/cgroup", holder.pid)).unwrap_or_default();
            let unit = template
                .service
                .as_ref()
                .and_then(|service| unit_of(&groups, service));
            match unit.map(|unit| ServiceOn {
                node: node.name().to_owned(),
                unit: unit.to_owned(),
            }) {
                Some(service) if checked.services.contains(&service) => {}
                Some(service) => checked.services.push(service),
                None => stranger = stranger.or(Some(holder)),
            }
        }
        if let Some(holder) = stranger {
            add(
                Severity::Warning,
                format!(
                    "{} is in use by {holder}; stop that, and see that it does not start at boot",
                    directory.display()
                ),
            );
        }
    }
    // Files are compared as they are on the disks, by who asks.
    let facts = facts_for_compare(
        &node.cluster,
        &[module],
        node.name(),
        env!("CARGO_PKG_VERSION"),
    );
    checked.facts = Some(NodeFacts {
        cluster: String::new(),
        modules: Default::default(),
        ..facts
    });
    checked
}

/// The key with the longest value that a finding names. It decides where that is shown, and nothing else.
fn key_in(text: &str, values: &Values) -> Option<String> {
    values
        .iter()
        .filter(|(_, value)| value.len() > 2 && text.contains(*value))
        .max_by_key(|(_, value)| value.len())
        .map(|(key, _)| key.clone())
}

/// The system's unit in these control groups, if it is the application's: a backup that reads the files is no reason to disable cron.
fn unit_of<'a>(groups: &'a str, service: &str) -> Option<&'a str> {
    let path = groups.lines().find_map(|line| {
        line.splitn(3, ':')
            .nth(2)?
            .strip_prefix("/system.slice/")
            .filter(|path| path.contains(".service"))
    })?;
    let unit = path.split('/').find(|part| !part.ends_with(".slice"))?;
    // `mysqld`, `postgresql@15-main`, `postgresql-16`.
    let own = matches!(
        unit.strip_suffix(".service")?
            .strip_prefix(service)?
            .as_bytes(),
        [] | [b'd'] | [b'@', ..] | [b'-', b'0'..=b'9', ..]
    );
    own.then_some(unit)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_application_s_own_units_are_stopped() {
        let unit = |groups| super::unit_of(groups, "postgresql");
        assert_eq!(
            unit("0::/system.slice/system-postgresql.slice/postgresql@15-main.service"),
            Some("postgresql@15-main.service")
        );
        assert_eq!(
            unit("2:cpu:/\n1:name=systemd:/system.slice/postgresql-16.service"),
            Some("postgresql-16.service")
        );
        assert_eq!(
            super::unit_of("0::/system.slice/mysqld.service", "mysql"),
            Some("mysqld.service")
        );
        assert_eq!(unit("0::/system.slice/postgresql-backup.service"), None);
        assert_eq!(unit("0::/system.slice/cron.service"), None);
        assert_eq!(
            unit("0::/system.slice/docker-1.scope/system.slice/postgresql.service"),
            None
        );
        assert_eq!(
            unit("0::/user.slice/user@1000.service/system.slice/postgresql.service"),
            None
        );
    }
}
