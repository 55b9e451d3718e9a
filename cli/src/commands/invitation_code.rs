//! Asks the user of `understudy join` for the invitation code.

use cluster::invite::Code;
use cluster::net::limits::INVITATION_LIFETIME;
use fsrepl_types::report::{Failure, FailureKind};
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::sync::mpsc;

/// The amount of input in which `join` looks for the invitation code.
const MAX_CODE_INPUT_BYTES: u64 = 4096;

/// Reads the invitation code from the standard input, which other users cannot see.
pub(super) fn read_invitation_code() -> Result<Code, Failure> {
    let fail = |kind, reason: String| {
        let hint = "enter the code that `understudy invite` printed, or pass it as one line of \
                    the standard input";
        Failure::new(kind, "cannot read the invitation code", reason, hint)
    };

    let (sender, results) = mpsc::channel();
    std::thread::Builder::new()
        .spawn(move || sender.send(prompt_for_code()))
        .map_err(|err| fail(FailureKind::Failed, err.to_string()))?;

    match results.recv_timeout(INVITATION_LIFETIME) {
        Ok(result) => result.map_err(|err| fail(FailureKind::Usage, err.to_string())),
        Err(_) => {
            let reason = "none was entered before the invitation expired";
            Err(fail(FailureKind::TimedOut, reason.into()))
        }
    }
}

/// Returns the code in the first line that is not blank. A terminal is asked again after a mistake.
fn prompt_for_code() -> io::Result<Code> {
    let is_terminal = io::stdin().is_terminal();
    let mut input = io::stdin().lock().take(MAX_CODE_INPUT_BYTES);
    loop {
        if is_terminal {
            write!(io::stderr(), "Invitation code: ")?;
        }
        let mut line = String::new();
        if input.read_line(&mut line)? == 0 {
            return Err(io::Error::other("the input has ended"));
        }

        match Code::find_in_line(&line) {
            Ok(code) => return Ok(code),
            Err(_) if line.trim().is_empty() => {}
            Err(err) if is_terminal => writeln!(io::stderr(), "{err}")?,
            Err(err) => return Err(io::Error::other(err)),
        }
    }
}
