//! Moves a server with one application, with no option but a name and an address. The application's
//! own client must find all its writes after a switchover, and after a power cut of the primary.
//!
//! Each application is a shell script in `applications/`, which begins with the comments
//! `# server: PACKAGES` and `# client: PACKAGES`, and defines these functions:
//!
//! - `set_up_server` runs on the server, after an optional `preconfigure` and the installation;
//! - `set_up_client` runs on the client, which is the witness;
//! - `write N` stores the item `N` at `$SERVER`, and `verify N` fails unless it is there.
//!
//! A comment `# tool: FILE` copies that file from `target/tools` into the server's root directory.
//! `# unflushed: REASON` marks an application that acknowledges a write before it flushes it.

use super::super::{Machine, Pair, SCENARIO_TIMEOUT, SLOW, run_with_timeout};
use super::{IMAGE, INSTALL_FETCHED, PROTECT, SCRIPTS, fetch_packages};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

struct Application {
    script: String,
}

impl Application {
    fn find_header(&self, name: &str) -> Option<&str> {
        let prefix = format!("# {name}: ");
        let mut lines = self.script.lines();
        lines.find_map(|line| line.strip_prefix(&prefix))
    }

    fn build_command(&self, server: &str, command: &str) -> String {
        let script = &self.script;
        format!("set -e; SERVER={server}; preconfigure() {{ :; }}\n{script}\n{command}")
    }

    fn set_up(&self, server: &Machine, client: &Machine) {
        if let Some(tool) = self.find_header("tool") {
            let source = server.image.with_file_name(tool);
            server.copy_to_root(&source, source.file_name().unwrap().to_str().unwrap());
        }
        fetch_packages(server, self.find_header("server").unwrap());
        let command = format!("preconfigure\n{INSTALL_FETCHED}\nset_up_server");
        server.run_shell_command(&self.build_command("10.0.0.1", &command));
        server.reboot();

        fetch_packages(client, self.find_header("client").unwrap());
        let command = format!("{INSTALL_FETCHED}\nset_up_client");
        client.run_shell_command(&self.build_command("10.0.0.1", &command));
    }

    /// Verifies the items before `item`, and then writes it. The application may still be starting.
    fn verify_and_write(&self, client: &Machine, server: &str, item: u32) {
        for earlier in 1..item {
            let command = self.build_command(server, &format!("verify {earlier}"));
            client.wait_for_shell_command(&command);
        }

        let verify = self.build_command(server, &format!("verify {item}"));
        let control = client.try_run_shell_command(&verify).unwrap();
        assert!(!control.status.success(), "item {item} exists already");

        client.wait_for_shell_command(&self.build_command(server, &format!("write {item}")));
        client.wait_for_shell_command(&verify);
    }
}

fn move_application(lab: &Arc<Lab>, image: &Path, application: &Application) {
    let mut pair = Pair::set_up_without_module(lab, image);
    let client = pair.add_witness(lab);
    application.set_up(&pair.nodes[0], &client);
    application.verify_and_write(&client, "10.0.0.1", 1);

    eprintln!("{}", pair.nodes[0].run_shell_command(PROTECT));
    application.verify_and_write(&client, "10.0.0.100", 2);

    pair.nodes[0].run_shell_command("understudy swap box");
    pair.wait_in_sync(1);
    application.verify_and_write(&client, "10.0.0.100", 3);
    pair.nodes[1].wait_for_shell_command("understudy status box | grep -F 'OK [in_sync]'");

    // As on a single server, a power cut loses what an application has not flushed.
    if application.find_header("unflushed").is_some() {
        pair.nodes[1].run_shell_command("understudy sync box");
    }
    pair.nodes[1].cut_power();
    application.verify_and_write(&client, "10.0.0.100", 4);
}

fn run(name: &str) {
    if !SLOW.should_run() {
        return;
    }
    let script = std::fs::read_to_string(format!("{SCRIPTS}/applications/{name}.sh")).unwrap();
    let application = Application { script };
    let scenario = move |lab: &Arc<Lab>, image: &Path| move_application(lab, image, &application);
    run_with_timeout(
        &format!("system-{name}"),
        IMAGE,
        2 * SCENARIO_TIMEOUT,
        scenario,
    );
}

macro_rules! define_tests {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            run(stringify!($name));
        }
    )*};
}

define_tests!(bacula cvs ejabberd exim fossil freeradius);
define_tests!(gitea gitolite inn kerberos redmine tryton);
