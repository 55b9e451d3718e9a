//! Protects Debian's applications with one command each, and reads their data with their own
//! clients after a switchover and after the loss of a host. All of them run on one pair of servers.
//!
//! Each file in `catalogue/` is a shell script that defines the following. `$server` is the address
//! of the application.
//!
//! | Name | Runs on | Purpose |
//! |---|---|---|
//! | `arguments` | | The arguments of `understudy protect`, without the address |
//! | `set_up` | both nodes | Configures and starts the application, as on a single server |
//! | `store ITEM` | the secondary | Stores the item |
//! | `list` | the secondary | Prints all items; alternatively `list_on_primary` |
//! | `is_durable ITEM` | the primary | Optional: succeeds once a lazy writer has saved the item |
//! | `administer` | the primary | Optional: runs an administration tool |

use super::{Machine, Pair, REACTION_TIMEOUT};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

const ITEMS: [&str; 3] = ["first", "second", "third"];

struct Application {
    name: String,
    script: String,
    /// The virtual IP.
    address: String,
}

fn read_catalogue() -> Vec<Application> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/catalogue");
    let entries = fs::read_dir(directory).expect("list the catalogue");
    let mut paths = Vec::from_iter(entries.flatten().map(|entry| entry.path()));
    paths.sort();
    let read = |(index, path): (usize, &std::path::PathBuf)| Application {
        name: path.file_stem().unwrap_or_default().display().to_string(),
        script: fs::read_to_string(path).expect("read the script"),
        address: format!("10.0.0.{}", 100 + index),
    };
    paths.iter().enumerate().map(read).collect()
}

impl Application {
    fn build_command(&self, server: &str, command: &str) -> String {
        format!(
            "set -e; export DEBIAN_FRONTEND=noninteractive; server={server}
            is_durable() {{ :; }}; administer() {{ :; }}; list() {{ :; }}; \
                list_on_primary() {{ :; }}
            {}\n{command}",
            self.script
        )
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

    /// Protects the application, and returns the name of its module. If the IDs of its accounts
    /// differ, the commands of the refusal are run first.
    fn protect(&self, [one, two]: &[Machine; 2]) -> String {
        let command = "understudy protect $arguments --address $server";
        let plan = one.try_run_shell_command(
            &self.build_command(&self.address, &format!("{command} --dry-run --json")),
        );
        let plan = plan.expect("the node is on");
        let first_line = plan
            .stdout
            .split(|byte| *byte == b'\n')
            .next()
            .unwrap_or_default();
        let plan: Value = serde_json::from_slice(first_line).unwrap_or_else(|_| panic!("{plan:?}"));
        let commands = plan["problems"][0]["commands"].as_array();
        let commands = Vec::from_iter(commands.into_iter().flatten().filter_map(Value::as_str));
        let has_other_ids = ["mosquitto", "openldap"].contains(&&*self.name);
        assert_eq!(!commands.is_empty(), has_other_ids, "{plan}");
        if !commands.is_empty() {
            two.run_shell_command(&self.build_command("", "systemctl stop ${arguments%% *} slapd"));
            two.run_shell_command(&format!("set -e\n{}", commands.join("\n")));
        }
        let command = self.build_command(&self.address, &format!("{command} --yes"));
        eprintln!("{}", one.run_shell_command(&command));
        plan["task"]["module"]
            .as_str()
            .expect("the name of the module")
            .to_owned()
    }
}

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    let catalogue = read_catalogue();
    let [one, two] = &pair.nodes;
    for node in &pair.nodes {
        node.run_shell_command("echo \"127.0.1.1 $(uname -n)\" >> /etc/hosts");
    }
    for application in &catalogue {
        for node in &pair.nodes {
            node.run_shell_command(&application.build_command("", "set_up"));
        }
        application.store([one, two], "10.0.0.1", ITEMS[0]);
        let module = application.protect(&pair.nodes);
        application.store([one, two], &application.address, ITEMS[1]);
        one.run_shell_command(&format!("understudy swap {module}"));
        application.expect_items([two, one], 2);
        application.wait_for(two, "", "administer");
    }
    one.wait_for_shell_command("understudy status --check");
    for application in &catalogue {
        application.store([two, one], &application.address, ITEMS[2]);
    }
    pair.nodes[1].cut_power();
    for application in &catalogue {
        application.expect_items([&pair.nodes[0], &pair.nodes[0]], 3);
    }
}
