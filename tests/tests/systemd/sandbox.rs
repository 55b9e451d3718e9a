//! Tests the sandboxes of the packaged units by their effect, because one setting of systemd can
//! silently cancel another.
//!
//! `sandbox.pl` runs in a copy of each unit, in place of the unit's program. The control is a unit
//! without a sandbox, in which every attempt must succeed.

use crate::{Machine, Pair};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// The sandbox of a packaged unit.
struct Sandbox {
    unit: &'static str,
    /// Each setting, with the attempts that must fail. Several settings may prevent an attempt.
    prevents: &'static [(&'static str, &'static [&'static str])],
    /// The settings that open the sandbox, each with an attempt that must succeed.
    allows: &'static [(&'static str, &'static str)],
}

const WITNESS: Sandbox = Sandbox {
    unit: "understudy-witness",
    prevents: &[
        // Privileges.
        (
            "CapabilityBoundingSet",
            &["gain_capability", "bind_privileged_port"],
        ),
        ("DynamicUser", &["be_root"]),
        ("NoNewPrivileges", &["gain_privileges"]),
        ("RestrictSUIDSGID", &["create_setuid_file"]),
        // Files.
        ("BindReadOnlyPaths", &["write_key", "read_local"]),
        (
            "InaccessiblePaths",
            &[
                "read_shared_memory",
                "see_terminals",
                "see_sysfs",
                "write_root_source",
            ],
        ),
        ("PrivateDevices", &["see_device"]),
        ("PrivateTmp", &["read_temporary"]),
        ("ProtectHome", &["read_home"]),
        ("ProtectSystem", &["write_root", "write_system"]),
        (
            "RootDirectory",
            &["read_shadow", "read_cluster_key", "read_data", "read_run"],
        ),
        ("UMask", &["create_public_file"]),
        // Other processes.
        ("PrivateIPC", &["see_message_queue"]),
        ("ProtectControlGroups", &["write_control_group"]),
        ("ProtectProc", &["see_process", "read_through_init"]),
        // The kernel's state.
        ("ProcSubset", &["see_kernel_state"]),
        ("ProtectClock", &["adjtimex"]),
        ("ProtectHostname", &["sethostname"]),
        ("ProtectKernelLogs", &["syslog"]),
        ("ProtectKernelModules", &["finit_module"]),
        ("ProtectKernelTunables", &["write_tunable"]),
        // System calls.
        ("LockPersonality", &["change_personality"]),
        ("MemoryDenyWriteExecute", &["map_writable_code"]),
        (
            "RestrictAddressFamilies",
            &["open_unix_socket", "open_netlink_socket"],
        ),
        ("RestrictNamespaces", &["create_namespace"]),
        ("RestrictRealtime", &["use_realtime"]),
        ("SystemCallArchitectures", &["call_other_abi"]),
        (
            "SystemCallFilter",
            &[
                "ptrace",
                "change_owner",
                "set_priority",
                "name_to_handle_at",
                "open_by_handle_at",
            ],
        ),
    ],
    allows: &[
        ("AmbientCapabilities", "read_key"),
        ("RestrictAddressFamilies", "bind_port"),
    ],
};

const PORTS: Sandbox = Sandbox {
    unit: "understudy-ports",
    prevents: &[
        ("CapabilityBoundingSet", &["gain_capability"]),
        (
            "DynamicUser",
            &[
                "be_root",
                "gain_privileges",
                "read_key",
                "read_shadow",
                "read_temporary",
                "write_system",
            ],
        ),
        (
            "RestrictAddressFamilies",
            &["bind_port", "open_netlink_socket"],
        ),
        ("SystemCallFilter", &["ptrace", "finit_module"]),
    ],
    allows: &[("RestrictAddressFamilies", "open_unix_socket")],
};

/// The settings of a service that no attempt tests. [`run_scenario`] tests those that matter for
/// the sandbox.
const OTHER_SETTINGS: &[&str] = &[
    "Environment",
    "ExecStart",
    "LimitNOFILE",
    "Restart",
    "RestartSec",
    "RuntimeDirectory",
    "StateDirectory",
    "StateDirectoryMode",
    "SystemCallErrorNumber",
    "Type",
];

/// Creates what the attempts look for. Only root may read the files named `canary`.
const PLANT_CANARIES: &str = "set -e
    for directory in /etc/understudy /var/lib /usr/local/etc /root /run /dev/shm /tmp /var/tmp \
            /home /srv /opt /boot /var/log; do
        install -m 600 /dev/null $directory/canary
    done
    install -m 600 /dev/null /etc/understudy/witness/.canary
    install -m 644 /dev/null /tmp/public
    install -m 666 /dev/null /etc/understudy/witness/.writable
    install -m 666 /dev/null /var/lib/writable
    install -d -m 777 /run/understudy-witness
    perl -e 'defined msgget(1234, 01666) or die $!'";

/// Replaces the program of a unit. `sandbox.pl` needs nothing but the interpreter.
const RUN_ATTEMPTS: &str = "[Service]
Type=oneshot
Restart=no
ExecStart=
ExecStart=/usr/bin/perl
BindReadOnlyPaths=/usr/bin/perl
StandardInput=file:/sandbox.pl
StandardOutput=truncate:/run/outcomes";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |line| line.starts_with("apt "));
    let machine = &pair.nodes[0];
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/sandbox.pl");
    machine.copy_to_root(Path::new(script), "sandbox.pl");
    machine.run_shell_command(PLANT_CANARIES);

    let control = run_attempts(machine, "");
    assert!(
        control.values().all(|outcome| outcome == "allowed"),
        "{control:#?}"
    );

    let outcomes = assert_confined(machine, &WITNESS);
    // A refused system call must not terminate the witness.
    assert_eq!(outcomes["ptrace"], "denied");
    assert_confined(machine, &PORTS);

    assert_witness_works_without_the_host_files(machine);
}

/// Returns the outcome of each attempt in a unit with the text `unit`.
fn run_attempts(machine: &Machine, unit: &str) -> BTreeMap<String, String> {
    let outcomes = machine.run_shell_command(&format!(
        "cat > /run/systemd/system/attempts.service << 'END'\n{unit}\n{RUN_ATTEMPTS}\nEND\n\
         systemctl daemon-reload && systemctl start attempts && cat /run/outcomes || \
         ! journalctl -u attempts"
    ));
    let parse = |line: &str| {
        let (name, outcome) = line.split_once(' ').expect("a name and an outcome");
        (name.to_owned(), outcome.to_owned())
    };
    outcomes.lines().map(parse).collect()
}

/// Asserts the effect of each setting of the unit, and returns the outcomes of all attempts.
fn assert_confined(machine: &Machine, sandbox: &Sandbox) -> BTreeMap<String, String> {
    let name = sandbox.unit;
    let unit = machine.run_shell_command(&format!("systemctl cat {name}.service"));
    let outcomes = run_attempts(machine, &unit);

    let mut faults = Vec::new();
    for (setting, attempts) in sandbox.prevents {
        for attempt in *attempts {
            if !["denied", "killed"].contains(&outcomes[*attempt].as_str()) {
                faults.push(format!("{setting} does not prevent {attempt}"));
            }
        }
    }
    for (setting, attempt) in sandbox.allows {
        if outcomes[*attempt] != "allowed" {
            faults.push(format!("{setting} does not allow {attempt}"));
        }
    }
    for setting in list_service_settings(&unit) {
        let is_covered = OTHER_SETTINGS.contains(&setting)
            || sandbox.prevents.iter().any(|(key, _)| *key == setting)
            || sandbox.allows.iter().any(|(key, _)| *key == setting);
        if !is_covered {
            faults.push(format!("no attempt tests {setting}"));
        }
    }
    assert!(faults.is_empty(), "{name}: {faults:#?}");
    outcomes
}

fn list_service_settings(unit: &str) -> impl Iterator<Item = &str> {
    unit.lines()
        .skip_while(|line| *line != "[Service]")
        .skip(1)
        .take_while(|line| !line.starts_with('['))
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| Some(line.split_once('=')?.0))
}

/// Searches the whole file system of the real witness, which may read every file in it.
fn assert_witness_works_without_the_host_files(machine: &Machine) {
    machine.run_shell_command("systemctl start understudy-witness");
    machine.wait_for_shell_command("journalctl -u understudy-witness -o cat | grep -x ready");

    let found = machine.run_shell_command(
        "cd /proc/$(systemctl show --value -p MainPID understudy-witness)/root && \
         find . -path ./proc -prune -o -name '*canary' -print",
    );
    assert_eq!(found, "./etc/understudy/witness/.canary\n");

    // A key file that appears later is read without a restart.
    machine.run_shell_command("install -m 600 /etc/hostname /etc/understudy/witness/late.key");
    machine.wait_for_shell_command(
        "journalctl -u understudy-witness -o cat | grep late.key | grep -vi 'permission denied'",
    );

    let records = "/var/lib/understudy-witness/witness";
    machine.run_shell_command(&format!("ls {records} && ! runuser -u nobody ls {records}"));
}
