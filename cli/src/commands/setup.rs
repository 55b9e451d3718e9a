//! How a cluster comes to be: `init` writes a first configuration, with a comment for everything that may be wanted later; `invite` lets
//! another machine join, with a code that goes from person to person; `join` makes this machine a node, or the witness.
//! Later `node` replaces a server, and `shutdown` stops one.

use crate::args::{
    ConsoleArgs, Global, InitArgs, InviteArgs, JoinArgs, NewNode, NodeArgs, NodeCommand,
    NodeReplaceArgs, ShutdownArgs,
};
use crate::{engine, node, output};
use cluster::api::console::Started;
use cluster::api::setup::{NewCluster, Step};
use cluster::api::{ConsoleLink, Replaced, Request, Stopped};
use cluster::config::edit::cluster_template;
use cluster::config::load::{CLUSTER_FILE, load_cluster_file};
use cluster::daemon::http::console::setup;
use cluster::invite::guest::{self, JoinOptions, Joined};
use cluster::invite::host::Host;
use cluster::invite::{self, InvitedAs};
use cluster::module::systemd::Systemd;
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Child;

/// An address that nobody has: the way there begins at the address that this machine is known by.
const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// What the template names.
const KEY_FILE: &str = "cluster.key";

pub fn init(args: &InitArgs, global: &Global) -> Outcome {
    let nodes = if args.node.is_empty() {
        vec![this_machine(&args.address)?]
    } else {
        args.node.clone()
    };
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let addresses: Vec<_> = nodes.iter().map(|node| node.addresses.clone()).collect();
    let text = cluster_template(&args.name, &names, &addresses);
    if args.dry_run {
        output::text(&text);
        return Ok(());
    }
    let (file, key, made) = found(&text, global)?;
    tell_made(&file, &key, made, &nodes, global);
    Ok(())
}

/// The cluster's file, that of its key, and whether the key is a new one.
fn found(text: &str, global: &Global) -> Result<(PathBuf, PathBuf, bool), Failure> {
    let file = global.config.join(CLUSTER_FILE);
    fs::create_dir_all(&global.config).map_err(|why| cannot(&file, &why))?;
    if file.exists() {
        return Err(cannot(&file, &io::ErrorKind::AlreadyExists.into()));
    }
    write(&file, text, global)?;
    let key = global.config.join(KEY_FILE);
    let made = !key.exists();
    if made {
        engine::keygen(&key)?;
    }
    Ok((file, key, made))
}

/// Called as the machine is, at the addresses that were named or the one that it reaches others from.
fn this_machine(addresses: &[IpAddr]) -> Result<NewNode, Failure> {
    let name = invite::this_machine(1);
    if !addresses.is_empty() {
        return Ok(NewNode {
            name,
            addresses: addresses.to_vec(),
        });
    }
    let found = invite::address_towards(FAR).map_err(|why| {
        let cure = "name this machine's address with --address";
        Failure::new(
            FailureKind::Usage,
            "cannot make a configuration",
            format!("no address is named, and none can be found ({why})"),
            cure,
        )
    })?;
    Ok(NewNode {
        name,
        addresses: vec![found],
    })
}

fn listed(addresses: &[IpAddr]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" and ")
}

fn cannot(file: &Path, why: &io::Error) -> Failure {
    let (why, cure) = match why.kind() {
        io::ErrorKind::AlreadyExists => (
            "it is there already".to_owned(),
            "edit it, or move it away first",
        ),
        _ => (
            why.to_string(),
            "see that the directory can be written, or name it with --config",
        ),
    };
    Failure::new(
        FailureKind::Failed,
        format!("cannot make {}", file.display()),
        why,
        cure,
    )
}

/// Under its name only when it is sound, and never over another one.
fn write(file: &Path, text: &str, global: &Global) -> Outcome {
    let mut new = tempfile::Builder::new()
        .prefix(".cluster-")
        .suffix(".toml")
        .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))
        .tempfile_in(&global.config)
        .map_err(|why| cannot(file, &why))?;
    new.write_all(text.as_bytes())
        .and_then(|()| new.as_file().sync_all())
        .map_err(|why| cannot(file, &why))?;
    if let Err(problems) = load_cluster_file(new.path()) {
        let first = problems.first().map(|problem| {
            format!(
                "{}: found {}, expected {}",
                problem.key, problem.found, problem.expected
            )
        });
        let cure = "correct --name and --node; nothing was written";
        return Err(Failure::new(
            FailureKind::Usage,
            "cannot make a configuration of that",
            first.unwrap_or_default(),
            cure,
        ));
    }
    new.persist_noclobber(file)
        .map_err(|why| cannot(file, &why.error))?;
    Ok(())
}

fn tell_made(file: &Path, key: &Path, made: bool, nodes: &[NewNode], global: &Global) {
    let (file, key) = (file.display().to_string(), key.display().to_string());
    if global.json {
        return output::line(
            &json!({ "schema": output::SCHEMA, "file": file, "key_file": key, "key_made": made })
                .to_string(),
        );
    }
    let nodes: Vec<String> = nodes
        .iter()
        .map(|node| format!("{} at {}", node.name, listed(&node.addresses)))
        .collect();
    output::line(&format!("{file} made: {}", nodes.join(", ")));
    output::line(&if made {
        format!("{key} made")
    } else {
        format!("{key} was there, and is used")
    });
    output::line("next: `understudy invite`; it prints the command for the other machine");
}

pub fn invite(args: &InviteArgs, global: &Global) -> Outcome {
    let role = if args.witness {
        InvitedAs::Witness
    } else {
        InvitedAs::Node
    };
    let daemon = node::running(global)?;
    let host = Host::open(
        &global.config,
        &global.run,
        role,
        daemon.as_deref(),
        daemon.is_some(),
    )?;
    let at = host.address_in_words();
    let command = format!("understudy join {at} {}", host.code());
    say(
        global,
        &json!({ "event": "invited", "command": command, "code": host.code().to_string() }),
        || {
            let machine = if args.witness {
                "third machine, the witness"
            } else {
                "other machine"
            };
            format!(
                "on the {machine}, as root:\n\n  {command}\n\nThe code is good for one machine and ten minutes. Waiting for it; Ctrl-C takes the invitation back."
            )
        },
    );
    let joined = host.wait(args.timeout, |news| {
        let Some((event, from, text)) = news.trouble() else {
            return;
        };
        say(
            global,
            &json!({ "event": event, "from": from, "text": text }),
            || output::one_line(&text),
        );
    })?;
    // The port is the daemon's again.
    drop(host);
    let up = node::up(global);
    let others =
        cluster::config::load_cluster(&global.config).is_ok_and(|cluster| cluster.nodes.len() > 1);
    let addresses: Vec<String> = joined.addresses.iter().map(ToString::to_string).collect();
    say(
        global,
        &json!({ "event": "joined", "name": joined.name, "addresses": addresses }),
        || {
            format!(
                "{} has joined ({})\n{}",
                joined.name,
                addresses.join(", "),
                next(args.witness, others, up.as_ref().ok())
            )
        },
    );
    up.map(drop)
}

fn say(global: &Global, event: &Value, text: impl Fn() -> String) {
    if global.json {
        let mut event = event.clone();
        event["schema"] = output::SCHEMA.into();
        output::line(&event.to_string());
    } else {
        output::line(&text());
    }
}

fn next(witness: bool, others: bool, up: Option<&node::Up>) -> String {
    let daemon = if up == Some(&node::Up::ByHand) {
        "next: start the daemon on both, `understudy daemon`; then "
    } else {
        "next: "
    };
    if witness && others {
        format!(
            "{daemon}`understudy invite` for each other node: it has to join once more, with --replace, to get the witness' key"
        )
    } else if witness {
        format!("{daemon}`understudy invite` for the second server")
    } else {
        format!(
            "{daemon}a module, such as `understudy module create pg --from postgresql --set address=IP/LENGTH`"
        )
    }
}

pub fn join(args: &JoinArgs, global: &Global) -> Outcome {
    let joined = guest::join(&JoinOptions {
        to: args.to,
        code: args.code.clone(),
        name: args.name.clone(),
        addresses: args.address.clone(),
        config: global.config.clone(),
        replace: args.replace,
    })?;
    let (event, text, up) = match joined {
        Joined::Node { cluster, name } => {
            let up = node::up(global);
            let next = if matches!(up, Ok(node::Up::ByHand)) {
                "\nnext: start the daemon, `understudy daemon`"
            } else {
                ""
            };
            let text = format!(
                "this machine is node {name} of the cluster {cluster}; its key and its configuration are in {}{next}",
                global.config.display()
            );
            (
                json!({ "schema": output::SCHEMA, "event": "joined", "role": "node", "cluster": cluster, "node": name }),
                text,
                up.map(drop),
            )
        }
        Joined::Witness {
            cluster,
            listen,
            keys,
        } => {
            let command = format!(
                "understudy witness --listen {listen} --keys {}",
                keys.display()
            );
            let started = node::start_unit(global, "understudy-witness.service");
            let next = if matches!(started, Ok(true)) {
                String::new()
            } else {
                format!("\nnext, and whenever the machine starts: {command}")
            };
            let text = format!("this machine is the witness of the cluster {cluster}{next}");
            (
                json!({ "schema": output::SCHEMA, "event": "joined", "role": "witness", "cluster": cluster, "command": command }),
                text,
                started.map(drop),
            )
        }
    };
    output::line(&if global.json { event.to_string() } else { text });
    up
}

/// A link that lets one browser into the console.
pub fn console(args: &ConsoleArgs, global: &Global) -> Outcome {
    match (
        node::ask(global, &Request::Console {}, node::ANSWER),
        setup::next_step(&global.config),
    ) {
        (Err(failure), Some(Step::Server))
            if node::is_away(&failure)
                && global
                    .config
                    .join(guest::WITNESS)
                    .read_dir()
                    .is_ok_and(|mut keys| keys.next().is_some()) =>
        {
            let cure = "say it on a server of the cluster; for a part in a further cluster, `understudy join` or `understudy init`";
            Err(Failure::new(
                FailureKind::Refused,
                "there is no console here",
                "this machine is a witness",
                cure,
            ))
        }
        (Err(failure), Some(step)) if node::is_away(&failure) => set_up(args, step, global),
        (link, _) => link.map(|link| tell_link(&link, global)),
    }
}

fn tell_link(link: &ConsoleLink, global: &Global) {
    if global.json {
        return output::object(link);
    }
    output::line(&link.url);
    output::line(
        "\nIt lets one browser in, within ten minutes. The browser warns, because it does not know this cluster yet. It is the right server if",
    );
    output::line(&format!(
        "the certificate's SHA-256 fingerprint is {}",
        link.fingerprint
    ));
    output::line(&match link.authority.as_str() {
        "" => "This server is not set up yet: the page does that. Leave this command running; Ctrl-C ends the page.".to_owned(),
        authority => format!("After an import of {authority} it knows all servers of the cluster."),
    });
}

fn set_up(args: &ConsoleArgs, step: Step, global: &Global) -> Outcome {
    let address = this_machine(args.address.as_slice())?.addresses[0];
    let places = global.clone();
    let init = Box::new(move |new: NewCluster| {
        found(
            &cluster_template(&new.name, &[&new.node], &[new.addresses]),
            &places,
        )
        .map(drop)
    });
    let mut child: Option<Child> = None;
    let start = |joined| {
        let link = if let Some(Joined::Witness { listen, keys, .. }) = joined {
            let words = [
                "witness",
                "--listen",
                &listen.to_string(),
                "--keys",
                &keys.to_string_lossy(),
            ];
            child = node::start_anyhow(global, "understudy-witness.service", &words)?;
            None
        } else {
            child = node::start_anyhow(global, "understudy.service", &["daemon"])?;
            Some(
                node::ask(global, &Request::Console {}, node::ANSWER)
                    .inspect(|link| tell_link(link, global))?,
            )
        };
        Ok(Started {
            schema: output::SCHEMA,
            link,
            at_boot: child.is_none(),
        })
    };
    let Started { at_boot, .. } = setup::serve(
        (&global.config, &global.run),
        address,
        step,
        |link| tell_link(link, global),
        init,
        start,
    )?;
    let how = if at_boot {
        "now and after each boot"
    } else {
        "until Ctrl-C: systemd has not started it, and will not at the next boot"
    };
    say(
        global,
        &json!({ "event": "started", "at_boot": at_boot }),
        || format!("This server is set up. understudy runs {how}."),
    );
    match child.map(|mut child| child.wait().is_ok_and(|status| status.success())) {
        Some(false) => Err(Failure::new(
            FailureKind::Failed,
            "understudy does not run here any more",
            "see above",
            "start it again",
        )),
        _ => Ok(()),
    }
}

// `understudy node`: servers of the cluster. `shutdown`: everything on this node stops in order, because the machine goes down. Others
// take over, and what runs here runs again after the start.

pub fn node(args: &NodeArgs, global: &Global) -> Outcome {
    let NodeCommand::Replace(args) = &args.command;
    replace(args, global)
}

/// It is over when every node that can be reached has it on its disk: there is nothing to wait for.
fn replace(args: &NodeReplaceArgs, global: &Global) -> Outcome {
    let asked = Request::NodeReplace {
        node: args.node.clone(),
        dry_run: args.pace.dry_run,
    };
    let answer: Replaced = node::ask(global, &asked, args.pace.timeout)?;
    if global.json {
        output::object(&answer);
    } else {
        words(&answer)
            .iter()
            .for_each(|line| output::line(&output::one_line(line)));
    }
    Ok(())
}

fn words(answer: &Replaced) -> Vec<String> {
    let name = &answer.node;
    let first = match answer.dry_run {
        true => format!(
            "{name} would be replaced: its former server would be refused, the next one would get a first copy"
        ),
        false => format!(
            "{name} is replaced: its former server is refused from now on, the next one gets a first copy"
        ),
    };
    let mut lines = vec![first];
    for one in &answer.nodes {
        let what = if one.modules.is_empty() {
            "no mirror with it".to_owned()
        } else {
            format!("mirrors {}", one.modules.join(", "))
        };
        lines.push(format!("  {}: {what}", one.node));
    }
    if !answer.unreachable.is_empty() {
        lines.push(format!(
            "  not reached: {}; when they are back, say `understudy config push`",
            answer.unreachable.join(", ")
        ));
    }
    if !answer.dry_run {
        lines
            .push(format!("on the next server: install understudy, copy the configuration of this node to it, start the daemon as {name}"));
    }
    lines
}

pub fn shutdown(args: &ShutdownArgs, global: &Global) -> Outcome {
    if args.with_system && !system_stops()? {
        return Ok(());
    }
    if args.dry_run {
        return dry(global);
    }
    let Stopped { stopped, .. } = node::ask(global, &Request::Shutdown {}, args.timeout)?;
    output::line(&if global.json {
        json!({ "schema": output::SCHEMA, "event": "done", "verb": "shutdown", "stopped": stopped })
            .to_string()
    } else {
        format!("{stopped} modules have stopped here; they start again with the machine")
    });
    Ok(())
}

fn dry(global: &Global) -> Outcome {
    let cluster = node::status(global, None)?;
    let runs = |module: &&cluster::api::status::ModuleStatus| {
        module
            .on(&cluster.node)
            .is_some_and(|on| on.state != "STOP")
    };
    let names: Vec<&str> = cluster
        .modules
        .iter()
        .filter(runs)
        .map(|module| module.name.as_str())
        .collect();
    output::line(&if global.json {
        json!({ "schema": output::SCHEMA, "event": "dry_run", "verb": "shutdown", "modules": names }).to_string()
    } else {
        format!(
            "would stop on {}: {}",
            cluster.node,
            if names.is_empty() {
                "nothing".to_owned()
            } else {
                names.join(", ")
            }
        )
    });
    Ok(())
}

/// systemd calls what stops a unit for a restart of the unit as well.
fn system_stops() -> Result<bool, Failure> {
    let systemd = Systemd::detect().ok_or_else(|| {
        let what = "cannot ask systemd whether the system is stopping";
        Failure::new(
            FailureKind::Failed,
            what,
            "it does not run here",
            "leave --with-system away",
        )
    })?;
    Ok(systemd.goes_down())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::api::ReplacedOn;

    #[test]
    fn what_happened_and_what_to_do_next() {
        let on = |node: &str, modules: &[&str]| ReplacedOn {
            node: node.into(),
            modules: modules.iter().map(ToString::to_string).collect(),
        };
        let nodes = vec![on("a", &["db", "web"]), on("c", &[])];
        let answer = Replaced {
            node: "b".into(),
            nodes,
            unreachable: vec!["d".into()],
            ..Replaced::default()
        };
        let told = words(&answer);
        assert_eq!(told.len(), 5);
        assert_eq!(told[1], "  a: mirrors db, web");
        assert_eq!(told[2], "  c: no mirror with it");
        assert!(told[3].contains("not reached: d; "));
        assert!(
            words(&Replaced {
                dry_run: true,
                ..answer
            })[0]
                .contains("would be replaced")
        );
    }
}
