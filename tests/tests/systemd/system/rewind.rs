//! Undoes an upgrade that has broken a system.

use super::super::{Pair, SLOW, run_with_image};
use super::{IMAGE, PROTECT, run_inside};

/// Installs a package whose script makes the system unable to boot, and then ends it.
const BREAK: &str = r#"mkdir -p /tmp/bad/DEBIAN; cd /tmp/bad
printf 'Package: bad\nVersion: 1\nArchitecture: all\nMaintainer: none\n' > DEBIAN/control
echo 'Description: bad' >> DEBIAN/control
printf '#!/bin/sh\nrm /lib/systemd/systemd /srv/minutes\n' > DEBIAN/postinst
chmod 755 DEBIAN/postinst
dpkg-deb --build . /tmp/bad.deb; apt-get install -yq /tmp/bad.deb < /dev/null; sync"#;

#[test]
fn one_command_undoes_an_upgrade_that_has_caused_a_failover() {
    if !SLOW.should_run() {
        return;
    }
    run_with_image("system-rewind", IMAGE, |lab, image| {
        let pair = Pair::set_up_without_module(lab, image);
        let [one, two] = &pair.nodes;
        one.run_shell_command(&format!("{PROTECT} --no-test --set size=1500MiB"));
        one.run_shell_command(
            "set -e; file=/etc/understudy/modules/box/module.toml
             sed -i 's/^max_restarts = .*/max_restarts = 0/' $file
             understudy config apply --yes
             understudy swap box --to node1",
        );
        pair.wait_in_sync(0);
        run_inside(one, "echo important > /srv/minutes");

        run_inside(one, BREAK);
        one.run_shell_command("understudy exec box poweroff || :");
        two.wait_for_shell_command(
            "understudy log box --node node2 | grep -F starting_application",
        );

        let time =
            one.run_shell_command("understudy rewind box | grep 'before packages' | cut -d' ' -f1");
        one.run_shell_command(&format!("understudy rewind box --to {} --yes", time.trim()));
        pair.wait_in_sync(1);
        let minutes = run_inside(
            two,
            "if dpkg -s bad 2> /dev/null; then exit 1; fi; cat /srv/minutes",
        );
        assert_eq!(minutes, "important\n");
    });
}
