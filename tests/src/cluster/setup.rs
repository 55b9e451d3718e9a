//! The configurable properties of a test cluster, and the configuration files generated from them.

use super::etcd::client_endpoints;
use super::{MODULE, PORT};
use crate::lab::helper_binary;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The number of members of an etcd quorum.
pub const ETCD_MEMBERS: usize = 3;

/// The name of the fence agent that a scenario with `[fence]` installs in the lab's directory.
pub const FENCE_AGENT: &str = "fence-agent";

/// The table that lets a cluster fail over without an arbiter.
pub const NO_QUORUM_TOML: &str = "\n[quorum]\nkind = \"none\"\n";

/// The settings that scenarios vary.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The failure detection profile.
    pub profile: &'static str,
    /// True if the quorum is a witness on the hub, the third host.
    pub witness: bool,
    /// True if the witness is replaced by a three-member etcd cluster.
    pub etcd: bool,
    /// True if a pinged address on the hub is the tiebreaker.
    pub tiebreaker: bool,
    /// True if `[quorum]` is left out, as `init` does. Otherwise a cluster without another arbiter
    /// has the kind `none`, so that it fails over by itself.
    pub has_manual_failover: bool,
    /// The keys of `[fence]` other than `command`; `None` leaves the table out.
    pub fence: Option<&'static str>,
    /// Overrides of the profile's times, as the content of `[times]`.
    pub times: &'static str,
    /// True if the module fails back to node `a` automatically.
    pub failback: bool,
    /// The index of a node whose directory is on its own file system, and the size of that file
    /// system in megabytes.
    pub small_disk: Option<(usize, u64)>,
    /// The file system type of `small_disk`.
    pub small_disk_fs: &'static str,
    /// The number of networks between the nodes: 1 or 2.
    pub networks: usize,
    /// The number of application failures that are handled by a restart on the same node.
    pub max_restarts: u32,
    /// The `on_failure` of the module's check; `None` configures no check.
    pub check: Option<&'static str>,
    /// The subcommand of the test helper program (`hand`) that is the module's application.
    pub application: &'static str,
    /// The number of replicated directories: 1 to 3.
    pub directories: usize,
    /// True if a script manages the virtual address. It only appends `NODE ACTION ADDRESS` to the
    /// file `moves`, and fails on a node while `NODE.stuck` exists.
    pub scripted: bool,
    /// The module's `ack` mode.
    pub ack: &'static str,
    /// The module's `transport` key; `None` leaves it out.
    pub transport: Option<&'static str>,
    /// The resync rate limit.
    pub resync_max_rate: Option<&'static str>,
    /// The size limit of the pre-resync snapshot.
    pub snapshot_budget: Option<&'static str>,
    /// True if the module keeps recovery points.
    pub has_points: bool,
    /// The number of identical modules, each with its own directory, address and port.
    pub modules: usize,
}

impl Setup {
    /// One module with one directory, one network, and no quorum.
    pub const DEFAULT: Setup = Setup {
        profile: "lan",
        witness: false,
        etcd: false,
        tiebreaker: false,
        has_manual_failover: false,
        fence: None,
        times: "",
        failback: false,
        small_disk: None,
        small_disk_fs: "ext4",
        networks: 1,
        max_restarts: 3,
        check: None,
        application: "till",
        directories: 1,
        scripted: false,
        ack: "memory",
        transport: None,
        resync_max_rate: None,
        snapshot_budget: None,
        has_points: false,
        modules: 1,
    };
}

impl Default for Setup {
    fn default() -> Setup {
        Setup::DEFAULT
    }
}

/// Returns the name of module `number`.
pub fn module_name(number: usize) -> String {
    if number == 0 {
        MODULE.to_owned()
    } else {
        format!("{MODULE}{number}")
    }
}

/// Returns the replicated directories of module `number`. With several modules, each has a
/// subdirectory of the first directory.
pub fn module_directories(setup: &Setup, data: &[PathBuf], number: usize) -> Vec<PathBuf> {
    if setup.modules == 1 {
        data.to_vec()
    } else {
        vec![data[0].join(module_name(number))]
    }
}

/// Returns the port on which the application of module `number` listens.
pub fn module_port(number: usize) -> u16 {
    PORT + number as u16
}

/// Returns the virtual address of module `number`, counted from that of the first module.
pub fn module_address(first: Ipv4Addr, number: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(first.to_bits() + number as u32)
}

/// The paths and addresses used in a node's configuration.
pub struct Layout<'a> {
    /// The configuration directory of the node.
    pub config: &'a Path,
    /// The replicated directories.
    pub data: &'a [PathBuf],
    /// The key files of the cluster and of the witness.
    pub keys: [&'a Path; 2],
    /// The addresses of both nodes on each network.
    pub networks: &'a [[Ipv4Addr; 2]],
    /// The address of the hub, where the witness runs.
    pub hub: Ipv4Addr,
    /// The virtual address.
    pub address: Ipv4Addr,
    /// The directory for the files `NODE.sick` and `NODE.hang`, which make the check fail or hang
    /// on a node.
    pub control_dir: &'a Path,
}

/// Writes the configuration of a node.
pub fn write_node_config(setup: &Setup, layout: &Layout) {
    for number in 0..setup.modules {
        write_module_config(setup, layout, number);
    }
    fs::write(
        layout.config.join("cluster.toml"),
        render_cluster_toml(setup, layout),
    )
    .expect("write cluster.toml");
}

fn write_module_config(setup: &Setup, layout: &Layout, number: usize) {
    let module = layout.config.join("modules").join(module_name(number));
    fs::create_dir_all(&module).expect("create the module's directory");
    fs::write(
        module.join("module.toml"),
        render_module_toml(setup, layout, number),
    )
    .expect("write module.toml");
    let script = format!(
        "#!/bin/sh\n\
         [ ! -e {0}/$UNDERSTUDY_NODE.hang ] || sleep 600\n\
         [ ! -e {0}/$UNDERSTUDY_NODE.sick ]\n",
        layout.control_dir.display()
    );
    write_executable(&module.join("well"), &script);
    let control_dir = layout.control_dir.display();
    write_executable(
        &module.join("move"),
        &format!(
            "#!/bin/sh\n\
             echo \"$UNDERSTUDY_NODE $1 $2\" >> {control_dir}/moves\n\
             [ ! -e {control_dir}/$UNDERSTUDY_NODE.stuck ]\n"
        ),
    );
}

fn write_executable(path: &Path, script: &str) {
    fs::write(path, script).expect("write a script");
    fs::set_permissions(path, PermissionsExt::from_mode(0o755)).expect("make it executable");
}

fn render_cluster_toml(setup: &Setup, layout: &Layout) -> String {
    let mut text = format!(
        "schema = 1\nname = \"lab\"\nkey_file = \"{}\"\nprofile = \"{}\"\n",
        layout.keys[0].display(),
        setup.profile
    );
    let has_arbiter = setup.witness || setup.tiebreaker || setup.fence.is_some();
    if !has_arbiter && !setup.has_manual_failover {
        text += NO_QUORUM_TOML;
    }
    for (number, name) in ["a", "b"].iter().enumerate() {
        let addresses: Vec<String> = layout
            .networks
            .iter()
            .map(|network| format!("\"{}\"", network[number]))
            .collect();
        text += &format!(
            "\n[[node]]\nname = \"{name}\"\naddresses = [{}]\n",
            addresses.join(", ")
        );
    }
    if setup.tiebreaker {
        text += &format!(
            "\n[quorum]\nkind = \"tiebreaker\"\naddress = \"{}\"\n",
            layout.hub
        );
    }
    if let Some(keys) = setup.fence {
        let agent = layout.control_dir.join(FENCE_AGENT);
        text += &format!("\n[fence]\ncommand = [\"{}\"]\n{keys}\n", agent.display());
    }
    if !setup.times.is_empty() {
        text += &format!("\n[times]\n{}\n", setup.times);
    }
    if setup.witness {
        text += &if setup.etcd {
            render_etcd_quorum_toml(layout.hub)
        } else {
            render_witness_quorum_toml(layout.hub, layout.keys[1])
        };
    }
    text
}

/// Returns the `[quorum]` table for the witness on the hub.
pub fn render_witness_quorum_toml(hub: Ipv4Addr, key: &Path) -> String {
    format!(
        "\n[quorum]\nkind = \"witness\"\naddress = \"{hub}:7409\"\nkey_file = \"{}\"\n",
        key.display()
    )
}

fn render_etcd_quorum_toml(hub: Ipv4Addr) -> String {
    let members: Vec<String> = client_endpoints(hub, ETCD_MEMBERS)
        .iter()
        .map(|member| format!("\"{member}\""))
        .collect();
    format!(
        "\n[quorum]\nkind = \"etcd\"\nendpoints = [{}]\n",
        members.join(", ")
    )
}

fn render_module_toml(setup: &Setup, layout: &Layout, number: usize) -> String {
    let data = module_directories(setup, layout.data, number);
    let data: Vec<String> = data
        .iter()
        .map(|path| format!("\"{}\"", path.display()))
        .collect();
    let rate = setup
        .resync_max_rate
        .map(|rate| format!("resync_max_rate = \"{rate}\"\n"))
        .unwrap_or_default();
    let mut text = format!(
        "schema = 1\nkind = \"mirror\"\nnodes = [\"a\", \"b\"]\nack = \"{}\"\n{rate}",
        setup.ack
    );
    if let Some(budget) = setup.snapshot_budget {
        text += &format!("snapshot_budget = \"{budget}\"\n");
    }
    if let Some(transport) = setup.transport {
        text += &format!("transport = \"{transport}\"\n");
    }
    if setup.has_points {
        text += "recovery_points = \"periodic\"\n";
    }
    if setup.failback {
        text += "preferred_node = \"a\"\nfailback = true\n";
    }
    data.iter()
        .for_each(|path| text += &format!("\n[[replicate]]\ndirectory = {path}\n"));
    text += &format!(
        "\n[[virtual_ip]]\naddress = \"{}/24\"\n{}\n\
         [application]\nrun = [\"{}\", \"{}\", \"0.0.0.0:{}\", {}]\nmax_restarts = {}\n",
        module_address(layout.address, number),
        if setup.scripted {
            "script = \"move\"\n"
        } else {
            ""
        },
        helper_binary().display(),
        setup.application,
        module_port(number),
        data.join(", "),
        setup.max_restarts
    );
    if let Some(on_failure) = setup.check {
        text += &format!(
            "\n\
             [[check]]\n\
             name = \"well\"\n\
             kind = \"script\"\n\
             script = \"well\"\n\
             interval = \"2s\"\n\
             timeout = \"2s\"\n\
             on_failure = \"{on_failure}\"\n"
        );
    }
    text
}
