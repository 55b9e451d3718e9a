//! Operator commands that run in the background while faults are injected.
//!
//! Any of them may fail. None may lose a record, run forever, or leave a state from which the
//! documented commands do not recover.

use super::fault::Role;
use super::moves::Mover;
use super::record::{BACKUP_NUMBER_FILE, list_entries_with_prefix};
use super::rig::{Rig, VOLUME, poll_slowly};
use super::schedule::Step;
use crate::cluster::{MODULE, Node};
use crate::rng::Rng;
use std::fs;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

/// The name of the only file that the restores replace.
const RESTORED_FILE: &str = "restored";
/// The beginning of the names of the volumes that are added and removed. They hold no records.
const ADDED_VOLUME: &str = "added";
/// The beginning of the names of the volumes that replace directories.
const CONVERTED_VOLUME: &str = "converted";

/// A command, with the edit that precedes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// A change that needs a switchover.
    ApplyVariable,
    /// A change that restarts the module on both nodes.
    ApplyExclusion,
    /// A change that suspends the arbiter and restarts the daemons.
    ApplyTiming,
    /// Adds a volume, or removes the one that was added last.
    ChangeStorage,
    GrowVolume,
    CheckVolume,
    Backup,
    Restore,
    Undo,
    Repair,
    RotateKey,
    MaintenanceOn,
    MaintenanceOff,
    Cancel,
    Stop,
    Start,
    /// Replaces the other node with a third one. Like the following commands, it only opens rounds.
    Move,
    /// Moves the last directory that is not a volume yet into a volume.
    Convert,
    /// Restores the whole module with `--no-preserve`.
    Overwrite,
}

impl Command {
    const ALL: [Command; 17] = [
        Command::ApplyVariable,
        Command::ApplyExclusion,
        Command::ApplyTiming,
        Command::ChangeStorage,
        Command::ChangeStorage,
        Command::GrowVolume,
        Command::CheckVolume,
        Command::Backup,
        Command::Restore,
        Command::Undo,
        Command::Repair,
        Command::RotateKey,
        Command::MaintenanceOn,
        Command::MaintenanceOff,
        Command::Cancel,
        Command::Stop,
        Command::Start,
    ];
}

/// Inserts one to three commands into the steps of round `number`.
pub fn insert_commands(steps: &mut Vec<Step>, seed: u64, number: u64) {
    let mut rng = Rng::new(Rng::new(!seed).next_u64() ^ Rng::new(number).next_u64());
    for _ in 0..=rng.random_below(3) {
        // A command is more likely to get far if it precedes the faults.
        let positions = if rng.one_in(2) { 1 } else { steps.len() as u64 };
        let position = rng.random_below(positions) as usize;
        let command = Step::Command(
            rng.pick(&[Role::Primary, Role::Secondary]),
            rng.pick(&Command::ALL),
        );
        let delay = Step::Delay(Duration::from_millis(rng.random_below(1500)));
        steps.splice(position..position, [command, delay]);
    }
}

/// Begins round `number` with `opening`. In every other round, a command interferes with it.
pub fn insert_opening(steps: &mut Vec<Step>, opening: Command, seed: u64, number: u64) {
    let mut rng = Rng::new(Rng::new(!seed).next_u64() ^ Rng::new(number).next_u64());
    let interference = rng
        .one_in(2)
        .then(|| rng.pick(&[Command::Cancel, Command::Stop]));
    let with_delay = |command| {
        let role = match rng.pick(&[Role::Primary, Role::Secondary]) {
            _ if command == Command::Overwrite => Role::Primary,
            role => role,
        };
        [
            Step::Command(role, command),
            Step::Delay(Duration::from_millis(rng.random_below(2000))),
        ]
    };
    steps.splice(
        0..0,
        Vec::from_iter(
            [opening]
                .into_iter()
                .chain(interference)
                .flat_map(with_delay),
        ),
    );
}

/// Starts the commands, and afterwards undoes what they have left behind on purpose.
pub struct Operator {
    backup: PathBuf,
    running: Vec<(Command, Child)>,
    /// The number of commands so far.
    count: u64,
    opening: Option<Command>,
    mover: Option<Mover>,
}

impl Operator {
    /// Prepares the cluster for the commands, and creates the backup in `dir`.
    pub fn prepare(rig: &mut Rig, dir: PathBuf, opening: Option<Command>) -> Operator {
        give_nodes_own_keys(rig);
        let source = dir.join(format!("backup{}", rig.site.nodes[0].data[0].display()));
        fs::create_dir_all(&source).expect("create the backup");
        fs::write(source.join(RESTORED_FILE), vec![0; 1 << 16]).expect("create the backup");
        let mut operator = Operator {
            backup: dir.join("backup"),
            running: Vec::new(),
            count: 0,
            opening,
            mover: (opening == Some(Command::Move)).then(|| Mover::prepare(rig)),
        };
        if opening == Some(Command::Overwrite) {
            // Every later instance of the application must find the number of a backup.
            operator.begin_round(rig);
            let line = operator.prepare_overwrite(rig);
            rig.site.nodes[rig.primary].run_cli(line.split(' '));
        }
        operator
    }

    /// Backs up the records, if the round may overwrite them. No client may be writing.
    pub fn begin_round(&self, rig: &Rig) {
        if self.opening != Some(Command::Overwrite) {
            return;
        }
        fs::remove_dir_all(&self.backup).expect("remove the backup");
        for (source, copy) in rig
            .record_paths(rig.primary)
            .iter()
            .zip(self.list_copies(rig))
        {
            fs::create_dir_all(&copy).expect("create the backup");
            let status = std::process::Command::new("cp")
                .arg("-a")
                .args(list_entries_with_prefix(source, "round-"))
                .arg(copy)
                .status();
            assert!(status.expect("start cp").success());
        }
    }

    /// Returns the place of each of the application's directories in the backup.
    fn list_copies(&self, rig: &Rig) -> Vec<PathBuf> {
        let locate = |root: PathBuf| format!("{}{}", self.backup.display(), root.display()).into();
        rig.list_application_directories()
            .into_iter()
            .map(locate)
            .collect()
    }

    /// Gives the backup a new number, and returns the command that restores it.
    fn prepare_overwrite(&mut self, rig: &Rig) -> String {
        self.count += 1;
        for copy in self.list_copies(rig) {
            fs::write(copy.join(BACKUP_NUMBER_FILE), self.count.to_string())
                .expect("number the backup");
        }
        format!(
            "restore {MODULE} --from {} --no-preserve --yes",
            self.backup.display()
        )
    }

    /// Starts `command` on node `index`, which must be running.
    pub fn start(&mut self, rig: &Rig, index: usize, command: Command) {
        let (node, other) = (&rig.site.nodes[index], rig.site.nodes[1 - index].name);
        let module_file = format!("modules/{MODULE}/module.toml");
        let apply = |file: &str, anchor, addition| {
            toggle(node, file, anchor, addition);
            "config apply --yes".to_owned()
        };
        self.count += 1;
        let line = match command {
            Command::ApplyVariable => apply(
                &module_file,
                "[[replicate]]\n",
                "[variables]\nX = '1'\n[[replicate]]\n",
            ),
            Command::ApplyExclusion => apply(
                &module_file,
                "directory = ",
                "exclude = ['/*.never']\ndirectory = ",
            ),
            Command::ApplyTiming => apply(
                "cluster.toml",
                "[quorum]\n",
                "[times]\nsuspend_timeout = '90s'\n[quorum]\n",
            ),
            Command::ChangeStorage if remove_added_volume(node, &module_file) => {
                "config apply --yes".to_owned()
            }
            Command::ChangeStorage => format!(
                "volume create {MODULE} {ADDED_VOLUME}{} --size 16MiB --thin --yes",
                self.count
            ),
            Command::GrowVolume => {
                let (name, megabytes) = VOLUME;
                format!(
                    "volume grow {MODULE} {name} --size {}MiB",
                    megabytes + self.count.min(200) / 8
                )
            }
            Command::CheckVolume => format!("volume check {MODULE} {} --yes", VOLUME.0),
            Command::Backup => {
                let data = node.data[0].display();
                format!("backup {MODULE} --timeout 15s -- ls {data}")
            }
            Command::Restore => {
                let (backup, data) = (self.backup.display(), node.data[0].display());
                format!("restore {MODULE} --from {backup} --path {data}/{RESTORED_FILE} --yes")
            }
            Command::Undo => format!("restore {MODULE} --undo --yes"),
            Command::Repair => format!("verify {MODULE} --repair --source {other}"),
            Command::RotateKey => "key rotate".to_owned(),
            Command::MaintenanceOn => "maintenance on".to_owned(),
            Command::MaintenanceOff => "maintenance off".to_owned(),
            Command::Cancel => "cancel".to_owned(),
            Command::Stop => format!("stop {MODULE}"),
            Command::Start => format!("start {MODULE}"),
            Command::Move => self
                .mover
                .as_mut()
                .expect("the run has moves")
                .begin(rig, index),
            Command::Convert => {
                let last = rig.unconverted.expect("the run has conversions") - 1;
                format!(
                    "volume create {MODULE} {CONVERTED_VOLUME}{last} --size 24MiB --from {} \
                     --directory {} --yes",
                    node.data[last].display(),
                    rig.image_directory(last).display()
                )
            }
            Command::Overwrite => self.prepare_overwrite(rig),
        };
        let timeout = ["--timeout", "15s"]
            .into_iter()
            .filter(|_| command != Command::Backup);
        let arguments = Vec::from_iter(line.split(' ').chain(timeout));
        self.running.push((command, node.spawn_cli(&arguments)));
    }

    /// Waits for the commands, and returns how many have succeeded.
    ///
    /// # Errors
    /// A command is still running after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> Result<u64, String> {
        let mut succeeded = 0;
        while let Some((command, mut child)) = self.running.pop() {
            if poll_slowly(timeout, || child.try_wait().expect("wait for a command")).is_none() {
                return Err(format!("{command:?} does not end"));
            }
            let output = child.wait_with_output().expect("read a command's output");
            eprintln!(
                "    {command:?}: {}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr).trim()
            );
            succeeded += u64::from(output.status.success());
        }
        Ok(succeeded)
    }

    /// Ends any maintenance, stop, unfinished restore or unfinished change, as the manual
    /// describes. Returns true if none remains.
    pub fn clean_up(&mut self, rig: &mut Rig) -> bool {
        if self
            .mover
            .as_mut()
            .is_some_and(|mover| !mover.continue_moves(rig))
        {
            return false;
        }
        let mut is_clean = true;
        for (node, module) in rig.query_status().0.iter().enumerate() {
            let run = |line: &str| rig.run_operator_command(node, &Vec::from_iter(line.split(' ')));
            let name = rig.site.nodes[node].name;
            if module["node_maintenance"] == true {
                run("maintenance off --no-wait");
            } else if module["state"] == "STOP" {
                run(&format!("start {MODULE} --node {name} --no-wait"));
            } else if ["preparing", "replacing", "unmounted"]
                .iter()
                .any(|state| module["restore"] == *state)
            {
                run(&format!("restore {MODULE} --resume --yes --timeout 15s"));
            } else if module["restore"] == "emptied" {
                if module["state"] == "PRIM" {
                    run(&format!("{} --timeout 15s", self.prepare_overwrite(rig)));
                }
            } else if module["restore"] == "undoable" {
                if module["state"] == "PRIM" {
                    run(&format!("restore {MODULE} --discard --yes --timeout 15s"));
                }
            } else if !module.is_null() {
                continue;
            }
            is_clean = false;
        }
        // This is refused while any operation still has a lock, and on a node that has missed
        // a conversion.
        let nodes = if rig.unconverted.is_some() {
            0..2
        } else {
            0..1
        };
        let apply = ["config", "apply", "--yes", "--timeout", "15s"];
        let is_applied = nodes
            .into_iter()
            .any(|node| rig.run_operator_command(node, &apply));
        if let Some(count) = rig.unconverted.as_mut().filter(|_| is_applied) {
            let file = rig.site.nodes[0].config_file(&format!("modules/{MODULE}/module.toml"));
            let text = fs::read_to_string(file).expect("read module.toml");
            let is_converted = |index: &usize| text.contains(&format!("{CONVERTED_VOLUME}{index}"));
            let total = rig.site.nodes[0].data.len();
            *count = (0..total).find(is_converted).unwrap_or(total);
        }
        is_applied && is_clean
    }
}

/// Gives each node key files of its own, as a key rotation and an invitation require.
fn give_nodes_own_keys(rig: &mut Rig) {
    let site = &mut rig.site;
    site.keep_config_at_boot();
    for (shared, name) in site.keys.iter().zip(["cluster.key", "witness.key"]) {
        for node in &site.nodes {
            fs::copy(shared, node.config_file(name)).expect("copy the key");
        }
        site.nodes[0].edit_config("cluster.toml", |text| {
            text.replace(&shared.display().to_string(), name)
        });
    }
    site.nodes[0].run_cli(["config", "apply", "--yes"]);
}

/// Replaces the first `anchor` in a configuration file by `addition`, or the reverse.
fn toggle(node: &Node, file: &str, anchor: &str, addition: &str) {
    edit(node, file, |text| {
        assert!(text.contains(anchor), "{file} lacks `{anchor}`");
        Some(match text.contains(addition) {
            true => text.replacen(addition, anchor, 1),
            false => text.replacen(anchor, addition, 1),
        })
    });
}

/// Returns false if the module has no such volume.
fn remove_added_volume(node: &Node, file: &str) -> bool {
    let table = format!("\n[[volume]]\nname = \"{ADDED_VOLUME}");
    edit(node, file, |text| {
        Some(text.split_once(&table)?.0.to_owned())
    })
}

/// Returns true if `change` has given the file a new text. A running change may be replacing the
/// file, so the edit may be lost.
fn edit(node: &Node, file: &str, change: impl FnOnce(&str) -> Option<String>) -> bool {
    let (path, temporary) = (node.config_file(file), node.host.dir.join("edited"));
    let text = fs::read_to_string(&path)
        .ok()
        .and_then(|text| change(&text));
    text.is_some_and(|text| {
        fs::write(&temporary, text)
            .and_then(|()| fs::rename(temporary, path))
            .is_ok()
    })
}
