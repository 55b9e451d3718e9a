//! Runs the playbook of `docs/ansible.md` over SSH. The witness is also the control node.

use super::{Machine, PACKAGE, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

const COMMAND: &str = "ansible-playbook -i inventory.yml playbook.yml";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    assert!(include_str!("../../../docs/ansible.md").contains(COMMAND));
    let mut pair = Pair::set_up(lab, image, |_| false);
    let control = pair.boot_machine(lab, 2);
    let [one, two] = &pair.nodes;
    authorize_ssh(&control, [one, two, &control]);
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/ansible");
    for name in ["inventory.yml", "playbook.yml"] {
        control.copy_to_root(&example.join(name), name);
    }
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

fn authorize_ssh(control: &Machine, servers: [&Machine; 3]) {
    let key = control.run_shell_command(
        "mkdir -p ~/.ssh && cd ~/.ssh && echo 'StrictHostKeyChecking accept-new' > config &&
        ssh-keygen -q -t ed25519 -N '' -f id_ed25519 && cat id_ed25519.pub",
    );
    for server in servers {
        server.run_shell_command(&format!(
            "mkdir -p ~/.ssh && echo '{key}' > ~/.ssh/authorized_keys && systemctl start ssh"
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
