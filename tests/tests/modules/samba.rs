//! Samba, the real server.

use crate::LIMIT;
use crate::rig::{Rig, word};
use std::fs;
use tests::lab::scenario;

#[test]
fn a_file_server_lives_and_dies() {
    scenario("module-samba", LIMIT, |lab| {
        let host = lab.host("a");
        host.run(["chmod", "755", word(&host.dir)]);
        let [share, state] = ["share", "state"].map(|name| host.dir.join(name));
        [&share, &state, &state.join("private")]
            .iter()
            .for_each(|dir| fs::create_dir(dir).unwrap());
        host.run(["chmod", "777", word(&share)]);
        let (dir, config) = (host.dir.display(), host.dir.join("smb.conf"));
        let settings = format!(
            "[global]\n interfaces = lo\n bind interfaces only = yes\n smb ports = 445\n map to guest = Bad User\n log file = {dir}/smbd.log\n \
             state directory = {dir}/state\n private dir = {dir}/state/private\n lock directory = {dir}/run\n pid directory = {dir}/run\n \
             cache directory = {dir}/cache\n ncalrpc dir = {dir}/run/ncalrpc\n[share]\n path = {dir}/share\n read only = no\n guest ok = yes\n"
        );
        fs::write(&config, &settings).unwrap();
        let mut rig = Rig::new(&host, "samba");
        rig.set("SMB_CONFIG", word(&config));
        rig.set("SMB_NAME", "files");
        rig.set("SMB_DIRECTORY", word(&share));
        rig.replicated(&[&share, &state]);
        rig.call("check-server")
            .must_fail()
            .saying("is not running");
        rig.call("start")
            .must()
            .saying("is ready")
            .silent_about("WARNING");
        rig.call("check-server").must();
        rig.assert_probe_finds(true);
        rig.call("start").must().saying("already running");
        let put = format!("put {} copied", config.display());
        host.run(["smbclient", "-N", "//127.0.0.1/share", "-c", &put]);
        assert_eq!(fs::read_to_string(share.join("copied")).unwrap(), settings);
        rig.call("stop").must().saying("has stopped");
        rig.assert_probe_finds(false);
        rig.must_not_run("smbd");
        rig.call("stop").must().saying("is not running");

        rig.replicated(&[&share]);
        rig.call("start").must().saying("private dir");
        rig.set("CHECK_SECONDS", "1");
        rig.signal("STOP", &rig.processes("smbd"));
        rig.call("check-server").must_fail().saying("within 1 s");
        rig.force().must();
        rig.must_not_run("smbd");
        fs::write(&config, "[global]\n security = nonsense\n").unwrap();
        rig.call("start").must_fail().saying("does not accept");
    });
}

#[test]
fn beside_nfs_it_starts_last_and_stops_first() {
    scenario("module-samba-nfs", LIMIT, |lab| {
        let host = lab.host("a");
        let rig = Rig::new(&host, "samba-nfs");
        for script in ["nfs-start", "nfs-stop", "samba-start", "samba-stop"] {
            rig.program(
                &host.dir.join("module").join(script),
                &format!("echo {script}"),
            );
        }
        rig.call("start").must().saying("nfs-start\nsamba-start");
        rig.call("stop").must().saying("samba-stop\nnfs-stop");
        rig.program(&host.dir.join("module/samba-stop"), "exit 1");
        rig.call("stop").must_fail().saying("nfs-stop");
    });
}
