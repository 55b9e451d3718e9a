//! The environment of scripts, when the daemon has as little of one as systemd provides.

use crate::SCENARIO_TIMEOUT;
use crate::backup::run;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use tests::cluster::{Setup, Site};
use tests::lab::{run_scenario, understudy_binary};

/// Regression test: scripts had no `HOME`, without which restic finds no cache, and `notify test`
/// passed on the variables of the operator's shell.
#[test]
fn scripts_and_their_tests_get_the_environment_of_a_login() {
    run_scenario("c-environment", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::DEFAULT);
        let wrapper = lab.dir.join("without-login");
        let text = format!(
            "#!/bin/sh\nunset HOME USER LOGNAME SHELL\nexport PATH=/usr/bin:/bin TZ=Asia/Tokyo\n\
             exec {} \"$@\"\n",
            understudy_binary().display()
        );
        fs::write(&wrapper, text).expect("write the wrapper");
        fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).expect("set its mode");
        site.nodes[1].program = wrapper;
        site.perform_first_start();

        let [a, b] = &site.nodes;
        run(
            a,
            r#"cd $CONFIG
            printf '#!/bin/sh\nenv > %s/notify.env\n' $LAB > $LAB/notify
            printf '#!/bin/sh\nenv > %s/backup.env\n' $LAB > modules/ledger/backup
            echo 'du -s $UNDERSTUDY_BACKUP_PATHS' >> modules/ledger/backup
            chmod 755 $LAB/notify modules/ledger/backup
            printf '[backup]\nschedule = "@yearly"\ncommand = ["backup"]\n' \
                >> modules/ledger/module.toml
            printf '[notify]\ncommand = ["%s/notify"]\n' $LAB >> cluster.toml
            understudy config apply"#,
        );

        run(
            b,
            r#"understudy backup ledger
            HOME=/operator TZ=UTC PATH=/operator:$PATH understudy notify test
            for file in backup.env notify.env; do
                grep -x "HOME=$(echo ~root)" $file; grep -x USER=root $file
                grep -x LOGNAME=root $file; grep -x TZ=Asia/Tokyo $file
                grep -x PATH=/usr/bin:/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin $file
            done"#,
        );
    });
}
