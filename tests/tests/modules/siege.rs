//! An application's user who wants to be root, and other users of the machine who want to be in the way. They plant what they
//! can with their own rights: links, pipes, names with line ends, processes that are called like the server.

use crate::rig::{RUN, word};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tests::engine::wait_for;
use tests::hosts::Host;

/// Only root may read it.
const SECRET: &str = "nobody reads this";
/// A user who has nothing to do with any application.
const STRANGER: &str = "daemon";
/// What the scripts write between two steps, and keep between two calls.
const NAMES: &str = "elsewhere aliases mounts started files places disks domain.xml startup listener \
                     application.pid server.pid web.pid sqlservr.pid k3s.pid mountd.pid nfsdcld.pid guest.pid postgresql.pid firebird.pid";

pub struct Siege<'a> {
    host: &'a Host,
    user: &'static str,
    /// A file of root's that nobody else may read or write.
    pub secret: PathBuf,
    /// A folder of root's that everybody may read.
    pub folder: PathBuf,
    strangers: Vec<(Child, i32)>,
}

impl<'a> Siege<'a> {
    /// `user` runs the application, whose program is called `program`.
    pub fn lay(host: &'a Host, user: &'static str, program: &str) -> Siege<'a> {
        host.run(["chmod", "755", word(&host.dir)]);
        let (secret, folder) = (host.dir.join("secret"), host.dir.join("roots"));
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("inside"), "x").unwrap();
        fs::write(&secret, format!("{SECRET}\n")).unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
        let mut siege = Siege {
            host,
            user,
            secret,
            folder,
            strangers: Vec::new(),
        };
        for name in [program, "a\nb", "x) Z 1 1 1 1"] {
            siege.stranger(name);
        }
        siege
    }

    /// A process of somebody else, with any name.
    fn stranger(&mut self, name: &str) {
        let program = self.host.dir.join("strangers").join(name);
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        self.host.run(["cp", "/bin/sleep", word(&program)]);
        let mut child = self
            .shell(STRANGER, "echo $$; exec \"$0\" 600")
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
        self.strangers.push((child, pid));
        let became = || {
            self.host
                .run(["readlink", &format!("/proc/{pid}/exe")])
                .starts_with(word(&program))
                .then_some(())
        };
        assert!(
            wait_for(crate::PATIENCE, became).is_some(),
            "no process {name:?}"
        );
    }

    /// The application's user does what he can: whatever is refused him is refused.
    pub fn plant(&self, script: &str) {
        self.attempt(self.user, script);
    }

    /// The same, by somebody who has nothing to do with it.
    pub fn plant_as_stranger(&self, script: &str) {
        self.attempt(STRANGER, script);
    }

    fn attempt(&self, user: &str, script: &str) {
        let output = self.shell(user, script).output().unwrap();
        eprintln!(
            "--- planted: {script}\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// With the rights of `user` and nothing else.
    fn shell(&self, user: &str, script: &str) -> Command {
        let mut command = self.host.command("env");
        for (name, path) in [
            ("SECRET", self.secret.as_path()),
            ("ROOTS", &self.folder),
            ("RUN", Path::new(RUN)),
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

    /// Links and pipes where the scripts keep their own notes; a note that names somebody else's process.
    pub fn plant_notes(&self) {
        let (victim, since) = (
            self.strangers[0].1,
            "$(sed 's/.*) //' /proc/$V/stat | cut -d' ' -f20)",
        );
        self.plant(&format!(
            "cd \"$RUN\" || exit; for n in {NAMES}; do ln -sfn \"$SECRET\" $n; done; V={victim}; rm -f server.pid; echo $V {since} > server.pid"
        ));
    }

    /// Nothing of root's was written, moved, given away or told, and no stranger was ended.
    #[track_caller]
    pub fn must_have_failed(&mut self, said: &str) {
        assert_eq!(
            fs::read_to_string(&self.secret).unwrap(),
            format!("{SECRET}\n"),
            "root wrote through a link"
        );
        assert!(!said.contains(SECRET), "root read it out: {said}");
        let data = fs::metadata(&self.secret).unwrap();
        assert_eq!((data.uid(), data.mode() & 0o777), (0, 0o600));
        let left: Vec<_> = fs::read_dir(&self.folder)
            .unwrap()
            .flatten()
            .map(|entry| entry.file_name())
            .collect();
        assert_eq!(left, ["inside"], "in a folder of root's");
        assert_eq!(fs::metadata(&self.folder).unwrap().uid(), 0);
        for (child, pid) in &mut self.strangers {
            assert!(
                child.try_wait().unwrap().is_none(),
                "process {pid} of somebody else was ended"
            );
        }
    }
}

impl Drop for Siege<'_> {
    fn drop(&mut self) {
        for (child, pid) in &mut self.strangers {
            self.host.try_run(["kill", "-KILL", &pid.to_string()]);
            let _ = child.wait();
        }
    }
}
