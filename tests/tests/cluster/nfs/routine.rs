//! Performs routine actions from the manuals of nfs-utils on the primary, and on a single server as
//! the control. After a restart, a switchover and a failover, a client must see what it sees on the
//! restarted control, unless the status has named the difference beforehand.
//!
//! The guest has no systemd, so the commands of `nfs-server.service` stand in for that unit.

use super::{SHARE, boot, connect, wait_until, wait_until_in_sync_with_primary};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tests::cluster::{MODULE, Node, Site};
use tests::hosts::Host;
use tests::lab::Lab;

/// The host part of the control's address.
const CONTROL: u8 = 24;

const START_CONTROL: &str = r#"
    chown nobody .; echo "$PWD *(rw,sync,no_subtree_check,fsid=1)" > /etc/exports
    mkdir /run/rpc_pipefs; mount -t rpc_pipefs none /run/rpc_pipefs
    mount -t nfsd none /proc/fs/nfsd
    for helper in nfsdcld 'rpc.mountd -N 3'; do $helper > /dev/null 2>&1; done
    exportfs -r; rpc.nfsd -N 3 -G 10 -L 10"#;

const RESTART_UNIT: &str = "rpc.nfsd 0; exportfs -au; exportfs -f; exportfs -r; rpc.nfsd -N 3";

struct Action {
    name: &'static str,
    /// Runs on the server, in the share.
    perform: &'static str,
    /// Runs on the client, in the mounted share, and prints the effect.
    observe: &'static str,
    outcome: Outcome,
}

enum Outcome {
    /// The client sees the same without further steps.
    Same,
    /// The status contains this text, and the administrator repeats the action on the secondary.
    Repeated { warning: &'static str },
    /// The status contains this text, and the administrator reverts the action.
    Reverted {
        warning: &'static str,
        revert: &'static str,
    },
}

const ACTIONS: &[Action] = &[
    Action {
        name: "create a directory for a group",
        perform: "install -d -m 2775 -g users team; echo plan > team/plan",
        observe: "stat -c '%a %G' team team/plan",
        outcome: Outcome::Same,
    },
    Action {
        name: "flush the kernel's export table",
        perform: "exportfs -f",
        observe: "ls team",
        outcome: Outcome::Same,
    },
    Action {
        name: "add threads",
        perform: "rpc.nfsd 24",
        observe: "ls team",
        outcome: Outcome::Same,
    },
    Action {
        name: "withdraw all exports, and export them again",
        perform: "exportfs -au; exportfs -a",
        observe: "ls team",
        outcome: Outcome::Same,
    },
    Action {
        name: "restart the server",
        perform: RESTART_UNIT,
        observe: "cat team/plan",
        outcome: Outcome::Same,
    },
    Action {
        name: "reload /etc/exports",
        perform: "exportfs -ra",
        observe: "ls team",
        outcome: Outcome::Same,
    },
    Action {
        name: "export another directory",
        perform: "mkdir /srv/other; echo '/srv/other *(ro,no_subtree_check,fsid=2)' >> /etc/exports
            exportfs -ra",
        observe: "can_mount /srv/other",
        outcome: Outcome::Reverted {
            warning: "/srv/other *",
            revert: "sed -i /other/d /etc/exports; exportfs -ra",
        },
    },
    Action {
        name: "trust the root user of one client",
        perform: r#"echo "$PWD $CLIENT(rw,no_subtree_check,no_root_squash,fsid=1)" >> /etc/exports
            exportfs -ra"#,
        observe: "mkdir new; stat -c %U new; rmdir new",
        outcome: Outcome::Reverted {
            warning: ".21",
            revert: "sed -i /no_root_squash/d /etc/exports; exportfs -ra",
        },
    },
    Action {
        name: "export a directory temporarily",
        perform: "mkdir /srv/loan; exportfs -o ro,fsid=3 '*:/srv/loan'",
        observe: "can_mount /srv/loan",
        outcome: Outcome::Same,
    },
    Action {
        name: "disable NFS 4.0 in nfs.conf",
        perform: "nfsconf --set nfsd vers4.0 n",
        observe: "can_mount /srv/share -o vers=4.0",
        outcome: Outcome::Repeated {
            warning: "/etc/nfs.conf",
        },
    },
];

/// Runs the table. Node 0 must be the primary and in sync, and `client` must have the address 21.
pub fn administer(lab: &Arc<Lab>, site: &mut Site, client: &Host) {
    let control = lab.start_host("control");
    boot(&control);
    connect(lab, site, &control, CONTROL);

    let client_address = site.host_address(21);
    let run = |server: &Host, commands: &str| {
        let script = format!("set -e; CLIENT={client_address}; cd {SHARE}\n{commands}");
        server.run(["sh", "-c", &script]);
    };
    run(&control, START_CONTROL);

    // No action may take the share away from its clients, even until a check repairs that.
    let [primary, secondary] = &site.nodes;
    for action in ACTIONS {
        run(&control, action.perform);
        run(&primary.host, action.perform);
        let listing = observe(client, site.virtual_address(), "ls team");
        assert_eq!(listing, "plan\n", "after the action: {}", action.name);
    }

    // This repeats the audit.
    primary.run_cli(["swap", MODULE, "--dry-run"]);
    for action in ACTIONS {
        if let Outcome::Reverted { warning, .. } = action.outcome {
            wait_for_warning(primary, warning);
        }
    }
    for action in ACTIONS {
        if let Outcome::Reverted { revert, .. } = action.outcome {
            run(&control, revert);
            run(&primary.host, revert);
        }
    }

    run(&control, RESTART_UNIT);
    let expected = observe_all(client, site.host_address(CONTROL));
    let compare = |site: &Site, event: &str| {
        let found = observe_all(client, site.virtual_address());
        assert_eq!(found, expected, "after {event}");
    };
    eprintln!("the control shows:\n{expected}");

    primary.run_cli(["restart", MODULE]);
    compare(site, "a restart");

    for action in ACTIONS {
        if let Outcome::Repeated { warning } = action.outcome {
            wait_for_warning(primary, warning);
            run(&secondary.host, action.perform);
        }
    }
    primary.run_cli(["swap", MODULE]);
    wait_until_in_sync_with_primary(site, 1);
    compare(site, "a switchover");

    site.power_off(1);
    wait_until("the other node serves", || {
        site.nodes[0].module_status()["readiness"] == "ready"
            && site.nodes[0].module_state() == "ALONE"
    });
    compare(site, "a failover");
}

fn wait_for_warning(primary: &Node, warning: &str) {
    wait_until(&format!("the status names {warning}"), || {
        let status = primary.run_cli(["status", "--json"]);
        status
            .split('"')
            .filter(|text| text.contains("reverts them") || text.contains("(other content)"))
            .any(|text| text.contains(warning))
    });
}

/// Returns the name and the effect of each action.
fn observe_all(client: &Host, server: Ipv4Addr) -> String {
    let commands = ACTIONS
        .iter()
        .map(|action| format!("echo \"{}:\"; {}\n", action.name, action.observe));
    observe(client, server, &String::from_iter(commands))
}

/// Mounts the share of `server` anew, so that nothing is cached, and runs `commands` in it.
fn observe(client: &Host, server: Ipv4Addr, commands: &str) -> String {
    let script = format!(
        r#"set -e
        can_mount() {{
            path=$1; shift
            mount -t nfs4 -o retry=0 "$@" {server}:$path /srv && umount /srv && echo yes || echo no
        }}
        mount -t nfs4 {server}:{SHARE} /mnt; cd /mnt
        # A mount without its server would block the end of a failed test.
        trap 'cd /; umount /mnt' EXIT
        {commands}"#
    );
    client.run(["sh", "-c", &script])
}
