//! Performs the changes that `align` on another node has planned for this host.

mod entries;

use crate::hosts::added_lines;
use crate::hosts::limits::COMMAND_TIMEOUT;
use crate::module::process::CommandSpec;
use crate::module::systemd::Systemd;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cluster_api::align::HostChange;
use cluster_api::hosts::{Access, Login};
use cluster_config::accounts::{Account, AccountKind, FIRST_ORDINARY_ID};
use entries::{Attributes, Body, Entry};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// The options of `chage`, in the order of the fields of `/etc/shadow`.
const AGEING_OPTIONS: [&str; 6] = ["-d", "-m", "-M", "-W", "-I", "-E"];

/// Performs `change`. A file that it replaces or removes is first saved below `kept_dir`.
pub fn perform(change: &HostChange, kept_dir: &Path) -> io::Result<()> {
    match change {
        HostChange::CreateGroup { name, id } => {
            run(&["groupadd", "--gid", &id.to_string(), "--", name], None)
        }

        HostChange::CreateUser {
            name,
            id,
            login,
            comment,
            creates_home,
        } => {
            let uid = id.to_string();
            let mut command = vec!["useradd", "--uid", &uid, "--comment", comment];
            command.extend(list_login_options(login));
            command.push(if *creates_home { "-m" } else { "-M" });
            command.extend((*id < FIRST_ORDINARY_ID).then_some("--system"));
            command.extend(["--", name]);
            run(&command, None)
        }

        HostChange::SetLogin { user, login } => {
            let command = [&["usermod"], &list_login_options(login)[..], &["--", user]];
            run(&command.concat(), None)
        }

        HostChange::SetPassword { user, secret } => {
            // Every user can read the arguments of a process.
            let line = format!("{user}:{}\n", secret.hash);
            run(&["chpasswd", "--encrypted"], Some(line.as_bytes()))?;

            let mut command = vec!["chage"];
            for (option, value) in AGEING_OPTIONS.into_iter().zip(&secret.ageing) {
                let value = if value.is_empty() { "-1" } else { value };
                command.extend([option, value]);
            }
            command.extend(["--", user]);
            run(&command, None)
        }

        HostChange::SetMember {
            user,
            group,
            is_member,
        } => {
            let option = if *is_member { "--add" } else { "--delete" };
            run(&["gpasswd", option, user, "--", group], None)
        }

        HostChange::SetDirectory { path, access } => {
            entries::set_directory(path, resolve_access(access)?)
        }

        HostChange::WriteFile {
            path,
            access,
            base64,
        } => {
            let bytes = BASE64_STANDARD.decode(base64).map_err(io::Error::other)?;
            replace(path, access, Body::File(bytes), kept_dir)
        }

        HostChange::WriteLink {
            path,
            access,
            target,
        } => {
            let resolved = path.parent().unwrap_or(path).join(target);
            if path.exists() && !resolved.exists() {
                let text = format!("its target {} is missing there", target.display());
                return Err(io::Error::other(text));
            }
            replace(path, access, Body::Link(target.clone()), kept_dir)
        }

        HostChange::RemoveFile { path } => match keep(path, kept_dir)? {
            Some(_) => entries::remove(path),
            None => Ok(()),
        },

        HostChange::Finish { reloads_systemd } => {
            let systemd = Systemd::detect().filter(|_| *reloads_systemd);
            systemd.map_or(Ok(()), |it| it.reload().map_err(io::Error::other))
        }
    }
}

fn list_login_options(login: &Login) -> [&str; 6] {
    let Login { group, home, shell } = login;
    ["-g", group, "-d", home, "-s", shell]
}

fn run(command: &[&str], input: Option<&[u8]>) -> io::Result<()> {
    let output = CommandSpec::new(command).run(input, COMMAND_TIMEOUT);
    let result = output.and_then(|output| output.require_success(command[0], COMMAND_TIMEOUT));
    result.map(drop).map_err(io::Error::other)
}

fn resolve_access(access: &Access) -> io::Result<Attributes> {
    let resolve = |kind, name: &String| {
        let id = name.parse().ok();
        let id = id.or_else(|| Account::new(kind, name)?.find_id());
        id.ok_or_else(|| io::Error::other(format!("its owner {name} does not exist")))
    };

    Ok(Attributes {
        user: resolve(AccountKind::User, &access.user)?,
        group: resolve(AccountKind::Group, &access.group)?,
        mode: access.mode,
    })
}

fn replace(path: &Path, access: &Access, mut body: Body, kept_dir: &Path) -> io::Result<()> {
    let attributes = resolve_access(access)?;
    let previous = keep(path, kept_dir)?;

    if let Body::File(bytes) = &mut body {
        let previous_bytes = match previous.as_ref().map(|entry| &entry.body) {
            Some(Body::File(previous_bytes)) => &previous_bytes[..],
            _ => &[],
        };
        *bytes = added_lines::merge(path, bytes, previous_bytes);
    }

    let entry = Entry {
        body,
        attributes,
        label: previous.and_then(|entry| entry.label),
    };
    entries::write(path, &entry)
}

/// Saves the entry at `path` below `kept_dir`, and returns it if it exists.
fn keep(path: &Path, kept_dir: &Path) -> io::Result<Option<Entry>> {
    let Some(entry) = entries::read(path)? else {
        return Ok(None);
    };

    let kept = kept_dir.join(path.strip_prefix("/").unwrap_or(path));
    let parent = kept.parent().unwrap_or(kept_dir);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(parent)?;
    entries::write(&kept, &entry)?;

    // The copy must be durable before the original is replaced.
    for dir in parent.ancestors() {
        std::fs::File::open(dir)?.sync_all()?;
    }
    Ok(Some(entry))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    fn write(path: &Path, text: &str, kept_dir: &Path) -> io::Result<()> {
        let change = HostChange::WriteFile {
            path: path.to_owned(),
            access: Access {
                user: rustix::process::geteuid().as_raw().to_string(),
                group: rustix::process::getegid().as_raw().to_string(),
                mode: 0o640,
            },
            base64: BASE64_STANDARD.encode(text),
        };
        perform(&change, kept_dir)
    }

    #[test]
    fn replaced_file_is_kept_privately_and_retains_the_lines_of_its_template() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pg_hba.conf");
        let kept_dir = dir.path().join("kept");
        fs::write(&path, "old\nhere # understudy\n").unwrap();

        write(&path, "new", &kept_dir).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text, "new\nhere # understudy\n");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o640);

        let kept = fs::read_to_string(kept_dir.join(path.strip_prefix("/").unwrap())).unwrap();
        assert!(kept.starts_with("old"));
        assert_eq!(kept_dir.metadata().unwrap().mode() & 0o777, 0o700);
    }

    /// Regression test: a node lost `awk`, because it lacked the new alternative.
    #[test]
    fn working_entry_is_not_replaced_by_a_dangling_link() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("awk");
        symlink("/bin/sh", &path).unwrap();
        let change = HostChange::WriteLink {
            path: path.clone(),
            access: Access::default(),
            target: "gawk".into(),
        };
        let err = perform(&change, &dir.path().join("kept")).unwrap_err();
        assert!(err.to_string().contains("gawk is missing") && path.exists());
    }

    #[test]
    fn links_of_other_users_do_not_redirect_a_write() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("victim")).unwrap();
        fs::write(at("victim/file"), "intact").unwrap();
        fs::create_dir(at("app")).unwrap();
        fs::set_permissions(at("app"), PermissionsExt::from_mode(0o777)).unwrap();
        symlink(at("victim"), at("app/dir")).unwrap();
        symlink(at("victim/file"), at("app/file")).unwrap();

        assert!(write(&at("app/dir/file"), "new", &at("kept")).is_err());
        write(&at("app/file"), "new", &at("kept")).unwrap();
        assert_eq!(fs::read_to_string(at("victim/file")).unwrap(), "intact");
        assert!(!at("app/file").is_symlink());
    }
}
