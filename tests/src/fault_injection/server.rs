//! The module's application. It stores the records that clients send and keeps no state in memory.

use super::record::{
    Instance, LOGS, Record, Request, Response, Storage, directory_for_fault_round,
    generate_record_content, list_entries_with_prefix, read_backup_number,
};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Serves clients at `address` until the process is terminated.
pub fn serve_clients(roots: &[&str], address: &str) {
    let node = std::env::var("UNDERSTUDY_NODE").unwrap_or_default();
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let roots: Vec<PathBuf> = roots.iter().map(PathBuf::from).collect();
    let instance = Instance {
        backup: read_backup_number(&roots),
        node: node.chars().next().unwrap_or('?'),
        nonce: now.map_or(0, |now| now.as_micros() as u32),
    };
    let listener = TcpListener::bind(address).expect("listen for clients");
    for stream in listener.incoming().flatten() {
        let roots = roots.clone();
        // An error means that the client has disconnected.
        std::thread::spawn(move || serve_client(&stream, &roots, instance).is_ok());
    }
}

fn serve_client(mut stream: &TcpStream, roots: &[PathBuf], instance: Instance) -> io::Result<()> {
    stream.set_nodelay(true)?;
    for line in BufReader::new(stream).lines() {
        let result = match serde_json::from_str(&line?)? {
            Request::Write(record) => write_record(&roots[record.directory], &record),
            Request::Prepare { round, keep_from } => roots
                .iter()
                .try_for_each(|root| create_directory_for_fault_round(root, round, keep_from)),
        };
        let response: Response = result.map(|()| instance).map_err(|err| err.to_string());
        stream.write_all((serde_json::to_string(&response)? + "\n").as_bytes())?;
    }
    Ok(())
}

fn create_directory_for_fault_round(root: &Path, round: u64, keep_from: u64) -> io::Result<()> {
    let directory = directory_for_fault_round(root, round);
    fs::create_dir_all(&directory)?;
    for log in 0..LOGS {
        let path = directory.join(format!("log-{log}"));
        File::options().create(true).append(true).open(path)?;
    }
    let retained: Vec<_> = (keep_from..=round)
        .map(|round| directory_for_fault_round(root, round))
        .collect();
    list_entries_with_prefix(root, "round-")
        .iter()
        .filter(|path| !retained.contains(path))
        .try_for_each(fs::remove_dir_all)
}

fn write_record(root: &Path, record: &Record) -> io::Result<()> {
    // Changes to the scratch files are not acknowledged to the client, so their failure must not
    // affect the record.
    let _ = mutate_scratch_files(root, record.id);
    let directory = directory_for_fault_round(root, record.round);
    let content = generate_record_content(record.id);
    match record.storage {
        Storage::Log(log) => {
            let path = directory.join(format!("log-{log}"));
            let mut file = File::options().append(true).open(path)?;
            file.write_all(&content)?;
            if record.flush {
                file.sync_data()?;
            }
        }
        Storage::File => {
            let temporary = directory.join(format!("new-{}", record.id));
            let mut file = File::create(&temporary)?;
            file.write_all(&content)?;
            if record.flush {
                file.sync_all()?;
            }
            fs::rename(temporary, directory.join(format!("file-{}", record.id)))?;
            if record.flush {
                File::open(directory)?.sync_all()?;
            }
        }
    }
    Ok(())
}

/// Overwrites, truncates, renames, links or removes one of a few scratch files. Records are only
/// ever added, so without this the resync and the tree comparison would never see these kinds of
/// change.
fn mutate_scratch_files(root: &Path, id: u64) -> io::Result<()> {
    const BLOCK: u64 = 32 << 10;
    let mut rng = crate::rng::Rng::new(id);
    let [path, other] = [(); 2].map(|()| root.join(format!("scratch-{}", rng.random_below(6))));
    let open = || {
        let mut options = File::options();
        options.create(true).truncate(false).write(true).open(&path)
    };
    match rng.random_below(32) {
        0..6 => open()?.write_all_at(&vec![id as u8; BLOCK as usize], rng.random_below(4) * BLOCK),
        6 => open()?.set_len(rng.random_below(4 * BLOCK)),
        7 => fs::rename(&path, other),
        8 => fs::hard_link(&path, other),
        9 => fs::remove_file(&path),
        _ => Ok(()),
    }
}
