//! A module of SafeKit: `conf/userconfig.xml` and the scripts in `bin/`. Elements and attributes are those of the public guide for version 8.2.

mod checks;
mod reader;
mod vip;

use super::draft::{Application, Draft, Replicate, written};
use super::{Import, Note, Site, refused};
use crate::import::{Notes, file};
use cluster::config::ModuleKind;
use cluster::templates::Rendered;
use fsrepl::report::Failure;
use reader::{Attributes, Reader, elements, parse};
use roxmltree::Node;
use std::collections::BTreeMap;
use std::time::Duration;
use vip::ip;

/// What SafeKit gives a stop script, and more than it asks of a start script, which it never ends.
const SCRIPT: Duration = Duration::from_secs(300);

/// The module that `text`, a userconfig.xml, describes. `scripts`: its `bin/`; none: it is not there. `notes`: what was said of
/// other files.
///
/// # Errors
/// It is no such file, or the cluster has no nodes for such a module.
pub fn module(
    file: &str,
    text: &str,
    scripts: Option<Vec<Rendered>>,
    mut notes: Vec<Note>,
    site: &Site,
) -> Result<Import, Failure> {
    let document = parse(file, text, "safe")?;
    let mut reader = Reader::new(file, &document);
    let mut services = Vec::new();
    for child in elements(document.root_element()) {
        match child.tag_name().name() {
            "macro" => reader.define(child),
            "service" => services.push(child),
            _ => reader.unknown(child),
        }
    }
    let &[service] = services.as_slice() else {
        return Err(refused(
            format!("{file} has {} <service>, not one", services.len()),
            "name the userconfig.xml of one module",
        ));
    };
    let mut draft = self::service(&mut reader, service, site)?;
    for directory in &site.directories {
        draft.replicate(Replicate {
            directory: directory.clone(),
            ..Default::default()
        });
    }
    let line = reader.line(service);
    if draft.kind == ModuleKind::Mirror && draft.replicate.is_empty() {
        let why = "it replicates nothing, and a mirror here has a directory at least: import it again with `--directory DIR`. An empty one does";
        reader.notes.todo(line, "<service>", why);
    }
    draft.soften();
    let files = match draft.application {
        Some(_) => files(scripts, draft.kind, &mut notes),
        None => Vec::new(),
    };
    notes.splice(0..0, reader.notes.all);
    Ok(Import::new(None, &draft, files, notes))
}

fn service<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, site: &Site) -> Result<Draft, Failure> {
    let mut has = reader.open(node);
    let mode = has.take("mode").unwrap_or_default();
    let kind = match mode.as_str() {
        "mirror" => ModuleKind::Mirror,
        "farm" => ModuleKind::Farm,
        "light" => ModuleKind::Service,
        _ => {
            return Err(refused(
                format!("<service mode=\"{mode}\"> is no kind of module"),
                "SafeKit knows mirror, farm and light",
            ));
        }
    };
    let mut draft = Draft::new(kind, site.nodes(kind)?);
    if site.nodes.is_empty() {
        let names = draft.nodes.join(", ");
        reader.notes.todo(0, "nodes", format!("there is no cluster.toml yet: {names} stand for its nodes. `understudy init` makes one"));
    }
    if has.is("boot", "off") {
        draft.boot = "off";
    }
    reader.replaced(
        &mut has,
        &["boot_delay"],
        "there is no delay; `depends_on` lets a module wait for another one",
    );
    reader.replaced(
        &mut has,
        &["automatic_reboot"],
        "understudy never restarts the machine",
    );
    primary(reader, &mut has, &mut draft);
    let (max_restarts, restart_window) = (
        reader.number(&mut has, "maxloop"),
        reader.time(&mut has, "loop_interval", "h").map(written),
    );
    reader.close(has);
    for child in elements(node) {
        match child.tag_name().name() {
            "heart" => networks(reader, child, "heartbeat"),
            "farm" => networks(reader, child, "lan"),
            "vip" => vip::read(reader, child, &mut draft, site),
            "rfs" => read(reader, child, &mut draft),
            "user" => user(reader, child, &mut draft),
            "errd" => checks::processes(reader, child, &mut draft),
            "check" => checks::read(reader, child, &mut draft),
            "failover" => {
                let text = "its rules are not taken over: what a failing check asks for is in its `on_failure`. Write there what the rules said";
                reader.notes.todo(reader.line(child), "<failover>", text);
            }
            "vhost" => {
                let text = "there is no virtual host name: where the application writes the host's name into its files, set it in `start`";
                reader.notes.todo(reader.line(child), "<vhost>", text);
            }
            _ => reader.unknown(child),
        }
    }
    if let Some(application) = &mut draft.application {
        (application.max_restarts, application.restart_window) = (max_restarts, restart_window);
    }
    Ok(draft)
}

/// Who leads.
fn primary(reader: &mut Reader<'_>, has: &mut Attributes, draft: &mut Draft) {
    let (line, about) = (has.line, "<service>");
    if has.is("failover", "off") {
        reader.notes.todo(
            line,
            about,
            "failover=\"off\" is an order here: `understudy failover off MODULE` once it runs",
        );
    }
    match has.take("defaultprim").as_deref() {
        None | Some("alone") => {}
        Some("lastprim") => reader.notes.say(
            line,
            about,
            "defaultprim=\"lastprim\": who leads goes on leading; `understudy swap` changes it",
        ),
        Some(node) if draft.nodes.iter().any(|name| name == node) => {
            (draft.preferred_node, draft.failback) = (Some(node.to_owned()), Some(true));
        }
        Some(node) => {
            let text = format!(
                "defaultprim=\"{node}\" is no node of this module: set preferred_node, and failback = true"
            );
            reader.notes.todo(line, about, text);
        }
    }
}

/// `<heart>` and `<farm>`: the cluster's networks carry both here.
fn networks<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, network: &str) {
    let mut has = reader.open(node);
    let times = "how soon a server is missed is said once, for the whole cluster: `profile` in cluster.toml";
    reader.replaced(
        &mut has,
        &[
            "port",
            "pulse",
            "timeout",
            "permanent_arp",
            "mlost_count",
            "slost_count",
        ],
        times,
    );
    reader.close(has);
    for child in elements(node) {
        if child.tag_name().name() != network {
            reader.unknown(child);
            continue;
        }
        let mut has = reader.open(child);
        let name = has.take("name").unwrap_or_default();
        if has.is("ident", "flow") {
            let text = format!(
                "replication went over the network {name} alone: give the addresses of the others `roles = [\"heartbeat\"]` in cluster.toml"
            );
            reader.notes.todo(has.line, format!("<{network}>"), text);
        }
        reader.replaced(&mut has, &["pulse", "timeout"], times);
        reader.close(has);
        // Before version 7.2 addresses stood here.
        reader.all_unknown(child);
    }
}

/// `<user>`: without it no script is called.
fn user<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let mut has = reader.open(node);
    let stop = reader
        .time(&mut has, "nicestoptimeout", "s")
        .unwrap_or(SCRIPT);
    reader.replaced(
        &mut has,
        &["forcestoptimeout"],
        "what outlives a forced stop is killed soon",
    );
    has.built_in(&["logging", "userlogsize"]);
    reader.close(has);
    draft.application = Some(Application {
        start: "start",
        stop: "stop",
        start_timeout: Some(written(SCRIPT)),
        stop_timeout: Some(written(stop)),
        ..Default::default()
    });
    for child in elements(node) {
        if child.tag_name().name() != "var" {
            reader.unknown(child);
            continue;
        }
        let mut has = reader.open(child);
        let (name, value) = (
            has.take("name").unwrap_or_default(),
            has.take("value").unwrap_or_default(),
        );
        let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            && !name.starts_with(|c: char| c.is_ascii_digit());
        if name.is_empty() || !plain || name.starts_with("UNDERSTUDY_") {
            reader.notes.todo(
                has.line,
                "<var>",
                format!("`{name}` cannot be the name of a variable here: give it another one, in the scripts as well"),
            );
        } else {
            draft.variables.insert(name, value);
        }
        reader.close(has);
    }
}

// SafeKit's `cluster.xml`: what its nodes are called, and where they are.

/// The names of the nodes, in their order, and how a cluster with their addresses is made.
///
/// # Errors
/// It is no such file.
pub fn cluster(file: &str, text: &str) -> Result<(Vec<String>, Vec<Note>), Failure> {
    let document = parse(file, text, "cluster")?;
    let mut reader = Reader::new(file, &document);
    let mut nodes: Vec<(String, Vec<String>)> = Vec::new();
    for lans in elements(document.root_element()) {
        for lan in elements(lans).filter(|lan| lan.tag_name().name() == "lan") {
            for node in elements(lan).filter(|node| node.tag_name().name() == "node") {
                let mut has = reader.open(node);
                let (name, address) = (
                    has.take("name").unwrap_or_default(),
                    has.take("addr").unwrap_or_default(),
                );
                if has.take("laddr").is_some() {
                    let text = format!(
                        "{name} has another address for others: see `bind` and `advertise` in docs/configuration.md"
                    );
                    reader.notes.todo(has.line, "<node>", text);
                }
                reader.close(has);
                let address = match ip(&address) {
                    Some(address) => address.to_string(),
                    None => {
                        let text = format!(
                            "names are not looked up: write the IP address of `{address}` into cluster.toml"
                        );
                        reader.notes.todo(reader.line(node), "<node>", text);
                        continue;
                    }
                };
                match nodes.iter_mut().find(|(other, _)| *other == name) {
                    Some((_, addresses)) => addresses.push(address),
                    None => nodes.push((name, vec![address])),
                }
            }
        }
    }
    let named: Vec<String> = nodes
        .iter()
        .map(|(name, addresses)| format!(" --node {name}={}", addresses.join(",")))
        .collect();
    let text = format!(
        "the same cluster here: `understudy init --name NAME{}` on one node, `understudy invite` and `join` for the others",
        named.concat()
    );
    reader.notes.say(0, "<cluster>", text);
    Ok((
        nodes.into_iter().map(|(name, _)| name).collect(),
        reader.notes.all,
    ))
}

// `<rfs>`: what is replicated.

fn read<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let mut has = reader.open(node);
    let line = has.line;
    draft.ack = Some(if has.is("async", "none") {
        "disk"
    } else {
        "memory"
    });
    draft.resync_max_rate = reader
        .number::<u32>(&mut has, "reiallowedbw")
        .filter(|rate| *rate > 0)
        .map(|rate| format!("{rate}kB/s"));
    if has.is("scripts", "on") {
        reader.notes.todo(
            line,
            "<rfs>",
            "scripts=\"on\": nothing calls the _rfs_ scripts here",
        );
    }
    if has.take("syncat").is_some() {
        reader.notes.say(
            line,
            "<rfs>",
            "syncat: the copy is not brought up to date by a timetable here, but always at once",
        );
    }
    let outdated = "a copy that is not up to date never takes over by itself; `understudy promote MODULE --accept outdated` decides it";
    reader.replaced(&mut has, &["syncdelta"], outdated);
    // ACLs are always replicated; the rest sets how SafeKit's own replication works.
    has.built_in(&[
        "acl",
        "mountoversuffix",
        "packetsize",
        "reipacketsize",
        "ruzone_blocksize",
        "iotimeout",
        "roflags",
        "locktimeout",
    ]);
    has.built_in(&[
        "sendtimeout",
        "nbrei",
        "namespacepolicy",
        "reitimeout",
        "reicommit",
        "reidetail",
        "allocthreshold",
        "nbremconn",
    ]);
    has.built_in(&["checktime", "checkintv", "nfsbox_options"]);
    reader.close(has);
    for child in elements(node) {
        match child.tag_name().name() {
            "replicated" => directory(reader, child, draft),
            "flow" => {
                let text = "which networks carry the replication is said in cluster.toml: `roles` of the nodes' addresses";
                reader.notes.todo(reader.line(child), "<flow>", text);
            }
            _ => reader.unknown(child),
        }
    }
}

fn directory<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let mut has = reader.open(node);
    let (line, directory) = (has.line, has.take("dir").unwrap_or_default());
    // The copy can be read and never written here.
    has.built_in(&["mode"]);
    reader.close(has);
    if !directory.starts_with('/') {
        let text = format!(
            "`{directory}` is no directory of Linux: add [[replicate]] with the one that the application writes (Windows: docs/windows.md)"
        );
        return reader.notes.todo(line, "<replicated>", text);
    }
    let mut replicate = Replicate {
        directory: directory.trim_end_matches('/').to_owned(),
        ..Replicate::default()
    };
    for child in elements(node) {
        let mut has = reader.open(child);
        let line = has.line;
        let path = has
            .take("path")
            .map(|path| path.trim_matches('/').to_owned());
        match (child.tag_name().name(), path, has.take("regexpath")) {
            ("tocheck", Some(path), None) => replicate.require.push(path),
            ("notreplicated", Some(path), None) => {
                replicate.exclude.push(format!("/{}", literal(&path)))
            }
            ("notreplicated", None, Some(expression)) => match pattern(&expression) {
                Some(pattern) => replicate.exclude.push(pattern),
                None => {
                    let text = format!(
                        "the expression `{expression}` has no exact counterpart: everything is replicated. Leave out what is to stay on one \
                         node with patterns in `exclude`, such as \"/cache/**\" or \"/**/*.tmp\""
                    );
                    reader.notes.todo(line, "<notreplicated>", text);
                }
            },
            _ => {
                reader.unknown(child);
                continue;
            }
        }
        reader.close(has);
    }
    draft.replicate(replicate);
}

/// A path as a pattern that means nothing but it.
fn literal(path: &str) -> String {
    path.chars()
        .map(|c| {
            if "?*[]{}\\".contains(c) {
                format!("[{c}]")
            } else {
                c.to_string()
            }
        })
        .collect()
}

/// The pattern that leaves out exactly what the expression does; none where that is in doubt: what is left out by mistake is lost
/// with its node.
fn pattern(expression: &str) -> Option<String> {
    let end = |text: &str| text.strip_suffix('$').and_then(plain);
    // Everything that ends so, in any directory.
    if let Some(end) = expression
        .trim_start_matches('^')
        .strip_prefix(".*")
        .and_then(end)
    {
        return (!end.contains('/')).then(|| format!("/**/*{end}"));
    }
    let whole = expression.strip_prefix('^')?;
    match whole.trim_end_matches('$').strip_suffix("/.*") {
        Some(directory) => plain(directory).map(|directory| format!("/{directory}/**")),
        None => end(whole).map(|path| format!("/{path}")),
    }
}

/// The text that an expression stands for, as a pattern; none: it stands for more than one.
fn plain(expression: &str) -> Option<String> {
    let (mut text, mut signs) = (String::new(), expression.chars());
    while let Some(sign) = signs.next() {
        match sign {
            '\\' => text.push(signs.next().filter(char::is_ascii_punctuation)?),
            '.' | '*' | '+' | '?' | '(' | ')' | '[' | ']' | '{' | '}' | '|' | '^' | '$' => {
                return None;
            }
            _ => text.push(sign),
        }
    }
    (!text.is_empty()).then(|| literal(&text))
}

// The scripts of a module. They are copied as they are into `bin/`; `start` and `stop` run those that started and stopped the application, with
// what `safekit.sh` puts in SafeKit's place. Where they ask more of SafeKit than that, the lines are told.

/// Variables that SafeKit set, and that name what is not here.
const PLACES: [&str; 4] = ["SAFEVAR", "SAFEUSERVAR", "SAFEUSERCONF", "SAFEBIN"];

/// The scripts that nobody calls here, and what does what they did.
const UNCALLED: [(&str, &str); 13] = [
    (
        "prestart",
        "it ended what ran before the start. What else it did belongs into `start`",
    ),
    ("poststop", "what it did belongs at the end of `stop`"),
    (
        "transition",
        "who wants to know of changes is told by [notify] in cluster.toml",
    ),
    ("update", "`understudy reload` takes in what has changed"),
    ("start_second", "the node that follows runs nothing"),
    ("stop_second", "the node that follows runs nothing"),
    ("start_sec", "the node that follows runs nothing"),
    ("stop_sec", "the node that follows runs nothing"),
    ("config", "say once on both nodes what it did"),
    (
        "postconfig",
        "say once on both nodes what it did, such as `systemctl disable` for units that the module starts",
    ),
    ("deconfig", "nothing is to be undone here"),
    (
        "state",
        "a check of kind `script` says how the application is",
    ),
    (
        "confcheck",
        "`alike` in module.toml names a script that says what both nodes must have alike",
    ),
];

/// Everything that goes into the folder beside the module's file. `scripts`: what is in SafeKit's `bin/`.
fn files(scripts: Option<Vec<Rendered>>, kind: ModuleKind, notes: &mut Vec<Note>) -> Vec<Rendered> {
    let mut told = Notes::new("bin");
    if scripts.is_none() {
        let text = "SafeKit's scripts are not beside userconfig.xml: copy them from modules/NAME/bin into bin/ of this module";
        told.todo(0, "scripts", text);
    }
    let mut scripts = scripts.unwrap_or_default();
    let there = |name: &str| scripts.iter().any(|script| script.path == name);
    let ends = if kind == ModuleKind::Mirror && (there("start_prim") || !there("start_both")) {
        "prim"
    } else {
        "both"
    };
    for start in ["start", "stop"].map(|word| format!("{word}_{ends}")) {
        if !there(&start) && !scripts.is_empty() {
            told.todo(
                0,
                &*start,
                "there is no such script (those of Windows cannot run here): write it, or what it does into the script that calls it",
            );
        }
    }
    for (name, instead) in UNCALLED.iter().filter(|(name, _)| there(name)) {
        told.say(0, *name, format!("nobody calls it here: {instead}"));
    }
    if ends == "prim" && there("start_both") {
        told.todo(
            0,
            "start_both",
            "it ran on both nodes: make a module of kind `farm` for what has to",
        );
    }
    notes.append(&mut told.all);
    for script in &mut scripts {
        if !UNCALLED.iter().any(|(name, _)| *name == script.path) {
            calls(script, notes);
        }
        // Archives forget what can be run.
        script.executable |= script.bytes.starts_with(b"#!");
        script.path = format!("bin/{}", script.path);
    }
    for word in ["start", "stop"] {
        let text = format!(
            "#!/bin/sh\n# Runs bin/{word}_{ends} as SafeKit did. It may as well stand in here: see README.md.\nexec \"$(dirname \"$0\")/safekit\" run {word}_{ends}\n"
        );
        scripts.push(file(word, text, true));
    }
    scripts.push(file("safekit", include_str!("safekit.sh"), true));
    scripts
}

/// What a script asks of SafeKit, each command once, with all its lines.
fn calls(script: &Rendered, notes: &mut Vec<Note>) {
    let text = String::from_utf8_lossy(&script.bytes);
    let mut found: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for (line, number) in text
        .lines()
        .map(str::trim_start)
        .zip(1..)
        .filter(|(line, _)| !line.starts_with('#'))
    {
        if let Some(word) = command(line).or_else(|| place(line)) {
            found.entry(word).or_default().push(number);
        }
    }
    let mut told = Notes::new(&format!("bin/{}", script.path));
    for (word, lines) in found {
        let (todo, instead) = instead(&word);
        let more: Vec<String> = lines[1..].iter().map(u32::to_string).collect();
        let more = if more.is_empty() {
            String::new()
        } else {
            format!(" (lines {}, too)", more.join(", "))
        };
        told.add(todo, lines[0], word, format!("{instead}{more}"));
    }
    notes.append(&mut told.all);
}

/// `safekit VERB` for a line that calls it, however its path is written.
fn command(line: &str) -> Option<String> {
    let at = line.to_ascii_lowercase().rfind("safekit")?;
    let rest = line[at + "safekit".len()..].trim_start_matches(['"', '\'', '}']);
    let verb = rest.strip_prefix([' ', '\t'])?.split_whitespace().next()?;
    Some(format!(
        "safekit {}",
        verb.trim_matches(['"', '\'', ';', ')', '`'])
    ))
}

fn place(line: &str) -> Option<String> {
    let place = PLACES.iter().find(|place| line.contains(*place))?;
    Some(format!("${place}"))
}

/// What takes the place of a command, and whether somebody has to put it there.
fn instead(word: &str) -> (bool, &'static str) {
    match word.trim_start_matches("safekit ") {
        "printi" | "printw" | "printe" => (false, "its messages go to the module's log, as before"),
        "stop" | "stopstart" => (
            false,
            "from a start script: the start has failed, and is answered as any failure",
        ),
        "set" => (
            true,
            "a check of kind `script` says by its exit code what this told SafeKit",
        ),
        "errd" => (
            false,
            "it is not needed: nobody looks while a module starts or stops. From elsewhere: `understudy checks off MODULE`",
        ),
        "restart" | "swap" | "start" => (
            true,
            "`understudy restart`, `swap` or `start` with \"$UNDERSTUDY_MODULE\" --no-wait",
        ),
        "prim" | "second" => (
            true,
            "`understudy promote`, and `start`, with the module's name",
        ),
        "state" | "level" => (
            true,
            "`understudy status \"$UNDERSTUDY_MODULE\" --json`; scripts get UNDERSTUDY_STATE",
        ),
        "incloop" | "checkloop" | "resetloop" => (
            true,
            "failures are counted here by themselves: `max_restarts`; `understudy reset` forgets them",
        ),
        word if word.starts_with('$') => (
            true,
            "it names a directory or tools of SafeKit's, which will be gone with it",
        ),
        _ => (true, "nothing is known here that takes its place"),
    }
}

#[cfg(test)]
mod tests {
    use super::pattern;

    /// What is left out by mistake is lost with its node: an expression that may mean more is not taken over.
    #[test]
    fn only_what_means_the_same_is_left_out() {
        let of = |expression| pattern(expression);
        assert_eq!(of(r".*\.tmp$").as_deref(), Some("/**/*.tmp"));
        assert_eq!(of(r"^.*\.bak$").as_deref(), Some("/**/*.bak"));
        assert_eq!(of(r"^cache/.*").as_deref(), Some("/cache/**"));
        assert_eq!(of(r"^a\[1\]$").as_deref(), Some("/a[[]1[]]"));
        for doubtful in [
            "",
            ".*",
            "$",
            "tmp",
            r"!.*\.mdf$",
            r".*\.tmp",
            ".*tmp.$",
            "^log[0-9]$",
            r".*\d$",
            "^a|b$",
            ".*/x$",
            "^/.*",
            "\\",
            "^x\\$",
        ] {
            assert_eq!(of(doubtful), None, "{doubtful}");
        }
    }
}
