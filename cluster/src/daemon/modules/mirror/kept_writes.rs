//! Empties the storage of unmounted scratch layers in the background, and reports the files that
//! were kept from them until the operator deletes them.

use super::context::ModuleContext;
use super::mount_problems::MAX_LISTED_PATHS;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::daemon::node::LocalConfig;
use crate::io_queue::IoQueue;
use cluster_api::health::ConditionCode;
use fsrepl::engine::mount::scratch::{Writers, salvage_layer};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};
use uuid::Uuid;

/// The directory of the kept files, relative to the state directory.
const KEPT_DIRECTORY: &str = "stray-writes";
/// The interval at which the deletion of kept files is noticed, and a failed salvage is repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Distinguishes the layers of this process from those of earlier daemons.
static PROCESS_ID: LazyLock<Uuid> = LazyLock::new(Uuid::new_v4);
/// The serial number of the next layer.
static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);
/// Held during a salvage, because a reload replaces a module's thread while its queue is busy.
static SALVAGE_LOCK: Mutex<()> = Mutex::new(());

/// The directories that hold the layers of one module and the files that were kept from them.
#[derive(Clone)]
pub(super) struct LayerStorage {
    /// In order of preference. The second one is for a state directory that cannot hold an overlay,
    /// for example because it is on one.
    bases: [PathBuf; 2],
    kept: PathBuf,
}

/// The layers that have been unmounted.
#[derive(Clone, Copy)]
struct Unmounted {
    /// Layers with this or a later serial number were mounted afterwards.
    next_serial: u64,
    writers: Writers,
}

impl LayerStorage {
    pub fn new(config: &LocalConfig, module: &str) -> LayerStorage {
        let paths = &config.paths;
        LayerStorage {
            bases: [&paths.state, &paths.run].map(|base| base.join("scratch").join(module)),
            kept: paths.state.join(KEPT_DIRECTORY).join(module),
        }
    }

    /// Returns the possible locations of a new layer, in order of preference.
    pub fn allocate_layer(&self) -> [PathBuf; 2] {
        let name = format!("{}.{}", *PROCESS_ID, NEXT_SERIAL.fetch_add(1, SeqCst));
        self.bases.each_ref().map(|base| base.join(&name))
    }

    /// Salvages the `unmounted` layers, and returns the directories that hold written files.
    fn salvage_and_list(&self, unmounted: Unmounted) -> io::Result<Vec<PathBuf>> {
        let _guard = SALVAGE_LOCK.lock();
        let mut remaining = Vec::new();
        for base in &self.bases {
            for layer in list_entries(base)? {
                if is_created_since(&layer, unmounted.next_serial) {
                    continue;
                }
                if let Err(err) = self.salvage(&layer, unmounted.writers) {
                    tracing::debug!(%err, "failed to empty {}", layer.display());
                    remaining.push(layer);
                }
            }
        }

        remaining.extend(list_entries(&self.kept)?);
        Ok(remaining)
    }

    fn salvage(&self, layer: &Path, writers: Writers) -> io::Result<()> {
        let time = humantime::format_rfc3339_micros(SystemTime::now());
        let destination = self.kept.join(time.to_string());
        let salvage = salvage_layer(layer, &destination, writers)?;

        let directory = salvage.directory.display();
        if salvage.discarded > 0 {
            tracing::info!(
                count = salvage.discarded,
                examples = ?salvage.discarded_paths,
                "discarded the changes of names and attributes in the scratch layer of {directory}"
            );
        }
        if salvage.has_kept_files {
            tracing::warn!(
                "files that were written to the scratch layer of {directory} are not replicated, \
                 and have been moved to {}",
                destination.display()
            );
        }
        Ok(())
    }
}

/// The files that were written to the scratch layers of one module.
pub(super) struct KeptWrites {
    queue: IoQueue<Unmounted>,
    /// The last item of `queue`, and the time at which it was added.
    latest: Option<(Unmounted, Instant)>,
    directories: Arc<Mutex<Vec<PathBuf>>>,
}

impl KeptWrites {
    pub fn new(storage: LayerStorage) -> KeptWrites {
        let directories = Arc::<Mutex<Vec<PathBuf>>>::default();
        let listed = directories.clone();
        let process = move |unmounted, dropped| {
            // A dropped item may have had writers.
            let unmounted = match dropped {
                0 => unmounted,
                _ => Unmounted {
                    writers: Writers::Remaining,
                    ..unmounted
                },
            };
            match storage.salvage_and_list(unmounted) {
                Ok(found) => *listed.lock() = found,
                Err(err) => {
                    tracing::warn!(%err, "failed to list the scratch layers");
                    // Files may be hidden there, and only a reported directory is checked again.
                    let places = storage.bases.iter().chain([&storage.kept]);
                    *listed.lock() = places.filter(|path| path.exists()).cloned().collect();
                }
            }
        };

        KeptWrites {
            queue: IoQueue::new(1, process),
            latest: None,
            directories,
        }
    }

    /// Starts to salvage all layers that exist now. None of them may be mounted.
    pub fn salvage_layers(&mut self, writers: Writers) {
        self.enqueue(Unmounted {
            next_serial: NEXT_SERIAL.load(SeqCst),
            writers,
        });
    }

    /// Checks whether the reported files still exist. This does nothing while there are none.
    pub fn refresh(&mut self) {
        if let Some((unmounted, at)) = self.latest
            && at.elapsed() >= CHECK_INTERVAL
            && !self.directories.lock().is_empty()
        {
            self.enqueue(unmounted);
        }
    }

    fn enqueue(&mut self, unmounted: Unmounted) {
        self.latest = Some((unmounted, Instant::now()));
        self.queue.push(unmounted);
    }

    pub fn add_to_status(&self, ctx: &ModuleContext, status: &mut ModuleSnapshot) {
        let node = ctx.node.name();
        // Each directory is an item of its own, so that an acknowledgement hides no later one.
        for directory in self.directories.lock().iter().rev().take(MAX_LISTED_PATHS) {
            let path = directory.display().to_string();
            let text = format!(
                "Files were written on {node} during a package upgrade or maintenance. They are \
                 not replicated, and are kept in {path}."
            );
            let condition = ctx.build_condition(ConditionCode::StrayWrites, text);
            status.conditions.push(condition.with_item(path));
        }
    }
}

/// Returns the sorted paths of the entries of `dir`, which need not exist.
fn list_entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Returns true if this process has created `layer` with at least the serial number `first`.
fn is_created_since(layer: &Path, first: u64) -> bool {
    let name = layer.file_name().unwrap_or_default().to_string_lossy();
    name.split_once('.').is_some_and(|(process, serial)| {
        process == PROCESS_ID.to_string() && serial.parse().is_ok_and(|serial: u64| serial >= first)
    })
}
