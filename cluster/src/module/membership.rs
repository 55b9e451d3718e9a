//! Decides whether a process belongs to the application of a module. Without units, any user can
//! imitate the evidence, so it must not justify killing a process.

use super::systemd::scope_name;
use super::{CallContext, Environment};
use fsrepl::os::process::{ProcessIdentity, ProcessStat, all_processes};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs;

/// The variables that together identify the descendants of one module's commands on one node.
const VARIABLES: &str = "UNDERSTUDY_MODULE UNDERSTUDY_NODE UNDERSTUDY_DIRECTORIES";

/// The units of each module, which only an inspection can name completely. This is a leaf lock.
static UNITS: Mutex<BTreeMap<String, Vec<String>>> = Mutex::new(BTreeMap::new());

/// Records the units that an inspection has found, including those of the `probe` script.
pub(super) fn record_units(module: &str, units: Vec<String>) {
    UNITS.lock().insert(module.to_owned(), units);
}

pub struct Membership {
    module: String,
    variables: Vec<String>,
    session: Option<u32>,
}

impl Membership {
    /// `leader` leads the application's session.
    pub fn new(environment: &Environment, leader: Option<ProcessIdentity>) -> Membership {
        let mut variables = environment.build_variables(&CallContext::default(), false);
        variables.retain(|(name, _)| VARIABLES.split(' ').any(|wanted| wanted == name));
        let variables = variables.iter().map(|(key, text)| format!("{key}={text}"));
        // A PID is reused only after its session has ended.
        let leader = leader.filter(|&old| ProcessIdentity::from_pid(old.pid).unwrap_or(old) == old);
        Membership {
            module: environment.module.clone(),
            variables: variables.collect(),
            session: leader.map(|leader| leader.pid),
        }
    }

    /// Returns true if the process belongs to the application. This can block if it has no units.
    pub fn contains(&self, pid: u32) -> bool {
        let has_units = || {
            UNITS
                .lock()
                .get(&self.module)
                .is_some_and(|all| !all.is_empty())
        };
        let is_in = |session| ProcessStat::read(pid).is_some_and(|stat| stat.session == session);
        self.session.is_some_and(is_in)
            || fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|at| self.has_unit(&at))
            || !has_units() && self.has_environment(pid)
    }

    /// Returns true if the process has the variables of the module's commands. This can block.
    pub fn has_environment(&self, pid: u32) -> bool {
        fs::read(format!("/proc/{pid}/environ")).is_ok_and(|all| self.has_variables(&all))
    }

    pub fn list_processes(&self) -> Vec<ProcessStat> {
        Vec::from_iter(all_processes().filter(|process| self.contains(process.pid)))
    }

    fn has_unit(&self, cgroups: &str) -> bool {
        // `launch` in `lib.sh` adds one word to this.
        let launched = format!("understudy-app-{}", self.module);
        let all = UNITS.lock();
        let units = all.get(&self.module).map_or(&[][..], Vec::as_slice);
        // Users choose the names of the units below their own service manager.
        let groups = cgroups.lines().filter(|line| !line.contains("/user@"));
        groups.flat_map(|line| line.split('/')).any(|name| {
            units.iter().any(|unit| unit == name)
                || name == scope_name(&self.module)
                || name.rsplit_once('-').is_some_and(|name| name.0 == launched)
        })
    }

    /// A server that detaches itself leaves the session, but usually keeps its environment.
    fn has_variables(&self, all: &[u8]) -> bool {
        let has = |text: &str| all.split(|&byte| byte == 0).any(|it| it == text.as_bytes());
        self.variables.iter().all(|variable| has(variable)) && !has("UNDERSTUDY_ACTION=check")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn environment_is_no_evidence_if_the_module_has_units() {
        let environment = Environment {
            module: "imitated".into(),
            ..Environment::default()
        };
        let members = Membership::new(&environment, None);
        let mut child = Command::new("/bin/sh")
            .args(["-c", "echo; read line"])
            .envs(environment.build_variables(&CallContext::default(), false))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        assert!(members.contains(child.id()));
        record_units("imitated", vec!["imitated.service".into()]);
        assert!(!members.contains(child.id()));
        child.wait().unwrap();
    }

    #[test]
    fn checks_and_other_modules_are_no_members() {
        let environment = Environment {
            module: "crm".into(),
            node: "a".into(),
            ..Environment::default()
        };
        let members = Membership::new(&environment, None);
        record_units("crm", vec!["sql@main.service".into()]);
        for (unit, expected) in [
            ("sql@main.service/worker", true),
            ("user@1000.service/sql@main.service", false),
            ("sql@scratch.service", false),
            ("understudy-crm.scope", true),
            ("understudy-app-crm-server.service", true),
            ("understudy-app-crm-2-server.service", false),
        ] {
            let cgroups = format!("0::/system.slice/{unit}\n");
            assert_eq!(members.has_unit(&cgroups), expected, "{unit}");
        }
        let own = members.variables.join("\0");
        assert!(members.has_variables(own.as_bytes()));
        assert!(!members.has_variables(own.replace("=a", "=b").as_bytes()));
        assert!(!members.has_variables((own + "\0UNDERSTUDY_ACTION=check").as_bytes()));
    }
}
