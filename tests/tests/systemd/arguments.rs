//! The arguments and the environment that reach an application through `systemd-run`.

use super::Pair;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// Starts `record` in a scope and, through a template, in a transient service.
const START_MODULES: &str = r#"set -e
cat > /usr/local/bin/record <<'END'
#!/bin/sh
echo "$2 $USER $HOME" > /run/$1.arguments
exec sleep infinity
END
chmod 755 /usr/local/bin/record
mkdir -p /etc/understudy/modules/scope
cat > /etc/understudy/modules/scope/module.toml <<'END'
schema = 1
kind = "service"
nodes = ["node1"]
[application]
run = ["/usr/local/bin/record", "scope", "${NAME} $$ %h"]
END
understudy module create unit --from service --set node=node1 \
    --set command="/usr/local/bin/record unit '\${NAME} \$\$ %h'"
understudy config apply --yes
understudy start scope
understudy start unit"#;

/// Regression test: systemd replaced the variables in the command of a template.
pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let node = &pair.nodes[0];
    node.run_shell_command(START_MODULES);

    for module in ["scope", "unit"] {
        let line = node.wait_for_shell_command(&format!("grep . /run/{module}.arguments"));
        assert_eq!(line.trim(), "${NAME} $$ %h root /root", "{module}");
    }

    // Regression test: after a reload, as by needrestart, a restart altered the command.
    node.run_shell_command(
        "rm /run/unit.arguments; systemctl daemon-reload
        systemctl restart understudy-app-unit-application",
    );
    let line = node.wait_for_shell_command("grep . /run/unit.arguments");
    assert_eq!(line.trim(), "${NAME} $$ %h root /root");

    // Regression test: the scripts failed while systemd executed itself again.
    let log = node.run_shell_command(
        "(for _ in 1 2 3 4 5; do systemctl daemon-reexec; done) > /dev/null 2>&1 &
        understudy restart unit && wait && understudy log unit",
    );
    assert!(!log.contains("cannot ask systemd"), "{log}");
}
