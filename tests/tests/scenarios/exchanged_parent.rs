//! A parent of the mount point is exchanged just before the mount. Regression tests: the user's
//! files were mounted on the directory to which the path then led.

use crate::LIMIT;
use std::fs;
use tests::engine::{DEFAULT_TIMEOUT, EngineBuilder, poll_until_some};
use tests::lab::run_scenario;

/// Starts a primary on `directory`, and exchanges `app` during the mount of `fs_type`
/// on `app/data`. That follows `hidden_mounts` others of this type.
fn check(
    directory: &'static str,
    fs_type: &'static str,
    hidden_mounts: usize,
    options: &'static [&str],
) {
    run_scenario(&format!("exchanged-{fs_type}"), LIMIT, move |lab| {
        let host = lab.start_host("a");
        let run =
            |script: &str| host.run(["sh", "-ec", &format!("cd {}; {script}", host.dir.display())]);
        run("mkdir -p app/data decoy canary image /dev/understudy; \
mount -t tmpfs none /dev/understudy
             ln -s ../canary decoy/data; chown -hR 65534 app decoy");
        // strace logs each call, and holds it before and after its execution.
        let wrapper = format!(
            "env -C {} strace -f -o calls -e trace=mount -e \
             inject=mount:delay_enter=1s:delay_exit=1s",
            host.dir.display()
        );
        let wrapper: Vec<String> = wrapper.split(' ').map(String::from).collect();
        let _engine =
            EngineBuilder::with_wrapper(&host, &wrapper, "mount", &host.dir.join(directory))
                .args([
                    "--to",
                    "127.0.0.1:1",
                    "--alone",
                    "--insecure",
                    "--name",
                    "exchanged",
                ])
                .args(options)
                .spawn();
        let find_call = || {
            let calls = fs::read_to_string(host.dir.join("calls")).ok()?;
            let count = calls.matches(&format!("\"{fs_type}\"")).count();
            (count > hidden_mounts).then_some(())
        };
        poll_until_some(DEFAULT_TIMEOUT, find_call).expect("the mount begins");
        run("mv app moved; mv decoy app");

        let is_engine_mount = |line: &&str| {
            (line.starts_with("understudy") || line.starts_with("/dev/loop"))
                && line.contains(&*host.dir.to_string_lossy())
                && line.contains(&format!(" {fs_type} "))
        };
        let find_mount = || {
            let table = fs::read_to_string(format!("/proc/{}/mounts", host.init_pid())).ok()?;
            table.lines().find(is_engine_mount).map(String::from)
        };
        let mount = poll_until_some(DEFAULT_TIMEOUT, find_mount).expect("the mount appears");
        assert!(mount.contains("/moved/data "), "{mount}");
    });
}

#[test]
fn mount_of_a_directory_is_not_redirected() {
    check("app/data", "fuse.understudy", 0, &[]);
}

#[test]
fn mount_of_a_volume_is_not_redirected() {
    check(
        "image",
        "ext4",
        1,
        &["--volume", "16MiB", "--mount-point", "app/data"],
    );
}
