//! Tests `tests/apt/install`, which `tests/setup` uses, on a disposable machine that runs systemd.
//! The packages are Debian's own, from a repository inside the machine.

use super::Machine;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// Installs `memcached` in the usual way, and publishes an upgrade of it and two test packages.
///
/// The package `wanted` pulls in the upgrade and two new packages with services, and sends SIGINT
/// to the installer. The package `crash` kills dpkg, apt and the installer once, before `anacron`
/// is configured.
const PREPARE: &str = r#"set -e
mkdir /repo; cd /repo; cp /var/cache/test-packages/*.deb .
echo 'deb [trusted=yes] file:/repo ./' > /etc/apt/sources.list
index() {
    for deb in *.deb; do
        dpkg-deb -f $deb
        printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' \
            $deb $(stat -c %s $deb) $(sha256sum $deb | cut -c -64)
    done > Packages
}
repack() {
    dpkg-deb -R $1_*.deb /tmp/$1; rm $1_*.deb
    sed -i "$2" /tmp/$1/DEBIAN/control; dpkg-deb -Znone -b /tmp/$1 .
}
create() {
    mkdir -p /tmp/$1/DEBIAN
    printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: none
Depends: %s\nDescription: test\n' \
        $1 "$2" > /tmp/$1/DEBIAN/control
    printf '#!/bin/sh\n%s\n' "$3" > /tmp/$1/DEBIAN/postinst; chmod 755 /tmp/$1/DEBIAN/postinst
    dpkg-deb -Znone -b /tmp/$1 .
}
index; apt-get update
DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends memcached
repack memcached 's/^Version: .*/Version: 9:1/'
repack anacron 's/^Depends: /Depends: crash, /'
create wanted 'memcached (>= 9:1), nginx-light, rpcbind' 'kill -INT -$(cat /run/installer)'
create crash dpkg \
    '[ -e /crashed ] || { touch /crashed; kill -KILL -$(cat /run/installer) $PPID 0; }'
index
printf '#!/bin/sh\nexit 0\n' > /usr/sbin/policy-rc.d; chmod 755 /usr/sbin/policy-rc.d"#;

/// Prints what the installer must not change: enabled units and SysV scripts, the processes of the
/// existing services, and `policy-rc.d`.
const SNAPSHOT: &str = "find /etc/systemd -type l | sort; find /etc/rc?.d -name 'S*' | sort
systemctl show -p MainPID -p InvocationID memcached postgresql@15-main
stat -c '%i %z' /usr/sbin/policy-rc.d";

const NEW_UNITS: [&str; 5] = [
    "nginx.service",
    "rpcbind.service",
    "rpcbind.socket",
    "anacron.service",
    "anacron.timer",
];

pub fn check_test_dependency_installation(lab: &Arc<Lab>, image: &Path) {
    let mut machine = Machine {
        name: "node1",
        image: image.to_owned(),
        host: lab.start_host("node1"),
        container: None,
    };
    machine.power_on();
    machine.wait_until_booted();
    let installer = concat!(env!("CARGO_MANIFEST_DIR"), "/apt");
    let target = machine.host.dir.join("root/opt").display().to_string();
    machine.host.run(["cp", "-a", installer, &target]);
    machine.run_shell_command(PREPARE);
    // Negative control: without the installer, apt enables and starts a service.
    machine.run_shell_command("systemctl is-enabled memcached && systemctl is-active memcached");
    let before = machine.run_shell_command(SNAPSHOT);

    // Runs the installer and returns its output. The installer leads a process group, as it would
    // in a terminal.
    let install = |packages: &str| {
        machine.run_shell_command(&format!(
            "setsid -w sh -c 'echo $$ > /run/installer; exec /opt/apt/install {packages}' 2>&1
             echo status $?"
        ))
    };

    let output = install("wanted");
    assert!(output.ends_with("status 130\n"), "{output}");
    let (new, upgraded) = output.split_once("will upgrade").expect(&output);
    assert!(new.contains("nginx-common"), "{output}");
    assert!(upgraded.contains("memcached"), "{output}");
    assert_eq!(
        machine.run_shell_command("dpkg --audit"),
        "",
        "SIGINT interrupted dpkg"
    );
    assert_eq!(
        machine.run_shell_command("dpkg-query -Wf '${Version}' memcached"),
        "9:1"
    );
    assert_eq!(machine.run_shell_command(SNAPSHOT), before);

    let output = install("anacron");
    assert!(
        machine
            .run_shell_command("dpkg --audit")
            .contains("anacron"),
        "{output}"
    );
    assert_eq!(machine.run_shell_command(SNAPSHOT), before);
    let output = install("");
    assert!(output.ends_with("status 0\n"), "{output}");
    assert_eq!(machine.run_shell_command("dpkg --audit"), "");
    assert_eq!(machine.run_shell_command(SNAPSHOT), before);

    // Both services exist by now: one is enabled and running, the other disabled.
    let output = install("--reinstall memcached rpcbind");
    assert!(output.ends_with("status 0\n"), "{output}");
    assert_eq!(machine.run_shell_command(SNAPSHOT), before);

    let assert_new_units_are_off = || {
        for unit in NEW_UNITS {
            let state = machine.run_shell_command(&format!(
                "systemctl is-enabled {unit}; systemctl is-active {unit}; :"
            ));
            assert_eq!(state, "disabled\ninactive\n", "{unit}");
        }
    };
    assert_new_units_are_off();

    // The new units also stay disabled after the administrator's own use of apt, and after a
    // reboot.
    machine.run_shell_command(
        "DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall nginx-common rpcbind \
         anacron",
    );
    machine.reboot();
    assert_new_units_are_off();
    machine.run_shell_command(
        "systemctl is-active memcached && systemctl is-active postgresql@15-main",
    );
}
