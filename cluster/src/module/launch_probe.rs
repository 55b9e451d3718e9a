//! Tests whether a command could be started, without running any of its code.
//!
//! The process is created by the code that would start it, and the kernel loads the program, its
//! interpreters and its dynamic linker. It is killed before its first instruction.

use super::process::CommandSpec;
use cluster_config::check::find_launch_problem;
use fsrepl::os::sys::exec_stop::stop_child_after_exec;
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, WaitOptions, waitpid};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;

const ELF_MAGIC: &[u8] = b"\x7fELF";
/// The shell to which execvp(3) passes a file that the kernel does not recognise.
const FALLBACK_SHELL: &str = "/bin/sh";

/// Returns the reason why `program` could not be started with the environment and in the working
/// directory of `spec`, as the rest of a sentence about it.
pub fn find_start_problem(spec: &CommandSpec, program: &Path) -> Option<String> {
    let arguments = match load(spec, program.as_os_str()) {
        Ok(arguments) => arguments,
        // The host forbids tracing, so only the files can be examined.
        Err(err) if Errno::from_io_error(&err) == Some(Errno::PERM) => {
            return find_launch_problem(program);
        }
        Err(err) => return Some(describe_load_error(program, &err)),
    };

    match &arguments[..] {
        [shell, file] if shell == FALLBACK_SHELL && is_binary(&spec.working_dir.join(file)) => {
            Some("is damaged, or was built for another architecture".into())
        }
        // `env` would start the interpreter in the same way.
        [env, interpreter, _] if is_plain_env_call(env, interpreter) => {
            let err = load(spec, interpreter).err()?;
            let problem = describe_load_error(Path::new(interpreter), &err);
            Some(format!(
                "needs the interpreter {interpreter:?}, which {problem}"
            ))
        }
        _ => None,
    }
}

/// Loads `program`, and returns its command line, which begins with its interpreter if it has one.
fn load(spec: &CommandSpec, program: &OsStr) -> io::Result<Vec<OsString>> {
    let spec = CommandSpec {
        command: vec![program.to_owned()],
        ..spec.clone()
    };
    let mut command = spec.build_command()?;
    command.stdout(Stdio::null()).stderr(Stdio::null());
    stop_child_after_exec(&mut command);
    let mut child = command.spawn()?;

    let pid = Pid::from_child(&child);
    let waited = retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()))?;
    let (_, status) = waited.ok_or(Errno::CHILD)?;
    let Some(signal) = status.stopping_signal() else {
        return Err(match status.terminating_signal() {
            // A system call filter forbids tracing.
            Some(libc::SIGSYS) => Errno::PERM.into(),
            _ => io::Error::other("it was killed while it was being loaded"),
        });
    };

    let command_line = fs::read(format!("/proc/{}/cmdline", child.id()));
    child.kill()?;
    child.wait()?;
    // The kernel can no longer return an error once it has discarded the old program.
    if signal != libc::SIGTRAP {
        return Err(io::Error::other(format!(
            "loading it caused signal {signal}"
        )));
    }

    let command_line = command_line?;
    let words = command_line.split(|byte| *byte == 0);
    let words = words.filter(|word| !word.is_empty());
    Ok(words.map(|word| OsStr::from_bytes(word).into()).collect())
}

fn describe_load_error(program: &Path, err: &io::Error) -> String {
    match err.kind() {
        io::ErrorKind::NotFound if program.is_absolute() && program.exists() => {
            "names an interpreter or a dynamic linker that does not exist; a script must not have \
             DOS line endings"
                .into()
        }
        io::ErrorKind::NotFound => "is not installed".into(),
        io::ErrorKind::PermissionDenied => "is not executable, or is on a noexec mount".into(),
        _ => format!("cannot be started ({err})"),
    }
}

fn is_plain_env_call(program: &OsStr, argument: &OsStr) -> bool {
    let argument = argument.as_bytes();
    Path::new(program).ends_with("env") && !argument.starts_with(b"-") && !argument.contains(&b'=')
}

fn is_binary(path: &Path) -> bool {
    let mut magic = [0; ELF_MAGIC.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && magic == ELF_MAGIC
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use std::time::Duration;

    /// Each of these shell commands creates `program`. One that works creates `ran`.
    const PROGRAMS: &[&str] = &[
        r"printf '#!/bin/sh\n: > ran\n' > program",
        r"printf ': > ran\n' > program",
        r"printf '#!/usr/bin/env sh\n: > ran\n' > program",
        r"printf '#!/usr/bin/env -S sh -e\n: > ran\n' > program",
        r"ln -s /bin/sh own; printf '#!/usr/bin/env own\n: > ran\n' > program",
        r"cp /bin/true program",
        r"printf '#!/bin/sh\r\n: > ran\n' > program",
        r"printf '#!/usr/bin/env sh\r\n: > ran\n' > program",
        r"printf '#!/usr/bin/env sh -e\n: > ran\n' > program",
        r"printf '#!/usr/bin/env absent\n: > ran\n' > program",
        r"printf '#!/absent\n' > own; printf '#!%s/own\n: > ran\n' $PWD > program",
        r"sed 's/ld-linux/ld-other/' /bin/true > program",
        r"head -c 100 /bin/true > program",
        r"cp /bin/true program; printf '\2\0' | dd of=program bs=1 seek=18 conv=notrunc",
        r"mkdir program",
    ];

    #[test]
    fn verdict_equals_that_of_a_real_start_and_nothing_runs() {
        if load(&CommandSpec::new(["true"]), "true".as_ref()).is_err() {
            return testbed::skip("this host forbids ptrace");
        }

        let mut started = 0;
        for script in PROGRAMS {
            let dir = tempfile::tempdir().unwrap();
            let mut create = Command::new("sh");
            create.args([
                "-ec",
                &format!("{script}; find . -type f -exec chmod +x {{}} +"),
            ]);
            assert!(create.current_dir(&dir).output().unwrap().status.success());
            let program = dir.path().join("program");
            let spec = CommandSpec {
                command: vec![program.clone().into()],
                environment: vec![("PATH".into(), format!("{}:/bin", dir.path().display()))],
                working_dir: dir.path().into(),
            };

            let problem = find_start_problem(&spec, &program);
            assert!(!dir.path().join("ran").exists(), "{script}");

            let result = spec.run_and_require_success("program", Duration::from_secs(60));
            assert_eq!(
                problem.is_none(),
                result.is_ok(),
                "{script}: {problem:?}, {result:?}"
            );
            started += usize::from(result.is_ok());
        }
        assert_eq!(started, 6);
    }
}
