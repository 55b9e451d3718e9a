//! The cluster of a suite: edits of its files, the run of `config apply`, and common observations.
//!
//! In all texts, `$LAB` stands for the scratch directory, `$NET` for the first three bytes of the
//! first network, and `$HAND` for the helper program.

use super::{Case, Class};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::{Engine, EngineBuilder, pause_between_polls, poll_until_some};
use tests::hosts::Host;
use tests::lab::{Lab, helper_binary};

pub const CLUSTER: &str = "cluster.toml";
pub const MODULE: &str = "modules/ledger/module.toml";

/// Records each start of the application in the file `starts`, and then runs its arguments.
const LAUNCHER: &str = "echo $UNDERSTUDY_NODE >> $LAB/starts; exec \"$@\"";

pub struct Rig {
    /// The programs that cases have started.
    pub servers: Vec<Engine>,
    /// The client connections that a case keeps open during its change.
    pub connections: Vec<TcpStream>,
    /// The third node.
    pub spare: Option<Node>,
    pub site: Site,
    pub lab: Arc<Lab>,
    /// Replaces `config apply` in the next case.
    pub command: Option<&'static str>,
}

impl Rig {
    /// Creates a cluster with the mirror `ledger`, without starting it.
    pub fn create(lab: &Arc<Lab>, setup: Setup) -> Rig {
        let mut site = Site::create_without_starting(lab, setup);
        site.keep_config_at_boot();
        let rig = Rig {
            servers: Vec::new(),
            connections: Vec::new(),
            spare: None,
            site,
            lab: lab.clone(),
            command: None,
        };
        rig.write_script("launch", LAUNCHER);
        rig.set_module(
            "application.run = ['$LAB/launch', '$HAND', 'till', '0.0.0.0:7001', '$LAB/data']",
        );
        rig
    }

    /// Gives `b` the files of `a`, and starts the mirror.
    pub fn start_mirror(mut self) -> Rig {
        self.copy_config(0, 1);
        self.site.perform_first_start();
        self.wait_until_ok();
        self
    }

    /// Gives `b` the files of `a`, and starts the farm or service.
    pub fn start_standalone(mut self) -> Rig {
        self.copy_config(0, 1);
        self.site.start_daemons();
        self.run_cli("start ledger");
        self.wait_until_ok();
        self
    }

    fn copy_config(&self, from: usize, to: usize) {
        let [from, to] = [from, to].map(|index| self.site.nodes[index].config_file("."));
        self.site
            .hub
            .run([Path::new("cp"), Path::new("-a"), &from, &to]);
    }

    pub fn expand(&self, text: &str) -> String {
        let network = self.site.host_address(0).to_string();
        text.replace("$LAB", &self.lab.dir.display().to_string())
            .replace("$NET", network.strip_suffix(".0").expect("an address"))
            .replace("$HAND", &helper_binary().display().to_string())
    }

    /// Returns the path of a file in the scratch directory, which all hosts share.
    pub fn path(&self, name: &str) -> PathBuf {
        self.lab.dir.join(name)
    }

    /// Returns the content of a file in the scratch directory, which is empty if it is missing.
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    pub fn write(&self, name: &str, text: &str) {
        self.write_with_mode(name, text, 0o600);
    }

    pub fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).expect("remove a file");
    }

    pub fn write_script(&self, name: &str, body: &str) {
        self.write_with_mode(name, &format!("#!/bin/sh\n{body}\n"), 0o755);
    }

    /// Adds a script to the module's directory on `a`.
    pub fn write_module_script(&self, name: &str, body: &str) {
        self.write_script(&format!("a/config/modules/ledger/{name}"), body);
    }

    fn write_with_mode(&self, name: &str, text: &str, mode: u32) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create a directory");
        fs::write(&path, self.expand(text)).expect("write a file");
        fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("set the mode");
    }

    /// Writes a self-signed certificate for `address` to `NAME.pem`, and its key to `NAME.key`.
    pub fn write_certificate(&self, name: &str, address: &str) {
        let mut params = rcgen::CertificateParams::new([self.expand(address)]).expect("a subject");
        // The JSON gateway of etcd rejects a common name.
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, name);
        let key = rcgen::KeyPair::generate().expect("create a key");
        let certificate = params.self_signed(&key).expect("create a certificate");
        self.write(&format!("{name}.pem"), &certificate.pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    /// Merges the TOML `text` into `cluster.toml` on `a`. An array replaces the previous one.
    pub fn set_cluster(&self, text: &str) {
        self.edit(CLUSTER, |table| merge(table, self.parse(text)));
    }

    /// Like [`Rig::set_cluster`], for `module.toml`.
    pub fn set_module(&self, text: &str) {
        self.edit(MODULE, |table| merge(table, self.parse(text)));
    }

    /// Merges `text` into the last `[[name]]` table of `file` on `a`.
    pub fn set_in_last(&self, file: &str, name: &str, text: &str) {
        self.edit(file, |table| {
            let last = table[name].as_array_mut().and_then(|all| all.last_mut());
            let last = last.and_then(toml::Value::as_table_mut);
            merge(last.expect("a table"), self.parse(text));
        });
    }

    /// Removes a top-level key, or a key of the form `table.key`, from `file` on `a`.
    pub fn unset(&self, file: &str, key: &str) {
        self.edit(file, |table| {
            let removed = match key.split_once('.') {
                Some((name, key)) => table[name].as_table_mut().and_then(|it| it.remove(key)),
                None => table.remove(key),
            };
            assert!(removed.is_some(), "{key} is not set");
        });
    }

    fn parse(&self, text: &str) -> toml::Table {
        self.expand(text).parse().expect("valid TOML")
    }

    fn edit(&self, file: &str, change: impl FnOnce(&mut toml::Table)) {
        self.site.nodes[0].edit_config(file, |text| {
            let mut table = self.parse(&text);
            change(&mut table);
            table.to_string()
        });
    }

    /// Runs an `understudy` command on `a`. Its arguments contain no spaces.
    #[track_caller]
    pub fn run_cli(&self, command: &str) -> String {
        self.site.nodes[0].run_cli(self.expand(command).split(' '))
    }

    /// Applies the edits that prepare a case.
    pub fn apply_preparation(&self) {
        self.run_cli("config apply --yes --timeout 60s");
    }

    /// Runs a shell script on `host`, and returns its output even if it fails.
    pub fn run_shell(&self, host: &Host, script: &str) -> String {
        let output = host.try_run(["sh", "-c", &self.expand(script)]);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Runs a shell script that must succeed on a node.
    pub fn run_on(&self, index: usize, script: &str) -> String {
        self.site.nodes[index]
            .host
            .run(["sh", "-ec", &self.expand(script)])
    }

    /// Waits until the output of a shell script on a node contains `text`.
    #[track_caller]
    pub fn wait_for_output(&self, index: usize, script: &str, text: &str) {
        let host = &self.site.nodes[index].host;
        wait_for_text(&self.expand(text), || self.run_shell(host, script));
    }

    #[track_caller]
    pub fn wait_for_file(&self, name: &str, text: &str) {
        wait_for_text(&self.expand(text), || self.read(name));
    }

    /// Starts `socat` on the hub, with a shell script for each connection to `port`.
    pub fn serve_on_hub(&mut self, kind: &str, port: u16, options: &str, script: &str) {
        let name = format!("server-{port}");
        self.write_script(&name, script);
        let listen = self.expand(&format!("{kind}-LISTEN:{port},fork,reuseaddr{options}"));
        let program = format!("EXEC:{}", self.path(&name).display());
        let socat = EngineBuilder::for_program(&self.site.hub, "socat", &name);
        self.servers.push(socat.args([listen, program]).spawn());
        let list_sockets = || self.run_shell(&self.site.hub, "ss -Hltn");
        wait_for_text(&format!(":{port} "), list_sockets);
    }

    /// Returns the status of the module on a node.
    pub fn status(&self, index: usize) -> Value {
        self.site.nodes[index].module_status()
    }

    /// Returns the specification that the running engine of a node reports.
    pub fn engine_spec(&self, index: usize) -> Value {
        let settings = self.site.nodes[index].query_engine_settings();
        settings.expect("the engine reports its settings")["spec"].clone()
    }

    #[track_caller]
    pub fn wait_until_ok(&self) {
        let check = || self.site.nodes[0].try_run_cli(["status", "--check"]);
        wait_until("an OK status", check, |(code, _)| *code == Some(0));
    }

    /// Waits until the mirror is in sync, and returns the index of its primary.
    pub fn primary(&self) -> usize {
        let primary = self.site.wait_for_primary();
        self.site.wait_in_sync_with_primary(primary);
        primary
    }

    /// Moves the mirror to its other node, and returns the index of that node.
    pub fn swap(&self) -> usize {
        let secondary = 1 - self.primary();
        self.run_cli("swap ledger");
        self.site.wait_in_sync_with_primary(secondary);
        secondary
    }

    /// Freezes the secondary until the primary has obtained permission to continue alone.
    pub fn lose_secondary_temporarily(&self) {
        let primary = self.primary();
        self.site.nodes[1 - primary].freeze();
        self.site.nodes[primary].wait_phase("Alone", REACTION_TIMEOUT);
        self.site.nodes[1 - primary].thaw();
        self.site.wait_in_sync_with_primary(primary);
    }

    /// Powers the primary off, and waits until the secondary serves.
    pub fn fail_over(&mut self) {
        let primary = self.primary();
        self.site.power_off(primary);
        self.site.nodes[1 - primary].wait_phase("Alone", REACTION_TIMEOUT);
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.site.nodes.iter().chain(&self.spare)
    }

    /// Returns the PID of each running application, by node.
    pub fn list_applications(&self) -> BTreeMap<&'static str, i32> {
        let program = self.expand("$HAND ");
        let find = |node: &Node| {
            let mut processes = node.host.processes().into_iter();
            let (pid, _) = processes.find(|(_, line)| line.starts_with(&program))?;
            Some((node.name, pid))
        };
        self.nodes().filter_map(find).collect()
    }

    pub fn count_starts(&self) -> usize {
        self.read("starts").lines().count()
    }

    /// Returns the values of each key in the files of a node.
    fn read_values(&self, index: usize) -> BTreeMap<String, Vec<toml::Value>> {
        let mut values = BTreeMap::new();
        for (file, top_level) in [(CLUSTER, "cluster"), (MODULE, "module")] {
            let text = super::super::read_config(&self.site.nodes[index], file);
            for (name, value) in self.parse(&text) {
                flatten(&name, &value, &mut values);
                values.insert(format!("{top_level}.{name}"), vec![value]);
            }
        }
        values
    }

    /// Applies the edits on `a`, and checks that they have the keys and the class of `case`.
    pub fn apply_and_check_class(&mut self, case: &Case) {
        let command = self.command.take().unwrap_or("config apply");
        let run = |options: &str| {
            let line = format!("{command} --timeout 60s {options}");
            self.site.nodes[0].try_run_cli(line.split_whitespace())
        };
        let assert_refused = |options: &str, codes: &[i32]| {
            let (code, output) = run(options);
            assert!(codes.iter().any(|one| Some(*one) == code), "{output}");
            output
        };
        let (old_values, edited_values) = (self.read_values(1), self.read_values(0));
        let (before, old_starts) = (self.list_applications(), self.count_starts());
        let kind = old_values["module.kind"][0].as_str().expect("a string");
        let mut interruptions = None;
        match case.class {
            Class::Never => {
                assert_refused("--yes", &[2, 3]);
                self.copy_config(1, 0);
            }
            Class::Stopped => {
                let output = assert_refused("--yes", &[3]);
                assert!(output.contains("understudy stop ledger"), "{output}");
                assert_eq!(self.list_applications(), before);
                self.site.nodes[1].run_cli(["stop", "ledger"]);
            }
            Class::Swap | Class::Restart => {
                let output = assert_refused("", &[3]);
                assert!(output.contains("--yes"), "{output}");
                interruptions = Some(match (case.class, kind) {
                    (Class::Swap, "mirror") => json!(["switchover"]),
                    (Class::Swap, "farm") => json!(["rolling_restart"]),
                    _ => json!(["restart"]),
                });
            }
            Class::Live | Class::Creation => interruptions = Some(json!([])),
            Class::Move => {}
        }
        let (code, output) = run(match case.class {
            Class::Swap | Class::Restart | Class::Move => "--json --yes",
            _ => "--json",
        });
        assert_eq!(code, Some(0), "{output}");
        if let Some(expected) = interruptions {
            let plan = output.lines().next().expect("the plan");
            let plan: Value = serde_json::from_str(plan).expect("JSON");
            let planned = plan["interruptions"].as_array().expect("a list");
            let kinds: Value = planned.iter().map(|one| one["kind"].clone()).collect();
            assert_eq!(kinds, expected, "{output}");
        }

        let new_values = self.read_values(0);
        assert_eq!(self.read_values(1), new_values);
        let changed = match case.class {
            Class::Never => &edited_values,
            _ => &new_values,
        };
        for key in case.keys.split_whitespace() {
            assert_ne!(old_values.get(key), changed.get(key), "{key} is unchanged");
        }
        let repeated = self.run_cli("config apply --dry-run");
        assert!(repeated.contains("already in effect"), "{repeated}");
        if case.class == Class::Stopped {
            self.site.nodes[1].send_module_request("start", json!({}));
        }
        self.check_applications(case, kind, &before, old_starts);
    }

    /// Checks that exactly those applications have restarted that the class of `case` permits.
    fn check_applications(
        &self,
        case: &Case,
        kind: &str,
        before: &BTreeMap<&'static str, i32>,
        old_starts: usize,
    ) {
        let (after, starts) = (self.list_applications(), self.count_starts() - old_starts);
        match case.class {
            // A change of a farm's `nodes` starts and stops the application on those nodes.
            Class::Live if case.keys.contains("module.nodes") => {
                let is_kept = |(node, pid)| after.get(node).is_none_or(|new| new == pid);
                assert!(before.iter().all(is_kept), "{before:?}, {after:?}");
            }
            Class::Live | Class::Creation | Class::Never => {
                assert_eq!((&after, starts), (before, 0));
            }
            Class::Swap | Class::Restart => {
                let must_move = case.class == Class::Swap && kind == "mirror";
                let has_moved = !after.keys().eq(before.keys());
                let is_new = |pid| before.values().all(|old| old != pid);
                assert!(
                    has_moved == must_move && after.values().all(is_new),
                    "{before:?}, {after:?}"
                );
                assert_eq!((after.len(), starts), (before.len(), before.len()));
            }
            Class::Stopped | Class::Move => {}
        }
    }
}

fn merge(target: &mut toml::Table, source: toml::Table) {
    for (key, value) in source {
        match (target.get_mut(&key), value) {
            (Some(toml::Value::Table(old)), toml::Value::Table(new)) => merge(old, new),
            (_, value) => drop(target.insert(key, value)),
        }
    }
}

/// Adds the keys of all tables in `value`, whose own key is `path`.
fn flatten(path: &str, value: &toml::Value, values: &mut BTreeMap<String, Vec<toml::Value>>) {
    for item in value.as_array().into_iter().flatten() {
        flatten(path, item, values);
    }
    for (name, inner) in value.as_table().into_iter().flatten() {
        let key = format!("{path}.{name}");
        flatten(&key, inner, values);
        values.entry(key).or_default().push(inner.clone());
    }
}

/// Waits until the result of `read` satisfies `predicate`.
#[track_caller]
pub fn wait_until<T: Debug>(
    description: &str,
    read: impl Fn() -> T,
    predicate: impl Fn(&T) -> bool,
) {
    let poll = || {
        predicate(&read()).then_some(()).or_else(|| {
            pause_between_polls(Duration::from_millis(50));
            None
        })
    };
    let found = poll_until_some(REACTION_TIMEOUT, poll);
    assert!(
        found.is_some(),
        "timed out waiting for {description}: {:?}",
        read()
    );
}

#[track_caller]
pub fn wait_for_text(text: &str, read: impl Fn() -> String) {
    wait_until(text, read, |output| output.contains(text));
}
