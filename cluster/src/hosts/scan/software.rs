//! Lists the installed packages and the generated locales.

use super::ScanError;
use super::stamp::Stamp;
use crate::hosts::limits;
use crate::module::process::CommandSpec;
use cluster_api::hosts::{Package, PackageManager, Software};
use cluster_config::lookup::{may_exist, none_if_missing};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const DPKG_STATUS: &str = "/var/lib/dpkg/status";
const DPKG_INFO: &str = "/var/lib/dpkg/info";
const APT_STATES: &str = "/var/lib/apt/extended_states";
const RPM_DIRECTORY: &str = "/var/lib/rpm";
const LOCALE_DIRECTORY: &str = "/usr/lib/locale";
/// The files of which one changes with any package or locale.
const DATABASES: &[&str] = &[
    DPKG_STATUS,
    APT_STATES,
    "/var/lib/rpm/Packages",
    "/var/lib/rpm/Packages.db",
    "/var/lib/rpm/rpmdb.sqlite",
    "/var/lib/rpm/rpmdb.sqlite-wal",
    LOCALE_DIRECTORY,
    "/usr/lib/locale/locale-archive",
];
/// Each configuration file follows its package in a line that begins with a space.
const DPKG_FORMAT: &str =
    "--showformat=package\t${binary:Package}\t${Version}\t${db:Status-Status}\n${Conffiles}\n";
const RPM_FORMAT: &str = "--queryformat=package\t%{NAME}\t%{EVR}\tinstalled\n";

/// Print `PACKAGE`, and then a line ` PATH` for each of its files.
const DPKG_FILES: &str = r"dpkg-query --show --showformat='${binary:Package}\n${db-fsys:Files}'";
const RPM_FILES: &str = r"rpm --query --all --queryformat='%{NAME}\n[ %{FILENAMES}\n]'";
/// Reduces that long output to a line `PACKAGE PATH` for each file below the directory `$1`.
const FILES_FILTER: &str = r#"DIR="$1" awk '
    $0 == "/complete" { is_complete = 1 }
    /^[^ ]/ { package = $0 }
    index($0, " " ENVIRON["DIR"] "/") == 1 { print package $0 }
    END { exit !is_complete }'"#;

/// A file as its package ships it.
pub struct PackagedFile {
    pub package: String,
    /// `None` if the digest is unknown, so that the file is assumed to be unmodified.
    pub md5: Option<String>,
}

pub type PackagedFiles = BTreeMap<PathBuf, PackagedFile>;

#[derive(Default)]
pub struct Installed {
    pub software: Software,
    pub conffiles: PackagedFiles,
}

#[derive(Default)]
pub struct SoftwareCache {
    /// The state of [`DATABASES`] before `installed` was read. It is empty if that is uncertain.
    stamps: Vec<Option<Stamp>>,
    installed: Arc<Installed>,
}

impl SoftwareCache {
    pub fn read(&mut self) -> Result<Arc<Installed>, ScanError> {
        let mut stamps = Vec::new();
        for path in DATABASES {
            let stat = none_if_missing(rustix::fs::stat(*path).map_err(io::Error::from));
            let stat = stat.map_err(ScanError::reading(path))?;
            stamps.push(stat.as_ref().map(Stamp::new));
        }

        if stamps != self.stamps {
            let is_settled = stamps.iter().flatten().all(Stamp::is_settled);
            self.installed = Arc::new(query_installed()?);
            self.stamps = if is_settled { stamps } else { Vec::new() };
        }
        Ok(self.installed.clone())
    }
}

fn query_installed() -> Result<Installed, ScanError> {
    let mut installed = Installed::default();
    if may_exist(Path::new(DPKG_STATUS)) {
        let states = none_if_missing(fs::read_to_string(APT_STATES));
        let states = states.map_err(ScanError::reading(APT_STATES))?;
        let listing = list(&["dpkg-query", "--show", DPKG_FORMAT])?;
        installed = parse_packages(&listing, &states.unwrap_or_default());
        installed.software.manager = Some(PackageManager::Dpkg);
    } else if may_exist(Path::new(RPM_DIRECTORY)) {
        installed = parse_packages(&list(&["rpm", "--query", "--all", RPM_FORMAT])?, "");
        installed.software.manager = Some(PackageManager::Rpm);
    }

    if may_exist(Path::new(LOCALE_DIRECTORY)) {
        let listing = list(&["locale", "--all-locales"])?;
        // The program warns on the same stream if its own locale is missing.
        let names = listing.lines().filter(|line| !line.contains(' '));
        installed.software.locales = names.map(str::to_owned).collect();
    }
    Ok(installed)
}

/// Returns the files that packages have installed below `directory`.
pub fn list_packaged_files(
    manager: PackageManager,
    directory: &Path,
) -> Result<PackagedFiles, ScanError> {
    let query = match manager {
        PackageManager::Dpkg => DPKG_FILES,
        PackageManager::Rpm => RPM_FILES,
    };
    let script = format!("{{ {query} && echo /complete; }} | {FILES_FILTER}");
    let listing = list(&["sh", "-c", &script, "sh", &directory.to_string_lossy()])?;

    let mut files = PackagedFiles::new();
    let mut packages = BTreeSet::new();
    // The other lines are warnings. A file that is missing here would be compared, not hidden.
    for (name, path) in listing.lines().filter_map(|line| line.split_once(' ')) {
        if Path::new(path).starts_with(directory) {
            let package = name.split_once(':').map_or(name, |(name, _)| name).into();
            files.insert(path.into(), PackagedFile { package, md5: None });
            packages.insert(name);
        }
    }

    if manager == PackageManager::Dpkg {
        for package in packages {
            add_digests(package, &mut files)?;
        }
    }
    Ok(files)
}

/// Adds the digests that dpkg has recorded for those of `files` that belong to `package`.
fn add_digests(package: &str, files: &mut PackagedFiles) -> Result<(), ScanError> {
    let record = format!("{DPKG_INFO}/{package}.md5sums");
    let bytes = none_if_missing(fs::read(&record)).map_err(ScanError::reading(&record))?;
    let bytes = bytes.unwrap_or_default();

    for line in String::from_utf8_lossy(&bytes).lines() {
        if let Some((md5, path)) = line.split_once("  ")
            && let Some(file) = files.get_mut(&Path::new("/").join(path))
        {
            file.md5 = Some(md5.to_owned());
        }
    }
    Ok(())
}

fn list(command: &[&str]) -> Result<String, ScanError> {
    let timeout = limits::COMMAND_TIMEOUT;
    let output = CommandSpec::new(command)
        .run_with_output_limit(None, timeout, 2 * limits::MAX_LISTING_BYTES)?
        .require_success(command[0], timeout)?;
    if output.len() > limits::MAX_LISTING_BYTES {
        return Err(ScanError::TooLong(command[0].to_owned()));
    }
    Ok(output)
}

/// Returns the packages that apt has installed only as dependencies.
fn parse_dependencies(apt_states: &str) -> BTreeSet<&str> {
    let is_automatic = |stanza: &&str| stanza.lines().any(|line| line == "Auto-Installed: 1");
    let lines = apt_states.split("\n\n").filter(is_automatic);
    let lines = lines.flat_map(str::lines);
    lines
        .filter_map(|line| line.strip_prefix("Package: "))
        .collect()
}

fn parse_packages(listing: &str, apt_states: &str) -> Installed {
    let dependencies = parse_dependencies(apt_states);
    let mut versions = BTreeMap::<&str, BTreeSet<String>>::new();
    let mut installed = Installed::default();
    let mut current = "";

    for line in listing.lines() {
        if let ["package", name, version, status] = Vec::from_iter(line.split('\t'))[..] {
            // The architecture appears only in some names, and in none of `DRIFT_PACKAGES`.
            current = name.split_once(':').map_or(name, |(name, _)| name);
            let version = match status {
                "not-installed" | "config-files" => continue,
                "installed" | "triggers-awaited" | "triggers-pending" => version.to_owned(),
                _ => format!("{version} ({status})"),
            };
            versions.entry(current).or_default().insert(version);
        } else if let Some(entry) = line.strip_prefix(' ')
            && let Some((path, md5)) = entry.trim_end_matches(" obsolete").rsplit_once(' ')
        {
            let conffile = PackagedFile {
                package: current.to_owned(),
                md5: Some(md5.to_owned()),
            };
            installed.conffiles.insert(path.into(), conffile);
        }
    }

    for (name, versions) in versions {
        let package = Package {
            version: Vec::from_iter(versions).join(" and "),
            is_dependency: dependencies.contains(name),
        };
        installed.software.packages.insert(name.into(), package);
    }
    installed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_package_is_absent_but_keeps_its_configuration_files() {
        let listing = "package\tlib:amd64\t1.0\tinstalled\n\n\
                       package\tshop\t2\tunpacked\n /etc/shop/a b 01\n /etc/old 02 obsolete\n\
                       package\tgone\t3\tconfig-files\n /etc/gone 03\n";
        let states = "Package: lib\nAuto-Installed: 1\n\nPackage: shop\nAuto-Installed: 0\n";
        let installed = parse_packages(listing, states);

        let packages = &installed.software.packages;
        assert_eq!(Vec::from_iter(packages.keys()), ["lib", "shop"]);
        assert!(packages["lib"].is_dependency && !packages["shop"].is_dependency);
        assert_eq!(packages["shop"].version, "2 (unpacked)");
        for (path, package, md5) in [
            ("/etc/shop/a b", "shop", "01"),
            ("/etc/old", "shop", "02"),
            ("/etc/gone", "gone", "03"),
        ] {
            let conffile = &installed.conffiles[Path::new(path)];
            assert_eq!(conffile.package, package);
            assert_eq!(conffile.md5.as_deref(), Some(md5));
        }
    }
}
