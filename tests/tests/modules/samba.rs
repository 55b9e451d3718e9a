//! Tests of the Samba modules against the real server.

use crate::LIMIT;
use crate::rig::{Rig, path_arg};
use std::fs;
use tests::lab::scenario;

#[test]
fn samba_start_check_and_stop() {
    scenario("module-samba", LIMIT, |lab| {
        let host = lab.host("a");
        host.run(["chmod", "755", path_arg(&host.dir)]);
        let [share, state] = ["share", "state"].map(|name| host.dir.join(name));
        [&share, &state, &state.join("private")]
            .iter()
            .for_each(|dir| fs::create_dir(dir).unwrap());
        host.run(["chmod", "777", path_arg(&share)]);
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
        rig.set("SMB_CONFIG", path_arg(&config));
        rig.set("SMB_NAME", "files");
        rig.set("SMB_DIRECTORY", path_arg(&share));
        rig.set_replicated(&[&share, &state]);
        rig.call("check-server")
            .assert_failure()
            .assert_contains("is not running");
        rig.call("start")
            .assert_success()
            .assert_contains("is ready")
            .assert_lacks("WARNING");
        rig.call("check-server").assert_success();
        rig.assert_probe_finds(true);
        rig.call("start")
            .assert_success()
            .assert_contains("already running");
        let put = format!("put {} copied", config.display());
        host.run(["smbclient", "-N", "//127.0.0.1/share", "-c", &put]);
        assert_eq!(fs::read_to_string(share.join("copied")).unwrap(), settings);
        rig.call("stop")
            .assert_success()
            .assert_contains("has stopped");
        rig.assert_probe_finds(false);
        rig.assert_not_running("smbd");
        rig.call("stop")
            .assert_success()
            .assert_contains("is not running");

        rig.set_replicated(&[&share]);
        rig.call("start")
            .assert_success()
            .assert_contains("private dir");
        rig.set("CHECK_SECONDS", "1");
        rig.signal("STOP", &rig.processes("smbd"));
        rig.call("check-server")
            .assert_failure()
            .assert_contains("within 1 s");
        rig.force_stop().assert_success();
        rig.assert_not_running("smbd");
        fs::write(&config, "[global]\n security = nonsense\n").unwrap();
        rig.call("start")
            .assert_failure()
            .assert_contains("does not accept");
    });
}

#[test]
fn samba_starts_after_nfs_and_stops_before_it() {
    scenario("module-samba-nfs", LIMIT, |lab| {
        let host = lab.host("a");
        let rig = Rig::new(&host, "samba-nfs");
        for script in ["nfs-start", "nfs-stop", "samba-start", "samba-stop"] {
            rig.write_stub(
                &host.dir.join("module").join(script),
                &format!("echo {script}"),
            );
        }
        rig.call("start")
            .assert_success()
            .assert_contains("nfs-start\nsamba-start");
        rig.call("stop")
            .assert_success()
            .assert_contains("samba-stop\nnfs-stop");
        rig.write_stub(&host.dir.join("module/samba-stop"), "exit 1");
        rig.call("stop")
            .assert_failure()
            .assert_contains("nfs-stop");
    });
}
