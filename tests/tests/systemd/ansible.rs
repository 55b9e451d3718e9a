//! Runs the playbooks of "Setting up with Ansible" in `docs/examples.md` over SSH.

use super::{Machine, PACKAGE, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

const COMMAND: &str = "ansible-playbook -i inventory.yml playbook.yml";
const PATCH_COMMAND: &str = "ansible-playbook -i inventory.yml patch.yml";

/// Installs the package `fix`, and offers its version 2 in the only repository. The upgrade fails
/// while `/broken` exists, or if a node's database is running.
const OFFER_UPGRADE: &str = r"set -e; mkdir -p /srv/apt/fix/DEBIAN; cd /srv/apt
    build() {
        printf '%s\n' 'Package: fix' Version:\ $1 'Architecture: all' 'Description: fix' \
            'Maintainer: Tests <nobody@example.org>' > fix/DEBIAN/control
        dpkg-deb --build fix
    }
    build 1; dpkg -i fix.deb
    printf '#!/bin/sh\n[ ! -e /broken ] && ! pgrep -x postgres\n' > fix/DEBIAN/preinst
    chmod 755 fix/DEBIAN/preinst; build 2
    { cat fix/DEBIAN/control; echo Filename: ./fix.deb; stat -c 'Size: %s' fix.deb
      echo SHA256: $(sha256sum < fix.deb | cut -c -64); } > Packages
    echo 'deb [trusted=yes] file:/srv/apt ./' > /etc/apt/sources.list";

/// Makes every start fail, in a way that the status cannot predict.
const BREAK_DATABASE: &str = r"set -e; cd /etc/systemd/system; mkdir -p postgresql@15-main.service.d
    printf '[Service]\nExecStartPre=/bin/false\n' > postgresql@15-main.service.d/broken.conf
    systemctl daemon-reload";

/// The witness is also the control node.
pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    assert!(include_str!("../../../docs/examples.md").contains(COMMAND));
    let mut pair = Pair::set_up(lab, image, |_| false);
    let control = pair.boot_machine(lab, 2);
    let [one, two] = &pair.nodes;
    authorize_ssh(&control, [one, two, &control]);
    copy_examples(&control);
    control.copy_to_root(&PACKAGE, "understudy.deb");
    one.run_shell_command("runuser -u postgres -- psql -c 'CREATE TABLE answer AS SELECT 42'");

    assert_eq!(run_playbook(&control), [true; 3]);
    assert_eq!(run_playbook(&control), [false; 3]);
    one.run_shell_command("understudy swap pg");
    assert_eq!(run_playbook(&control), [false; 3]);
    pair.wait_in_sync(1);
    for node in &pair.nodes {
        node.run_shell_command("grep -F 10.0.0.3 /etc/understudy/cluster.toml");
    }
    control.run_shell_command("systemctl is-enabled understudy-witness");

    pair.nodes[1].cut_power();
    pair.nodes[0].run_shell_command("understudy wait pg --state ALONE");
    let query = "psql -XAt -h 10.0.0.100 -U postgres -c 'TABLE answer'";
    assert_eq!(control.run_shell_command(query), "42\n");
}

pub fn patch_under_load(lab: &Arc<Lab>, image: &Path) {
    assert!(include_str!("../../../docs/examples.md").contains(PATCH_COMMAND));
    let pair = Pair::set_up(lab, image, |_| true);
    let (witness, control) = (pair.add_witness(lab), pair.boot_machine(lab, 3));
    let [one, two] = &pair.nodes;
    let servers = [one, two, &witness];
    authorize_ssh(&control, servers);
    copy_examples(&control);
    witness.run_shell_command("systemctl stop postgresql@15-main");
    for server in servers {
        server.run_shell_command(OFFER_UPGRADE);
    }
    let inits = servers.map(Machine::init_pid);
    let assert_patched = |is_patched: bool| {
        for (server, init) in servers.into_iter().zip(inits) {
            let version = server.run_shell_command("dpkg-query -Wf '${Version}' fix");
            assert_eq!(version == "2", is_patched, "{}", server.name);
            assert_eq!(server.init_pid() != init, is_patched, "{}", server.name);
        }
    };
    let client = pair.start_client();
    for node in &pair.nodes {
        node.wait_for_shell_command("understudy status --check");
    }

    // A failed upgrade ends the run, and the resulting warning prevents the next one.
    one.run_shell_command("touch /broken");
    for task in ["Upgrade the packages", "Require the status OK"] {
        let output = control.run_shell_command(&format!("! {PATCH_COMMAND} 2>&1"));
        let (_, last_task) = output.rsplit_once("TASK [").expect(&output);
        assert!(last_task.starts_with(task), "{output}");
        assert_patched(false);
        client.wait_for_more_acks();
    }

    one.run_shell_command("rm /broken");
    let options = "--skip-tags precheck --limit node1,node2,node3";
    let output = control.run_shell_command(&format!("{PATCH_COMMAND} {options} 2>&1"));
    eprintln!("{output}");
    assert_patched(true);
    pair.wait_in_sync(0);
    client.wait_for_more_acks();
    assert_eq!(client.stats().disconnects, 2, "one for each switchover");

    // Regression test: if the application did not start on the other node, it stayed down.
    two.run_shell_command(BREAK_DATABASE);
    let (init, options) = (one.init_pid(), "--limit node1 -e move_timeout=10s");
    let output = control.run_shell_command(&format!("! {PATCH_COMMAND} {options} 2>&1"));
    assert!(output.contains("this node was not patched"), "{output}");
    assert_eq!(one.init_pid(), init);
    client.wait_for_more_acks();
    one.assert_has_numbers(&client.stop());
    pair.nodes.iter().for_each(Machine::assert_clean_logs);
}

fn copy_examples(control: &Machine) {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/ansible");
    for name in ["inventory.yml", "playbook.yml", "patch.yml"] {
        control.copy_to_root(&examples.join(name), name);
    }
}

fn authorize_ssh(control: &Machine, servers: [&Machine; 3]) {
    let key = control.run_shell_command(
        "mkdir -p ~/.ssh && cd ~/.ssh && echo 'StrictHostKeyChecking accept-new' > config &&
        ssh-keygen -q -t ed25519 -N '' -f id_ed25519 && cat id_ed25519.pub",
    );
    for server in servers {
        server.run_shell_command(&format!(
            "mkdir -p ~/.ssh && echo '{key}' > ~/.ssh/authorized_keys &&
            systemctl enable --now ssh"
        ));
    }
}

/// Returns for each server whether Ansible has changed it.
fn run_playbook(control: &Machine) -> Vec<bool> {
    let output = control.run_shell_command(&format!("{COMMAND} 2>&1"));
    eprintln!("{output}");
    let (_, recap) = output.split_once("PLAY RECAP").expect("a recap");
    recap
        .split_whitespace()
        .filter_map(|word| Some(word.strip_prefix("changed=")? != "0"))
        .collect()
}
