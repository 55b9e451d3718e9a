//! Network namespaces without the rest of a simulated host, for callers that run their own threads
//! in them.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::sync::Arc;

/// A network namespace. It lives as long as this value or any thread, process or socket in it.
#[derive(Clone, Debug)]
pub struct Namespace(Arc<File>);

impl Namespace {
    /// Creates a namespace that has only a loopback interface.
    pub fn new() -> io::Result<Namespace> {
        let mut unshare = crate::spawn_unshare(Command::new("unshare").args([
            "--net",
            "sh",
            "-c",
            "echo up; exec cat",
        ]))?;
        let namespace = Namespace::open(&format!("/proc/{}/ns/net", unshare.id()));
        // `wait` closes the child's standard input, which makes it exit.
        unshare.wait()?;
        namespace.and_then(|namespace| {
            namespace
                .run_ip_commands("link set lo up")
                .map(|_| namespace)
        })
    }

    /// Opens an existing namespace by its path in `/proc`.
    pub fn open(path: &str) -> io::Result<Namespace> {
        Ok(Namespace(Arc::new(File::open(path)?)))
    }

    /// Moves the calling thread into the namespace. Threads and processes that it starts later
    /// inherit the namespace.
    pub fn enter(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(
            self.0.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?)
    }

    /// Runs `work` on a thread in the namespace. Sockets, threads and processes that it creates
    /// remain there.
    pub fn run_in_namespace<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let result =
            std::thread::scope(|scope| scope.spawn(|| self.enter().map(|()| work())).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Splits `line` at whitespace and runs it in the namespace with [`crate::run_checked`].
    pub fn run_command_line(&self, line: &str, input: &str) -> io::Result<String> {
        let mut arguments = line.split_whitespace();
        self.run_in_namespace(|| {
            crate::run_checked(
                Command::new(arguments.next().unwrap_or_default()).args(arguments),
                input,
            )
        })?
    }

    /// Runs `ip` once for each line of arguments, in batch mode.
    pub fn run_ip_commands(&self, lines: &str) -> io::Result<String> {
        self.run_command_line("ip -batch -", &format!("{lines}\n"))
    }

    /// Makes the bridges in this namespace drop `percent` of the packets that they forward from the
    /// /24 network at `subnet`. Zero ends the loss. The namespace's own traffic is not affected.
    pub fn set_bridge_packet_loss(&self, subnet: Ipv4Addr, percent: u8) -> io::Result<()> {
        let table = format!("table bridge loss{}", subnet.to_bits());
        // Adding the table first lets the deletion succeed if it does not exist.
        let mut rules = format!("add {table}\ndelete {table}\n");
        if percent > 0 {
            rules += &format!(
                "{table} {{ chain lossy {{ type filter hook forward priority 0; \
                 ip saddr {subnet}/24 numgen random mod 100 < {percent} drop; }}\n}}\n"
            );
        }
        self.run_command_line("nft -f -", &rules).map(drop)
    }

    /// Creates a veth pair from the new interface `port` to `eth0` in `other`. Both ends are down.
    pub fn add_veth(&self, port: &str, other: &Namespace) -> io::Result<()> {
        // `ip` accepts a path as a namespace. The path of a descriptor requires neither a name nor
        // a process.
        let other_path = format!("/proc/{}/fd/{}", std::process::id(), other.0.as_raw_fd());
        self.run_ip_commands(&format!(
            "link add {port} type veth peer name eth0 netns {other_path}"
        ))
        .map(drop)
    }

    /// Creates a veth pair, assigns the two addresses (in one /24) and brings both ends up.
    pub fn connect_with_veth(
        &self,
        port: &str,
        other: &Namespace,
        [local, remote]: [impl std::fmt::Display; 2],
    ) -> io::Result<()> {
        self.add_veth(port, other)?;
        self.run_ip_commands(&format!(
            "address add {local}/24 dev {port}\nlink set {port} up"
        ))?;
        other
            .run_ip_commands(&format!(
                "address add {remote}/24 dev eth0\nlink set eth0 up"
            ))
            .map(drop)
    }
}

/// A switch with attached hosts. Host `n`, counted from 1, has `eth0` with 10.9.0.N/16 and
/// fd09::N/64.
pub struct Lan {
    switch: Namespace,
    pub hosts: Vec<Namespace>,
}

impl Lan {
    pub fn new(count: usize) -> io::Result<Lan> {
        let switch = Namespace::new()?;
        switch.run_ip_commands(
            "link add br0 type bridge\nlink set br0 up\nlink add br1 type bridge\nlink set br1 up",
        )?;
        let add_host = |n| {
            let host = Namespace::new()?;
            switch.add_veth(&format!("p{n}"), &host)?;
            switch.run_ip_commands(&format!("link set p{n} master br0 up"))?;
            host.run_ip_commands(&format!(
                "link set eth0 up\n\
                 address add 10.9.0.{n}/16 dev eth0\n\
                 address add fd09::{n}/64 dev eth0 nodad"
            ))?;
            Ok(host)
        };
        Ok(Lan {
            hosts: (1..=count).map(add_host).collect::<io::Result<_>>()?,
            switch,
        })
    }

    /// Moves host `n` to a second switch, or back.
    pub fn set_partitioned(&self, n: usize, partitioned: bool) -> io::Result<()> {
        self.switch
            .run_ip_commands(&format!("link set p{n} master br{}", u8::from(partitioned)))
            .map(drop)
    }

    /// Gives host `n` a new interface on the switch. It is up and has no addresses.
    pub fn add_interface(&self, n: usize, name: &str) -> io::Result<()> {
        let host = &self.hosts[n - 1];
        let path = format!("/proc/{}/fd/{}", std::process::id(), host.0.as_raw_fd());
        self.switch.run_ip_commands(&format!(
            "link add p{n}{name} type veth peer name {name} netns {path}\n\
             link set p{n}{name} master br0 up"
        ))?;
        host.run_ip_commands(&format!("link set {name} up"))
            .map(drop)
    }

    /// Disconnects or reconnects host `n`.
    pub fn set_cable_connected(&self, n: usize, plugged: bool) -> io::Result<()> {
        self.switch
            .run_ip_commands(&format!(
                "link set p{n} {}",
                if plugged { "up" } else { "down" }
            ))
            .map(drop)
    }
}
