//! Tests the scripts of the `sqlserver` template against a stub of `sqlcmd`.

use crate::attacker::Attacker;
use crate::rig::{Rig, path_as_str};
use crate::stubs::run_with_stubs;
use crate::vendor_stubs::{
    assert_only_outside_restart_is_tolerated, clear_stub_state, install_unit, set_stub_state,
};
use std::fs;
use std::path::{Path, PathBuf};

const SERVER: &str = "echo $$ > \"$STAND_IN/server\"\nexec sleep 600\n";

/// A stub of sqlcmd. One database is reported as recovering in the first two queries, and another
/// is always restoring. The files `login-error` and `query-error` hold errors to return.
const SQLCMD: &str = r#"
for text; do :; done
refuse_login() { echo "Sqlcmd: Error: Microsoft ODBC Driver 18 for SQL Server : $1."; exit 1; }
refuse_query() {
    echo "$1"
    case " $options " in *" -b "*) exit 1 ;; *) exit 0 ;; esac
}
options=$*

pid=$(cat "$STAND_IN/server" 2> /dev/null)
[ -n "$pid" ] && grep -qs '^State:.[^Z]' "/proc/$pid/status" ||
    refuse_login 'TCP Provider: Error code 0x2749'
case " $options " in *" -C "*) ;; *) refuse_login 'SSL Provider: certificate verify failed' ;; esac
[ "$SQLCMDUSER" = watcher ] && [ "$SQLCMDPASSWORD" = secret ] ||
    refuse_login "Login failed for user '$SQLCMDUSER'."
[ ! -e "$STAND_IN/login-error" ] || refuse_login "$(cat "$STAND_IN/login-error")"

case $text in
    *"name +"*_desc*) refuse_query 'Msg 451, Level 16, State 1: Cannot resolve collation' ;;
    *state_desc*)
        echo 'standby RESTORING'
        echo >> "$STAND_IN/looked"
        [ "$(wc -l < "$STAND_IN/looked")" -gt 2 ] || echo 'shop RECOVERING' ;;
    *master_files*)
        [ -e "$STAND_IN/view-any-definition" ] || exit 0
        echo /var/opt/mssql/data/master.mdf
        cat "$STAND_IN/files" ;;
    *delayed_durability*) echo shop ;;
    *page_verify*) ;;
    *)
        [ ! -e "$STAND_IN/query-error" ] || refuse_query "$(cat "$STAND_IN/query-error")"
        echo 1 ;;
esac
"#;

/// Sets up a server and a login as the README says. Returns the login file.
fn set_up(rig: &mut Rig<'_>) -> PathBuf {
    let server = rig.host.dir.join("sqlservr");
    rig.write_stub(&server, SERVER);
    rig.install_stub("sqlcmd", SQLCMD);
    set_stub_state(rig, "view-any-definition", "");
    set_stub_state(rig, "files", "");

    let data = rig.host.dir.join("mssql");
    fs::create_dir_all(data.join("data")).unwrap();
    let login = rig.host.dir.join("login");
    fs::write(&login, "LOGIN=watcher\nPASSWORD='secret'\n").unwrap();

    rig.set_variable("MSSQL_SERVER", path_as_str(&server));
    rig.set_variable("MSSQL_USER", "nobody");
    rig.set_variable("MSSQL_LOGIN", path_as_str(&login));
    rig.set_variable("MSSQL_DATA", path_as_str(&data));
    rig.set_replicated_directories(&[&data, Path::new("/var/opt/mssql")]);
    login
}

#[test]
fn sqlserver_lifecycle() {
    run_with_stubs("module-sqlserver", "sqlserver", |mut rig| {
        let login = set_up(&mut rig);
        fs::remove_file(&login).unwrap();
        // Regression test: a refused login restarted a working server.
        for script in ["start", "check-sql"] {
            rig.run_script(script)
                .assert_success()
                .assert_contains("refuses the login");
        }
        rig.run_serving_audit()
            .assert_failure()
            .assert_contains("PASSWORD=password");
        rig.force_stop().assert_success();
        fs::write(&login, "LOGIN=watcher\nPASSWORD=secret\n").unwrap();
        rig.run_script("check-sql").assert_failure();
        rig.set_variable("PROGRESS", "0");
        set_stub_state(&rig, "files", "/srv/far/shop.ldf\n");
        let result = rig
            .run_script("start")
            .assert_success()
            .assert_contains("SQL Server is not ready yet after")
            .assert_contains("shop RECOVERING");
        let result = result
            .assert_contains("not usable: standby RESTORING")
            .assert_contains("SQL Server is ready")
            .assert_contains("/srv/far, which is not replicated");
        result.assert_contains("DANGEROUS SETTING delayed durability of shop = FORCED");
        rig.run_script("check-sql").assert_success();
        assert!(
            !rig.take_stub_call_log().contains("secret"),
            "the password appeared on a command line"
        );
        rig.run_script("stop").assert_success();
        rig.assert_not_running("sleep");
        let mut attacker = Attacker::set_up(rig.host, "nobody", "sqlservr");
        attacker.plant_malicious_state_files();
        fs::write(
            &login,
            format!(
                "LOGIN='watcher'\nPASSWORD=\"secret\"\ntouch {}/made\n",
                attacker.protected_dir.display()
            ),
        )
        .unwrap();
        attacker.assert_attack_failed(&rig.run_script("start").assert_success().text);
        attacker.assert_attack_failed(
            &rig.force_stop()
                .assert_success()
                .assert_contains("has stopped")
                .text,
        );
        rig.assert_not_running("sleep");
    });
}

/// Regression test: an empty result was taken for proof that all files are replicated.
#[test]
fn login_that_sees_no_files_is_a_warning() {
    run_with_stubs("module-sqlserver-files", "sqlserver", |mut rig| {
        set_up(&mut rig);
        clear_stub_state(&rig, "view-any-definition");
        let remedy = "GRANT VIEW ANY DEFINITION TO [watcher]";

        rig.run_script("start")
            .assert_success()
            .assert_contains(remedy);
        rig.run_script("check-sql").assert_success();
        rig.run_serving_audit()
            .assert_success()
            .assert_contains("condition status_unknown cannot query the locations")
            .assert_contains(remedy);

        set_stub_state(&rig, "view-any-definition", "");
        rig.run_serving_audit()
            .assert_success()
            .assert_does_not_contain("status_unknown")
            .assert_does_not_contain("unreplicated_data");
        rig.set_replicated_directories(&[Path::new("/var/opt/mssql/data")]);
        rig.run_serving_audit()
            .assert_contains("/var/opt/mssql/secrets, which is not");
    });
}

#[test]
fn server_that_refuses_is_alive() {
    run_with_stubs("module-sqlserver-refusal", "sqlserver", |mut rig| {
        set_up(&mut rig);
        rig.run_script("start").assert_success();

        for error in [
            "Logon failed for login 'watcher' due to trigger execution",
            "Cannot open user default database. Login failed",
            "Login failed for user 'watcher'. Reason: Server is in script upgrade mode",
            "Fehler bei der Anmeldung für den Benutzer \"watcher\"",
        ] {
            set_stub_state(&rig, "login-error", error);
            rig.run_script("check-sql")
                .assert_success()
                .assert_contains(error);
        }
        clear_stub_state(&rig, "login-error");

        set_stub_state(&rig, "query-error", "Msg 229, Level 14, State 5: denied");
        rig.run_script("check-sql").assert_success();
        rig.run_serving_audit()
            .assert_contains("condition status_unknown SQL Server refuses");

        set_stub_state(&rig, "query-error", "Msg 824, Level 24, State 2: I/O error");
        rig.run_script("check-sql").assert_failure();
    });
}

#[test]
fn restart_of_the_unit_is_no_failure() {
    run_with_stubs("module-sqlserver-unit", "sqlserver", |mut rig| {
        set_up(&mut rig);
        install_unit(&rig, "mssql-server.service", SERVER);
        rig.run_script("start").assert_success();

        rig.send_signal("TERM", &rig.find_pids_by_name("sleep"));
        rig.assert_not_running("sleep");
        assert_only_outside_restart_is_tolerated(&rig, "check-sql");
    });
}
