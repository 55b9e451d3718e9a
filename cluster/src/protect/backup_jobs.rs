//! Finds the host's own backup jobs that stay on one file system, and would therefore skip a
//! directory that becomes a mount point.
//!
//! The search is textual. It reads the usual places of jobs, and the scripts that those name.

use rustix::fs::{Mode, OFlags};
use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The files and directories that define jobs, or configure the programs that they run.
const JOB_LOCATIONS: &[&str] = &[
    "etc/anacrontab",
    "etc/borgmatic",
    "etc/borgmatic.d",
    "etc/cron.d",
    "etc/cron.daily",
    "etc/cron.hourly",
    "etc/cron.monthly",
    "etc/cron.weekly",
    "etc/crontab",
    "etc/resticprofile",
    "etc/rsnapshot.conf",
    "etc/systemd/system",
    "var/spool/cron",
];
/// The directories in which a named script is read. Others may be on a mount that blocks.
const SCRIPT_LOCATIONS: &[&str] = &["etc", "opt", "root", "usr/local"];

/// The options with which a program stays on one file system.
const LONG_OPTIONS: &[&str] = &["--one-file-system", "--exclude-other-filesystems"];
/// The programs whose `-x` has that meaning.
const PROGRAMS_WITH_SHORT_OPTION: &[&str] = &["borg", "rclone", "restic", "rsync"];
/// The programs that have one of these options, but make no backup.
const OTHER_PROGRAMS: &[&str] = &["du", "rm", "ssh"];
/// The keys with that meaning, in the files of borgmatic, resticprofile and rsnapshot.
const SETTINGS: &[&str] = &["one_file_system", "one-file-system", "one_fs"];

/// The number of files and directories after which the search ends.
const MAX_VISITED: usize = 4000;
const MAX_FILE_BYTES: u64 = 256 << 10;

/// Returns a warning that names this host's jobs, or `None` if none was found.
pub fn describe_jobs_on_one_file_system() -> Option<String> {
    let jobs = find_jobs(Path::new("/"));
    if jobs.is_empty() {
        return None;
    }
    let names = Vec::from_iter(jobs.iter().map(|path| path.display().to_string()));
    Some(format!(
        "a backup in {} stays on one file system, so it may skip the replicated data; name the \
         directories in it, or use `understudy backup`",
        names.join(", ")
    ))
}

fn find_jobs(root: &Path) -> BTreeSet<PathBuf> {
    let mut queue = VecDeque::from_iter(JOB_LOCATIONS.iter().map(|path| root.join(path)));
    let mut visited = BTreeSet::new();
    let mut jobs = BTreeSet::new();

    while let Some(path) = queue.pop_front() {
        if visited.len() >= MAX_VISITED {
            break;
        }
        if !visited.insert(path.clone()) {
            continue;
        }

        // Most of the locations do not exist. The plan warns in general of what is not found.
        if let Ok(entries) = fs::read_dir(&path) {
            let children = entries.flatten().map(|entry| entry.path());
            // These hold further links to units.
            let is_dependency_list = |child: &PathBuf| {
                child
                    .extension()
                    .is_some_and(|suffix| suffix == "wants" || suffix == "requires")
            };
            queue.extend(
                children
                    .filter(|child| !is_dependency_list(child))
                    .take(MAX_VISITED),
            );
        } else if let Ok(text) = read_text(&path) {
            let joined = text.replace("\\\n", " ");
            for line in joined
                .lines()
                .filter(|line| !line.trim_start().starts_with('#'))
            {
                if stays_on_one_file_system(line) {
                    jobs.insert(path.clone());
                }
                queue.extend(list_named_scripts(root, line));
            }
        }
    }
    jobs
}

/// Returns the start of a regular file. Fails if it is not text.
fn read_text(path: &Path) -> io::Result<String> {
    // Merely opening a device can have an effect.
    if !fs::metadata(path)?.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);

    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    if bytes.contains(&0) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn split_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "\"'=:;|&()".contains(c))
        .filter(|word| !word.is_empty())
}

fn list_named_scripts(root: &Path, line: &str) -> Vec<PathBuf> {
    split_words(line)
        .filter_map(|word| Path::new(word).strip_prefix("/").ok())
        .filter(|path| SCRIPT_LOCATIONS.iter().any(|top| path.starts_with(top)))
        .map(|path| root.join(path))
        .filter(|path| path.is_file())
        .collect()
}

fn stays_on_one_file_system(line: &str) -> bool {
    if let [key, "true" | "1", ..] = Vec::from_iter(split_words(line))[..]
        && SETTINGS.contains(&key)
    {
        return true;
    }
    line.split([';', '|', '&']).any(has_option)
}

/// Returns true if a backup program in the simple `command` has the option.
fn has_option(command: &str) -> bool {
    // It is unknown if, for example, the options are assigned to a variable.
    let mut program = "";
    let mut previous_name = "";
    for word in split_words(command) {
        let name = word.rsplit('/').next().unwrap_or(word);
        let follows_ssh = std::mem::replace(&mut previous_name, name) == "ssh";

        // rsync's options continue after its remote shell, which has an `-x` of its own.
        if program == "rsync" && (name == "ssh" || follows_ssh && word == "-x") {
            continue;
        }
        if PROGRAMS_WITH_SHORT_OPTION.contains(&name) || OTHER_PROGRAMS.contains(&name) {
            program = name;
        }

        let is_long = LONG_OPTIONS.contains(&word) && !OTHER_PROGRAMS.contains(&program);
        let is_short = PROGRAMS_WITH_SHORT_OPTION.contains(&program) && has_short_option(word);
        if is_long || is_short {
            return true;
        }
    }
    false
}

/// Returns true for `-x`, and for a group of options such as `-avx`.
fn has_short_option(word: &str) -> bool {
    word.strip_prefix('-').is_some_and(|letters| {
        letters.contains('x') && letters.chars().all(|c| c.is_ascii_alphanumeric())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_backups_that_stay_on_one_file_system_are_recognised() {
        let lines = [
            (
                "0 2 * * * root tar --one-file-system -czf /b/root.tgz /",
                true,
            ),
            ("ExecStart=/usr/bin/restic backup -x /", true),
            ("nice rsync -aHx / backup:/", true),
            ("rsync -e ssh -a --one-file-system / backup:/", true),
            ("rsync -e \"ssh -p 22\" -aHx / backup:/", true),
            ("OPTIONS=\"--stats --one-file-system\"", true),
            ("    one_file_system: true", true),
            ("one_fs\t1", true),
            ("one_file_system: false", false),
            ("rm -rf --one-file-system /var/tmp/old", false),
            ("rsync -a --exclude /proc -e 'ssh -x' / backup:/", false),
            ("restic backup / && tar -xf new.tar", false),
            ("test -x /usr/bin/restic", false),
        ];
        for (line, expected) in lines {
            assert_eq!(stays_on_one_file_system(line), expected, "{line}");
        }
    }

    #[test]
    fn scripts_of_jobs_are_searched() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            (
                "var/spool/cron/crontabs/root",
                "@daily /root/save /root/pipe",
            ),
            (
                "root/save",
                "# /root/save\nborg create \\\n -x ::now /\n/root/save",
            ),
            (
                "etc/systemd/system/a.service.d/b.conf",
                "ExecStart=rsync -ax / /b",
            ),
            ("etc/cron.d/disabled", "# @daily root rsync -ax / /b"),
            ("root/unused", "rsync -ax / /b"),
        ];
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        rustix::fs::mkfifoat(rustix::fs::CWD, root.path().join("root/pipe"), Mode::RUSR).unwrap();

        let expected = ["etc/systemd/system/a.service.d/b.conf", "root/save"];
        assert_eq!(
            find_jobs(root.path()),
            BTreeSet::from(expected.map(|name| root.path().join(name)))
        );
    }
}
