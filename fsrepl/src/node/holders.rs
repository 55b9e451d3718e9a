//! Who holds a directory: the processes an operator has to end before it can be taken or left.
//!
//! Read from `/proc`, while processes come and go: what vanishes meanwhile holds nothing.

use super::mounts::{self, Mount, within};
use crate::limits::{HOLDER_DESCRIPTORS, HOLDER_MAPPINGS, HOLDERS};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// In which way a process holds a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeldBy {
    /// It works there.
    WorkingDirectory(PathBuf),
    /// It was confined there by chroot.
    Root(PathBuf),
    /// Its program lies there.
    Program(PathBuf),
    /// An open descriptor.
    Open(PathBuf),
    /// A mapped file.
    Mapped(PathBuf),
}

/// A process that holds a directory, and the first way found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Process id, in this node's view.
    pub pid: u32,
    /// Its name.
    pub command: String,
    /// Whose it is.
    pub user: String,
    /// How it holds the directory.
    pub how: HeldBy,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (way, path) = match &self.how {
            HeldBy::WorkingDirectory(path) => ("working directory", path),
            HeldBy::Root(path) => ("root directory", path),
            HeldBy::Program(path) => ("program", path),
            HeldBy::Open(path) => ("open file", path),
            HeldBy::Mapped(path) => ("mapped file", path),
        };
        write!(
            f,
            "{} (pid {}: {way} {}, user {})",
            self.command,
            self.pid,
            path.display(),
            self.user
        )
    }
}

impl Holder {
    /// The process of this number, as it is now.
    pub fn of(pid: u32, how: HeldBy) -> Holder {
        let read = |name: &str| fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let command = String::from_utf8_lossy(read("comm").trim_ascii_end()).into_owned();
        let status = String::from_utf8_lossy(&read("status")).into_owned();
        let user = status
            .lines()
            .find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().next())
            .unwrap_or("unknown");
        let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let name = accounts.lines().find_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next()?;
            (fields.nth(1)? == user).then_some(name)
        });
        Holder {
            pid,
            command,
            user: name.unwrap_or(user).to_owned(),
            how,
        }
    }
}

/// Holders as one line.
pub fn describe(holders: &[Holder]) -> String {
    let words: Vec<String> = holders.iter().map(Holder::to_string).collect();
    match holders.len() {
        0 => "no process could be identified".to_owned(),
        HOLDERS.. => format!("{}, and perhaps more", words.join(", ")),
        _ => words.join(", "),
    }
}

/// The processes other than this one that hold `dir` or something below it; at most
/// [`HOLDERS`].
///
/// Processes of this mount namespace are recognised by path. In others the same directory may have
/// another path (a container's volume) and the same path may be another directory, so their own
/// mount tables are asked where they see our file systems.
pub fn holders(dir: &Path) -> Vec<Holder> {
    let dir = mounts::resolve(dir).unwrap_or_else(|_| dir.to_path_buf());
    let mut scan = Scan::new(dir);
    others()
        .filter_map(|pid| scan.process(pid))
        .take(HOLDERS)
        .collect()
}

/// The processes other than this one that use the file system `device` (`major:minor`) itself, mounted on `dir` here or
/// anywhere in other mount namespaces, which may still show it where ours does not. Not those that stand beneath the mount,
/// or in another one inside.
pub fn users_of(device: &str, dir: &Path) -> Vec<Holder> {
    let places = vec![(device.to_owned(), PathBuf::from("/"))];
    let mut scan = Scan {
        places,
        prefixes: HashMap::new(),
        program: program(),
        device: Some(device.to_owned()),
    };
    if let Ok(own) = fs::read_link("/proc/thread-self/ns/mnt") {
        scan.prefixes
            .insert(own.into_os_string(), vec![dir.to_path_buf()]);
    }
    others()
        .filter_map(|pid| scan.process(pid))
        .take(HOLDERS)
        .collect()
}

/// The processes other than this one that have files open through mounts `ids` of the file system `device`: mounts that somebody has
/// taken off while they were in use, and which no mount table and no path names any more.
pub fn users_of_mounts(device: &str, ids: &[u64]) -> Vec<Holder> {
    if ids.is_empty() {
        return Vec::new();
    }
    let uses = |pid: u32| {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let descriptors = fs::read_dir(process.join("fd"))
            .ok()?
            .flatten()
            .take(HOLDER_DESCRIPTORS);
        let through = |number: OsString| {
            let about = fs::read_to_string(process.join("fdinfo").join(number)).ok()?;
            about
                .lines()
                .find_map(|line| line.strip_prefix("mnt_id:"))?
                .trim()
                .parse()
                .ok()
        };
        let mut open = descriptors
            .filter(|entry| through(entry.file_name()).is_some_and(|mount| ids.contains(&mount)));
        // Numbers of mounts are given again.
        let open = open.find(|entry| device_of(&entry.path()).as_deref() == Some(device))?;
        Some(Holder::of(
            pid,
            HeldBy::Open(fs::read_link(open.path()).ok()?),
        ))
    };
    others().filter_map(uses).take(HOLDERS).collect()
}

fn others() -> impl Iterator<Item = u32> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| *pid != std::process::id())
}

/// A directory of a file system: `(device, path inside it)`.
type DevicePath = (String, PathBuf);

struct Scan {
    /// What `dir` shows, and what lies hidden under mounts on it.
    places: Vec<DevicePath>,
    /// Where each mount namespace sees these places.
    prefixes: HashMap<OsString, Vec<PathBuf>>,
    program: Option<PathBuf>,
    /// Only what is on this file system counts.
    device: Option<String>,
}

fn program() -> Option<PathBuf> {
    fs::read_link("/proc/self/exe").ok()
}

impl Scan {
    fn new(dir: PathBuf) -> Self {
        let mut prefixes = HashMap::new();
        if let Ok(own) = fs::read_link("/proc/thread-self/ns/mnt") {
            prefixes.insert(own.into_os_string(), vec![dir.clone()]);
        }
        Scan {
            places: places(&dir).unwrap_or_default(),
            prefixes,
            program: program(),
            device: None,
        }
    }

    fn process(&mut self, pid: u32) -> Option<Holder> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let (program, device) = (self.program.clone(), self.device.clone());
        let how = find(
            &process,
            self.prefixes_of(&process)?,
            program.as_deref(),
            device.as_deref(),
        )?;
        Some(Holder::of(pid, how))
    }

    fn prefixes_of(&mut self, process: &Path) -> Option<&[PathBuf]> {
        let namespace = fs::read_link(process.join("ns/mnt")).ok()?.into_os_string();
        let seen = self.prefixes.entry(namespace).or_insert_with(|| {
            let mounts = mounts::read(&process.join("mountinfo")).unwrap_or_default();
            self.places
                .iter()
                .flat_map(|place| seen_at(place, &mounts))
                .collect()
        });
        Some(seen)
    }
}

/// The places `dir` stands for: that of the mount it is on, and of every mount stacked on it.
fn places(dir: &Path) -> io::Result<Vec<DevicePath>> {
    let mounts = mounts::list()?;
    let mut places: Vec<DevicePath> = mounts::stack(&mounts, dir)?
        .into_iter()
        .map(|m| (m.device.clone(), m.root.clone()))
        .collect();
    if let Some(parent) = dir.parent() {
        let below = mounts::id_of(parent)?;
        let base = mounts.iter().find(|m| m.id == below);
        places.extend(base.and_then(|m| Some((m.device.clone(), mounts::root_of(m, dir)?))));
    }
    Ok(places)
}

/// Every path under which a mount table shows `place` or a part of it.
fn seen_at((device, root): &DevicePath, mounts: &[Mount]) -> Vec<PathBuf> {
    let of_device = mounts.iter().filter(|m| m.device == *device);
    of_device
        .filter_map(|mount| {
            let path = match root.strip_prefix(&mount.root) {
                // Joining nothing would leave a slash at the end.
                Ok(below) if below.as_os_str().is_empty() => mount.point.clone(),
                Ok(below) => mount.point.join(below),
                Err(_) => mount.root.starts_with(root).then(|| mount.point.clone())?,
            };
            let hidden = mounts
                .iter()
                .any(|m| m.parent == mount.id && path.starts_with(&m.point));
            (!hidden).then_some(path)
        })
        .collect()
}

fn find(
    process: &Path,
    prefixes: &[PathBuf],
    program: Option<&Path>,
    device: Option<&str>,
) -> Option<HeldBy> {
    // The engines of other modules map nothing of any directory, and there may be hundreds.
    let own = || program.is_some() && fs::read_link(process.join("exe")).ok().as_deref() == program;
    // By path first: nothing else is asked, which might be on a server that does not answer.
    let there =
        |link: &Path| device.is_none_or(|device| device_of(link).as_deref() == Some(device));
    let held = |link: PathBuf| {
        let path = fs::read_link(&link)
            .ok()
            .filter(|path| matches(path.as_os_str().as_bytes(), prefixes));
        path.filter(|_| there(&link))
    };
    let plain = |name: &str| held(process.join(name));
    plain("cwd")
        .map(HeldBy::WorkingDirectory)
        .or_else(|| plain("root").map(HeldBy::Root))
        .or_else(|| plain("exe").map(HeldBy::Program))
        .or_else(|| {
            let descriptors = fs::read_dir(process.join("fd"))
                .ok()?
                .flatten()
                .take(HOLDER_DESCRIPTORS);
            descriptors
                .map(|entry| entry.path())
                .find_map(held)
                .map(HeldBy::Open)
        })
        .or_else(|| {
            if own() {
                None
            } else {
                mapped(&process.join("maps"), prefixes, device).map(HeldBy::Mapped)
            }
        })
}

/// The file system that a link of /proc leads to, as the kernel knows it: no engine is asked, which may be gone.
fn device_of(link: &Path) -> Option<String> {
    let found = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    Some(format!("{}:{}", found.stx_dev_major, found.stx_dev_minor))
}

fn matches(path: &[u8], prefixes: &[PathBuf]) -> bool {
    // The kernel marks removed files by a suffix; the removed directory itself counts too.
    let path = path.strip_suffix(b" (deleted)").unwrap_or(path);
    prefixes.iter().any(|dir| within(path, dir))
}

fn mapped(maps: &Path, prefixes: &[PathBuf], device: Option<&str>) -> Option<PathBuf> {
    let mut table = Vec::new();
    // An error in the middle means that the process ended; what was read by then still counts.
    let _ = fs::File::open(maps)
        .ok()?
        .take(HOLDER_MAPPINGS)
        .read_to_end(&mut table);
    let paths = table.split(|&byte| byte == b'\n').filter_map(|line| {
        let start = line.iter().position(|&byte| byte == b'/')?;
        device
            .is_none_or(|device| maps_device(&line[..start]).as_deref() == Some(device))
            .then_some(())?;
        Some(mounts::unescape(&line[start..]))
    });
    paths
        .into_iter()
        .find(|path| matches(path.as_os_str().as_bytes(), prefixes))
}

/// The fourth word: `fd:01`, in hexadecimal.
fn maps_device(head: &[u8]) -> Option<String> {
    let (major, minor) = std::str::from_utf8(head)
        .ok()?
        .split_whitespace()
        .nth(3)?
        .split_once(':')?;
    let number = |digits| u32::from_str_radix(digits, 16).ok();
    Some(format!("{}:{}", number(major)?, number(minor)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::in_private_mounts;
    use rustix::mount::{MountFlags, mount, mount_bind};
    use std::io::Write;
    use std::process::{Child, Command, Stdio};

    /// A process that ends with the test, whatever happens, and has said that it is set up.
    struct Other(Child);

    impl Other {
        fn shell(script: &str, at: &Path) -> Other {
            let script = format!("{script}; echo set; read wait");
            let mut shell = Command::new("sh");
            shell
                .args(["-c", &script])
                .current_dir(at)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            let mut child = shell.spawn().unwrap();
            let mut word = [0; 4];
            child
                .stdout
                .as_mut()
                .unwrap()
                .read_exact(&mut word)
                .unwrap();
            Other(child)
        }
    }

    impl Drop for Other {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn only(dir: &Path) -> Holder {
        let found = holders(dir);
        assert_eq!(found.len(), 1, "{}", describe(&found));
        found.into_iter().next().unwrap()
    }

    #[test]
    fn working_directory_and_open_file() {
        let temp = tempfile::tempdir().unwrap();
        let dir = fs::canonicalize(temp.path()).unwrap();
        assert_eq!(holders(&dir), []);
        fs::create_dir(dir.join("sub")).unwrap();
        {
            let other = Other::shell("true", &dir.join("sub"));
            let holder = only(&dir);
            assert_eq!((holder.pid, holder.command.as_str()), (other.0.id(), "sh"));
            assert_eq!(holder.how, HeldBy::WorkingDirectory(dir.join("sub")));
        }
        let _other = Other::shell(
            &format!("exec 5>{0}/file; rm {0}/file", dir.display()),
            Path::new("/"),
        );
        assert_eq!(
            only(&dir).how,
            HeldBy::Open(PathBuf::from(format!("{}/file (deleted)", dir.display())))
        );
        assert_eq!(holders(&dir.join("sub")), []);
    }

    #[test]
    fn a_program_and_its_mapping() {
        let temp = tempfile::tempdir().unwrap();
        let dir = fs::canonicalize(temp.path()).unwrap();
        fs::copy("/bin/cat", dir.join("cat")).unwrap();
        let child = Command::new(dir.join("cat"))
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let other = Other(child);
        assert_eq!(only(&dir).how, HeldBy::Program(dir.join("cat")));
        let maps = PathBuf::from(format!("/proc/{}/maps", other.0.id()));
        assert_eq!(
            mapped(&maps, std::slice::from_ref(&dir), None),
            Some(dir.join("cat"))
        );
    }

    #[test]
    fn the_same_place_at_another_path_in_another_namespace() {
        let temp = tempfile::tempdir().unwrap();
        let base = fs::canonicalize(temp.path()).unwrap();
        let (dir, volume) = (base.join("data"), base.join("volume"));
        fs::create_dir(&dir).unwrap();
        fs::create_dir(&volume).unwrap();
        let _inside = in_private_mounts(|| {
            mount_bind(&dir, &volume).unwrap();
            Other::shell("true", &volume)
        });
        assert_eq!(only(&dir).how, HeldBy::WorkingDirectory(volume));
    }

    /// Who stands in the directory beneath a mount, or in one that is mounted inside, does not keep the mount itself.
    #[test]
    fn only_users_of_the_file_system_itself() {
        let temp = tempfile::tempdir().unwrap();
        let dir = fs::canonicalize(temp.path()).unwrap();
        let beneath = Other::shell("true", &dir);
        in_private_mounts(|| {
            let tmpfs = |at: &Path| mount("none", at, "tmpfs", MountFlags::empty(), None).unwrap();
            tmpfs(&dir);
            fs::create_dir_all(dir.join("sub")).unwrap();
            tmpfs(&dir.join("sub"));
            let device = device_of(&dir).unwrap();
            let _inside = Other::shell("true", &dir.join("sub"));
            assert_eq!(users_of(&device, &dir), []);
            let shell = Other::shell("true", &dir);
            let found = users_of(&device, &dir);
            assert_eq!(
                found.iter().map(|holder| holder.pid).collect::<Vec<_>>(),
                [shell.0.id()],
                "and not {}",
                beneath.0.id()
            );
            let program = dir.join("cat");
            fs::copy("/bin/cat", &program).unwrap();
            let mut runs = Other(
                Command::new(&program)
                    .stdin(Stdio::piped())
                    .stdout(Stdio::piped())
                    .spawn()
                    .unwrap(),
            );
            // Its start is told before it is mapped: once it answers, it is.
            runs.0.stdin.as_mut().unwrap().write_all(b"x").unwrap();
            runs.0
                .stdout
                .as_mut()
                .unwrap()
                .read_exact(&mut [0])
                .unwrap();
            let maps = PathBuf::from(format!("/proc/{}/maps", runs.0.id()));
            let mapped = |device| mapped(&maps, std::slice::from_ref(&dir), Some(device));
            assert_eq!(
                (mapped(&device), mapped("0:0")),
                (Some(program.clone()), None)
            );
        });
    }

    #[test]
    fn the_same_path_to_another_place_is_none() {
        let temp = tempfile::tempdir().unwrap();
        let dir = fs::canonicalize(temp.path()).unwrap();
        let _inside = in_private_mounts(|| {
            mount("none", &dir, "tmpfs", MountFlags::empty(), None).unwrap();
            Other::shell("true", &dir)
        });
        assert_eq!(holders(&dir), []);
    }

    #[test]
    fn a_line_for_the_operator() {
        let holder = Holder {
            pid: 812,
            command: "bash".into(),
            user: "alice".into(),
            how: HeldBy::WorkingDirectory("/data/x".into()),
        };
        assert_eq!(
            describe(&[holder]),
            "bash (pid 812: working directory /data/x, user alice)"
        );
        assert_eq!(Holder::of(1, HeldBy::Root("/".into())).user, "root");
    }
}
