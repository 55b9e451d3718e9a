//! Valid configurations, and the values that they load as.

use super::*;
use cluster_core::NodeId;
use cluster_core::heartbeat::Profile;
use fsrepl::engine::options::Ack;
use std::time::Duration;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn reference_cluster_loads() {
    let dir = TempConfigDir::new();
    let cluster = dir.load_cluster_config();
    assert_eq!(cluster.name, "demo");
    assert_eq!(cluster.key_file, dir.path().join("cluster.key"));
    assert_eq!(cluster.profile, Profile::LAN);
    assert_eq!(
        cluster.ports,
        Ports {
            heartbeat: 7400,
            control: 7400,
            http: 7480,
            health: 0,
            console: 7482
        }
    );
    let basic = |address: &str| {
        let address = address.parse().unwrap();
        Network {
            bind: address,
            advertise: address,
            heartbeat: true,
            replication: true,
        }
    };
    assert_eq!(
        cluster.nodes,
        [
            NodeConfig {
                id: NodeId(0),
                name: "node1".into(),
                networks: vec![basic("10.0.0.1"), basic("10.1.0.1")],
                serial: 0
            },
            NodeConfig {
                id: NodeId(1),
                name: "node2".into(),
                networks: vec![basic("10.0.0.2"), basic("10.1.0.2")],
                serial: 0
            },
        ]
    );
    let key_file = dir.path().join("witness.key");
    assert_eq!(
        cluster.quorum,
        Some(Quorum::Witness {
            address: "10.0.0.9:7409".parse().unwrap(),
            key_file
        })
    );
    assert_eq!(cluster.fence, None);
    assert_eq!(cluster.notify, Notify::default());
    assert_eq!(
        cluster.digest,
        blake3::hash(CLUSTER.as_bytes()).to_hex().to_string()
    );
}

#[test]
fn reference_module_loads() {
    let dir = TempConfigDir::new();
    dir.write_module("db", MODULE);
    let module = load_module(dir.path(), "db", &dir.load_cluster_config()).unwrap();
    let module_dir = dir.path().join("modules/db");
    assert_eq!(
        (module.name.as_str(), &module.dir, module.kind),
        ("db", &module_dir, ModuleKind::Mirror)
    );
    assert_eq!(
        (&module.nodes[..], module.preferred),
        (&[NodeId(0), NodeId(1)][..], Some(NodeId(0)))
    );
    assert_eq!(
        (module.failback, module.boot, module.ack),
        (false, Boot::Last, Ack::Memory)
    );
    assert_eq!(
        module.replicate,
        [ReplicateConfig {
            volume: None,
            name: "data".into(),
            directory: "/var/lib/postgresql/15/main".into(),
            exclude: vec!["/postmaster.pid".into(), "/pg_stat_tmp/**".into()],
            require: vec!["PG_VERSION".into()],
        }]
    );
    assert_eq!(
        module.virtual_ips,
        [VirtualIp {
            name: "service".into(),
            address: "10.0.0.100".parse().unwrap(),
            prefix: 24,
            interface: Some("eth0".into()),
            label: None,
            on_loss: AddressLossPolicy::Restore,
            reset_connections: true,
            script: None,
        }]
    );
    assert_eq!(
        module.application,
        Some(Application {
            launch: Launch::Scripts {
                units: Vec::new(),
                start: module_dir.join("start"),
                stop: module_dir.join("stop")
            },
            probe: None,
            start_timeout: secs(60),
            stop_timeout: secs(60),
            max_restarts: 3,
            restart_window: secs(86_400),
        })
    );
    assert_eq!(
        module.checks,
        [Check {
            name: "sql".into(),
            kind: CheckKind::Tcp {
                addresses: vec!["10.0.0.100:5432".parse().unwrap()]
            },
            timing: CheckTiming {
                interval: secs(5),
                timeout: secs(3),
                rise: 1,
                fall: 2,
                grace: secs(0)
            },
            on_failure: FailurePolicy::Restart,
        }]
    );
    assert_eq!((module.variables.len(), module.farm), (0, None));
}

#[test]
fn tcp_check_with_only_a_port_targets_all_virtual_ips() {
    let dir = TempConfigDir::new();
    dir.write_module(
        "db",
        &MODULE.replace("address = \"10.0.0.100:5432\"", "port = 5432"),
    );
    let module = load_module(dir.path(), "db", &dir.load_cluster_config()).unwrap();
    assert_eq!(
        module.checks[0].kind,
        CheckKind::Tcp {
            addresses: vec!["10.0.0.100:5432".parse().unwrap()]
        }
    );
}

#[test]
fn cluster_with_all_options_loads() {
    let dir = TempConfigDir::new();
    dir.write_file(
        "cluster.toml",
        r#"
schema = 1
name = "c"
key_file = "/etc/keys/c"
profile = "wan"
node = [
    { name = "a", addresses = [
        { bind = "192.168.0.1", advertise = "203.0.113.1", roles = ["heartbeat"] },
        "fd00::1"
    ] },
    { name = "b", addresses = [{ bind = "203.0.113.2", roles = ["heartbeat"] }, "fd00::2"] },
]
times = { heartbeat_interval = "500ms", settle = "2m" }
ports = { heartbeat = 7500, http = 8080 }
quorum = { kind = "tiebreaker", address = "192.168.0.254" }
fence = { command = ["fence/ipmi", "--off"], timeout = "10s" }
console = { certificate = "tls.pem", key = "tls.key" }

[notify]
command = ["/bin/tell"]
webhook = "https://hooks.example.org/x"
mail_server = "smtps://u:p@mail.example.org"
mail_from = "a@example.org"
mail_to = ["Ops <b@example.org>"]
"#,
    );
    let cluster = dir.load_cluster_config();
    let at = |name: &str| dir.path().join(name);
    assert_eq!(
        cluster.profile,
        Profile {
            heartbeat_interval: Duration::from_millis(500),
            settle: secs(120),
            ..Profile::WAN
        }
    );
    assert_eq!(
        cluster.ports,
        Ports {
            heartbeat: 7500,
            control: 7400,
            http: 8080,
            health: 0,
            console: 7482
        }
    );
    assert_eq!(
        cluster.quorum,
        Some(Quorum::Tiebreaker {
            address: "192.168.0.254".parse().unwrap()
        })
    );
    let command = vec![at("fence/ipmi").display().to_string(), "--off".into()];
    assert_eq!(
        cluster.fence,
        Some(Fence {
            command,
            monitor: None,
            timeout: secs(10),
            delay: secs(5)
        })
    );
    assert_eq!(
        cluster.notify.webhook.as_deref(),
        Some("https://hooks.example.org/x")
    );
    assert_eq!(
        cluster.notify.command.as_deref(),
        Some(&["/bin/tell".to_owned()][..])
    );
    assert_eq!(
        cluster.console,
        Some(ConsoleCertificate {
            certificate: at("tls.pem"),
            key: at("tls.key"),
        })
    );
    let first = &cluster.nodes[0].networks[0];
    assert_eq!(
        (first.bind.to_string(), first.advertise.to_string()),
        ("192.168.0.1".into(), "203.0.113.1".into())
    );
    assert_eq!((first.heartbeat, first.replication), (true, false));
    assert_eq!(
        cluster.nodes[1].networks[0].advertise.to_string(),
        "203.0.113.2"
    );
}

const THREE_NODES: &str = r#"
schema = 1
name = "three"
key_file = "k"
[[node]]
name = "n1"
addresses = ["10.0.0.1"]
[[node]]
name = "n2"
addresses = ["10.0.0.2"]
[[node]]
name = "n3"
addresses = ["10.0.0.3"]
"#;

#[test]
fn farm_with_weights_and_rules_loads() {
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", THREE_NODES);
    dir.write_module(
        "web",
        r#"
schema = 1
kind = "farm"
nodes = ["n1", "n2", "n3"]
[[virtual_ip]]
address = "fd00::64/64"
[[load_balancing]]
name = "web"
protocol = "tcp"
port = 80
affinity = "client-ip"
[[load_balancing]]
protocol = "udp"
port = 80
affinity = "client-port"
[farm]
weights = { n3 = 0, n1 = 2 }
lost_after = "2s"
drain_timeout = "90s"
[application]
run = ["/usr/sbin/nginx", "-g", "daemon off;"]
"#,
    );
    let module = load_module(dir.path(), "web", &dir.load_cluster_config()).unwrap();
    let farm = module.farm.unwrap();
    assert_eq!(
        (farm.weights, farm.priorities, farm.lost_after),
        (vec![2, 1, 0], None, secs(2))
    );
    assert_eq!(farm.drain_timeout, secs(90));
    assert_eq!(
        farm.balance[0],
        BalanceRule {
            name: "web".into(),
            protocol: Protocol::Tcp,
            ports: vip::farm::PortRange::single(80),
            affinity: Affinity::ClientIp
        }
    );
    assert_eq!(farm.balance[1].affinity, Affinity::ClientPort);
    let run = ["/usr/sbin/nginx", "-g", "daemon off;"]
        .map(str::to_owned)
        .to_vec();
    assert_eq!(module.application.unwrap().launch, Launch::Run(run));
}

#[test]
fn farm_rules_accept_port_ranges() {
    let dir = TempConfigDir::new();
    dir.write_module(
        "ftp",
        r#"
schema = 1
kind = "farm"
nodes = ["node1", "node2"]
virtual_ip = [{ address = "10.0.0.100/24" }]
load_balancing = [
    { protocol = "tcp", port = 21 },
    { protocol = "tcp", port = "50000-50099" },
    { protocol = "udp", port = "all" },
]
"#,
    );
    let module = load_module(dir.path(), "ftp", &dir.load_cluster_config()).unwrap();
    let farm = module.farm.unwrap();
    let rules: Vec<(&str, u16, u16)> = farm
        .balance
        .iter()
        .map(|rule| (rule.name.as_str(), rule.ports.first(), rule.ports.last()))
        .collect();
    assert_eq!(
        rules,
        [
            ("port 21", 21, 21),
            ("ports 50000-50099", 50000, 50099),
            ("all ports", 1, 65535)
        ]
    );
}

#[test]
fn farms_without_address_or_with_priorities_load() {
    let dir = TempConfigDir::new();
    dir.write_file("cluster.toml", THREE_NODES);
    dir.write_module(
        "plain",
        "schema = 1\nkind = \"farm\"\nnodes = [\"n1\", \"n2\"]\n",
    );
    let basic = load_module(dir.path(), "plain", &dir.load_cluster_config()).unwrap();
    assert_eq!(basic.farm.unwrap().balance, []);
    dir.write_module(
        "chain",
        "schema = 1\n\
         kind = \"farm\"\n\
         nodes = [\"n3\", \"n1\"]\n\
         virtual_ip = [{ address = \"10.0.0.9/24\" }]\n\
         load_balancing = [{ protocol = \"tcp\", port = 80 }]\n\
         [farm.priorities]\n\
         n1 = 1\n\
         n3 = 5\n",
    );
    let chain = load_module(dir.path(), "chain", &dir.load_cluster_config()).unwrap();
    assert_eq!(chain.farm.unwrap().priorities, Some(vec![5, 1]));
}

#[test]
fn address_can_be_managed_by_script() {
    let dir = TempConfigDir::new();
    dir.write_module(
        "m",
        &MODULE.replace(
            "interface = \"eth0\" ",
            "script = \"start\"\nscript_timeout = \"5s\" ",
        ),
    );
    let module = load_module(dir.path(), "m", &dir.load_cluster_config()).unwrap();
    let script = module.virtual_ips[0].script.clone().unwrap();
    assert_eq!(
        (script.file, script.timeout),
        (module.dir.join("start"), Duration::from_secs(5))
    );
}

#[test]
fn every_check_kind_loads() {
    let dir = TempConfigDir::new();
    dir.write_module("db", MODULE);
    dir.write_script("modules/app/look/deep");
    dir.write_module(
        "app",
        r#"
schema = 1
kind = "service"
nodes = ["node1"]
boot = "on"
depends_on = ["db"]
[application]
units = ["app@1.service", "app.timer"]
max_restarts = 0
[variables]
PORT = "8080"
[[check]]
kind = "ping"
address = "10.0.0.254"
interval = "1s"
[[check]]
kind = "interface"
interface = "eth0"
on_failure = "wait"
[[check]]
kind = "process"
process = "app"
count = 2
grace = "10s"
[[check]]
kind = "http"
url = "http://127.0.0.1:8080/health"
status = 204
contains = "fine"
[[check]]
kind = "unit"
unit = "app@1.service"
[[check]]
kind = "script"
script = "look/deep"
[[check]]
kind = "module"
module = "db"
on_failure = "stop"
"#,
    );
    let module = load_module(dir.path(), "app", &dir.load_cluster_config()).unwrap();
    let kinds: Vec<&CheckKind> = module.checks.iter().map(|check| &check.kind).collect();
    assert_eq!(
        module.checks[0].timing.timeout,
        secs(1),
        "the default timeout must not exceed the interval"
    );
    assert_eq!(
        kinds[0],
        &CheckKind::Ping {
            address: "10.0.0.254".parse().unwrap()
        }
    );
    assert_eq!(
        kinds[1],
        &CheckKind::Interface {
            interface: "eth0".into()
        }
    );
    assert_eq!(
        kinds[2],
        &CheckKind::Process {
            process: "app".into(),
            count: 2
        }
    );
    let url = "http://127.0.0.1:8080/health".into();
    assert_eq!(
        kinds[3],
        &CheckKind::Http {
            url,
            status: Some(204),
            contains: Some("fine".into())
        }
    );
    assert_eq!(
        kinds[4],
        &CheckKind::Unit {
            unit: "app@1.service".into()
        }
    );
    assert_eq!(
        kinds[5],
        &CheckKind::Script {
            script: dir.path().join("modules/app/look/deep")
        }
    );
    assert_eq!(
        kinds[6],
        &CheckKind::Module {
            module: "db".into()
        }
    );
    assert_eq!(module.variables["PORT"], "8080");
    assert_eq!(module.depends_on, ["db"]);
}

#[test]
fn mirror_specific_keys_load() {
    let dir = TempConfigDir::new();
    dir.write_module(
        "m",
        "schema = 1\n\
         kind = \"mirror\"\n\
         nodes = [\"node2\", \"node1\"]\n\
         ack = \"disk\"\n\
         resync_max_rate = \"100MiB/s\"\n\
         snapshot_budget = \"2GiB\"\n\
         low_latency = true\n\
         start_after_power_cut = true\n\
         failback = true\n\
         preferred_node = \"node2\"\n\
         [[replicate]]\n\
         directory = \"/srv//a b/\"\n",
    );
    let module = load_module(dir.path(), "m", &dir.load_cluster_config()).unwrap();
    assert_eq!(
        (module.ack, module.resync_max_rate, module.snapshot_budget),
        (Ack::Disk, Some(100 << 20), Some(2 << 30))
    );
    assert!(module.low_latency && module.start_after_power_cut && module.failback);
    assert_eq!(
        (
            module.replicate[0].name.as_str(),
            module.replicate[0].directory.as_os_str()
        ),
        ("a b", "/srv/a b".as_ref())
    );
    assert_eq!(module.nodes, [NodeId(1), NodeId(0)]);
}

#[test]
fn invalid_module_does_not_prevent_loading_others() {
    let dir = TempConfigDir::new();
    dir.write_module("b", MODULE);
    dir.write_module("a", "schema = 2\n");
    dir.write_file("modules/.git/x", "");
    dir.write_file("modules/README", "");
    let (cluster, modules) = load_cluster_and_modules(dir.path()).unwrap();
    assert_eq!(cluster.name, "demo");
    let names: Vec<(&str, bool)> = modules
        .iter()
        .map(|(name, module)| (name.as_str(), module.is_ok()))
        .collect();
    assert_eq!(names, [("a", false), ("b", true)]);
    std::fs::remove_dir_all(dir.path().join("modules")).unwrap();
    assert_eq!(load_cluster_and_modules(dir.path()).unwrap().1.len(), 0);
}

#[test]
fn directory_digest_covers_names_content_and_executable_bit() {
    let dir = TempConfigDir::new();
    let other = TempConfigDir::new();
    for dir in [&dir, &other] {
        dir.write_module("db", MODULE);
        dir.write_script("modules/db/lib/part");
    }
    let digest =
        |dir: &TempConfigDir| load::compute_module_digest(&dir.path().join("modules/db")).unwrap();
    let before = digest(&dir);
    assert_eq!(before, digest(&other));
    other.write_file("modules/db/.start.swp", "");
    other.write_file("modules/db/start~", "");
    assert_eq!(
        before,
        digest(&other),
        "editor temporary files must be ignored"
    );
    std::fs::rename(
        other.path().join("modules/db/lib/part"),
        other.path().join("modules/db/lib/port"),
    )
    .unwrap();
    assert_ne!(
        before,
        digest(&other),
        "a changed file name must change the digest"
    );
    dir.write_file("modules/db/lib/part", "#!/bin/bash\n");
    assert_ne!(before, digest(&dir), "content");
    dir.write_script("modules/db/lib/part");
    assert_eq!(before, digest(&dir));
    let part = dir.path().join("modules/db/lib/part");
    std::fs::set_permissions(&part, std::fs::Permissions::from_mode(0o644)).unwrap();
    assert_ne!(
        before,
        digest(&dir),
        "the executable bit must change the digest"
    );
    std::os::unix::fs::symlink("part", dir.path().join("modules/db/link")).unwrap();
    let err = load::compute_module_digest(&dir.path().join("modules/db")).unwrap_err();
    assert!(err.to_string().contains("modules/db/link"), "{err}");
}
