//! The places that are compared, those that are a node's own, and those that need care.

use glob::{MatchOptions, Pattern};
use std::path::Path;
use std::sync::LazyLock;

/// The directories that are compared on every host.
pub const ROOTS: &[&str] = &[
    "/etc",
    "/usr/local/bin",
    "/usr/local/etc",
    "/usr/local/sbin",
    "/usr/local/share/ca-certificates",
    "/var/spool/cron",
];

/// The files that are a node's own. A file that merely differs on some pairs does not belong here,
/// because the first comparison accepts it, and a later change is then still noticed.
#[rustfmt::skip]
const OWN_FILES: &[&str] = &[
    // Its name and keys.
    "/etc/hostid",
    "/etc/hostname",
    "/etc/iscsi/initiatorname.iscsi",
    "/etc/krb5.keytab",
    "/etc/machine-i*",
    "/etc/mailname",
    "/etc/nvme",
    "/etc/ssh/ssh_host_*",
    "/etc/ssl/*/ssl-cert-snakeoil.*",
    "/etc/understudy",
    "/etc/understudy.*",

    // Its network.
    "/etc/NetworkManager/system-connections",
    "/etc/netplan",
    "/etc/network/interfaces*",
    "/etc/resolv.conf",
    "/etc/sysconfig/network-scripts",
    "/etc/systemd/network",

    // Its disks and hardware.
    "/etc/adjtime",
    "/etc/crypttab",
    "/etc/default/grub*",
    "/etc/fstab",
    "/etc/initramfs-tools",
    "/etc/lvm",
    "/etc/mdadm*",
    "/etc/multipath",
    "/etc/zfs",

    // The tables of accounts, which are compared entry by entry.
    "/etc/group",
    "/etc/gshadow",
    "/etc/passwd",
    "/etc/shadow",
    "/etc/sub[gu]id",
    "/etc/*-",
    "/etc/*.lock",

    // Caches and records that the node generates.
    "/etc/.etckeeper",
    "/etc/.git",
    "/etc/.updated",
    "/etc/apparmor.d/libvirt",
    "/etc/apt/apt.conf.d/01autoremove-kernels",
    "/etc/console-setup/cached_*",
    "/etc/cups/subscriptions.conf*",
    "/etc/ld.so.cache",
    "/etc/rc?.d",
    "/etc/ssl/certs/java",
    "/etc/udev/hwdb.bin",
    "/var/spool/cron/at*",

    // understudy itself, which is upgraded one node at a time.
    "/etc/systemd/system/*/understudy-guard-*.conf",
    "/usr/local/bin/understudy",
];

/// The endings of the files that editors and package managers leave behind.
const LEFTOVER_SUFFIXES: &[&str] = &[
    "~",
    ".dpkg-bak",
    ".dpkg-dist",
    ".dpkg-new",
    ".dpkg-old",
    ".dpkg-tmp",
    ".rpmnew",
    ".rpmsave",
    ".swp",
    ".ucf-dist",
    ".ucf-old",
    TEMPORARY_SUFFIX,
];

/// The ending of a file that `align` is writing.
pub const TEMPORARY_SUFFIX: &str = ".understudy-new~";

/// The names of the files and directories that an application generates in its installation.
const GENERATED_NAMES: &[&str] = &[
    "*.lock",
    "*.log",
    "*.log[.-]*",
    "*.out",
    "*.pid",
    "*.pyc",
    ".cache",
    ".git",
    ".npm",
    "__pycache__",
    "cache",
    "log",
    "logs",
    "temp",
    "tmp",
    "work",
];

/// The entries of `/usr/local` that many applications share.
const SHARED_LOCAL_NAMES: &[&str] = &[
    "bin", "etc", "games", "include", "lib", "lib64", "libexec", "man", "sbin", "share", "src",
    "var",
];

/// The beginnings of the names of a node's own packages.
const OWN_PACKAGES: &[&str] = &[
    "amd64-microcode",
    "firmware-",
    "grub",
    "intel-microcode",
    "kernel",
    "linux-",
    "shim",
    "understudy",
];

/// The files that could lock an administrator out of a node, or cut it off.
#[rustfmt::skip]
const SENSITIVE_FILES: &[&str] = &[
    // Logins, PAM and sudo.
    "/etc/authselect",
    "/etc/default/ssh",
    "/etc/doas.conf",
    "/etc/fail2ban",
    "/etc/krb5.conf*",
    "/etc/ld.so.preload",
    "/etc/login.defs",
    "/etc/nologin",
    "/etc/nslcd.conf",
    "/etc/nsswitch.conf",
    "/etc/pam.*",
    "/etc/polkit-1",
    "/etc/security",
    "/etc/selinux",
    "/etc/shells",
    "/etc/ssh",
    "/etc/sssd",
    "/etc/sudo*",
    "/etc/systemd/logind.conf*",
    "/etc/systemd/system/*getty*",
    "/etc/systemd/system/ssh*",

    // The boot.
    "/etc/systemd/system.conf*",
    "/etc/systemd/system/dbus*",
    "/etc/systemd/system/default.target",
    "/etc/systemd/system/systemd-*",
    "/etc/systemd/system/understudy*",

    // Mounts and devices.
    "/etc/auto.*",
    "/etc/modprobe.d",
    "/etc/modules*",
    "/etc/systemd/system/*mount",
    "/etc/udev",

    // The network.
    "/etc/NetworkManager",
    "/etc/default/networking",
    "/etc/dhcp/dhclient*",
    "/etc/frr",
    "/etc/hosts*",
    "/etc/iproute2",
    "/etc/ipsec.*",
    "/etc/keepalived",
    "/etc/network",
    "/etc/openvpn",
    "/etc/swanctl",
    "/etc/sysconfig/network",
    "/etc/sysctl.*",
    "/etc/systemd/networkd.conf*",
    "/etc/systemd/resolved.conf*",
    "/etc/systemd/system/[Nn]etwork*",
    "/etc/wireguard",

    // The firewall.
    "/etc/default/ufw",
    "/etc/ferm",
    "/etc/firewalld",
    "/etc/iptables",
    "/etc/nftables*",
    "/etc/shorewall*",
    "/etc/sysconfig/*tables*",
    "/etc/systemd/system/*tables*",
    "/etc/systemd/system/firewalld*",
    "/etc/systemd/system/ufw*",
    "/etc/ufw",
];

/// The groups whose members can become root, or read its secrets.
pub const PRIVILEGED_GROUPS: &[&str] = &[
    "adm", "admin", "disk", "docker", "libvirt", "lxd", "root", "shadow", "sudo", "wheel",
];

/// The files, apart from cron's jobs, whose existence makes a node start something.
const ACTIVATING_FILES: &[&str] = &[
    "/etc/anacrontab",
    "/etc/containers/systemd",
    "/etc/crontab",
    "/etc/inetd.conf",
    "/etc/rc.local",
    "/etc/supervisor/conf.d",
    "/etc/systemd/*/*.requires",
    "/etc/systemd/*/*.target.d",
    "/etc/systemd/*/*.upholds",
    "/etc/systemd/*/*.wants",
    "/etc/xinetd.d",
];

struct Patterns(Vec<Pattern>);

impl Patterns {
    fn compile(texts: &[&str]) -> Patterns {
        let compile = |text: &&str| Pattern::new(text).expect("the patterns above are valid");
        Patterns(texts.iter().map(compile).collect())
    }

    fn matches(&self, path: &Path) -> bool {
        let options = MatchOptions {
            require_literal_separator: true,
            ..MatchOptions::new()
        };
        let is_match = |pattern: &Pattern| pattern.matches_path_with(path, options);
        self.0.iter().any(is_match)
    }

    fn covers(&self, path: &Path) -> bool {
        path.ancestors().any(|ancestor| self.matches(ancestor))
    }
}

static OWN: LazyLock<Patterns> = LazyLock::new(|| Patterns::compile(OWN_FILES));
static GENERATED: LazyLock<Patterns> = LazyLock::new(|| Patterns::compile(GENERATED_NAMES));
static SENSITIVE: LazyLock<Patterns> = LazyLock::new(|| Patterns::compile(SENSITIVE_FILES));
static ACTIVATING: LazyLock<Patterns> = LazyLock::new(|| Patterns::compile(ACTIVATING_FILES));

/// Returns true if `path` is a node's own file or directory. Its parents are not considered.
pub fn is_own_file(path: &Path) -> bool {
    let bytes = path.as_os_str().as_encoded_bytes();
    let is_ending = |suffix: &&str| bytes.ends_with(suffix.as_bytes());
    LEFTOVER_SUFFIXES.iter().any(is_ending) || OWN.matches(path)
}

/// Returns true if an entry of an installation or a web root is a log, a cache or the like.
pub fn is_generated(name: &Path) -> bool {
    GENERATED.matches(name)
}

/// Returns the directory `/opt/NAME` or `/usr/local/NAME` that contains `path`.
pub fn find_installation(path: &Path) -> Option<&Path> {
    let is_installation = |dir: &&Path| {
        let is_shared = SHARED_LOCAL_NAMES.iter().any(|name| dir.ends_with(name));
        let is_in = |parent: &str| dir.parent() == Some(Path::new(parent));
        !is_shared && (is_in("/opt") || is_in("/usr/local"))
    };
    path.ancestors().skip(1).find(is_installation)
}

/// Returns true if a web root at `path` is among programs, where nobody expects data to replicate.
pub fn is_compared_web_root(path: &Path) -> bool {
    let is_inside = |top: &&str| path.starts_with(top) && path != Path::new(top);
    let is_among_programs = ["/opt", "/usr/local", "/usr/share"].iter().any(is_inside);
    is_among_programs && !path.starts_with("/usr/share/doc")
}

pub fn is_own_package(name: &str) -> bool {
    OWN_PACKAGES.iter().any(|prefix| name.starts_with(prefix))
}

pub fn is_sensitive(path: &Path) -> bool {
    SENSITIVE.covers(path)
}

pub fn is_activating(path: &Path) -> bool {
    ACTIVATING.covers(path)
}

/// Returns true if `path` is compared even if no module names it.
pub fn is_below_root(path: &Path) -> bool {
    ROOTS.iter().any(|root| path.starts_with(root))
}

/// Returns true for a place in which administrators keep their own programs and settings.
pub fn is_custom(path: &Path) -> bool {
    let is_below = |top: &&str| path.starts_with(top);
    ["/home", "/opt", "/root", "/srv", "/usr/local"]
        .iter()
        .any(is_below)
}

/// Returns true if only the package manager should write to `path`.
pub fn is_packaged(path: &Path) -> bool {
    let is_below = |top: &&str| path.starts_with(top);
    ["/bin", "/lib", "/sbin", "/usr"].iter().any(is_below) && !path.starts_with("/usr/local")
}
