//! Finds the services outside an application that depend on a directory which it would replicate.
//!
//! Such a service has usually read its settings and closed them, so it is no user of the directory.
//! On the secondary, it would keep running with the settings that the first copy replaces.

use crate::module::unit_properties::Unit;
use cluster_config::Module;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Returns each running service other than `own_units` whose command line names a replicated
/// directory of settings, together with that directory.
pub fn list_services_naming(module: &Module, own_units: &[Unit]) -> BTreeSet<(String, PathBuf)> {
    let mut directories = module.application_directories();
    directories.retain(|directory| directory.starts_with("/etc"));
    let mut found = BTreeSet::new();

    // A process may exit at any time.
    for process in procfs::process::all_processes()
        .into_iter()
        .flatten()
        .flatten()
    {
        let words = process.cmdline().unwrap_or_default();
        let Some(directory) = directories.iter().find(|dir| is_named(dir, &words)) else {
            continue;
        };
        let groups = process.cgroups().map(|groups| groups.0).unwrap_or_default();
        let service = groups
            .iter()
            .find_map(|group| parse_service(&group.pathname));
        if let Some(service) = service
            && own_units.iter().all(|unit| unit.name() != service)
        {
            found.insert((service.to_owned(), directory.clone()));
        }
    }
    found
}

fn is_named(directory: &Path, words: &[String]) -> bool {
    let mut values = words.iter().flat_map(|word| word.split(['=', ' ']));
    values.any(|value| Path::new(value).starts_with(directory))
}

/// Returns the system service to which a control group belongs.
fn parse_service(group: &str) -> Option<&str> {
    let mut names = group.strip_prefix("/system.slice/")?.split('/');
    names.find(|name| name.ends_with(".service"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_system_service_that_names_the_directory_counts() {
        let directory = Path::new("/etc/bacula");
        assert!(is_named(
            directory,
            &["--config=/etc/bacula/fd.conf".into()]
        ));
        assert!(!is_named(directory, &["/etc/bacula2/fd.conf".into()]));

        let group = "/system.slice/system-fd.slice/fd@1.service/worker";
        assert_eq!(parse_service(group), Some("fd@1.service"));
        assert_eq!(parse_service("/user.slice/user@0.service"), None);
    }
}
