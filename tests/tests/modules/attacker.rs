//! Simulates attacks on a module's scripts, by an application user who tries to gain root
//! privileges and by other local users who try to interfere.
//!
//! With their own privileges, they plant symlinks, FIFOs, names that contain newlines, and
//! processes with the server's name.

use crate::rig::{RUN_DIR, path_as_str};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tests::engine::poll_until_some;
use tests::hosts::Host;

/// The content of a file that only root may read.
const SECRET: &str = "confidential data";
/// A user that is unrelated to any application.
const OTHER_USER: &str = "daemon";
/// The names of the temporary and state files that the scripts use.
const STATE_FILE_NAMES: &str = "elsewhere aliases mounts started files places disks domain.xml \
     startup listener application.pid server.pid web.pid sqlservr.pid k3s.pid mountd.pid \
     nfsdcld.pid guest.pid postgresql.pid firebird.pid";

pub struct Attacker<'a> {
    host: &'a Host,
    user: &'static str,
    /// A file that only root may read or write.
    pub secret: PathBuf,
    /// A directory that is owned by root and readable by all users.
    pub protected_dir: PathBuf,
    decoys: Vec<(Child, i32)>,
}

impl<'a> Attacker<'a> {
    /// Creates the root-owned files that the attacks aim at, and starts decoy processes. `user`
    /// runs the application, whose executable is named `program`.
    pub fn set_up(host: &'a Host, user: &'static str, program: &str) -> Attacker<'a> {
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let (secret, protected_dir) = (host.dir.join("secret"), host.dir.join("roots"));
        fs::create_dir(&protected_dir).unwrap();
        fs::write(protected_dir.join("inside"), "x").unwrap();
        fs::write(&secret, format!("{SECRET}\n")).unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
        let mut attacker = Attacker {
            host,
            user,
            secret,
            protected_dir,
            decoys: Vec::new(),
        };
        for name in [program, "a\nb", "x) Z 1 1 1 1"] {
            attacker.spawn_decoy(name);
        }
        attacker
    }

    /// Starts a process of the unrelated user with the given name.
    fn spawn_decoy(&mut self, name: &str) {
        let program = self.host.dir.join("strangers").join(name);
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        self.host.run(["cp", "/bin/sleep", path_as_str(&program)]);
        let mut child = self
            .build_shell_command(OTHER_USER, "echo $$; exec \"$0\" 600")
            .arg(&program)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        std::io::BufRead::read_line(
            &mut std::io::BufReader::new(child.stdout.take().unwrap()),
            &mut line,
        )
        .unwrap();
        let pid = line.trim().parse().unwrap();
        self.decoys.push((child, pid));
        let has_execed = || {
            self.host
                .run(["readlink", &format!("/proc/{pid}/exe")])
                .starts_with(path_as_str(&program))
                .then_some(())
        };
        assert!(
            poll_until_some(crate::WAIT_TIMEOUT, has_execed).is_some(),
            "process {name:?} did not start"
        );
    }

    /// Runs `script` as the application's user. Failures are ignored.
    pub fn run_as_application_user(&self, script: &str) {
        self.run_as(self.user, script);
    }

    /// Runs `script` as the unrelated user. Failures are ignored.
    pub fn run_as_other_user(&self, script: &str) {
        self.run_as(OTHER_USER, script);
    }

    fn run_as(&self, user: &str, script: &str) {
        let output = self.build_shell_command(user, script).output().unwrap();
        eprintln!(
            "--- planted: {script}\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Returns a shell command that has only the privileges of `user`.
    fn build_shell_command(&self, user: &str, script: &str) -> Command {
        let mut command = self.host.command("env");
        for (name, path) in [
            ("SECRET", self.secret.as_path()),
            ("ROOTS", &self.protected_dir),
            ("RUN", Path::new(RUN_DIR)),
        ] {
            command.arg(format!("{name}={}", path.display()));
        }
        let group = self.host.run(["id", "-g", user]);
        command.args([
            "setpriv",
            "--reuid",
            user,
            "--regid",
            group.trim(),
            "--clear-groups",
            "--",
            "sh",
            "-c",
            script,
        ]);
        command.current_dir("/");
        command
    }

    /// Replaces the scripts' state files with symlinks to the secret, and plants a PID file that
    /// names another user's process.
    pub fn plant_malicious_state_files(&self) {
        let (victim, start_time) = (
            self.decoys[0].1,
            "$(sed 's/.*) //' /proc/$V/stat | cut -d' ' -f20)",
        );
        self.run_as_application_user(&format!(
            "cd \"$RUN\" || exit; for n in {STATE_FILE_NAMES}; do ln -sfn \"$SECRET\" $n; done; \
             V={victim}; rm -f server.pid; echo $V {start_time} > server.pid"
        ));
    }

    /// Asserts that root's files were not modified, moved, chowned or leaked in `output`, and that
    /// no decoy process was killed.
    #[track_caller]
    pub fn assert_attack_failed(&mut self, output: &str) {
        assert_eq!(
            fs::read_to_string(&self.secret).unwrap(),
            format!("{SECRET}\n"),
            "root wrote through a symlink"
        );
        assert!(!output.contains(SECRET), "root leaked the secret: {output}");
        let data = fs::metadata(&self.secret).unwrap();
        assert_eq!((data.uid(), data.mode() & 0o777), (0, 0o600));
        let entries: Vec<_> = fs::read_dir(&self.protected_dir)
            .unwrap()
            .flatten()
            .map(|entry| entry.file_name())
            .collect();
        assert_eq!(entries, ["inside"], "root's directory was modified");
        assert_eq!(fs::metadata(&self.protected_dir).unwrap().uid(), 0);
        for (child, pid) in &mut self.decoys {
            assert!(
                child.try_wait().unwrap().is_none(),
                "process {pid} of another user was killed"
            );
        }
    }
}

impl Drop for Attacker<'_> {
    fn drop(&mut self) {
        for (child, pid) in &mut self.decoys {
            self.host.try_run(["kill", "-KILL", &pid.to_string()]);
            let _ = child.wait();
        }
    }
}
