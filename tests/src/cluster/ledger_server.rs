//! The application of a test cluster's module. It updates ledger registers on request from TCP
//! clients and responds once each update is complete. All its persistent state is in the files.
//!
//! A request is one line (`SEQUENCE KIND THREAD NUMBER VERSION SYNC`), and so is the response (`ok
//! NODE` or `no REASON`). A client repeats a request until it gets a response, so every request may
//! be executed twice. A request older than the last executed one is rejected.

use crate::ledger::state::{
    BODY_SIZE, RECORD_SIZE, all_write_targets, encode_version, path_of_write_target, read_register,
};
use crate::ledger::{Observed, Register, SLOT};
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The sequence number of the latest request of one client thread. The lock is held while a request
/// is executed.
type LatestSequence = Arc<Mutex<u64>>;

#[derive(Default)]
struct LedgerServer {
    roots: Vec<PathBuf>,
    node: String,
    latest: Mutex<BTreeMap<usize, LatestSequence>>,
}

/// Returns the directory that holds a ledger register (a versioned location in the test data). With
/// several directories, `Slot` registers are in the first and all others are in the last, so that
/// the order of writes across directories is tested too.
pub fn replicated_dir_for_write_target(roots: &[PathBuf], register: Register) -> &Path {
    let index = if matches!(register, Register::Slot(..)) {
        0
    } else {
        roots.len() - 1
    };
    &roots[index]
}

/// Reads every register, like [`crate::ledger::read_all_registers`] does for a single directory.
pub fn read_all_registers(roots: &[PathBuf], threads: usize) -> Vec<(Register, Observed)> {
    all_write_targets(threads)
        .into_iter()
        .map(|register| {
            (
                register,
                read_register(replicated_dir_for_write_target(roots, register), register),
            )
        })
        .collect()
}

/// Serves clients until the process is terminated.
pub fn serve_ledger_clients(roots: &[&str], address: &str) {
    let node = std::env::var("UNDERSTUDY_NODE").unwrap_or_default();
    let server = Arc::new(LedgerServer {
        roots: roots.iter().map(PathBuf::from).collect(),
        node,
        latest: Mutex::default(),
    });
    let listener = TcpListener::bind(address).expect("listen for clients");
    for client in listener.incoming().flatten() {
        let server = server.clone();
        std::thread::spawn(move || {
            // A client that disconnects is not an error.
            let _ = server.serve_client(&client);
        });
    }
}

/// A request to update one register.
#[derive(Clone, Copy, Debug)]
pub struct UpdateRequest {
    /// The sequence number among the requests of its client thread.
    pub number: u64,
    /// The register to update.
    pub register: Register,
    /// The new version.
    pub version: u64,
    /// True if the register is to be removed instead.
    pub is_removal: bool,
    /// True if the change is flushed before the response.
    pub sync: bool,
}

impl UpdateRequest {
    /// Encodes the request as a protocol line.
    pub fn to_protocol_line(&self) -> String {
        let (kind, thread, number) = match self.register {
            Register::Slot(t, n) => ("slot", t, n),
            Register::Log(t) => ("log", t, 0),
            Register::Name(t, n) if self.is_removal => ("unlink", t, n),
            Register::Name(t, n) => ("name", t, n),
        };
        format!(
            "{} {kind} {thread} {number} {} {}\n",
            self.number,
            self.version,
            u8::from(self.sync)
        )
    }

    fn parse(line: &str) -> Option<UpdateRequest> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [sequence, kind, thread, number, version, sync] = fields[..] else {
            return None;
        };
        let (t, n) = (thread.parse().ok()?, number.parse().ok()?);
        let register = match kind {
            "slot" => Register::Slot(t, n),
            "log" => Register::Log(t),
            "name" | "unlink" => Register::Name(t, n),
            _ => return None,
        };
        let is_removal = kind == "unlink";
        Some(UpdateRequest {
            number: sequence.parse().ok()?,
            register,
            version: version.parse().ok()?,
            is_removal,
            sync: sync == "1",
        })
    }

    fn client_thread(&self) -> usize {
        match self.register {
            Register::Slot(t, _) | Register::Log(t) | Register::Name(t, _) => t,
        }
    }
}

impl LedgerServer {
    fn serve_client(&self, client: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let mut writer = client;
        for line in BufReader::new(client).lines() {
            let line = line?;
            let response = match UpdateRequest::parse(&line) {
                Some(request) => self.execute_request(&request).map_or_else(
                    |err| format!("no {err}\n"),
                    |()| format!("ok {}\n", self.node),
                ),
                None => format!("no sense in {line}\n"),
            };
            writer.write_all(response.as_bytes())?;
        }
        Ok(())
    }

    fn execute_request(&self, request: &UpdateRequest) -> io::Result<()> {
        let latest = self
            .latest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(request.client_thread())
            .or_default()
            .clone();
        let mut latest = latest.lock().unwrap_or_else(PoisonError::into_inner);
        if request.number < *latest {
            return Err(io::Error::other("older than what was done"));
        }
        *latest = request.number;
        apply_update(
            replicated_dir_for_write_target(&self.roots, request.register),
            request,
        )
    }
}

fn apply_update(root: &Path, request: &UpdateRequest) -> io::Result<()> {
    let (register, version) = (request.register, request.version);
    let name = path_of_write_target(root, register);
    if request.is_removal {
        return match fs::remove_file(&name) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
            _ => Ok(()),
        };
    }
    let (size, offset) = match register {
        Register::Slot(_, slot) => (SLOT, slot * SLOT),
        Register::Log(_) => (RECORD_SIZE, (version as usize - 1) * RECORD_SIZE),
        Register::Name(..) => {
            let temporary = name.with_extension("tmp");
            fs::write(&temporary, encode_version(register, version, BODY_SIZE))?;
            return fs::rename(&temporary, &name);
        }
    };
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&name)?;
    file.write_all_at(&encode_version(register, version, size), offset as u64)?;
    if request.sync {
        file.sync_data()
    } else {
        Ok(())
    }
}
