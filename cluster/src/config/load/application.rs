//! `[application]`, and what is executable; `[[check]]`: what is looked at, how often, and what follows.

use super::ModuleContext;
use crate::config::read::{Section, Value};
use crate::config::{
    Application, Check, CheckKind, FailurePolicy, Launch, ModuleKind, Timing, VirtualIp, limits,
    load, words,
};
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const START: Duration = Duration::from_secs(60);
const STOP: Duration = Duration::from_secs(60);
const MAX_RESTARTS: usize = 3;
const RESTART_WINDOW: Duration = Duration::from_secs(24 * 3600);

pub(super) fn read(section: &Section<'_>, context: &ModuleContext<'_>) -> Option<Application> {
    let launch = launch(section, context);
    let probe = section
        .get("probe")
        .map_or(Some(None), |value| script(&value, context.folder).map(Some));
    let time = |key, default| {
        section
            .get(key)
            .map_or(Some(default), |value| value.duration(false))
    };
    let (start_timeout, stop_timeout) = (time("start_timeout", START), time("stop_timeout", STOP));
    let max_restarts = section
        .get("max_restarts")
        .map_or(Some(MAX_RESTARTS), |value| value.number(0, 1000));
    let restart_window = time("restart_window", RESTART_WINDOW);
    section.finish();
    Some(Application {
        launch: launch?,
        probe: probe?,
        start_timeout: start_timeout?,
        stop_timeout: stop_timeout?,
        max_restarts: max_restarts?,
        restart_window: restart_window?,
    })
}

/// Exactly one of scripts, program and unit.
fn launch(section: &Section<'_>, context: &ModuleContext<'_>) -> Option<Launch> {
    let (start, stop) = (section.get("start"), section.get("stop"));
    let (run, unit) = (section.get("run"), section.get("unit"));
    let scripts = start.is_some() || stop.is_some();
    let ways = usize::from(scripts) + usize::from(run.is_some()) + usize::from(unit.is_some());
    let one = "exactly one of: start and stop (scripts), run (a program), unit (of systemd)";
    if ways != 1 {
        section.wrong(
            if ways == 0 {
                "nothing to run"
            } else {
                "more than one way to run it"
            },
            one,
        );
    }
    // Each is looked at even if there are too many: all mistakes are told at once.
    let start = start.map(|value| script(&value, context.folder));
    let stop = stop.map(|value| script(&value, context.folder));
    let run = run.map(|value| load::command(&value, context.folder));
    let unit = unit.map(|value| self::unit(&value));
    if ways != 1 {
        return None;
    }
    if let Some(words) = run {
        return words.map(Launch::Run);
    }
    if let Some(unit) = unit {
        return unit.map(Launch::Unit);
    }
    for (key, given) in [("start", &start), ("stop", &stop)] {
        if given.is_none() {
            section.missing(
                key,
                "an executable in the module's folder: start and stop go together",
            );
        }
    }
    Some(Launch::Scripts {
        start: start??,
        stop: stop??,
    })
}

/// An executable in the module's folder.
pub(super) fn script(value: &Value<'_>, folder: &Path) -> Option<PathBuf> {
    let path = folder.join(value.checked(
        "the name of an executable in the module's folder",
        load::is_below,
    )?);
    match std::fs::metadata(&path) {
        Ok(metadata) if !metadata.is_file() => value.wrong(
            format!("{}, which is no regular file", path.display()),
            "a script",
        ),
        Ok(metadata) if metadata.mode() & 0o100 == 0 => {
            value.wrong(
                format!("{}, which is not executable", path.display()),
                format!("an executable file (chmod 755 {})", path.display()),
            );
        }
        Ok(_) if is_from_windows(&path) => value.wrong(
            format!(
                "{}, whose lines end as on Windows: its interpreter would not be found",
                path.display()
            ),
            format!(
                "lines that end as on Linux (sed -i 's/\\r$//' {})",
                path.display()
            ),
        ),
        Ok(_) => return Some(path),
        Err(error) => value.wrong(
            format!("no {} ({error})", path.display()),
            "an executable file in the module's folder",
        ),
    }
    None
}

/// The kernel takes the sign before the end of the first line for a part of the interpreter's name.
fn is_from_windows(script: &Path) -> bool {
    let mut head = Vec::new();
    let read = File::open(script).and_then(|file| file.take(256).read_to_end(&mut head));
    read.is_ok()
        && head.starts_with(b"#!")
        && head
            .split(|byte| *byte == b'\n')
            .next()
            .is_some_and(|line| line.ends_with(b"\r"))
}

/// A unit's name with its type.
pub(super) fn unit(value: &Value<'_>) -> Option<String> {
    value.checked(
        "the name of a unit with its type, such as \"postgresql.service\"",
        |text| {
            let plain = |c: char| {
                c.is_ascii_alphanumeric() || matches!(c, ':' | '-' | '_' | '.' | '\\' | '@')
            };
            let typed = text
                .rsplit_once('.')
                .is_some_and(|(name, kind)| !name.is_empty() && !kind.is_empty());
            text.len() <= 255 && !text.starts_with('-') && text.chars().all(plain) && typed
        },
    )
}

const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Keys of all kinds, with the kinds that have them.
const KEYS: [(&str, &[CheckKindName]); 11] = [
    ("port", &[CheckKindName::Tcp]),
    ("address", &[CheckKindName::Tcp, CheckKindName::Ping]),
    ("interface", &[CheckKindName::Interface]),
    ("process", &[CheckKindName::Process]),
    ("count", &[CheckKindName::Process]),
    ("url", &[CheckKindName::Http]),
    ("status", &[CheckKindName::Http]),
    ("contains", &[CheckKindName::Http]),
    ("unit", &[CheckKindName::Unit]),
    ("script", &[CheckKindName::Script]),
    ("module", &[CheckKindName::Module]),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckKindName {
    Tcp,
    Ping,
    Interface,
    Process,
    Http,
    Unit,
    Script,
    Module,
}

const KINDS: [(&str, CheckKindName); 8] = [
    ("tcp", CheckKindName::Tcp),
    ("ping", CheckKindName::Ping),
    ("interface", CheckKindName::Interface),
    ("process", CheckKindName::Process),
    ("http", CheckKindName::Http),
    ("unit", CheckKindName::Unit),
    ("script", CheckKindName::Script),
    ("module", CheckKindName::Module),
];

/// The checks that are sound; `runs`: the module has an application.
pub(super) fn read_checks(
    root: &Section<'_>,
    context: &ModuleContext<'_>,
    module: (&str, &[VirtualIp]),
    runs: bool,
) -> Vec<Check> {
    let mut checks: Vec<Check> = Vec::new();
    for section in root.sections("check") {
        let names: Vec<String> = checks.iter().map(|check| check.name.clone()).collect();
        if let Some(check) = check(&section, context, module, runs, &names) {
            checks.push(check);
        }
    }
    checks
}

fn check(
    section: &Section<'_>,
    context: &ModuleContext<'_>,
    module: (&str, &[VirtualIp]),
    runs: bool,
    earlier: &[String],
) -> Option<Check> {
    let word = section
        .need(
            "kind",
            "tcp, ping, interface, process, http, unit, script or module",
        )
        .and_then(|value| {
            let kind = value.word(&KINDS)?;
            KINDS.iter().find(|(_, other)| *other == kind).copied()
        });
    let name = match section.get("name") {
        Some(value) => value.checked(words::LABEL, words::is_label).filter(|name| {
            load::first(name, earlier, || {
                value.unlike("a name that no other check of this module has")
            })
        }),
        None => word.map(|(word, _)| word.to_owned()).filter(|name| {
            load::first(name, earlier, || {
                section.missing(
                    "name",
                    "a name, since another check is already called by its kind",
                )
            })
        }),
    };
    let timing = timing(section);
    let on_failure = on_failure(section, context, runs);
    let kind = match word {
        Some((word, kind)) => {
            for (key, _) in KEYS.iter().filter(|(_, kinds)| !kinds.contains(&kind)) {
                section.refuse(
                    &[key],
                    &format!("none: a check of kind {word} has no such key"),
                );
            }
            target(section, context, module, kind)
        }
        None => {
            KEYS.iter().for_each(|(key, _)| drop(section.get(key)));
            None
        }
    };
    section.finish();
    Some(Check {
        name: name?,
        kind: kind?,
        timing: timing?,
        on_failure: on_failure?,
    })
}

fn target(
    section: &Section<'_>,
    context: &ModuleContext<'_>,
    (module, ips): (&str, &[VirtualIp]),
    kind: CheckKindName,
) -> Option<CheckKind> {
    let label = |key, expected: &str| {
        section
            .need(key, expected)
            .and_then(|value| value.checked(expected, words::is_label))
    };
    match kind {
        CheckKindName::Tcp => {
            let expected = "an IP address and a port, such as \"10.0.0.100:5432\"";
            if let Some(port) = section.get("port") {
                section.refuse(
                    &["address"],
                    "none: `port` means the module's own addresses",
                );
                if ips.is_empty() {
                    port.unlike("an `address` instead: the module has no [[virtual_ip]]");
                }
                let port = port.number(1, u16::MAX)?;
                return Some(CheckKind::Tcp {
                    addresses: ips
                        .iter()
                        .map(|ip| SocketAddr::new(ip.address, port))
                        .collect(),
                });
            }
            let address = section.need("address", expected)?;
            let address = address.parsed(expected, |text| {
                text.parse::<SocketAddr>()
                    .ok()
                    .filter(|address| address.port() > 0)
            })?;
            Some(CheckKind::Tcp {
                addresses: vec![address],
            })
        }
        CheckKindName::Ping => Some(CheckKind::Ping {
            address: load::host(&section.need("address", "the IP address that is pinged")?)?,
        }),
        CheckKindName::Interface => {
            let value = section.need("interface", words::INTERFACE)?;
            Some(CheckKind::Interface {
                interface: value.checked(words::INTERFACE, words::is_interface)?,
            })
        }
        CheckKindName::Process => {
            let count = section
                .get("count")
                .map_or(Some(1), |value| value.number(1, 100_000));
            let process = label("process", "the name of a process, such as \"nginx\"");
            Some(CheckKind::Process {
                process: process?,
                count: count?,
            })
        }
        CheckKindName::Http => {
            let status = section.get("status").map(|value| value.number(100, 599));
            let contains = section
                .get("contains")
                .map(|value| value.text("text in quotes").map(str::to_owned));
            let url = section
                .need("url", "a URL that begins with http://")
                .and_then(|value| {
                    load::url(
                        &value,
                        &["http://"],
                        "a URL that begins with http:// (https is not built)",
                    )
                });
            Some(CheckKind::Http {
                url: url?,
                status: status.unwrap_or_default(),
                contains: contains.unwrap_or_default(),
            })
        }
        CheckKindName::Unit => Some(CheckKind::Unit {
            unit: unit(&section.need("unit", "the name of a unit of systemd")?)?,
        }),
        CheckKindName::Script => {
            let value =
                section.need("script", "the name of an executable in the module's folder")?;
            Some(CheckKind::Script {
                script: script(&value, context.folder)?,
            })
        }
        CheckKindName::Module => {
            let value = section.need("module", "the name of another module")?;
            Some(CheckKind::Module {
                module: super::other_module(&value, module, context.folder)?,
            })
        }
    }
}

fn timing(section: &Section<'_>) -> Option<Timing> {
    let time = |key, default, zero| {
        section
            .get(key)
            .map_or(Some(default), |value| value.duration(zero))
    };
    let times = |key, default| {
        section
            .get(key)
            .map_or(Some(default), |value| value.number(1, limits::ROW))
    };
    let (interval, timeout) = (
        time("interval", INTERVAL, false),
        time("timeout", TIMEOUT.min(interval_of(section)), false),
    );
    let (rise, fall) = (times("rise", 1), times("fall", 2));
    let grace = time("grace", Duration::ZERO, true);
    if let (Some(interval), Some(timeout)) = (interval, timeout)
        && timeout > interval
        && let Some(value) = section.get("timeout")
    {
        value.unlike("at most the interval: a check ends before it is started again");
    }
    Some(Timing {
        interval: interval?,
        timeout: timeout?,
        rise: rise?,
        fall: fall?,
        grace: grace?,
    })
}

/// A shorter interval shortens the timeout that nobody set.
fn interval_of(section: &Section<'_>) -> Duration {
    let set = section
        .get("interval")
        .and_then(|value| value.quiet(words::duration));
    set.filter(|time| !time.is_zero()).unwrap_or(INTERVAL)
}

fn on_failure(
    section: &Section<'_>,
    context: &ModuleContext<'_>,
    runs: bool,
) -> Option<FailurePolicy> {
    let known = [
        ("restart", FailurePolicy::Restart),
        ("failover", FailurePolicy::Failover),
        ("stop", FailurePolicy::Stop),
        ("wait", FailurePolicy::Wait),
        ("log", FailurePolicy::Log),
    ];
    let Some(value) = section.get("on_failure") else {
        if !runs {
            section.missing(
                "on_failure",
                "failover, stop, wait or log: without [application] nothing can be restarted",
            );
            return None;
        }
        return Some(FailurePolicy::Restart);
    };
    let action = value.word(&known)?;
    match (action, context.kind) {
        (FailurePolicy::Restart, _) if !runs => value
            .unlike("failover, stop, wait or log: without [application] nothing can be restarted"),
        (FailurePolicy::Failover, ModuleKind::Service) => {
            value.unlike("restart, stop, wait or log: a service has no other node")
        }
        (FailurePolicy::Failover, ModuleKind::Farm) => {
            value.unlike(
                "restart, stop, wait or log: in a farm the other servers take over by themselves",
            );
        }
        _ => return Some(action),
    }
    None
}
