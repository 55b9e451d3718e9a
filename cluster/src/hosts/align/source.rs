//! Adds the content of this host's files and passwords to the changes of a plan.

use crate::hosts::scan::accounts::{read_secrets, read_tables};
use crate::hosts::scan::files::{read_access, read_file_at};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cluster_api::align::{HostChange, Secret};
use cluster_api::hosts::{Inventory, Subject};
use cluster_config::jobs::to_parked_path;
use std::io;
use std::path::Path;

/// Completes `change`, which was planned for `subject` from this host's `inventory`.
///
/// # Errors
/// The content cannot be read, or is not that of the plan.
pub fn fill_in(
    change: &mut HostChange,
    subject: &Subject,
    inventory: &Inventory,
) -> io::Result<()> {
    match (change, subject) {
        (HostChange::WriteFile { base64, .. }, Subject::File(path)) => {
            *base64 = BASE64_STANDARD.encode(read_planned_file(path, inventory)?);
        }
        (HostChange::SetPassword { user, secret }, _) => {
            let mut secrets = read_secrets().map_err(io::Error::other)?;
            *secret = secrets.remove(user).unwrap_or_else(|| Secret {
                hash: "!".into(),
                ageing: Default::default(),
            });
        }
        _ => {}
    }
    Ok(())
}

fn read_planned_file(path: &Path, inventory: &Inventory) -> io::Result<Vec<u8>> {
    let entry = inventory.files.get(path).ok_or(io::ErrorKind::NotFound)?;
    let source = match entry.is_parked {
        true => to_parked_path(path),
        false => path.to_owned(),
    };
    let (stat, digests, bytes) = read_file_at(&source, path)?;

    // The owner of the directory may have put another file there, which must not become theirs.
    let accounts = read_tables().map_err(io::Error::other)?;
    let access = read_access(&stat, &accounts);
    if digests.content != entry.content || access != entry.access {
        return Err(io::Error::other("it has changed since the plan was made"));
    }
    Ok(bytes)
}
