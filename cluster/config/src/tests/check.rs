//! Tests of the host checks, which report missing prerequisites before anything starts. They use
//! only loopback addresses and free ports.

use super::*;
use crate::tests::{MODULE, TempConfigDir};
use crate::{load_cluster, load_cluster_and_modules};
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;

/// Returns a `cluster.toml` with a loopback address derived from `host`, so that concurrent tests
/// do not collide.
fn render_cluster_toml(host: u8, ports: (u16, u16, u16)) -> String {
    let (heartbeat, control, http) = ports;
    format!(
        "schema = 1\n\
         name = \"c\"\n\
         key_file = \"c.key\"\n\
         [[node]]\n\
         name = \"node1\"\n\
         addresses = [\"127.77.{host}.1\"]\n\
         [[node]]\n\
         name = \"node2\"\n\
         addresses = [\"203.0.113.2\"]\n\
         [ports]\n\
         heartbeat = {heartbeat}\n\
         control = {control}\n\
         http = {http}\n"
    )
}

/// Writes a cluster and a module that are valid on this host, and returns the data directory.
fn write_valid_config(dir: &TempConfigDir, host: u8) -> PathBuf {
    let udp = UdpSocket::bind((format!("127.77.{host}.1"), 0))
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let tcp = |_: ()| TcpListener::bind((format!("127.77.{host}.1"), 0)).unwrap();
    let (control, http) = (tcp(()), tcp(()));
    let ports = (
        udp,
        control.local_addr().unwrap().port(),
        http.local_addr().unwrap().port(),
    );
    dir.write_file("cluster.toml", &render_cluster_toml(host, ports));
    KeyRing::generate_file(&dir.path().join("c.key")).unwrap();
    let data = dir.path().with_extension("data");
    std::fs::create_dir(&data).unwrap();
    let text = MODULE
        .replace("/var/lib/postgresql/15/main", &data.display().to_string())
        .replace("10.0.0.100/24", &format!("127.77.{host}.100/8"))
        .replace("interface = \"eth0\"", "interface = \"lo\"");
    dir.write_module("db", &text);
    data
}

/// Removes a directory outside the temporary configuration directory when dropped.
struct RemoveOnDrop(PathBuf);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn run_local_checks(dir: &TempConfigDir) -> Vec<String> {
    let (cluster, modules) = load_cluster_and_modules(dir.path()).unwrap();
    let modules: Vec<Module> = modules
        .into_iter()
        .map(|(_, module)| module.unwrap_or_else(|problems| panic!("{problems:?}")))
        .collect();
    check_local_node(&cluster, &modules, &cluster.nodes[0])
        .iter()
        .map(ConfigFinding::to_string)
        .collect()
}

#[test]
fn config_check_reports_nothing_on_valid_host() {
    let dir = TempConfigDir::new();
    let data = RemoveOnDrop(write_valid_config(&dir, 1));
    assert_eq!(run_local_checks(&dir), Vec::<String>::new());
    assert!(data.0.is_dir());
}

/// Regression test: the empty mount point of a replica's disk passed the check.
#[test]
fn registered_directory_without_metadata_is_reported() {
    use fsrepl::engine::records::registry::Registry;
    let dir = TempConfigDir::new();
    let data = RemoveOnDrop(write_valid_config(&dir, 65));
    let state = tempfile::tempdir().unwrap();
    let (cluster, modules) = load_cluster_and_modules(dir.path()).unwrap();
    let modules: Vec<Module> = modules
        .into_iter()
        .map(|(_, module)| module.unwrap())
        .collect();
    let find_errors = || {
        let mut findings = crate::disks::check_disks(&modules, &cluster.nodes[0], state.path());
        findings.retain(|finding| finding.severity == Severity::Error);
        findings
    };
    assert!(find_errors().is_empty());
    let path = data.0.canonicalize().unwrap();
    Registry::new(state.path())
        .register("db", &path, uuid::Uuid::nil())
        .unwrap();
    let errors = find_errors();
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(
        errors[0].text.contains(path.to_str().unwrap()),
        "{errors:?}"
    );
    assert!(errors[0].hint.starts_with("mount the disk"), "{errors:?}");
}

#[test]
fn unsuitable_fence_settings_are_reported() {
    let dir = TempConfigDir::new();
    let _data = RemoveOnDrop(write_valid_config(&dir, 64));
    let base = std::fs::read_to_string(dir.path().join("cluster.toml")).unwrap();
    let findings = |keys: &str| {
        let text = format!("{base}[fence]\ncommand = [\"/bin/true\"]\n{keys}");
        dir.write_file("cluster.toml", &text);
        run_local_checks(&dir).join("\n")
    };
    assert_eq!(findings(""), "");
    let tiebreaker = "[quorum]\nkind = 'tiebreaker'\naddress = '127.0.0.9'";
    assert!(findings(tiebreaker).contains("remove the tiebreaker"));
    assert_eq!(findings("[quorum]\nkind = 'none'"), "");
    assert!(findings("delay = \"0s\"").contains("power each other off"));
    assert!(findings("delay = \"30s\"").contains("raise `suspend_timeout` in [times]"));
}

#[test]
fn local_nodes_are_identified_by_address() {
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", &render_cluster_toml(2, (1, 2, 3)));
    let cluster = load_cluster(dir.path()).unwrap();
    let names: Vec<&str> = find_local_nodes(&cluster)
        .iter()
        .map(|node| node.name.as_str())
        .collect();
    assert_eq!(names, ["node1"]);
}

#[test]
fn insecure_key_permissions_and_missing_directory_are_reported() {
    let dir = TempConfigDir::new();
    let data = RemoveOnDrop(write_valid_config(&dir, 3));
    std::fs::set_permissions(
        dir.path().join("c.key"),
        std::os::unix::fs::PermissionsExt::from_mode(0o644),
    )
    .unwrap();
    std::fs::remove_dir(&data.0).unwrap();
    let findings = run_local_checks(&dir);
    assert_eq!(findings.len(), 2, "{findings:?}");
    assert!(
        findings[0].starts_with("error: node node1: ")
            && findings[0].contains("mode 0644")
            && findings[0].contains("chmod 600"),
        "{findings:?}"
    );
    assert!(
        findings[1].starts_with("error: module db: ")
            && findings[1].contains("cannot be used (No such file"),
        "{findings:?}"
    );
    assert!(findings[1].contains("create it"), "{findings:?}");
}

#[test]
fn witness_key_must_differ_from_cluster_key() {
    let dir = TempConfigDir::new();
    let _data = RemoveOnDrop(write_valid_config(&dir, 4));
    let text = std::fs::read_to_string(dir.path().join("cluster.toml")).unwrap();
    dir.write_file(
        "cluster.toml",
        &format!(
            "{text}[quorum]\nkind = \"witness\"\naddress = \"203.0.113.9\"\nkey_file = \"c.key\"\n"
        ),
    );
    let findings = run_local_checks(&dir);
    assert!(
        findings.len() == 1 && findings[0].contains("is the same as the cluster key"),
        "{findings:?}"
    );
}

#[test]
fn non_local_address_is_reported() {
    let dir = TempConfigDir::new();
    let _data = RemoveOnDrop(write_valid_config(&dir, 5));
    let cluster = load_cluster(dir.path()).unwrap();
    let findings: Vec<String> = check_local_node(&cluster, &[], &cluster.nodes[1])
        .iter()
        .map(ConfigFinding::to_string)
        .collect();
    assert!(
        findings.len() == 1 && findings[0].contains("203.0.113.2 is not on this machine"),
        "{findings:?}"
    );
}

#[test]
fn ports_in_use_are_reported() {
    let dir = TempConfigDir::new();
    let _data = RemoveOnDrop(write_valid_config(&dir, 6));
    let cluster = load_cluster(dir.path()).unwrap();
    let _tcp = TcpListener::bind(("127.77.6.1", cluster.ports.control)).unwrap();
    let _udp = UdpSocket::bind(("127.77.6.1", cluster.ports.heartbeat)).unwrap();
    let findings = run_local_checks(&dir);
    assert_eq!(findings.len(), 2, "{findings:?}");
    assert!(
        findings[0].contains("(control, TCP) of 127.77.6.1 is held by "),
        "{findings:?}"
    );
    assert!(
        findings[1].contains("(heartbeat, UDP) of 127.77.6.1 is held by "),
        "{findings:?}"
    );
}

#[test]
fn missing_interfaces_users_programs_and_systemd_are_reported() {
    testbed::require_root();
    let dir = TempConfigDir::new();
    let data = RemoveOnDrop(write_valid_config(&dir, 7));
    std::os::unix::fs::chown(&data.0, Some(3_999_999_998), Some(3_999_999_998)).unwrap();
    let text = std::fs::read_to_string(dir.path().join("modules/db/module.toml")).unwrap();
    let (top, rest) = text.split_once("[application]").unwrap();
    let (_, checks) = rest.split_once("[[check]]").unwrap();
    let addresses = "[[virtual_ip]]\n\
         address = \"198.51.100.7/24\"\n\
         [[virtual_ip]]\n\
         address = \"198.51.100.8/24\"\n\
         interface = \"nowhere0\"\n";
    dir.write_file(
        "modules/db/module.toml",
        &format!(
            "{top}{addresses}[application]\n\
             run = [\"/nowhere/program\"]\n\
             [[check]]\n\
             kind = \"unit\"\n\
             unit = \"a.service\"\n\
             [[check]]{checks}"
        ),
    );
    let findings = run_local_checks(&dir).join("\n");
    for part in [
        "the owner of ",
        "UID 3999999998, is not a user on this node",
        "warning: module db: the group of ",
        "no interface of this node is in the network of the address 198.51.100.7/24",
        "the interface nowhere0 of the virtual IP 198.51.100.8 does not exist",
        "the program /nowhere/program in [application] run cannot be used",
    ] {
        assert!(findings.contains(part), "{part}: {findings}");
    }
    assert_eq!(
        findings.contains("the unit a.service needs systemd"),
        !Path::new("/run/systemd/system").is_dir(),
        "{findings}"
    );
}

/// Regression test: `config apply` refused every change to a service with `DynamicUser=`.
#[test]
fn directory_may_belong_to_a_dynamic_user() {
    testbed::require_root();
    let dir = TempConfigDir::new();
    let data = RemoveOnDrop(write_valid_config(&dir, 8));
    std::os::unix::fs::chown(&data.0, Some(62_000), Some(62_000)).unwrap();
    let findings = run_local_checks(&dir).join("\n");
    assert!(!findings.contains("62000"), "{findings}");
}

#[test]
fn unsupported_file_systems_are_reported() {
    let mut findings = Vec::new();
    check_directory(
        Path::new("/proc"),
        &mut ConfigFindings {
            subject: "module m".into(),
            all: &mut findings,
        },
    );
    assert!(findings[0].text.contains("type proc"), "{findings:?}");
    for kind in ["fuse", "fuse.sshfs", "nfs4", "cifs"] {
        assert!(system::is_unsupported_file_system(kind), "{kind}");
    }
    for kind in ["ext4", "xfs", "btrfs", "tmpfs"] {
        assert!(!system::is_unsupported_file_system(kind), "{kind}");
    }
}

#[test]
fn virtual_ip_of_a_service_is_reported_as_unused() {
    let dir = TempConfigDir::new();
    let text = "schema = 1\nkind = \"service\"\nnodes = [\"node1\"]\n\
         [[virtual_ip]]\naddress = \"10.0.0.100/24\"\n\
         [application]\nstart = \"start\"\nstop = \"stop\"\n";
    dir.write_module("app", text);
    let module = crate::load_module(dir.path(), "app", &dir.load_cluster_config()).unwrap();
    let findings = check_module(&module);
    assert!(
        findings
            .iter()
            .any(|found| found.text.contains("never adds its virtual IP")),
        "{findings:?}"
    );
}
