//! A test rig that installs a module's directory on a host, as `understudy module create` does, and
//! calls its scripts as the daemon does.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tests::engine::poll_until_some;
use tests::hosts::Host;

/// The directory in which the scripts of the test module, `tried`, keep their run-time state.
pub const RUN_DIR: &str = "/run/understudy-apps/tried";

/// One module on one host.
pub struct Rig<'a> {
    pub host: &'a Host,
    module_dir: PathBuf,
    /// The directory of command stubs, which comes first in `PATH`.
    stub_dir: PathBuf,
    variables: Vec<(String, String)>,
}

/// The result of running a script.
#[derive(Debug)]
pub struct ScriptResult {
    pub success: bool,
    /// The script's stdout followed by its stderr.
    pub text: String,
}

impl ScriptResult {
    #[track_caller]
    pub fn assert_success(self) -> ScriptResult {
        assert!(self.success, "{}", self.text);
        self
    }

    #[track_caller]
    pub fn assert_failure(self) -> ScriptResult {
        assert!(
            !self.success,
            "the script succeeded unexpectedly: {}",
            self.text
        );
        self
    }

    #[track_caller]
    pub fn assert_contains(self, expected: &str) -> ScriptResult {
        assert!(
            self.text.contains(expected),
            "missing from the output: {expected}\n{}",
            self.text
        );
        self
    }

    #[track_caller]
    pub fn assert_does_not_contain(self, expected: &str) -> ScriptResult {
        assert!(
            !self.text.contains(expected),
            "unexpected in the output: {expected}\n{}",
            self.text
        );
        self
    }
}

impl<'a> Rig<'a> {
    /// Installs the files of `template` and the shared files that it lists.
    pub fn new(host: &'a Host, template: &str) -> Rig<'a> {
        let modules = Path::new(env!("CARGO_MANIFEST_DIR")).join("../modules");
        let (module_dir, stub_dir) = (host.dir.join("module"), host.dir.join("bin"));
        let _ = fs::remove_dir_all(&module_dir);
        fs::create_dir_all(&module_dir).unwrap();
        fs::create_dir_all(&stub_dir).unwrap();

        for entry in fs::read_dir(modules.join(template)).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), module_dir.join(entry.file_name())).unwrap();
        }
        let manifest = fs::read_to_string(module_dir.join("template.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        for name in manifest["shared"].as_array().unwrap() {
            let name = name.as_str().unwrap();
            fs::copy(modules.join("shared").join(name), module_dir.join(name)).unwrap();
        }

        // Simulate a freshly booted machine, whose `/run` is empty.
        host.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"]);
        host.run(["install", "-d", "-m", "1777", "/run/lock"]);
        let mut rig = Rig {
            host,
            module_dir,
            stub_dir,
            variables: Vec::new(),
        };
        rig.set_variable("UNDERSTUDY_MODULE", "tried");
        rig.set_variable(
            "APP_LOG",
            &host.dir.join("application.log").display().to_string(),
        );
        rig
    }

    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.variables.retain(|(known, _)| known != name);
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    pub fn set_replicated_directories(&mut self, directories: &[&Path]) {
        let paths: Vec<_> = directories
            .iter()
            .map(|dir| dir.display().to_string())
            .collect();
        self.set_variable("UNDERSTUDY_DIRECTORIES", &paths.join(":"));
    }

    /// Runs a script and waits until its output is closed. A server that inherited the output would
    /// hang the daemon in the same way.
    pub fn run_script(&self, script: &str) -> ScriptResult {
        self.run_script_with_env(script, &[])
    }

    /// Runs `stop` with `UNDERSTUDY_FORCE=1`, as the daemon does after a clean stop has timed out.
    pub fn force_stop(&self) -> ScriptResult {
        self.run_script_with_env("stop", &["UNDERSTUDY_FORCE=1"])
    }

    /// Runs `audit` as on the serving node.
    pub fn run_serving_audit(&self) -> ScriptResult {
        self.run_script_with_env("audit", &["UNDERSTUDY_SERVING=1"])
    }

    /// Asserts that `check-sql` passes with a warning that contains `cause`, and that the audit
    /// makes a condition of it.
    #[track_caller]
    pub fn assert_refusal_is_a_warning(&self, cause: &str) {
        self.run_script("check-sql")
            .assert_success()
            .assert_contains("WARNING")
            .assert_contains(cause);

        let text = self.run_serving_audit().assert_success().text;
        let is_reported = text
            .lines()
            .any(|line| line.starts_with("condition status_unknown") && line.contains(cause));
        assert!(is_reported, "{text}");
    }

    /// Asserts whether the `probe` script reports a running instance.
    #[track_caller]
    pub fn assert_probe_reports_running(&self, expected: bool) -> ScriptResult {
        let result = self.run_script("probe").assert_success();
        let found = result.text.lines().any(|line| line.starts_with("running "));
        assert_eq!(found, expected, "{}", result.text);
        result
    }

    fn run_script_with_env(&self, script: &str, extra_env: &[&str]) -> ScriptResult {
        let mut command = self.host.command("env");
        command.arg(format!(
            "PATH={}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            self.stub_dir.display()
        ));
        command.arg(format!("STAND_IN={}", self.stub_state_dir().display()));
        command
            .args(
                self.variables
                    .iter()
                    .map(|(name, value)| format!("{name}={value}")),
            )
            .args(extra_env);
        let output = command
            .arg(self.module_dir.join(script))
            .current_dir("/")
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned()
            + &String::from_utf8_lossy(&output.stderr);
        eprintln!("--- {script} {extra_env:?}: {}\n{text}", output.status);
        ScriptResult {
            success: output.status.success(),
            text,
        }
    }

    /// Installs a stub that shadows `command`. It can keep state in the directory `$STAND_IN`.
    pub fn install_stub(&self, command: &str, script: &str) {
        self.write_stub(&self.stub_dir.join(command), script);
    }

    /// Writes an executable shell script to `path`. Its calls are logged.
    pub fn write_stub(&self, path: &Path, script: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::create_dir_all(self.stub_state_dir()).unwrap();
        let head = format!(
            "#!/bin/sh\nSTAND_IN={}\necho \"$(basename \"$0\") $*\" >> \"$STAND_IN/calls\"\n",
            self.stub_state_dir().display()
        );
        fs::write(path, head + script).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        // The module's scripts drop privileges before they run some of the stubs.
        fs::set_permissions(self.stub_state_dir(), fs::Permissions::from_mode(0o777)).unwrap();
        let calls = self.stub_state_dir().join("calls");
        if !calls.exists() {
            fs::write(&calls, "").unwrap();
            fs::set_permissions(&calls, fs::Permissions::from_mode(0o666)).unwrap();
        }
    }

    /// Returns the directory in which the stubs keep their state.
    pub fn stub_state_dir(&self) -> PathBuf {
        self.host.dir.join("stand-in")
    }

    /// Returns and clears the log of calls to the stubs.
    pub fn take_stub_call_log(&self) -> String {
        let calls = self.stub_state_dir().join("calls");
        let text = fs::read_to_string(&calls).unwrap();
        fs::write(&calls, "").unwrap();
        text
    }

    /// Returns the PIDs, within the host, of the live processes with this name. A process that is
    /// reaped after its name was read, but before its state was read, is omitted.
    pub fn find_pids_by_name(&self, name: &str) -> Vec<i32> {
        let script = format!(
            "for p in /proc/[0-9]*; do read -r n < $p/comm && [ \"$n\" = {name} ] && grep -qs \
             '^State:.[^ZX]' $p/status && echo ${{p#/proc/}}; done; true"
        );
        let output = self.host.try_run(["sh", "-c", &script]);
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(|line| line.parse().unwrap())
            .collect()
    }

    /// Asserts that a process with this name is running. It waits, because a shell may not have
    /// called exec yet.
    #[track_caller]
    pub fn assert_running(&self, name: &str) {
        let running = poll_until_some(crate::WAIT_TIMEOUT, || {
            (!self.find_pids_by_name(name).is_empty()).then_some(())
        });
        assert!(running.is_some(), "{name} is not running");
    }

    /// Asserts that no process with this name remains, after allowing time for them to exit.
    #[track_caller]
    pub fn assert_not_running(&self, name: &str) {
        if poll_until_some(crate::WAIT_TIMEOUT, || {
            self.find_pids_by_name(name).is_empty().then_some(())
        })
        .is_some()
        {
            return;
        }
        let listing = self
            .host
            .try_run(["ps", "-eo", "pid,ppid,sid,stat,etimes,args"]);
        panic!(
            "{name} is still running:\n{}",
            String::from_utf8_lossy(&listing.stdout)
        );
    }

    /// Sends a signal to processes of the host, of which at least one must exist. A worker that
    /// served a single client may have exited since it was listed.
    pub fn send_signal(&self, signal: &str, pids: &[i32]) {
        let pids = pids
            .iter()
            .map(i32::to_string)
            .collect::<Vec<_>>()
            .join(" ");
        let script = format!(
            "sent=false; for p in {pids}; do kill -{signal} $p && sent=true || [ ! -e /proc/$p ] \
             || exit 1; done; $sent"
        );
        self.host.run(["sh", "-c", &script]);
    }
}

/// Creates a directory that is owned by `user`.
pub fn create_owned_dir(host: &Host, name: &str, user: &str) -> PathBuf {
    let dir = host.dir.join(name);
    host.run([
        "install",
        "-d",
        "-m",
        "700",
        "-o",
        user,
        dir.to_str().unwrap(),
    ]);
    dir
}

/// Returns `path` as a command argument.
pub fn path_as_str(path: &Path) -> &str {
    path.to_str().unwrap()
}
