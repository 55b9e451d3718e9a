//! Records the application's tree at a recovery point of each round, and compares the listed
//! points with those records.

use super::check::Violation;
use super::rig::{Rig, poll_slowly};
use crate::cluster::MODULE;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// Describes the trees in its arguments, including their content.
const LISTING: &str = r#"find "$@" -mindepth 1 \
    \( -name '.understudy*' -o -name lost+found \) -prune \
    -o -printf '%p %y %m\n' -type f -printf '%p %s %T@\n' -exec md5sum {} + | sort"#;
/// The number of listed points that each round compares, beginning with the oldest.
const MAX_COMPARISONS: usize = 4;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct PointChecker {
    /// The tree at the time of each point.
    models: BTreeMap<String, String>,
    pub comparisons: u64,
    pub rewinds: u64,
}

fn build_listing_command(rig: &Rig) -> Vec<String> {
    let directories = rig.list_application_directories();
    let shell = ["bash", "-o", "pipefail", "-c", LISTING, "-"].map(String::from);
    let directories = directories.iter().map(|it| it.display().to_string());
    shell.into_iter().chain(directories).collect()
}

/// Describes the primary's tree. A node with a damaged disk hands over right after a rewind, which
/// interrupts an attempt.
fn list_live_tree(rig: &mut Rig) -> String {
    let attempt = || {
        let primary = rig.query_status().synchronised_primary()?;
        let output = rig.site.nodes[primary]
            .host
            .try_run(build_listing_command(rig));
        let is_stable = rig.query_status().synchronised_primary() == Some(primary);
        (is_stable && output.status.success()).then_some((primary, output.stdout))
    };
    let (primary, listing) = poll_slowly(RETRY_TIMEOUT, attempt).expect("a stable primary");
    rig.primary = primary;
    String::from_utf8_lossy(&listing).into_owned()
}

/// Returns the last line of a command that has succeeded.
fn run_for_json(rig: &Rig, arguments: &[&str]) -> Result<Value, String> {
    let node = &rig.site.nodes[rig.primary];
    let (code, output) = node.try_run_cli(arguments.iter().chain(&["--json"]));
    let last = output.lines().rfind(|line| line.starts_with('{'));
    let parsed =
        serde_json::from_str(&output).or_else(|_| serde_json::from_str(last.unwrap_or("")));
    parsed.ok().filter(|_| code == Some(0)).ok_or(output)
}

fn list_points(rig: &Rig) -> Vec<String> {
    let list = run_for_json(rig, &["rewind", MODULE]).expect("list the points");
    let points = list["points"].as_array().expect("a list of points").iter();
    points
        .map(|point| point["time"].as_str().expect("a time").to_owned())
        .collect()
}

fn describe_difference(expected: &str, found: &str) -> String {
    let mut pairs = expected.lines().zip(found.lines());
    match pairs.find(|(expected, found)| expected != found) {
        Some((expected, found)) => format!("expected `{expected}`, but found `{found}`"),
        None => "the number of files differs".to_owned(),
    }
}

impl PointChecker {
    /// Makes a point while no client is writing. A node may refuse, for example for lack of space.
    pub fn record(&mut self, rig: &mut Rig) {
        let model = list_live_tree(rig);
        match run_for_json(rig, &["rewind", MODULE, "--mark"]) {
            // A request that the client has abandoned may still have been in progress.
            Ok(done) if list_live_tree(rig) == model => {
                let time = done["point"]["time"].as_str().expect("a time");
                self.models.insert(time.to_owned(), model);
            }
            Ok(_) => {}
            Err(output) => eprintln!("    no point was made: {output}"),
        }
    }

    /// Forgets the points that have been given up, and compares the others with their records.
    pub fn compare(&mut self, rig: &Rig) -> Vec<Violation> {
        let listed = list_points(rig);
        self.models.retain(|time, _| listed.contains(time));

        let mut violations = Vec::new();
        let step = self.models.len().div_ceil(MAX_COMPARISONS).max(1);
        for (time, model) in self.models.iter().step_by(step) {
            match read_point(rig, time) {
                Ok(None) => {}
                Ok(Some(found)) if found == *model => self.comparisons += 1,
                Ok(Some(found)) => {
                    let difference = describe_difference(model, &found);
                    violations.push(Violation::WrongPoint(format!("{time}: {difference}")));
                }
                Err(output) => violations.push(Violation::WrongPoint(format!("{time}: {output}"))),
            }
        }
        violations
    }

    /// Rewinds to the oldest recorded point, and then undoes that. Either may change the primary.
    pub fn rewind_and_undo(&mut self, rig: &mut Rig) -> Option<Violation> {
        let (time, model) = self.models.first_key_value()?;
        let present = list_live_tree(rig);

        let result = match rewind(rig, &[time], model) {
            Ok(done) => {
                self.rewinds += 1;
                let previous = done["previous_point"].as_str().expect("a time");
                undo(rig, previous, &present)
            }
            Err(output) if lacks_room(&output) => require_tree(rig, &present, "a refusal"),
            Err(output) => Err(output),
        };
        result.err().map(Violation::WrongPoint)
    }
}

/// Returns the tree at a point, or `None` if the point has just been given up.
fn read_point(rig: &Rig, time: &str) -> Result<Option<String>, String> {
    let node = &rig.site.nodes[rig.primary];
    let mut command = node.build_command_line(["backup", MODULE, "--at", time]);
    command.push("--".to_owned());
    command.extend(build_listing_command(rig));

    let mut error = String::new();
    let attempt = || {
        let output = node.host.try_run(&command);
        // Without that point, the command reads an earlier one.
        if !list_points(rig).iter().any(|listed| listed == time) {
            return Some(None);
        }
        error = String::from_utf8_lossy(&output.stderr).into_owned();
        let listing = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.success().then_some(Some(listing))
    };
    poll_slowly(RETRY_TIMEOUT, attempt).ok_or(error)
}

/// Requires that a rewind to `target`, which is a time with any options, results in `model`.
fn rewind(rig: &mut Rig, target: &[&str], model: &str) -> Result<Value, String> {
    let arguments = [&["rewind", MODULE, "--yes", "--to"], target].concat();
    let done = run_for_json(rig, &arguments)?;
    require_tree(rig, model, &format!("the rewind to {}", target[0]))?;
    Ok(done)
}

/// Returns to the point before a rewind. The disks are small, so that may need the waiver.
fn undo(rig: &mut Rig, time: &str, model: &str) -> Result<(), String> {
    match rewind(rig, &[time], model) {
        Err(output) if lacks_room(&output) => {
            rewind(rig, &[time, "--no-preserve"], model).map(drop)
        }
        result => result.map(drop),
    }
}

fn lacks_room(output: &str) -> bool {
    output.contains("give up the present state with --no-preserve")
}

fn require_tree(rig: &mut Rig, model: &str, event: &str) -> Result<(), String> {
    let found = list_live_tree(rig);
    if found != model {
        let difference = describe_difference(model, &found);
        return Err(format!("after {event}: {difference}"));
    }
    Ok(())
}
