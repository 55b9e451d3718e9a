//! The environment with which scripts and commands start.
//!
//! systemd gives the daemon neither `HOME` nor `USER`, but many programs need what a login sets.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::sync::LazyLock;

/// The variables that children inherit, apart from `PATH`. The daemon's own variables, such as its
/// service manager's sockets and its log level, are excluded.
const INHERITED_VARIABLES: &[&str] = &["HOME", "LANG", "LC_ALL", "TZ"];
/// The directories in the `PATH` of root.
const STANDARD_DIRECTORIES: &[&str] = &[
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
];
/// The entry that applies if `/etc/passwd` lacks root, as `nss-systemd` allows.
const DEFAULT_ROOT_ENTRY: &str = "root:x:0:0::/root:/bin/sh";

/// The variables that describe the account of this process. The name service is not queried,
/// because a start must not depend on the network.
static ACCOUNT_VARIABLES: LazyLock<Vec<(&str, String)>> = LazyLock::new(|| {
    let passwd = std::fs::read("/etc/passwd").unwrap_or_default();
    let uid = rustix::process::geteuid().as_raw();
    list_account_variables(&String::from_utf8_lossy(&passwd), uid)
});

/// Returns the variables that every script and command receives.
pub fn build_login_environment() -> BTreeMap<&'static str, OsString> {
    let mut variables = BTreeMap::from([("PATH", build_search_path())]);
    for (name, value) in ACCOUNT_VARIABLES.iter() {
        variables.insert(name, value.into());
    }
    for name in INHERITED_VARIABLES {
        if let Some(value) = std::env::var_os(name) {
            variables.insert(name, value);
        }
    }
    variables
}

/// Returns the `PATH` of scripts and commands.
pub(crate) fn build_search_path() -> OsString {
    complete_search_path(&std::env::var_os("PATH").unwrap_or_default())
}

/// Appends the standard directories that `inherited` lacks, as it does under cron or `su`.
fn complete_search_path(inherited: &OsStr) -> OsString {
    let mut path = inherited.to_owned();
    for directory in STANDARD_DIRECTORIES {
        if std::env::split_paths(inherited).any(|other| other.as_os_str() == *directory) {
            continue;
        }
        if !path.is_empty() {
            path.push(":");
        }
        path.push(directory);
    }
    path
}

/// Returns no variables if `passwd` lacks an account other than root.
fn list_account_variables(passwd: &str, uid: u32) -> Vec<(&'static str, String)> {
    for line in passwd.lines().chain([DEFAULT_ROOT_ENTRY]) {
        let fields = Vec::from_iter(line.split(':'));
        if let [name, _, id, _, _, home, shell] = fields[..]
            && id.parse() == Ok(uid)
        {
            return vec![
                ("HOME", home.to_owned()),
                ("LOGNAME", name.to_owned()),
                ("SHELL", shell.to_owned()),
                ("USER", name.to_owned()),
            ];
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_directories_come_first_and_are_not_repeated() {
        assert_eq!(
            complete_search_path("/opt/bin:/usr/bin:/bin".as_ref()),
            "/opt/bin:/usr/bin:/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin"
        );
        // An empty entry would stand for the working directory.
        let standard = STANDARD_DIRECTORIES.join(":");
        assert_eq!(complete_search_path("".as_ref()), *standard);
    }

    #[test]
    fn root_has_a_home_even_without_an_entry() {
        let find_home = |passwd, uid| list_account_variables(passwd, uid).into_iter().next();
        let passwd = "broken\nroot:x:0:0:root:/var/roothome:/bin/bash\n";
        assert_eq!(find_home(passwd, 0), Some(("HOME", "/var/roothome".into())));
        assert_eq!(find_home("", 0), Some(("HOME", "/root".into())));
        assert_eq!(find_home(passwd, 7), None);
    }
}
