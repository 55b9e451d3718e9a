//! An instance of `keepalived.conf`: its addresses, what is looked at, and what runs where they are. Keywords are those of keepalived.conf(5).
//!
//! keepalived moves addresses and no data. Who names a directory gets a mirror, which fails over as VRRP did; without one it is a
//! service of one node.

use super::draft::{Application, Check, Draft, Replicate, VirtualIp, with_prefix, written};
use super::{Import, Notes, Site, Source, file, refused};
use ::cluster::config::ModuleKind;
use ::cluster::templates::Rendered;
use fsrepl::report::Failure;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::net::IpAddr;
use std::str::Chars;
use std::time::Duration;

/// What is always so here, is found out, or belonged to VRRP alone.
const BUILT_IN: [&str; 34] = [
    "accept",
    "advert_int",
    "authentication",
    "check_unicast_src",
    "debug",
    "dont_track_primary",
    "down_timer_adverts",
    "garp_extra_if",
    "garp_lower_prio_delay",
    "garp_lower_prio_repeat",
    "garp_master_delay",
    "garp_master_refresh",
    "garp_master_refresh_repeat",
    "garp_master_repeat",
    "global_tracking",
    "interface",
    "kernel_rx_buf_size",
    "linkbeat_use_polling",
    "mcast_dst_ip",
    "mcast_src_ip",
    "native_ipv6",
    "preempt",
    "priority",
    "promote_secondaries",
    "skip_check_adv_addr",
    "state",
    "strict_mode",
    "track_src_ip",
    "unicast_fault_no_peer",
    "unicast_peer",
    "unicast_src_ip",
    "unicast_ttl",
    "version",
    "virtual_router_id",
];

/// The module that an instance of `source` describes: the one called `wanted`, or the only one.
///
/// # Errors
/// It is no such file, or has several instances.
pub fn module(
    name: &str,
    source: Source,
    wanted: Option<&str>,
    site: &Site,
) -> Result<Import, Failure> {
    let mut notes = Notes {
        lines: source.lines,
        ..Notes::new(name)
    };
    let all = read(&source.text).map_err(|(line, why)| {
        let (file, line) = notes.place(line);
        refused(format!("{file}:{line}: {why}"), "correct it there")
    })?;
    all.iter()
        .for_each(|statement| around(&mut notes, statement));
    let (unit, parts) = choose(name, &all, wanted)?;
    let kind = if site.directories.is_empty() {
        ModuleKind::Service
    } else {
        ModuleKind::Mirror
    };
    let mut draft = Draft::new(kind, site.nodes(kind)?);
    if kind == ModuleKind::Service {
        let text = "keepalived moved the address between servers, and this module stays on one. Import it again with `--directory DIR`: then both \
                    have it, with what is in DIR. An empty directory does";
        notes.todo(parts[0].line, unit, text);
    }
    for directory in &site.directories {
        draft.replicate(Replicate {
            directory: directory.clone(),
            ..Replicate::default()
        });
    }
    let scripts = all
        .iter()
        .filter(|statement| statement.keyword() == "vrrp_script")
        .map(|script| (script.value(), script))
        .collect();
    let mut reader = InstanceReader {
        notes,
        draft,
        scripts,
        files: Vec::new(),
        site,
        commands: BTreeMap::new(),
    };
    parts.iter().for_each(|part| reader.part(part));
    reader.leads(&parts);
    reader.runs();
    reader.draft.soften();
    Ok(Import::new(
        Some(unit.to_owned()),
        &reader.draft,
        reader.files,
        reader.notes.all,
    ))
}

/// What stands beside the instances.
fn around(notes: &mut Notes, statement: &Statement) {
    let (line, keyword) = (statement.line, statement.keyword());
    match keyword {
        "vrrp_script" | "vrrp_instance" | "vrrp_sync_group" => {}
        "global_defs" => {
            if let Some(inner) = statement
                .block
                .iter()
                .find(|inner| inner.keyword() == "notification_email")
            {
                notes.todo(
                    inner.line,
                    "notification_email",
                    "who is told is in [notify] of cluster.toml",
                );
            }
            let others = statement
                .block
                .iter()
                .map(Statement::keyword)
                .filter(|word| !word.contains("email") && !word.starts_with("smtp"));
            let others: Vec<&str> = others.collect();
            if !others.is_empty() {
                notes.say(
                    line,
                    keyword,
                    format!(
                        "settings of keepalived itself, not taken over: {}",
                        others.join(", ")
                    ),
                );
            }
        }
        "virtual_server" | "virtual_server_group" => {
            let text = "it spreads clients over servers. A module of kind `farm` does that between the servers themselves: docs/farm.md";
            notes.todo(line, keyword, text);
        }
        _ if keyword.starts_with("include") => {
            notes.todo(
                line,
                keyword,
                format!("{} is not here: copy it beside the file, or put what it says into it, and import it again", statement.value()),
            );
        }
        _ if keyword.starts_with(['$', '@']) => {
            notes.todo(line, keyword, "definitions and conditions are not read: write out what they stand for, and import it again");
        }
        _ => notes.todo(line, keyword, UNKNOWN),
    }
}

const UNKNOWN: &str = "nothing was made of it. See what it does, and whether it is missed";

/// An instance, or those of a group: they move together. With the name that the module gets.
fn choose<'a>(
    file: &str,
    all: &'a [Statement],
    wanted: Option<&str>,
) -> Result<(&'a str, Vec<&'a Statement>), Failure> {
    let of = |keyword: &'static str| {
        all.iter()
            .filter(move |statement| statement.keyword() == keyword)
    };
    let mut units: Vec<(&str, Vec<&Statement>)> = Vec::new();
    for group in of("vrrp_sync_group") {
        let names = group
            .block
            .iter()
            .filter(|inner| inner.keyword() == "group")
            .flat_map(|inner| &inner.block)
            .flat_map(|line| &line.words);
        let members =
            names.filter_map(|name| of("vrrp_instance").find(|instance| instance.value() == name));
        let parts: Vec<&Statement> = members.chain([group]).collect();
        units.push((group.value(), parts));
    }
    for instance in of("vrrp_instance") {
        if !units
            .iter()
            .any(|(_, parts)| parts.iter().any(|part| std::ptr::eq(*part, instance)))
        {
            units.push((instance.value(), vec![instance]));
        }
    }
    let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
    let has = |unit: &(&str, Vec<&Statement>), name| {
        unit.0 == name || unit.1.iter().any(|part| part.value() == name)
    };
    let at = match (wanted, units.len()) {
        (_, 0) => {
            return Err(refused(
                format!("{file} has no vrrp_instance"),
                "name the keepalived.conf of a server that has virtual addresses",
            ));
        }
        (None, 1) => 0,
        (None, _) => {
            let cure = format!(
                "each becomes a module of its own: say which with --instance {}",
                names[0]
            );
            return Err(refused(
                format!("{file} has several instances: {}", names.join(", ")),
                cure,
            ));
        }
        (Some(name), _) => units
            .iter()
            .position(|unit| has(unit, name))
            .ok_or_else(|| {
                refused(
                    format!("{file} has no instance {name}"),
                    format!("it has {}", names.join(", ")),
                )
            })?,
    };
    Ok(units.swap_remove(at))
}

struct InstanceReader<'a> {
    notes: Notes,
    draft: Draft,
    scripts: BTreeMap<&'a str, &'a Statement>,
    files: Vec<Rendered>,
    site: &'a Site,
    /// What runs at which change, by its keyword.
    commands: BTreeMap<&'a str, &'a Statement>,
}

impl<'a> InstanceReader<'a> {
    /// An instance, or what its group adds.
    fn part(&mut self, part: &'a Statement) {
        let interface = part
            .block
            .iter()
            .find(|inner| inner.keyword() == "interface")
            .map(Statement::value);
        for inner in &part.block {
            let (line, keyword) = (inner.line, inner.keyword());
            match keyword {
                "virtual_ipaddress" | "virtual_ipaddress_excluded" => inner
                    .block
                    .iter()
                    .for_each(|one| self.address(one, interface)),
                "track_script" => inner.block.iter().for_each(|one| self.script(one)),
                "track_interface" => inner.block.iter().for_each(|one| {
                    let name = one.keyword();
                    let check = Check {
                        name: name.into(),
                        kind: "interface",
                        interface: Some(name.into()),
                        ..Check::default()
                    };
                    self.draft.check(Check {
                        on_failure: "failover",
                        ..check
                    });
                }),
                "notify_master" | "notify_backup" | "notify_fault" | "notify_stop" => {
                    if self.commands.insert(keyword, inner).is_some() {
                        self.notes.todo(
                            line,
                            keyword,
                            "there are several: only the last one was taken",
                        );
                    }
                }
                "notify" | "smtp_alert" | "notify_priority_changes" => {
                    self.notes.todo(
                        line,
                        keyword,
                        "who wants to know of changes is told by [notify] in cluster.toml",
                    );
                }
                "virtual_routes" | "virtual_rules" => {
                    self.notes.todo(line, keyword, "they do not go with the address here: set them in `start`, and remove them in `stop`");
                }
                "group" if part.keyword() == "vrrp_sync_group" => {}
                "nopreempt" | "preempt_delay" => {}
                _ if BUILT_IN.contains(&keyword) => {}
                _ => self.notes.todo(line, keyword, UNKNOWN),
            }
        }
    }

    /// `ADDRESS[/PREFIX] [dev INTERFACE] …`
    fn address(&mut self, one: &Statement, interface: Option<&str>) {
        let (text, mask) = one
            .keyword()
            .split_once('/')
            .map_or((one.keyword(), None), |(text, mask)| (text, Some(mask)));
        let Ok(ip) = text.parse::<IpAddr>() else {
            return self.notes.todo(
                one.line,
                one.keyword(),
                "it is no IP address: add [[virtual_ip]] with address = \"ADDRESS/PREFIX\"",
            );
        };
        let whole = if ip.is_ipv4() { 32 } else { 128 };
        let given = mask
            .and_then(|mask| mask.parse().ok())
            .or_else(|| (self.site.prefix)(ip));
        let device = one
            .words
            .iter()
            .skip_while(|word| *word != "dev")
            .nth(1)
            .map(String::as_str);
        self.draft.virtual_ip.push(VirtualIp {
            // Without a prefix keepalived puts it on alone.
            address: with_prefix(ip, given.unwrap_or(whole)),
            interface: device.or(interface).map(str::to_owned),
            on_loss: (self.draft.kind == ModuleKind::Mirror).then_some("failover"),
            reset_connections: None,
        });
    }

    /// A `vrrp_script` that the instance looks at.
    fn script(&mut self, tracked: &Statement) {
        let name = tracked.keyword();
        // Instances that move together may look at the same.
        if self.draft.check.iter().any(|check| check.name == name) {
            return;
        }
        let Some(script) = self.scripts.get(name).copied() else {
            return self.notes.todo(
                tracked.line,
                name,
                "there is no vrrp_script of that name: nothing is looked at",
            );
        };
        let get = |keyword: &str| script.block.iter().find(|inner| inner.keyword() == keyword);
        let Some(command) = get("script") else {
            return self.notes.todo(
                script.line,
                name,
                "it has no `script`: nothing is looked at",
            );
        };
        let weighed = tracked.words.iter().any(|word| word == "weight")
            || get("weight").is_some_and(|weight| weight.value() != "0");
        if weighed {
            self.notes.say(
                tracked.line,
                name,
                "it has a weight: here the other node serves when it fails, whatever it weighs",
            );
        }
        for inner in &script.block {
            if ![
                "script",
                "weight",
                "interval",
                "timeout",
                "rise",
                "fall",
                "user",
                "init_fail",
            ]
            .contains(&inner.keyword())
            {
                self.notes.todo(inner.line, inner.keyword(), UNKNOWN);
            }
        }
        let seconds = |keyword| get(keyword).and_then(|inner| seconds(inner.value()));
        let times = |keyword| {
            get(keyword)
                .and_then(|inner| inner.value().parse().ok())
                .filter(|times| (1..=1000).contains(times))
        };
        let interval = seconds("interval").unwrap_or(Duration::from_secs(1));
        let timeout = seconds("timeout").unwrap_or(interval).min(interval);
        let plain = name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
        let path = if plain {
            format!("check-{name}")
        } else {
            format!("check-line-{}", script.line)
        };
        self.command(
            &path,
            command,
            command.value(),
            &format!("vrrp_script {name}"),
        );
        self.draft.check(Check {
            name: name.into(),
            kind: "script",
            script: Some(path),
            interval: Some(written(interval)),
            timeout: Some(written(timeout)),
            rise: times("rise"),
            fall: Some(times("fall").unwrap_or(1)),
            on_failure: "failover",
            ..Check::default()
        });
    }

    /// A script that runs what keepalived ran.
    fn command(&mut self, path: &str, statement: &Statement, command: &str, what: &str) {
        let program = command.split_whitespace().next().unwrap_or_default();
        if command.contains('$') {
            self.notes.todo(
                statement.line,
                what,
                format!("`{path}` has a `$` in it: what that stood for in keepalived.conf is to be written out"),
            );
        }
        if program.starts_with('/') && !(self.site.is_there)(program) {
            self.notes.todo(
                statement.line,
                what,
                format!("{program} is not on this machine: bring it, or change `{path}`"),
            );
        } else if program.contains("/keepalived/") {
            let text = format!(
                "{program} is needed on both nodes, and may go with keepalived: move it into this folder, and change `{path}`"
            );
            self.notes.todo(statement.line, what, text);
        }
        self.files.push(file(
            path,
            format!("#!/bin/sh\n# {what} of keepalived.conf\n{command}\n"),
            true,
        ));
    }

    /// Who leads: one file knows its own server only.
    fn leads(&mut self, parts: &[&Statement]) {
        let values = |keyword: &'static str| {
            parts
                .iter()
                .flat_map(|part| &part.block)
                .filter(move |inner| inner.keyword() == keyword)
        };
        let (Some(state), [one, other]) = (values("state").next(), self.draft.nodes.as_slice())
        else {
            return;
        };
        if values("nopreempt").next().is_some() || self.draft.kind != ModuleKind::Mirror {
            return;
        }
        let (here, there) = if self.site.here.as_ref() == Some(other) {
            (other, one)
        } else {
            (one, other)
        };
        let preferred = if state.value() == "MASTER" {
            here.clone()
        } else {
            there.clone()
        };
        let text = format!(
            "preferred_node is {preferred}, since this is the file of {here} and says {}: see whether that is so",
            state.value()
        );
        self.notes.say(state.line, "state", text);
        (self.draft.preferred_node, self.draft.failback) = (Some(preferred), Some(true));
    }

    /// What ran where the address was is the application.
    fn runs(&mut self) {
        let command = |keyword| self.commands.get(keyword).copied();
        let (master, backup) = (command("notify_master"), command("notify_backup"));
        let others: Vec<&Statement> = ["notify_fault", "notify_stop"]
            .into_iter()
            .filter_map(command)
            .collect();
        let stop = backup.or(others.first().copied());
        if master.is_none() && stop.is_none() {
            return;
        }
        for other in others
            .into_iter()
            .filter(|other| stop.is_some_and(|stop| stop.value() != other.value()))
        {
            self.notes.todo(
                other.line,
                other.keyword(),
                "only one script stops here: put what this one did into `stop`",
            );
        }
        for (path, statement) in [("start", master), ("stop", stop)] {
            match statement {
                Some(statement) => {
                    if statement.words.len() > 2 {
                        self.notes.say(
                            statement.line,
                            statement.keyword(),
                            "it ran as another user: here scripts run as root",
                        );
                    }
                    self.command(path, statement, statement.value(), statement.keyword());
                }
                None => {
                    self.notes.todo(0, path, format!("keepalived ran nothing for it: write into `{path}` what the other one needs"));
                    self.files.push(file(
                        path,
                        "#!/bin/sh\n# keepalived ran nothing here.\n",
                        true,
                    ));
                }
            }
        }
        self.draft.application = Some(Application {
            start: "start",
            stop: "stop",
            ..Application::default()
        });
    }
}

/// Seconds with fractions, as keepalived has them.
fn seconds(text: &str) -> Option<Duration> {
    text.parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .filter(|time| time.as_millis() > 0 && time.as_secs() < 1 << 24)
}

// The syntax of `keepalived.conf`: words, and blocks in braces.

/// Blocks within each other: real ones have three.
const DEPTH: usize = 16;

/// A keyword with what follows it.
#[derive(Debug, Default)]
struct Statement {
    line: u32,
    words: Vec<String>,
    block: Vec<Statement>,
}

impl Statement {
    fn keyword(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// The word behind the keyword.
    fn value(&self) -> &str {
        self.words.get(1).map_or("", String::as_str)
    }
}

#[derive(Debug, PartialEq)]
enum Token {
    Word(String),
    Open,
    Close,
}

/// What a file says.
///
/// # Errors
/// The line, and what is wrong in it.
fn read(text: &str) -> Result<Vec<Statement>, (u32, &'static str)> {
    // The statements of the blocks that are open; each was opened by the last one of those before it.
    let mut open: Vec<Vec<Statement>> = vec![Vec::new()];
    for (content, line) in text.lines().zip(1..) {
        let mut begun = false;
        for token in tokens(content).ok_or((line, "a quotation mark is not closed"))? {
            let within = open.last_mut().expect("the file itself is never closed");
            match token {
                Token::Word(word) if begun => {
                    within.last_mut().expect("it has begun").words.push(word)
                }
                Token::Word(word) => {
                    within.push(Statement {
                        line,
                        words: vec![word],
                        block: Vec::new(),
                    });
                    begun = true;
                }
                Token::Open if within.is_empty() => return Err((line, "a block without a name")),
                Token::Open if open.len() > DEPTH => {
                    return Err((line, "too many blocks within each other"));
                }
                Token::Open => {
                    open.push(Vec::new());
                    begun = false;
                }
                Token::Close => {
                    let block = open.pop().expect("the file itself is never closed");
                    let opener = open.last_mut().and_then(|within| within.last_mut());
                    opener.ok_or((line, "a brace closes nothing"))?.block = block;
                    begun = false;
                }
            }
        }
    }
    let all = open.remove(0);
    match all.last() {
        Some(last) if !open.is_empty() => Err((last.line, "this block is not closed")),
        _ => Ok(all),
    }
}

/// None: a quotation mark is open at the end of the line.
fn tokens(line: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut signs = line.chars().peekable();
    while let Some(&sign) = signs.peek() {
        match sign {
            '#' | '!' => break,
            '{' | '}' => {
                signs.next();
                tokens.push(if sign == '{' {
                    Token::Open
                } else {
                    Token::Close
                });
            }
            _ if sign.is_whitespace() => drop(signs.next()),
            _ => tokens.push(Token::Word(word(&mut signs)?)),
        }
    }
    Some(tokens)
}

/// Up to the next blank or brace; in quotation marks they are text, and so are they in `${NAME}`.
fn word(signs: &mut Peekable<Chars<'_>>) -> Option<String> {
    let mut word = String::new();
    while let Some(&sign) = signs.peek() {
        match sign {
            '"' | '\'' => {
                signs.next();
                loop {
                    match signs.next()? {
                        '\\' if signs.peek() == Some(&sign) => word.extend(signs.next()),
                        end if end == sign => break,
                        other => word.push(other),
                    }
                }
            }
            '{' if word.ends_with('$') => {
                for inner in signs.by_ref() {
                    word.push(inner);
                    if inner == '}' {
                        break;
                    }
                }
            }
            '{' | '}' | '#' | '!' => break,
            _ if sign.is_whitespace() => break,
            _ => {
                signs.next();
                word.push(sign);
            }
        }
    }
    Some(word)
}
