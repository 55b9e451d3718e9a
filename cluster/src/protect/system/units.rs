//! Decides where each unit of a server runs after its move.

use super::scripts::find_node_tool;
use crate::module::unit_properties::{Unit, matches_any_pattern};
use cluster_config::ports::{Port, Protocol};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The properties that the decisions need.
pub(super) const PROPERTIES: &str = "\
    Id,LoadState,ActiveState,SubState,Type,DefaultDependencies,Transient,FragmentPath,SourcePath,\
    MainPID,ControlGroup,WantedBy,RequiredBy,TriggeredBy,Listen,DynamicUser,StateDirectory,\
    ExecStart,ExecStartPre";

/// The template keeps these units from starting in a system.
const NODE_UNITS: &str = include_str!("../../../../modules/system/node-units.txt");

/// The units that maintain an operating system, of which the node and the system each run their
/// own. A final `*` stands for any text.
const SHARED_UNITS: &[&str] = &[
    "accounts-daemon",
    "anacron",
    "apt-daily*",
    "apt-listchanges",
    "console-getty",
    "container-getty@*",
    "cron",
    "crond",
    "dbus*",
    "dnf-*",
    "dpkg-db-backup",
    "getty*",
    "logrotate",
    "man-db",
    "motd-news",
    "nscd",
    "nslcd",
    "packagekit",
    "polkit",
    "rsyslog",
    "serial-getty@*",
    "ssh",
    "ssh@*",
    "sshd*",
    "sssd*",
    "systemd-*",
    "unattended-upgrades",
    "user-runtime-dir@*",
    "user@*",
];
/// The shared units that are applications if they serve the network.
const LOG_SERVERS: &[&str] = &["rsyslog", "systemd-journal-remote"];
/// The shared units that start jobs, and therefore pause while the rest is copied.
const SCHEDULERS: &[&str] = &["anacron", "cron", "crond"];

/// The services that cannot work in a system, after the reason.
const UNSUITABLE_UNITS: &[(&str, &[&str])] = &[
    (
        "configures the network",
        &[
            "bird*",
            "frr",
            "hostapd",
            "ipsec",
            "keepalived",
            "ocserv",
            "openvpn*",
            "pptpd",
            "strongswan*",
            "tailscaled",
            "tinc*",
            "wg-quick@*",
            "xl2tpd",
            "zerotier-one",
        ],
    ),
    (
        "runs containers or virtual machines",
        &[
            "containerd",
            "crio",
            "docker",
            "incus*",
            "k3s*",
            "kubelet",
            "libvirt*",
            "lxc*",
            "lxd*",
            "podman*",
            "snap.*",
            "systemd-nspawn@*",
            "virt*",
        ],
    ),
    (
        "is a server in the kernel",
        &["ksmbd", "nfs-*", "nfsdcld", "rtslib-fb-targetctl", "target"],
    ),
    ("manages a cluster", &["corosync", "drbd", "pacemaker"]),
];

/// The devices that a system has too, as the first component below `/dev`.
const COMMON_DEVICES: &[&str] = &[
    "console",
    "full",
    "hugepages",
    "mqueue",
    "null",
    "ptmx",
    "pts",
    "random",
    "shm",
    "tty",
    "urandom",
    "zero",
];

/// A unit, with what its processes do.
#[derive(Clone, Debug, Default)]
pub struct ObservedUnit {
    pub properties: Unit,
    pub user_ids: BTreeSet<u32>,
    /// The open files below `/dev`, relative to it.
    pub devices: BTreeSet<PathBuf>,
    pub ports: BTreeSet<Port>,
    /// The working directories and the other open files.
    pub files: BTreeSet<PathBuf>,
    /// Its commands, and the scripts among them that no package has installed.
    pub commands: String,
    /// The name of a process that has run for long, and is not the unit's main process.
    pub lasting_child: Option<String>,
    /// The packages that have its file. They are determined only for a unit that moves.
    pub packages: BTreeSet<String>,
}

/// The names of the units whose place is decided, without their type.
#[derive(Debug, Default)]
pub struct UnitChoices {
    /// These stay on the node.
    pub kept: BTreeSet<String>,
    /// These move, even if they seem unsuitable.
    pub moved: BTreeSet<String>,
}

/// Where a unit runs after the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    Node,
    /// The node and the system each run their own.
    Both,
    System,
    /// Nothing starts it.
    Nowhere,
}

/// Returns the name of a unit without a suffix such as `.service`.
pub fn strip_unit_type(unit: &str) -> &str {
    match unit.rsplit_once('.') {
        Some((name, "path" | "service" | "socket" | "timer")) => name,
        _ => unit,
    }
}

fn matches_any(name: &str, patterns: &[&str]) -> bool {
    let matches = |pattern: &&str| matches_any_pattern(name, pattern);
    patterns.iter().any(matches)
}

/// Returns true if systemd applies a drop-in for `entry` to the units called `name`.
pub(super) fn is_named_by(name: &str, entry: &str) -> bool {
    name == entry || (entry.ends_with(['-', '@']) && name.starts_with(entry))
}

impl ObservedUnit {
    pub fn name(&self) -> &str {
        self.properties.name()
    }

    pub(super) fn stem(&self) -> &str {
        strip_unit_type(self.name())
    }

    fn get(&self, property: &str) -> &str {
        self.properties.get_property(property)
    }

    /// `lingering` has the IDs of the users whose own services start at boot.
    pub(super) fn place(&self, choices: &UnitChoices, lingering: &BTreeSet<u32>) -> Placement {
        let stem = self.stem();
        let has_cause = ["WantedBy", "RequiredBy", "TriggeredBy"]
            .iter()
            .any(|property| !self.get(property).is_empty());
        let is_early = self.get("DefaultDependencies") == "no";
        let is_part_of_boot = is_early && self.ports.is_empty() && !self.is_custom();
        let is_application = self.is_among(&choices.moved)
            || (LOG_SERVERS.contains(&stem) && !self.ports.is_empty())
            || lingering.iter().any(|id| stem == format!("user@{id}"));

        if self.get("LoadState") != "loaded" || !(has_cause || self.properties.is_in_use()) {
            Placement::Nowhere
        } else if self.has_name_of_node_unit() || self.is_among(&choices.kept) {
            Placement::Node
        } else if is_application || (self.properties.is_in_use() && self.find_kind().is_some()) {
            Placement::System
        } else if self.is_shared() || is_part_of_boot {
            Placement::Both
        } else {
            Placement::System
        }
    }

    pub(super) fn is_among(&self, names: &BTreeSet<String>) -> bool {
        names.iter().any(|entry| is_named_by(self.stem(), entry))
    }

    pub(super) fn has_name_of_node_unit(&self) -> bool {
        let lines = NODE_UNITS.lines().filter(|line| !line.starts_with('#'));
        let mut entries = lines.flat_map(str::split_whitespace);
        entries.any(|entry| is_named_by(self.stem(), entry))
    }

    pub(super) fn is_shared(&self) -> bool {
        matches_any(self.stem(), SHARED_UNITS)
    }

    /// Returns true if an administrator has written the unit.
    pub(super) fn is_custom(&self) -> bool {
        let file = Path::new(self.get("FragmentPath"));
        file.starts_with("/etc") || file.starts_with("/usr/local")
    }

    fn find_kind(&self) -> Option<&'static str> {
        let mut kinds = UNSUITABLE_UNITS.iter();
        let (reason, _) = kinds.find(|(_, names)| matches_any(self.stem(), names))?;
        Some(reason)
    }

    /// Returns the reason why the unit cannot work in a system, as a predicate.
    pub(super) fn find_obstacle(&self) -> Option<String> {
        let is_common = |device: &&PathBuf| COMMON_DEVICES.iter().any(|it| device.starts_with(it));

        if let Some(tool) = find_node_tool(&self.commands) {
            Some(format!("changes the network or the kernel with `{tool}`"))
        } else if !self.properties.is_in_use() {
            None
        } else if let Some(reason) = self.find_kind() {
            Some(reason.to_owned())
        } else if let Some(device) = self.devices.iter().find(|device| !is_common(device)) {
            Some(format!("needs the device /dev/{}", device.display()))
        } else if self.get("Transient") == "yes" {
            Some("has no unit file, so no boot would start it".to_owned())
        } else {
            None
        }
    }

    /// Returns a port that is open only at an address of this node. A server that binds each
    /// address separately has the loopback address too, and will find the virtual IP.
    pub(super) fn find_port_of_node(&self, addresses: &BTreeSet<IpAddr>) -> Option<SocketAddr> {
        let is_portable = |number: u16| {
            let mut others = self.ports.iter().map(|(_, other)| other);
            others.any(|it| it.port() == number && !addresses.contains(&it.ip()))
        };
        let mut ports = self.ports.iter().map(|(_, address)| *address);
        ports.find(|address| !is_portable(address.port()))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.get("ActiveState") == "failed"
    }

    pub(super) fn is_ssh(&self) -> bool {
        matches!(self.stem(), "ssh" | "sshd")
    }

    pub(super) fn is_scheduler(&self) -> bool {
        SCHEDULERS.contains(&self.stem())
    }

    /// Returns true if the unit runs, and not merely because a client or a timer has started it.
    pub(super) fn runs_permanently(&self) -> bool {
        self.properties.is_running()
            && self.get("TriggeredBy").is_empty()
            && self.get("Type") != "dbus"
    }
}

/// Returns the ports in the `Listen` property of a socket, such as `[::]:80 (Stream)`.
pub(super) fn parse_listen_property(text: &str) -> BTreeSet<Port> {
    let parse = |entry: &str| {
        let (address, kind) = entry.trim().split_once(" (")?;
        let protocol = match kind {
            "Stream" => Protocol::Tcp,
            "Datagram" => Protocol::Udp,
            _ => return None,
        };
        // The others are paths.
        Some((protocol, address.parse().ok()?))
    };
    text.split(')').filter_map(parse).collect()
}
