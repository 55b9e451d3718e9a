//! The description of a latent fault, and the cluster in which it is injected.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::etcd::Etcd;
use tests::cluster::site::CLIENT_THREADS;
use tests::cluster::{Clients, MODULE, PORT, Setup, Site};
use tests::lab::{Lab, helper_binary, understudy_binary};

#[derive(Clone, Copy, PartialEq)]
pub enum Arbiter {
    Witness,
    Etcd,
    Tiebreaker,
    Fence,
}

/// A host, by its role at the start. The value of a node is its index.
#[derive(Clone, Copy, PartialEq)]
pub enum Place {
    Primary,
    Secondary,
    /// The host of the arbiter.
    Hub,
}

/// A fault that need not disturb the running service. Its scripts can use `library.sh`.
#[derive(Clone, Copy)]
pub struct Fault {
    pub name: &'static str,
    pub place: Place,
    /// The index of the node whose loss would reveal the fault.
    pub victim: usize,
    pub arbiter: Arbiter,
    pub has_volume: bool,
    pub networks: usize,
    /// True if a round with only this fault uses the default timings, because they matter to it.
    pub has_default_timings: bool,
    /// Runs before the first start: on the hub if that is the `place`, otherwise on both nodes.
    pub prepare: &'static str,
    pub inject: &'static str,
    pub after_inject: fn(&mut Site),
    pub repair: &'static str,
    pub after_repair: fn(&mut Site),
    /// The status names the cause if [`Rig::read_problems`] contains one of these.
    pub causes: &'static [&'static str],
    /// The words with which the manual lists the fault as unchecked.
    pub unchecked: Option<&'static str>,
    /// True if the default tier runs the fault.
    pub is_quick: bool,
}

impl Fault {
    pub const NONE: Fault = Fault {
        name: "none",
        place: Place::Secondary,
        victim: 0,
        arbiter: Arbiter::Witness,
        has_volume: false,
        networks: 1,
        has_default_timings: false,
        prepare: "",
        inject: "",
        after_inject: |_| (),
        repair: "",
        after_repair: |_| (),
        causes: &[],
        unchecked: None,
        is_quick: false,
    };
}

pub struct Rig {
    pub site: Site,
    pub lab: Arc<Lab>,
}

impl Rig {
    /// Starts a pair that is prepared for `faults`, which must have the same arbiter.
    pub fn start(lab: &Arc<Lab>, faults: &[Fault], times: &'static str) -> Rig {
        let arbiter = faults[0].arbiter;
        let setup = Setup {
            witness: arbiter == Arbiter::Witness,
            tiebreaker: arbiter == Arbiter::Tiebreaker,
            // The table for etcd is added later.
            has_manual_failover: arbiter == Arbiter::Etcd,
            fence: (arbiter == Arbiter::Fence).then_some(""),
            networks: faults
                .iter()
                .map(|fault| fault.networks)
                .fold(1, usize::max),
            times,
            ..Setup::DEFAULT
        };
        let data = vec![lab.dir.join("srv/data")];
        let mut rig = Rig {
            site: Site::create_with_directories(lab, setup, data, Box::new(|_| ())),
            lab: lab.clone(),
        };
        if arbiter == Arbiter::Etcd {
            start_etcd(&mut rig.site);
        }
        for place in [Place::Primary, Place::Secondary] {
            rig.run_script(place, "install_programs");
            if faults.iter().any(|fault| fault.has_volume) {
                rig.site.nodes[place as usize].isolate_device_nodes();
                rig.run_script(place, "use_volume");
            }
        }
        for fault in faults.iter().filter(|fault| !fault.prepare.is_empty()) {
            if fault.place == Place::Hub {
                rig.site.kill_witness();
                rig.run_script(Place::Hub, fault.prepare);
                rig.site.start_witness();
            } else {
                rig.run_script(Place::Primary, fault.prepare);
                rig.run_script(Place::Secondary, fault.prepare);
            }
        }
        rig.site.perform_first_start();
        rig
    }

    /// Starts clients that wait for `pause` after each write.
    pub fn start_clients(&self, pause: Duration) -> Clients {
        Clients::start_with_timing(
            self.site.hub.init_pid(),
            SocketAddr::from((self.site.virtual_address(), PORT)),
            (Duration::from_secs(2), pause),
            0,
            CLIENT_THREADS,
            tests::rng::choose_and_print_seed("latent faults"),
        )
    }

    pub fn run_script(&self, place: Place, script: &str) {
        let site = &self.site;
        let node = site.nodes.get(place as usize);
        let host = node.map_or(&site.hub, |node| &node.host);
        let daemon = node.and_then(|node| read_pid_in_host(node.daemon_pid()?));
        let library = include_str!("library.sh");
        let output = host
            .command("sh")
            .args(["-euc", &format!("{library}\ncd \"$LAB/$NODE\"\n{script}")])
            .env("LAB", &self.lab.dir)
            .env("NODE", &host.name)
            .env("OPT", self.lab.dir.join("opt"))
            .env("DATA", &site.nodes[0].data[0])
            .env("META", "data/.understudy")
            .env("MODULE", format!("config/modules/{MODULE}"))
            .env("CLUSTER_KEY", &site.keys[0])
            .env("WITNESS_KEY", &site.keys[1])
            .env("PROGRAM", understudy_binary())
            .env("HAND", helper_binary())
            .env("HUB", site.host_address(9).to_string())
            .env("VIP", site.virtual_address().to_string())
            .env("PORT", PORT.to_string())
            .env("DAEMON", daemon.unwrap_or_default())
            .output()
            .expect("run nsenter");
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn run_status(&self, node: usize, option: &str) -> Output {
        let host = &self.site.nodes[node].host;
        let mut command = host.command(host.dir.join("cli"));
        for name in ["config", "state", "run"] {
            command.arg(format!("--{name}")).arg(host.dir.join(name));
        }
        let output = command.args(["status", option]).output();
        output.expect("run nsenter")
    }

    /// Returns `None` if `status --check` is OK on `node`. Otherwise returns the description of all
    /// problems in lower case, without the next steps, which list possible causes.
    pub fn read_problems(&self, node: usize) -> Option<String> {
        let check = self.run_status(node, "--check");
        if check.status.success() {
            return None;
        }
        eprint!("node {node}: {}", String::from_utf8_lossy(&check.stdout));
        // A daemon that does not respond names no cause.
        let status: Value =
            serde_json::from_slice(&self.run_status(node, "--json").stdout).unwrap_or_default();
        let conditions = status["conditions"].as_array().into_iter().flatten();
        let texts: Vec<&str> = conditions
            .filter(|condition| condition["level"] != "ok")
            .filter_map(|condition| condition["text"].as_str())
            .collect();
        let text = texts
            .join(" ")
            .replace(&*understudy_binary().to_string_lossy(), "$PROGRAM")
            .replace(&*self.lab.dir.to_string_lossy(), "$LAB");
        Some(text.to_lowercase())
    }
}

fn read_pid_in_host(pid: i32) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("NSpid:"))?;
    line.split_whitespace().next_back().map(str::to_owned)
}

/// Makes one member with a small quota the quorum. Both nodes present the hub's `client.pem`.
fn start_etcd(site: &mut Site) {
    let address = site.host_address(9);
    write_certificates(site).expect("issue the certificates");
    let dir = site.hub.dir.display();
    let arguments = [
        format!(
            "--cert-file {dir}/valid.pem --key-file {dir}/key.pem --trusted-ca-file {dir}/ca.pem \
             --client-cert-auth --quota-backend-bytes 4000000"
        ),
        format!("--cert {dir}/valid.pem --key {dir}/key.pem --cacert {dir}/ca.pem"),
    ];
    let quorum = format!(
        "[quorum]\nkind = 'etcd'\nendpoints = ['{address}:2379']\nca = '{dir}/ca.pem'\n\
         certificate = '{dir}/client.pem'\nkey = '{dir}/key.pem'\n"
    );
    for node in &site.nodes {
        node.edit_config("cluster.toml", |text| text + &quorum);
    }
    let arguments = arguments.map(|line| Vec::from_iter(line.split(' ').map(str::to_owned)));
    site.etcd = Some(Etcd::start(&site.hub, address, 1, Some(arguments)));
}

fn write_certificates(site: &Site) -> Result<(), rcgen::Error> {
    let write = |name: &str, text: String| {
        let path = site.hub.dir.join(name);
        fs::write(&path, text).expect("write a file");
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("make it private");
    };
    let (authority_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "ca");
    write("ca.pem", authority.self_signed(&authority_key)?.pem());
    write("key.pem", key.serialize_pem());
    let issuer = Issuer::new(authority, authority_key);
    for (name, year) in [
        ("valid.pem", 2999),
        ("client.pem", 2999),
        ("expired.pem", 2001),
    ] {
        let mut params = CertificateParams::new(vec![site.host_address(9).to_string()])?;
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        write(name, params.signed_by(&key, &issuer)?.pem());
    }
    Ok(())
}

/// Ends the connections to etcd, which checks a certificate only in the handshake.
pub fn restart_etcd(site: &mut Site) {
    let etcd = site.etcd.as_mut().expect("the arbiter is etcd");
    etcd.kill_member(0);
    etcd.start_members(&site.hub);
}

/// Ends the connections to the witness.
pub fn restart_witness(site: &mut Site) {
    site.kill_witness();
    site.start_witness();
}

/// Restarts the secondary's daemon. Its engine keeps running, with the privileges that it had.
pub fn restart_daemon(site: &mut Site) {
    restart_daemon_after(site, || ());
}

/// Restarts it as after an administrator has set `CapabilityBoundingSet=` in its unit.
pub fn restart_daemon_without(site: &mut Site, capability: CapabilitySet) {
    restart_daemon_after(site, || {
        remove_capability_from_bounding_set(capability).expect("drop the capability");
    });
}

/// Restarts it as after an administrator has set `SystemCallFilter=` in its unit.
pub fn restart_daemon_denying(site: &mut Site, call: libc::c_long) {
    restart_daemon_after(site, || {
        let arch = std::env::consts::ARCH
            .try_into()
            .expect("a known architecture");
        let denial = SeccompAction::Errno(libc::EPERM as u32);
        let filter =
            SeccompFilter::new([(call, vec![])].into(), SeccompAction::Allow, denial, arch);
        let program = BpfProgram::try_from(filter.expect("a valid filter"));
        seccompiler::apply_filter(&program.expect("compile it")).expect("install the filter");
    });
}

/// Starts the daemon from a new thread, whose restrictions it inherits.
fn restart_daemon_after(site: &mut Site, restrict_thread: impl FnOnce() + Send) {
    let node = &mut site.nodes[Place::Secondary as usize];
    node.kill_daemon();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            restrict_thread();
            node.start_daemon();
        });
    });
}
