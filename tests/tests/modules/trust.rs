//! Root runs no program and reads no settings that another user can change.

use crate::LIMIT;
use crate::rig::{Rig, path_as_str};
use tests::hosts::Host;
use tests::lab::run_scenario;

fn run_shell(host: &Host, script: &str) -> String {
    host.run(["sh", "-ec", &format!("cd {}; {script}", host.dir.display())])
}

#[test]
fn only_programs_that_root_controls_are_trusted() {
    run_scenario("module-trust-audit", LIMIT, |lab| {
        let host = lab.start_host("a");
        let rig = Rig::new(&host, "mysql");
        let program = host.dir.join("top/bin/mysqld");
        let query = format!(
            "UNDERSTUDY_MODULE=tried sh -c '. module/lib.sh; is_root_controlled {}' \
             && echo yes || :",
            path_as_str(&program)
        );
        for (change, is_trusted) in [
            (":", true),
            ("chmod 1777 bin", true),
            ("chmod 775 bin/mysqld", true),
            ("mv bin real; ln -s ../top/real bin", true),
            ("chown 7 .", false),
            ("chown 7 bin", false),
            ("chown 7 bin/mysqld", false),
            ("chmod 775 bin", false),
            ("chmod 1757 bin/mysqld", false),
            ("chmod 775 bin/mysqld; chgrp 7 bin/mysqld", false),
            ("setfacl -m u:7:rwx bin/mysqld", false),
            (
                "chmod 1777 .; mv bin real; ln -s real bin; chown -h 7 bin",
                false,
            ),
            (
                "mv bin real; install -d -o 7 via; ln -s ../real via/l; ln -s $PWD/via/l bin",
                false,
            ),
        ] {
            rig.write_stub(&program, "");
            run_shell(&host, &format!("cd top; {change}"));
            assert_eq!(run_shell(&host, &query) == "yes\n", is_trusted, "{change}");
            run_shell(&host, "rm -r top");
        }
    });
}

#[test]
fn templates_refuse_programs_and_settings_of_another_user() {
    run_scenario("module-trust-start", LIMIT, |lab| {
        let host = lab.start_host("a");
        run_shell(
            &host,
            "mkdir -p data/mysql; touch arguments; install -d -o 7 home; touch home/settings",
        );
        for (template, script, variable, value) in [
            ("mysql", "start", "MYSQL_BIN", "home"),
            ("mysql", "check-sql", "MYSQL_BIN", "home"),
            ("mariadb", "check-sql", "MYSQL_LOGIN", "home/settings"),
            ("nginx", "start", "WEB_CONFIG", "home/settings"),
            ("apache", "start", "WEB_CONFIG", "home/settings"),
            ("samba", "start", "SMB_CONFIG", "home/settings"),
            ("k3s", "start", "K3S_DATA", "home"),
            ("kvm", "start", "KVM_QEMU", "home/program"),
            ("mirror", "start", "APP_COMMAND", "home/program"),
        ] {
            let mut rig = Rig::new(&host, template);
            rig.set_replicated_directories(&[&host.dir]);
            rig.install_stub("k3s", "");
            for name in ["mysqld", "mysql", "mysqladmin", "program"] {
                rig.write_stub(&host.dir.join("home").join(name), "");
            }
            for (name, path) in [
                ("MYSQL_DATA", "data"),
                ("MYSQL_SOCKET", "socket"),
                ("KVM_ARGUMENTS", "arguments"),
                (variable, value),
            ] {
                rig.set_variable(name, path_as_str(&host.dir.join(path)));
            }
            rig.run_script(script)
                .assert_failure()
                .assert_contains("users other than root can write");
            assert_eq!(rig.take_stub_call_log(), "", "{template}");
        }
    });
}

#[test]
fn link_of_a_user_does_not_disclose_a_password_of_root() {
    run_scenario("module-trust-password", LIMIT, |lab| {
        let host = lab.start_host("a");
        let mut rig = Rig::new(&host, "sqlserver");
        run_shell(
            &host,
            "chmod 755 .; echo PASSWORD=canary > secret; chmod 600 secret",
        );
        run_shell(
            &host,
            "install -d -o daemon home; ln -s ../secret home/login",
        );
        rig.install_stub("sqlcmd", "echo \"$SQLCMDPASSWORD\" >> $STAND_IN/calls");
        rig.set_variable("MSSQL_USER", "daemon");
        rig.set_variable("MSSQL_SERVER", "/bin/true");
        for (login, is_read) in [("secret", true), ("home/login", false)] {
            rig.set_variable("MSSQL_LOGIN", path_as_str(&host.dir.join(login)));
            rig.run_script("check-sql");
            assert_eq!(rig.take_stub_call_log().contains("canary"), is_read);
        }
    });
}
