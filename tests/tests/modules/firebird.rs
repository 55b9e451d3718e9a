//! Tests the `firebird` template against the real server.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::generic::{hide_main_pids, install_fake_systemd};
use crate::rig::{Rig, path_as_str};
use std::fs;
use std::path::Path;
use tests::hang::HungProcess;
use tests::lab::run_scenario;

const DATABASE: &str = "/var/lib/firebird/3.0/data/shop.fdb";

/// Runs `body` on a host with private copies of a fresh Firebird installation's directories.
fn with_firebird_host(name: &str, body: impl FnOnce(Rig<'_>) + Send + 'static) {
    run_scenario(name, LIMIT, |lab| {
        let host = lab.start_host("a");
        for dir in ["/var/lib/firebird", "/etc/firebird"] {
            let private_copy = host.dir.join(Path::new(dir).strip_prefix("/").unwrap());
            fs::create_dir_all(private_copy.parent().unwrap()).unwrap();
            host.run(["cp", "-a", dir, path_as_str(&private_copy)]);
            host.run(["mount", "--bind", path_as_str(&private_copy), dir]);
        }
        host.run(["mount", "-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/tmp"]);
        // Debian 13 may have given the default port to Firebird 4.
        host.run(["sh", "-c", ": > /etc/firebird/3.0/service-port.conf"]);
        let mut rig = Rig::new(&host, "firebird");
        // Create the user and the database in embedded mode, which needs no server.
        let setup_script = format!(
            "set -e; printf \"CREATE OR ALTER USER sysdba PASSWORD 'secret';\\n\" | isql-fb -q \
             -user sysdba /var/lib/firebird/3.0/system/security3.fdb; printf \"CREATE DATABASE \
             '{DATABASE}'; CREATE TABLE t (n INT); COMMIT; INSERT INTO t VALUES (7); COMMIT;\\n\
             \" | isql-fb -q -user sysdba; printf 'ISC_USER=sysdba\\nISC_PASSWORD=secret\\n' > \
             /etc/firebird/3.0/SYSDBA.password"
        );
        host.run([
            "install",
            "-d",
            "-o",
            "firebird",
            "-g",
            "firebird",
            "-m",
            "770",
            "/tmp/firebird",
        ]);
        host.run(["sh", "-c", &setup_script]);
        host.run([
            "chown",
            "-R",
            "firebird:firebird",
            "/var/lib/firebird/3.0",
            "/tmp/firebird",
        ]);
        rig.set_variable("FB_DATABASES", DATABASE);
        rig.set_replicated_directories(&[
            Path::new("/var/lib/firebird/3.0/data"),
            Path::new("/var/lib/firebird/3.0/system"),
        ]);
        body(rig);
    });
}

fn run_sql(rig: &Rig<'_>, statement: &str) -> String {
    let script = format!(
        "printf 'SET HEADING OFF;\\n{statement};\\n' | isql-fb -q -bail -user sysdba -password \
         secret localhost:{DATABASE}"
    );
    rig.host.run(["sh", "-c", &script]).trim().to_owned()
}

#[test]
fn recovers_after_forced_stop() {
    with_firebird_host("module-firebird", |rig| {
        rig.run_script("check-sql")
            .assert_failure()
            .assert_contains("is not running");
        rig.run_script("start")
            .assert_success()
            .assert_contains("Firebird is ready")
            .assert_does_not_contain("WARNING");
        rig.run_script("check-sql").assert_success();
        rig.assert_probe_reports_running(true);
        rig.run_script("start")
            .assert_success()
            .assert_contains("already running");
        assert_eq!(run_sql(&rig, "SELECT n FROM t"), "7");
        run_sql(&rig, "INSERT INTO t VALUES (8); COMMIT");
        rig.force_stop().assert_success();
        rig.assert_probe_reports_running(false);
        rig.assert_not_running("firebird");

        // Regression test: a start emptied the lock directory.
        let [backup, lock] = ["/tmp/firebird/fb_shop.fbk", "/tmp/firebird/fb_lock_stale"];
        rig.host.run(["touch", backup, lock]);
        rig.run_script("start").assert_success();
        rig.host.run(["test", "-e", backup, "-a", "!", "-e", lock]);
        assert_eq!(run_sql(&rig, "SELECT MAX(n) FROM t"), "8");
        rig.run_script("stop").assert_success();
        rig.assert_not_running("firebird");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is not running");
    });
}

#[test]
fn hung_server_fails_check_and_can_be_killed() {
    with_firebird_host("module-firebird-hangs", |mut rig| {
        rig.set_variable("CHECK_SECONDS", "1");
        rig.run_script("start").assert_success();
        rig.send_signal("STOP", &rig.find_pids_by_name("firebird"));
        rig.run_script("check-sql")
            .assert_failure()
            .assert_contains("did not respond");
        rig.force_stop().assert_success();
        rig.assert_not_running("firebird");
    });
}

/// Regression test: a new password or the maintenance of a database caused restarts.
#[test]
fn refusals_are_warnings() {
    const PASSWORD_FILE: &str = "/etc/firebird/3.0/SYSDBA.password";
    with_firebird_host("module-firebird-refusals", |mut rig| {
        rig.run_script("start").assert_success();
        run_sql(&rig, r"CREATE USER guest PASSWORD '\''guest'\''; COMMIT");
        let login = format!("printf 'ISC_USER=guest\\nISC_PASSWORD=guest\\n' > {PASSWORD_FILE}");
        rig.host.run(["sh", "-c", &login]);
        rig.set_variable("CHECK_QUERY", "SELECT n FROM missing");
        rig.run_script("check-sql").assert_failure();
        rig.set_variable("CHECK_QUERY", "SELECT n FROM t");
        rig.assert_refusal_is_a_warning("refused the query");

        let shut_down =
            format!("gfix -user sysdba -password secret -shut full -force 0 localhost:{DATABASE}");
        rig.host.run(["sh", "-c", &shut_down]);
        rig.run_script("start").assert_success();
        rig.assert_refusal_is_a_warning("gfix -online");

        for change in ["sed -i s/PASSWORD=guest/PASSWORD=old/", "rm"] {
            rig.host
                .run(["sh", "-c", &format!("{change} {PASSWORD_FILE}")]);
            rig.force_stop().assert_success();
            rig.run_script("start").assert_success();
            // The server would delay its response to one of so many failed logins.
            for _ in 0..3 {
                rig.assert_refusal_is_a_warning("refused the login");
            }
        }
    });
}

/// Regression test: Firebird 3 occasionally ignores SIGTERM, so the module did not stop before its
/// `stop_timeout`.
#[test]
fn ignored_sigterm_escalates_to_sigkill() {
    with_firebird_host("module-firebird-deaf", |mut rig| {
        rig.set_variable("STOP_SECONDS", "1");
        rig.run_script("start").assert_success();
        let is_server = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "firebird\n")
        };
        let pids = rig.host.processes().into_iter().map(|(pid, _)| pid);
        let _hung: Vec<HungProcess> = pids.filter(is_server).map(HungProcess::hang).collect();
        rig.run_script("stop")
            .assert_success()
            .assert_contains("has not exited 1 s after SIGTERM")
            .assert_contains("Firebird has stopped");
        rig.assert_not_running("firebird");
        rig.run_script("start").assert_success();
        assert_eq!(run_sql(&rig, "SELECT n FROM t"), "7");
        rig.force_stop().assert_success();
    });
}

#[test]
fn reports_dangerous_settings_and_unreplicated_paths() {
    with_firebird_host("module-firebird-dangerous", |mut rig| {
        rig.host
            .run(["gfix", "-write", "async", "-user", "sysdba", DATABASE]);
        let aliases = "/etc/firebird/3.0/databases.conf";
        rig.host.run([
            "sh",
            "-c",
            &format!("echo 'other = /srv/other/other.fdb' >> {aliases}"),
        ]);
        let output = rig.run_script("start").assert_success();
        output
            .assert_contains("DANGEROUS SETTING forced writes")
            .assert_contains("gfix -write sync")
            .assert_contains("is in /srv/other, which is not replicated");
        rig.run_script("stop").assert_success();
        rig.set_variable("STRICT", "yes");
        rig.run_script("start").assert_failure();
        rig.assert_not_running("firebird");
    });
}

/// Regression test: the audit examined only `FB_DATABASES`, and skipped aliases with a hyphen.
#[test]
fn audit_covers_unlisted_databases() {
    const CREATE_DATABASES: &str = r#"set -e; cd /var/lib/firebird/3.0/data
        export ISC_USER=sysdba ISC_PASSWORD=secret
        create() { echo "CREATE DATABASE 'localhost:$PWD/$1'; $2 COMMIT;" | isql-fb -q -bail; }
        create stock.fdb; gfix -write async localhost:$PWD/stock.fdb
        create sales.db; gfix -write async localhost:$PWD/sales.db
        create shadowed.db "CREATE SHADOW 1 '/tmp/firebird/shadowed.shd';"
        create split.fdb "ALTER DATABASE ADD FILE '$PWD/part.fdb' STARTING 900;"
        printf '%s\n' "old-sales = $PWD/sales.db # comment" { 'RemoteAccess = false' } \
            "shadowed = $PWD/shadowed.db" 'web-shop = "/srv/web/shop.fdb"' \
            '#retired = /srv/retired/shop.fdb' >> /etc/firebird/3.0/databases.conf"#;

    with_firebird_host("module-firebird-unlisted", |rig| {
        rig.run_script("start").assert_success();
        rig.run_serving_audit()
            .assert_success()
            .assert_does_not_contain("condition");

        rig.host.run(["sh", "-c", CREATE_DATABASES]);
        rig.run_serving_audit()
            .assert_success()
            .assert_contains("stock.fdb = off")
            .assert_contains("sales.db = off")
            .assert_contains("shadowed.db is in /tmp/firebird, which is not replicated")
            .assert_contains("split.fdb has secondary files")
            .assert_contains("is in /srv/web, which is not replicated")
            .assert_does_not_contain("retired")
            .assert_does_not_contain("part.fdb")
            .assert_does_not_contain("refused");
        rig.force_stop().assert_success();
    });
}

/// Regression test: any user's process named `firebird`, or a directory planted in /tmp, prevented
/// the module from starting.
#[test]
fn other_users_cannot_block_the_start() {
    with_firebird_host("module-firebird-siege", |mut rig| {
        let log = rig.host.dir.join("firebird.log");
        std::os::unix::fs::symlink(rig.host.dir.join("secret"), &log).unwrap();
        rig.set_variable("FB_LOG", path_as_str(&log));
        rig.set_variable("PROGRESS", "0");
        let mut attacker = Attacker::set_up(rig.host, "firebird", "firebird");
        let run = format!(
            "echo 'touch {}/made' >> /etc/firebird/3.0/SYSDBA.password",
            attacker.protected_dir.display()
        );
        rig.host.run(["sh", "-c", &run]);
        rig.host.run(["rm", "-rf", "/tmp/firebird"]);
        attacker.run_as_other_user("ln -s \"$ROOTS\" /tmp/firebird");
        attacker.plant_malicious_state_files();
        attacker.assert_attack_failed(&rig.run_script("start").assert_success().text);
        rig.run_script("check-sql").assert_success();
        attacker.assert_attack_failed(&rig.run_script("stop").assert_success().text);
        rig.host.run(["rm", "-rf", "/tmp/firebird"]);
        attacker.run_as_other_user("mkdir -m 777 /tmp/firebird; ln -s \"$ROOTS\" /tmp/firebird/x");
        attacker.assert_attack_failed(&rig.run_script("start").assert_success().text);
        attacker.assert_attack_failed(&rig.force_stop().assert_success().text);
    });
}

/// Regression test: an active unit without a main process counted as stopped.
#[test]
fn unit_without_a_main_process_is_running() {
    with_firebird_host("module-firebird-unit", |rig| {
        let unit = "firebird3.0.service";
        let server = "exec setpriv --reuid firebird --regid firebird --init-groups firebird";
        install_fake_systemd(&rig, &[(unit, &format!("PATH=/usr/sbin:$PATH; {server}"))]);
        rig.run_script("start").assert_success();

        hide_main_pids(&rig);
        rig.assert_probe_reports_running(true);
        rig.run_script("check-sql").assert_success();
        rig.run_script("start")
            .assert_success()
            .assert_contains("already running");

        rig.force_stop()
            .assert_success()
            .assert_contains("has stopped");
        rig.assert_not_running("firebird");
        rig.assert_probe_reports_running(false);
    });
}
