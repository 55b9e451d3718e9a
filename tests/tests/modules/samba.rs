//! Tests of the Samba modules against the real server.

use crate::LIMIT;
use crate::rig::{Rig, path_as_str};
use std::fs;
use tests::lab::run_scenario;

#[test]
fn samba_start_check_and_stop() {
    run_scenario("module-samba", LIMIT, |lab| {
        let host = lab.start_host("a");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let [share, state] = ["share", "state"].map(|name| host.dir.join(name));
        [&share, &state, &state.join("private")]
            .iter()
            .for_each(|dir| fs::create_dir(dir).unwrap());
        host.run(["chmod", "777", path_as_str(&share)]);
        let (dir, config) = (host.dir.display(), host.dir.join("smb.conf"));
        let settings = format!(
            "[global]\n interfaces = lo\n bind interfaces only = yes\n smb ports = 445\n map to \
             guest = Bad User\n log file = {dir}/smbd.log\n state directory = {dir}/state\n \
             private dir = {dir}/state/private\n lock directory = {dir}/run\n pid directory = \
             {dir}/run\n cache directory = {dir}/cache\n ncalrpc dir = {dir}/run/ncalrpc\n\
             [share]\n path = {dir}/share\n read only = no\n guest ok = yes\n"
        );
        fs::write(&config, &settings).unwrap();
        let mut rig = Rig::new(&host, "samba");
        rig.set_variable("SMB_CONFIG", path_as_str(&config));
        rig.set_variable("SMB_NAME", "files");
        rig.set_variable("SMB_DIRECTORY", path_as_str(&share));
        rig.set_replicated_directories(&[&share, &state]);
        rig.run_script("check-server")
            .assert_failure()
            .assert_contains("is not running");
        rig.run_script("start")
            .assert_success()
            .assert_contains("is ready")
            .assert_does_not_contain("WARNING");
        rig.run_script("check-server").assert_success();
        rig.assert_probe_reports_running(true);
        rig.run_script("start")
            .assert_success()
            .assert_contains("already running");
        let put = format!("put {} copied", config.display());
        host.run(["smbclient", "-N", "//127.0.0.1/share", "-c", &put]);
        assert_eq!(fs::read_to_string(share.join("copied")).unwrap(), settings);
        check_writable_settings(&rig, path_as_str(&config));
        check_accounts_in_a_volume(&mut rig, path_as_str(&config));
        rig.run_script("stop")
            .assert_success()
            .assert_contains("has stopped");
        rig.assert_probe_reports_running(false);
        rig.assert_not_running("smbd");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is not running");

        rig.set_replicated_directories(&[&share]);
        rig.run_script("start")
            .assert_success()
            .assert_contains("private dir");
        rig.set_variable("CHECK_SECONDS", "1");
        rig.send_signal("STOP", &rig.find_pids_by_name("smbd"));
        rig.run_script("check-server")
            .assert_failure()
            .assert_contains("within 1 s");
        rig.force_stop().assert_success();
        rig.assert_not_running("smbd");
        fs::write(&config, "[global]\n security = nonsense\n").unwrap();
        rig.run_script("start")
            .assert_failure()
            .assert_contains("does not accept");
    });
}

/// Regression test: the check failed, so the server was stopped, and could not start again.
fn check_writable_settings(rig: &Rig<'_>, config: &str) {
    rig.host.run(["chmod", "666", config]);
    rig.run_script("check-server").assert_success();
    rig.run_serving_audit()
        .assert_contains("condition unsafe_setting users other than root");
    rig.run_script("probe").assert_contains("obstacle");
    rig.host.run(["chmod", "644", config]);
}

/// Regression test: with the state in a volume, no account was compared, and the status was OK.
fn check_accounts_in_a_volume(rig: &mut Rig<'_>, config: &str) {
    let add_user = format!("printf 'secret\\nsecret\\n' | smbpasswd -c {config} -s -a daemon");
    rig.host.run(["sh", "-c", &add_user]);
    rig.run_serving_audit()
        .assert_success()
        .assert_does_not_contain("condition");

    rig.set_variable("UNDERSTUDY_VOLUMES", "/dev/volume");
    rig.run_serving_audit()
        .assert_success()
        .assert_contains("cannot check the account of Samba's user daemon");

    rig.set_variable("DRIFT_USERS", "root daemon");
    rig.run_serving_audit()
        .assert_success()
        .assert_does_not_contain("condition");
}

#[test]
fn samba_starts_after_nfs_and_stops_before_it() {
    run_scenario("module-samba-nfs", LIMIT, |lab| {
        let host = lab.start_host("a");
        let rig = Rig::new(&host, "samba-nfs");
        for script in ["nfs-start", "nfs-stop", "samba-start", "samba-stop"] {
            rig.write_stub(
                &host.dir.join("module").join(script),
                &format!("echo {script}"),
            );
        }
        rig.run_script("start")
            .assert_success()
            .assert_contains("nfs-start\nsamba-start");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("samba-stop\nnfs-stop");
        rig.write_stub(&host.dir.join("module/samba-stop"), "exit 1");
        rig.run_script("stop")
            .assert_failure()
            .assert_contains("nfs-stop");
    });
}
