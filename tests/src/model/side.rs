//! One directory under test, with one process per user that operates on it.

use super::op::{Op, Reply};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// The credentials of a test user.
#[derive(Clone, Copy, Debug)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups, in the format of `setpriv`.
    pub groups: &'static str,
}

/// Root, a member of group 2000, and an unrelated user.
pub const USERS: [User; 3] = [
    User {
        uid: 0,
        gid: 0,
        groups: "0",
    },
    User {
        uid: 1001,
        gid: 1001,
        groups: "1001,2000",
    },
    User {
        uid: 1002,
        gid: 1002,
        groups: "1002",
    },
];

/// Builds the command that runs a program on the host where the directory is visible.
pub type Launch<'a> = &'a dyn Fn(&Path) -> Command;

/// A directory under test.
pub struct Side {
    actors: Vec<Actor>,
}

struct Actor {
    child: Child,
    ops: Option<ChildStdin>,
    replies: BufReader<ChildStdout>,
}

impl Side {
    /// Starts one process per user in the existing directory `dir`. All users must be able to
    /// execute `helper`.
    pub fn start(launch: Launch<'_>, helper: &Path, dir: &Path) -> Side {
        let dir = dir
            .to_str()
            .expect("the harness uses UTF-8 paths")
            .to_owned();
        let start = |user: &User| {
            let mut command = launch(Path::new("setpriv"));
            command.args([
                "--reuid",
                &user.uid.to_string(),
                "--regid",
                &user.gid.to_string(),
            ]);
            command
                .args(["--groups", user.groups, "--"])
                .arg(helper)
                .arg("act");
            let mut child = command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .expect("start an actor with setpriv");
            let ops = child.stdin.take();
            let replies = BufReader::new(child.stdout.take().expect("stdout is piped"));
            let mut actor = Actor {
                child,
                ops,
                replies,
            };
            let entered = actor.execute_op(&Op::Enter { dir: dir.clone() });
            assert!(
                entered.result.is_ok(),
                "user {} cannot enter {dir}: {entered:?}",
                user.uid
            );
            actor
        };
        Side {
            actors: USERS.iter().map(start).collect(),
        }
    }

    /// Executes one operation as the given user.
    pub fn execute_op(&mut self, user: usize, op: &Op) -> Reply {
        self.actors[user].execute_op(op)
    }
}

impl Actor {
    fn execute_op(&mut self, op: &Op) -> Reply {
        let line = serde_json::to_string(op).expect("an operation always encodes as JSON");
        let ops = self.ops.as_mut().expect("open until dropped");
        writeln!(ops, "{line}").unwrap_or_else(|e| panic!("the actor exited before {op:?}: {e}"));
        let mut reply = String::new();
        self.replies
            .read_line(&mut reply)
            .expect("read the actor's reply");
        serde_json::from_str(&reply).unwrap_or_else(|e| panic!("the actor died during {op:?}: {e}"))
    }
}

impl Drop for Actor {
    fn drop(&mut self) {
        // Closing the actor's standard input makes it exit.
        drop(self.ops.take());
        let _ = self.child.wait();
    }
}
