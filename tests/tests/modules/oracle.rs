//! Tests the scripts of the `oracle` template against a stub of SQL*Plus.

use crate::attacker::Attacker;
use crate::rig::{Rig, create_owned_dir, path_as_str};
use crate::stubs::run_with_stubs;
use crate::vendor_stubs::{clear_stub_state, set_stub_state};
use std::fs;
use std::path::{Path, PathBuf};

/// A stub of SQL*Plus. An instance is a process that is named like PMON: in upper case on its
/// command line, and otherwise in lower case. Its shared memory is the file `status`, which
/// outlives a killed instance. It starts only if the directories in the file `destinations` exist.
const SQLPLUS: &str = r#"
text=$(cat)
cd "$STAND_IN"
status=$(cat status 2> /dev/null)
is_running() { [ -n "$status" ] && grep -qs '^State:.[^Z]' "/proc/$(cat pmon)/status"; }

# An error ends the session only after WHENEVER SQLERROR EXIT.
note() {
    echo "$1"
    case $text in *'SQLERROR CONTINUE'*) ;; *) exit 1 ;; esac
}
refuse() { note "$1"; exit 0; }
require_instance() { is_running || refuse 'ORA-01034: ORACLE not available'; }

[ ! -e login-error ] || { echo ERROR:; cat login-error; exit 1; }
case $text in
    *'CREATE PFILE'*)
        spfile=$(echo "$text" | sed -n "s/.*FROM SPFILE='\(.*\)';/\1/p")
        spfile=${spfile:-$ORACLE_HOME/dbs/spfile$ORACLE_SID.ora}
        [ -e "$spfile" ] || refuse 'ORA-01565: error in identifying file'
        cp "$spfile" "$(echo "$text" | cut -s -d "'" -f 2)" ;;
    *'STARTUP MOUNT'*)
        [ -z "$status" ] || refuse 'ORA-01081: cannot start already-running ORACLE'
        [ ! -e deprecated ] || note 'ORA-32004: obsolete or deprecated parameter(s) specified'
        while read -r directory; do
            [ -w "$directory" ] || refuse 'ORA-09925: Unable to create audit trail file'
        done < destinations
        setsid bash -c 'exec -a ora_pmon_SHOP "$0" 600' "$STAND_IN/ora_pmon_shop" \
            < /dev/null > /dev/null 2>&1 &
        echo $! > pmon
        echo MOUNTED > status
        printf 'SALES\nSTOCK\n' > closed ;;
    *'SHUTDOWN ABORT'*) ! is_running || kill "$(cat pmon)"; rm -f status ;;
    *'SHUTDOWN IMMEDIATE'*)
        require_instance
        [ "$status" = OPEN ] || note 'ORA-01109: database not open'
        [ ! -e backup ] || refuse 'ORA-01149: cannot shutdown - file 1 has online backup set'
        kill "$(cat pmon)"
        rm status ;;
    *) require_instance ;;
esac

case $text in
    *'v$backup'*) if [ -e backup ]; then echo ACTIVE; else echo NOT ACTIVE; fi ;;
    *'RECOVER AUTOMATIC'* | *'END BACKUP'*) rm backup ;;
    *'ALTER DATABASE OPEN'*)
        [ ! -e broken ] || refuse 'ORA-01157: cannot identify/lock data file 4'
        [ ! -e backup ] || refuse 'ORA-10873: file 1 needs to be taken out of backup mode'
        echo OPEN > status
        [ ! -e crowded ] || echo 'ORA-00020: maximum number of processes' > login-error ;;
    *'v$pdbs'*) cat closed ;;
    *'"SALES" OPEN'*) echo STOCK > closed ;;
    *'"STOCK" OPEN'*) refuse 'ORA-01157: cannot identify/lock data file 9' ;;
    *'v$instance'*) echo "$status" ;;
    *open_mode*) [ ! -e hangs ] || sleep 600; cat mode ;;
    *'v$datafile'*)
        printf '/u01/oradata/SHOP/system01.dbf\n/u09/other/users01.dbf\n'
        case $text in *'v$flashback_database_logfile'*) echo /u02/flashback/log1.flb ;; esac ;;
    *'v$parameter'*) printf 'commit_wait=NOWAIT\ndb_block_checksum=TYPICAL\n' ;;
    *'FROM vault'*) refuse 'ORA-01031: insufficient privileges' ;;
esac
"#;

/// Installs an Oracle home with the instance SHOP, and returns it.
fn set_up(rig: &mut Rig<'_>) -> PathBuf {
    let home = rig.host.dir.join("home");
    rig.write_stub(&home.join("bin/sqlplus"), SQLPLUS);
    rig.write_stub(&home.join("bin/lsnrctl"), "");
    create_owned_dir(rig.host, "home/dbs", "nobody");
    fs::write(home.join("dbs/spfileSHOP.ora"), "*.db_name='SHOP'\n").unwrap();

    // All processes of an instance run the same executable and are named after their function.
    fs::copy("/bin/sleep", rig.stub_state_dir().join("oracle")).unwrap();
    std::os::unix::fs::symlink("oracle", rig.stub_state_dir().join("ora_pmon_shop")).unwrap();
    set_stub_state(rig, "mode", "READ WRITE\n");
    set_stub_state(rig, "destinations", "");

    rig.set_variable("ORACLE_SID", "SHOP");
    rig.set_variable("ORACLE_HOME", path_as_str(&home));
    rig.set_variable("ORACLE_USER", "nobody");
    rig.set_replicated_directories(&[Path::new("/u01/oradata")]);
    home
}

#[test]
fn oracle_lifecycle() {
    run_with_stubs("module-oracle", "oracle", |mut rig| {
        let home = set_up(&mut rig);
        fs::write(home.join("dbs/lkSHOP"), "").unwrap();
        let oratab = rig.host.dir.join("oratab");
        fs::write(&oratab, format!("SHOP:{}:Y\n", home.display())).unwrap();
        rig.set_variable("ORATAB", path_as_str(&oratab));
        rig.run_script("check-sql")
            .assert_failure()
            .assert_contains("ORA-01034");
        let result = rig
            .run_script("start")
            .assert_success()
            .assert_contains("the database is open")
            .assert_contains("change the Y");
        result
            .assert_contains("/u09/other, which is not replicated")
            .assert_does_not_contain("/u01/oradata/SHOP,")
            .assert_contains("commit_wait")
            .assert_contains("NOWAIT");
        // Oracle locks this file to keep two instances from mounting one database.
        assert!(home.join("dbs/lkSHOP").exists());
        rig.assert_running("ora_pmon_shop");
        rig.run_script("check-sql").assert_success();
        rig.run_script("start")
            .assert_success()
            .assert_contains("already open");
        fs::write(rig.stub_state_dir().join("mode"), "READ ONLY\n").unwrap();
        rig.run_script("check-sql")
            .assert_failure()
            .assert_contains("not READ WRITE");
        fs::write(rig.stub_state_dir().join("hangs"), "").unwrap();
        rig.set_variable("CHECK_SECONDS", "1");
        rig.run_script("check-sql")
            .assert_failure()
            .assert_contains("did not respond within 1 s");
        rig.set_variable("CHECK_SECONDS", "20");
        rig.assert_probe_reports_running(true);
        rig.run_script("check-pdbs")
            .assert_failure()
            .assert_contains("not open: STOCK.");
        rig.set_variable("ORACLE_PDBS", "sales");
        rig.run_script("check-pdbs").assert_success();
        // Regression test: the instance was not recognised, and therefore kept running.
        let backup = rig.stub_state_dir().join("backup");
        fs::write(&backup, "").unwrap();
        rig.run_script("stop")
            .assert_success()
            .assert_contains("ending backup mode");
        rig.assert_not_running("ora_pmon_shop");
        fs::write(&backup, "").unwrap();
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is not running");
        rig.run_script("start")
            .assert_success()
            .assert_contains("recovering the database")
            .assert_does_not_contain("STOCK");
        rig.force_stop()
            .assert_success()
            .assert_contains("aborting");
        rig.assert_not_running("ora_pmon_shop");
        let mut attacker = Attacker::set_up(rig.host, "nobody", "ora_pmon_shop");
        attacker.plant_malicious_state_files();
        attacker.assert_attack_failed(
            &rig.run_script("start")
                .assert_success()
                .assert_does_not_contain("aborting it first")
                .text,
        );
        attacker.assert_attack_failed(&rig.force_stop().assert_success().text);
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is not running");
        // Regression test: another process of the same user with an instance's name was mistaken
        // for the instance and killed.
        let other = rig.host.dir.join("ora_smon_SHOP");
        fs::copy("/bin/sleep", &other).unwrap();
        attacker.run_as_application_user(&format!(
            "setsid bash -c 'exec -a ora_smon_SHOP {} 600' < /dev/null > /dev/null 2>&1 &",
            path_as_str(&other)
        ));
        rig.assert_running("ora_smon_SHOP");
        rig.force_stop()
            .assert_success()
            .assert_contains("is not running");
        rig.assert_running("ora_smon_SHOP");
        fs::write(rig.stub_state_dir().join("broken"), "").unwrap();
        rig.run_script("start")
            .assert_failure()
            .assert_contains("ORA-01157");
    });
}

/// Regression test: `audit_file_dest` existed only on the node on which the database was created.
#[test]
fn directories_of_the_parameters_are_created() {
    run_with_stubs("module-oracle-destinations", "oracle", |mut rig| {
        let dbs = set_up(&mut rig).join("dbs");
        let base = create_owned_dir(rig.host, "base", "nobody");
        let base = path_as_str(&base);
        rig.set_variable("ORACLE_BASE", base);
        let assert_start_creates = |directories: &[&str]| {
            let paths = directories.iter().map(|name| format!("{base}/{name}\n"));
            set_stub_state(&rig, "destinations", &String::from_iter(paths));
            rig.run_script("start").assert_success();
            rig.run_script("stop").assert_success();
        };

        let parameters = format!(
            "*.audit_file_dest='{base}/admin/shop/adump'\n*.db_recovery_file_dest='{base}/f ra'\n\
             *.db_recovery_file_dest_size=10g\nSHOP.diagnostic_dest='{base}/traces'\n"
        );
        fs::write(dbs.join("spfileSHOP.ora"), parameters).unwrap();
        assert_start_creates(&["admin/shop/adump", "f ra", "traces"]);

        // A text file applies only without the default server parameter file.
        fs::remove_file(dbs.join("spfileSHOP.ora")).unwrap();
        let parameters = "AUDIT_FILE_DEST = $ORACLE_BASE/text # moved\n";
        fs::write(dbs.join("initSHOP.ora"), parameters).unwrap();
        assert_start_creates(&["text"]);

        let parameters = format!("*.audit_file_dest='{base}/indirect'\n");
        fs::write(format!("{base}/spfile"), parameters).unwrap();
        fs::write(dbs.join("initSHOP.ora"), format!("SPFILE='{base}/spfile'")).unwrap();
        assert_start_creates(&["indirect"]);

        // Only the instance's user creates them.
        let forbidden = rig.host.dir.join("forbidden").display().to_string();
        let parameters = format!("audit_file_dest={forbidden}\n");
        fs::write(dbs.join("initSHOP.ora"), parameters).unwrap();
        set_stub_state(&rig, "destinations", &format!("{forbidden}\n"));
        rig.run_script("start")
            .assert_failure()
            .assert_contains(&format!("cannot create {forbidden}"))
            .assert_contains("ORA-09925");
    });
}

#[test]
fn instance_that_refuses_is_alive() {
    run_with_stubs("module-oracle-refusal", "oracle", |mut rig| {
        set_up(&mut rig);
        rig.run_script("start").assert_success();

        rig.set_variable("CHECK_QUERY", "SELECT 1 FROM vault");
        rig.run_script("check-sql").assert_success();
        rig.run_serving_audit()
            .assert_contains("condition status_unknown SHOP refuses")
            .assert_contains("/u02/flashback, which is not replicated");
        rig.set_variable("CHECK_QUERY", "");

        for error in ["ORA-00020", "ORA-09925", "ORA-01017"] {
            set_stub_state(&rig, "login-error", error);
            for script in ["check-sql", "start"] {
                rig.run_script(script)
                    .assert_success()
                    .assert_contains(error);
            }
            rig.run_serving_audit()
                .assert_failure()
                .assert_contains(error);
        }

        // The login is also refused without an instance.
        rig.force_stop().assert_success();
        rig.run_script("check-sql").assert_failure();

        // The killed instance has left its shared memory.
        clear_stub_state(&rig, "login-error");
        rig.run_script("start").assert_success();
    });
}

/// Regression test: clients that took all sessions right after the opening failed the start.
#[test]
fn refusal_after_the_opening_is_a_warning() {
    run_with_stubs("module-oracle-crowded", "oracle", |mut rig| {
        set_up(&mut rig);
        set_stub_state(&rig, "crowded", "");

        rig.run_script("start")
            .assert_success()
            .assert_contains("no pluggable database was opened");
        rig.run_script("check-pdbs").assert_failure();
    });
}

#[test]
fn harmless_errors_of_startup_and_shutdown_are_no_failures() {
    run_with_stubs("module-oracle-notes", "oracle", |mut rig| {
        set_up(&mut rig);
        set_stub_state(&rig, "deprecated", "");
        rig.run_script("start").assert_success();

        set_stub_state(&rig, "status", "MOUNTED\n");
        rig.run_script("stop").assert_success();
        rig.assert_not_running("ora_pmon_shop");
    });
}
