//! The files that decide whether a server's services run on the node or in its system.
//!
//! The node's units and the template's start script both test them, so exactly one side runs after
//! a power cut at any moment. The commit point is the rename of `MODULE.moving` to `MODULE.moved`.
//! Before it, only files in `/run` keep the units stopped and let the system boot.

use cluster_api::protect::ServerMove;
use cluster_config::lookup::none_if_missing;
use fsrepl::os::durable::replace_file;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// It outlives the package, because the node's units must never start on their old files.
pub const RECORD_DIRECTORY: &str = "/var/lib/understudy-server";
const RUNTIME_DIRECTORY: &str = "/run/understudy-server";
const SCHEMA: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The node's files are the current ones, and the system is a disposable copy.
    Moving,
    /// The system has the current files.
    Moved,
}

/// The files that a reboot removes.
#[derive(Clone, Copy, Debug)]
pub(super) enum RuntimeFile {
    /// Keeps the node's units from starting.
    Frozen,
    /// Lets the system boot, and lists the units that must run in it.
    Trial,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRecord {
    schema: u32,
    pub module: String,
    /// The text of the module's `module.toml`.
    pub text: String,
    pub server: ServerMove,
    /// True once the node's jobs are parked and its old data is set aside.
    pub is_settled: bool,
}

pub fn locate(module: &str, stage: Stage) -> PathBuf {
    let extension = match stage {
        Stage::Moving => "moving",
        Stage::Moved => "moved",
    };
    Path::new(RECORD_DIRECTORY).join(format!("{module}.{extension}"))
}

/// Returns the move of this server, if it has begun one.
pub fn find() -> io::Result<Option<(Stage, MoveRecord)>> {
    let Some(entries) = none_if_missing(fs::read_dir(RECORD_DIRECTORY))? else {
        return Ok(None);
    };
    for entry in entries {
        let path = entry?.path();
        let module = path.file_stem().unwrap_or_default().to_string_lossy();
        for stage in [Stage::Moving, Stage::Moved] {
            if path == locate(&module, stage) {
                return Ok(Some((stage, read(&path)?)));
            }
        }
    }
    Ok(None)
}

fn read(path: &Path) -> io::Result<MoveRecord> {
    let record = parse(&fs::read(path)?);
    record.map_err(|err| io::Error::other(format!("{}: {err}", path.display())))
}

fn parse(bytes: &[u8]) -> io::Result<MoveRecord> {
    let record: MoveRecord = serde_json::from_slice(bytes)?;
    if record.schema != SCHEMA {
        return Err(io::Error::other("a newer version has written it"));
    }
    Ok(record)
}

fn create_private_directory(path: &str) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

impl MoveRecord {
    pub(super) fn new(module: &str, text: &str, server: &ServerMove) -> MoveRecord {
        MoveRecord {
            schema: SCHEMA,
            module: module.to_owned(),
            text: text.to_owned(),
            server: server.clone(),
            is_settled: false,
        }
    }

    pub(super) fn store(&self, stage: Stage) -> io::Result<()> {
        create_private_directory(RECORD_DIRECTORY)?;
        replace_file(&locate(&self.module, stage), &serde_json::to_vec(self)?)?;
        File::open(Path::new(RECORD_DIRECTORY).join(".."))?.sync_all()
    }

    pub(super) fn commit(&self) -> io::Result<()> {
        let module = &self.module;
        fs::rename(locate(module, Stage::Moving), locate(module, Stage::Moved))?;
        File::open(RECORD_DIRECTORY)?.sync_all()
    }

    /// Forgets a move that was not committed.
    pub(super) fn remove(&self) -> io::Result<()> {
        none_if_missing(fs::remove_file(locate(&self.module, Stage::Moving)))?;
        none_if_missing(File::open(RECORD_DIRECTORY))?.map_or(Ok(()), |dir| dir.sync_all())
    }
}

impl RuntimeFile {
    pub(super) fn locate(self, module: &str) -> PathBuf {
        let extension = match self {
            RuntimeFile::Frozen => "frozen",
            RuntimeFile::Trial => "trial",
        };
        Path::new(RUNTIME_DIRECTORY).join(format!("{module}.{extension}"))
    }

    pub(super) fn create(self, module: &str, text: &str) -> io::Result<()> {
        create_private_directory(RUNTIME_DIRECTORY)?;
        replace_file(&self.locate(module), text.as_bytes())
    }

    pub(super) fn remove(self, module: &str) -> io::Result<()> {
        none_if_missing(fs::remove_file(self.locate(module))).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"{"schema":1,"module":"box","text":"","is_settled":true,"server":{
        "storage":"/srv/box","image_directory":null,"excluded":["/proc"],"bytes":7,
        "units":["a.service"],"running":[],"required":[],"ports":[["tcp","0.0.0.0:80"]],
        "jobs":[],"old_data":["/var/lib/a"],"packages":["a"]}}"#;

    #[test]
    fn stored_record_opens_and_a_newer_one_is_refused() {
        let record = parse(SAMPLE.as_bytes()).unwrap();
        assert!(record.server.old_data.contains(Path::new("/var/lib/a")));
        assert!(parse(SAMPLE.replace(":1,", ":2,").as_bytes()).is_err());
    }
}
