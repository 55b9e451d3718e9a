//! Protects real applications, and reads their data with their own clients after a switchover and
//! after the loss of a host. The status must have no false warning, and an unrelated service on
//! each node must keep writing. The entries of one test share a pair of servers.
//!
//! Each file in `catalogue/` is a shell script that defines the following. `$server` is the address
//! of the application.
//!
//! | Name | Runs on | Purpose |
//! |---|---|---|
//! | `arguments` | | The arguments of the first `understudy protect`, without the address |
//! | `answers` | | Optional: further options, each of which the first plan must offer |
//! | `has_other_ids` | | Optional: `true` if the plan must print commands that align the IDs |
//! | `misplaced_data` | | Optional: a directory that the plan must ask about, but cannot take |
//! | `move_data` | both nodes | Moves that directory, as the plan advises |
//! | `needed_file` | | Optional: a file whose absence on the secondary must be reported |
//! | `set_up` | both nodes | Configures and starts the application, as on a single server |
//! | `store ITEM` | the secondary | Stores the item |
//! | `list` | the secondary | Prints all items; alternatively `list_on_primary` |
//! | `is_durable ITEM` | the primary | Optional: succeeds once a lazy writer has saved the item |
//! | `administer` | the primary | Optional: runs an administration tool |
//! | `check_bystander` | both nodes | Optional: uses another service, which must be unaffected |

use super::{Machine, Pair, REACTION_TIMEOUT, SCENARIO_TIMEOUT, SLOW, run_with_timeout};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use testbed::SlowSuite;
use tests::engine::poll_until_some;

const ITEMS: [&str; 3] = ["first", "second", "third"];

#[test]
fn protects_beanstalkd_radicale_and_redis() {
    run_entries(&["beanstalkd", "radicale", "redis"], &[]);
}

#[test]
fn protects_bind_and_kerberos() {
    run_entries(&["bind", "kerberos"], &[]);
}

#[test]
fn protects_exim_and_zookeeper() {
    run_entries(&["exim", "zookeeper"], &[]);
}

#[test]
fn protects_influxdb_and_rabbitmq() {
    run_entries(&["influxdb", "rabbitmq"], &[]);
}

#[test]
fn protects_mail_and_samba() {
    run_entries(&["mail", "samba"], &[]);
}

/// Regression test: `nmbd`, which the template disables, stayed disabled.
#[test]
fn unprotect_enables_the_helpers_of_samba() {
    if !SLOW.should_run() {
        return;
    }
    run_with_timeout("systemd-nmbd", "apps", SCENARIO_TIMEOUT, |lab, image| {
        let pair = Pair::set_up_without_module(lab, image);
        let samba = Application::read("samba", 100);
        for node in &pair.nodes {
            run_common(node, "prepare_node");
            samba.run(node, "set_up; systemctl enable nmbd");
        }
        let module = &samba.protect(&pair.nodes)["module"];
        pair.nodes[0].run_shell_command(&format!(
            "! systemctl is-enabled nmbd && understudy unprotect {module} --yes &&
            systemctl is-enabled nmbd"
        ));
    });
}

#[test]
fn protects_mosquitto_and_openldap() {
    run_entries(&["mosquitto", "openldap"], &[]);
}

#[test]
fn protects_postgresql_and_shop() {
    run_entries(&["postgresql", "shop"], &[]);
}

#[test]
fn protects_recorder() {
    run_entries(&["recorder"], &[]);
}

#[test]
fn protects_wordpress() {
    run_entries(&["wordpress"], &[]);
}

#[test]
fn protects_gitea() {
    run_entries(&["gitea"], &["target/tools/gitea/bin/gitea"]);
}

/// Tests the named entries. `files` are copied from the workspace to the root of each node.
fn run_entries(names: &'static [&'static str], files: &'static [&'static str]) {
    let suite = SlowSuite { files, ..SLOW };
    if !suite.should_run() {
        return;
    }
    let timeout = 2 * SCENARIO_TIMEOUT;
    run_with_timeout("systemd-catalogue", "apps", timeout, move |lab, image| {
        let pair = Pair::set_up_without_module(lab, image);
        for node in &pair.nodes {
            for file in files {
                let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
                node.copy_to_root(&path, file.rsplit('/').next().expect("a file name"));
            }
            run_common(node, "prepare_node");
        }
        let entries = names.iter().zip(100..);
        let applications = entries.map(|(name, host)| Application::read(name, host));
        run_scenario(pair, &Vec::from_iter(applications));
    });
}

fn run_scenario(mut pair: Pair, applications: &[Application]) {
    let [one, two] = &pair.nodes;
    let mut canaries = Vec::new();
    for application in applications {
        for node in &pair.nodes {
            application.run(node, "set_up");
        }
        application.store([one, two], "10.0.0.1", ITEMS[0]);
        let task = application.protect(&pair.nodes);
        let module = task["module"].as_str().expect("the name of the module");
        let units = list_strings(&task["units"]).join(" ");
        canaries.push(format!("write_canary {module} {units}"));
        application.store([one, two], &application.address, ITEMS[1]);
        one.run_shell_command(&format!("understudy swap {module}"));
        application.expect_items([two, one], 2);
        application.wait_for(two, "", "administer");
        application.expect_report_of_needed_file([two, one]);
        for node in &pair.nodes {
            application.run(node, "check_bystander");
        }
    }
    one.wait_for_shell_command("understudy status --check");
    expect_no_false_warning(two, &canaries);

    run_common(two, "check_writer");
    for application in applications {
        application.store([two, one], &application.address, ITEMS[2]);
    }
    pair.nodes[1].cut_power();
    let survivor = &pair.nodes[0];
    for application in applications {
        application.expect_items([survivor, survivor], 3);
        application.run(survivor, "check_bystander");
    }
    run_common(survivor, "check_writer");
}

/// Each of the `canaries` is a command that makes a module write an unreplicated file. Once those
/// files are reported, every earlier write has been judged as well.
fn expect_no_false_warning(primary: &Machine, canaries: &[String]) {
    let common = read_script("catalogue.sh");
    let status = primary.wait_for_shell_command(&format!(
        "set -e\n{common}\n{}\nprint_status_with_canaries",
        canaries.join("\n")
    ));
    let status: Value = serde_json::from_str(&status).expect("the status is JSON");
    let conditions = status["conditions"].as_array().expect("a list");
    // `protect` acknowledges the conflict copy of the secondary's own files.
    let is_warning = |found: &&Value| found["level"] != "ok" && found["acknowledged"] != true;
    let warnings = Vec::from_iter(conditions.iter().filter(is_warning));
    assert_eq!(warnings.len(), canaries.len(), "{status:#}");
    for warning in warnings {
        let module = warning["module"].as_str().expect("a name");
        let expected = json!([format!("/srv/canary-{module}")]);
        assert_eq!(warning["paths"], expected, "{warning}");
    }
}

fn read_script(name: &str) -> String {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/systemd");
    fs::read_to_string(directory.join(name)).expect("read the script")
}

/// Calls a function of `catalogue.sh`.
fn run_common(node: &Machine, function: &str) {
    let common = read_script("catalogue.sh");
    node.run_shell_command(&format!("set -e\n{common}\n{function}"));
}

/// Returns the strings of a JSON array, which may be absent.
fn list_strings(array: &Value) -> Vec<&str> {
    let values = array.as_array().into_iter().flatten();
    values.filter_map(Value::as_str).collect()
}

/// Asserts that a question of `plan` offers each option in `answers`.
fn assert_offered(plan: &Value, answers: &str) {
    let questions = plan["questions"].as_array().expect("a list").iter();
    let offered = questions.flat_map(|question| question["answers"].as_array().expect("a list"));
    let offered = Vec::from_iter(offered);
    for words in Vec::from_iter(answers.split_whitespace()).chunks(2) {
        let answer = json!({ "option": words[0].trim_start_matches('-'), "value": words[1] });
        assert!(offered.contains(&&answer), "no {words:?} in {plan:#}");
    }
}

struct Application {
    name: &'static str,
    script: String,
    /// The virtual IP.
    address: String,
}

impl Application {
    /// Reads an entry. `host` is the last byte of its virtual IP.
    fn read(name: &'static str, host: u8) -> Application {
        Application {
            name,
            script: read_script(&format!("catalogue/{name}.sh")),
            address: format!("10.0.0.{host}"),
        }
    }

    fn build_command(&self, server: &str, command: &str) -> String {
        format!(
            "set -e; export DEBIAN_FRONTEND=noninteractive; server={server}
            is_durable() {{ :; }}; administer() {{ :; }}; check_bystander() {{ :; }}
            list() {{ :; }}; list_on_primary() {{ :; }}
            {}\n{command}",
            self.script
        )
    }

    fn run(&self, node: &Machine, command: &str) -> String {
        node.run_shell_command(&self.build_command(&self.address, command))
    }

    fn read_variable(&self, node: &Machine, name: &str) -> String {
        self.run(node, &format!("printf %s \"${name}\""))
    }

    /// Repeats `command` until it succeeds.
    fn wait_for(&self, node: &Machine, server: &str, command: &str) {
        node.wait_for_shell_command(&self.build_command(server, command));
    }

    fn store(&self, [primary, client]: [&Machine; 2], server: &str, item: &str) {
        self.wait_for(client, server, &format!("store {item}"));
        self.wait_for(primary, server, &format!("is_durable {item}"));
    }

    /// Returns the items that a client finds.
    fn list(&self, [primary, client]: [&Machine; 2]) -> Vec<&'static str> {
        let read = |node: &Machine, command| {
            let output = node.try_run_shell_command(&self.build_command(&self.address, command));
            String::from_utf8_lossy(&output.expect("the node is on").stdout).into_owned()
        };
        let text = read(client, "list") + &read(primary, "list_on_primary");
        ITEMS
            .into_iter()
            .filter(|item| text.contains(item))
            .collect()
    }

    /// Waits until a client finds exactly the first `count` items.
    fn expect_items(&self, nodes: [&Machine; 2], count: usize) {
        let has_items = || (self.list(nodes) == ITEMS[..count]).then_some(());
        assert!(
            poll_until_some(REACTION_TIMEOUT, has_items).is_some(),
            "{} has {:?} on {}:\n{}",
            self.name,
            self.list(nodes),
            nodes[0].name,
            nodes[0].run_shell_command("understudy status || :")
        );
    }

    /// Follows the advice of the first plan once, and returns the task of that plan. `--yes` fails
    /// if a question remains.
    fn protect(&self, [one, two]: &[Machine; 2]) -> Value {
        let command = "understudy protect $arguments --address $server";
        let output = self.run(one, &format!("{command} --dry-run --json || [ $? = 3 ]"));
        let line = output.lines().next().expect("a plan");
        let mut plan: Value = serde_json::from_str(line).expect("the plan is JSON");
        assert_eq!(plan["event"], "plan", "{output}");
        assert_offered(&plan, &self.read_variable(one, "answers"));
        let commands = list_strings(&plan["problems"][0]["commands"]);
        let has_other_ids = self.read_variable(one, "has_other_ids") == "true";
        assert_eq!(!commands.is_empty(), has_other_ids, "{plan}");
        if has_other_ids {
            self.run(two, "systemctl stop ${arguments%% *} slapd");
            two.run_shell_command(&format!("set -e\n{}", commands.join("\n")));
        }
        let misplaced = self.read_variable(one, "misplaced_data");
        if !misplaced.is_empty() {
            assert_offered(&plan, &format!("--local {misplaced}"));
            for node in [two, one] {
                self.run(node, "move_data");
            }
        }
        eprintln!("{}", self.run(one, &format!("{command} $answers --yes")));
        plan["task"].take()
    }

    /// Hides the entry's `needed_file` on the secondary until the primary reports it.
    fn expect_report_of_needed_file(&self, [primary, secondary]: [&Machine; 2]) {
        let file = self.read_variable(primary, "needed_file");
        if file.is_empty() {
            return;
        }
        secondary.run_shell_command(&format!("mv {file} /etc/hidden"));
        primary.wait_for_shell_command(&format!(
            "understudy status | grep -F {file} && ! understudy status --check"
        ));
        secondary.run_shell_command(&format!("mv /etc/hidden {file}"));
    }
}
