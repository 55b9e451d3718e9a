//! The network of a host without the rest of it, for those who work there with their own threads.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::sync::Arc;

/// Lives as long as this value, or a thread, process or socket in it.
#[derive(Clone, Debug)]
pub struct Namespace(Arc<File>);

impl Namespace {
    /// With nothing but its loopback.
    pub fn new() -> io::Result<Namespace> {
        let mut holder =
            crate::hold(Command::new("unshare").args(["--net", "sh", "-c", "echo up; exec cat"]))?;
        let made = Namespace::open(&format!("/proc/{}/ns/net", holder.id()));
        // Waiting closes its input.
        holder.wait()?;
        made.and_then(|made| made.ip("link set lo up").map(|_| made))
    }

    /// One that is there, by its path in `/proc`.
    pub fn open(path: &str) -> io::Result<Namespace> {
        Ok(Namespace(Arc::new(File::open(path)?)))
    }

    /// The calling thread, and what it starts, live here from now on.
    pub fn enter(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(
            self.0.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?)
    }

    /// Sockets that `work` opens, and threads and processes that it starts, stay here.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let done = std::thread::scope(|scope| scope.spawn(|| self.enter().map(|()| work())).join());
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// [`crate::run`] of the words of `line`.
    pub fn run(&self, line: &str, input: &str) -> io::Result<String> {
        let mut words = line.split_whitespace();
        self.inside(|| {
            crate::run(
                Command::new(words.next().unwrap_or_default()).args(words),
                input,
            )
        })?
    }

    /// Each line holds arguments of `ip`.
    pub fn ip(&self, lines: &str) -> io::Result<String> {
        self.run("ip -batch -", &format!("{lines}\n"))
    }

    /// From the new interface `port` to the other one's `eth0`; both ends are down.
    pub fn cable(&self, port: &str, other: &Namespace) -> io::Result<()> {
        // `ip` takes a path for a namespace: that of a descriptor needs no name and no process.
        let there = format!("/proc/{}/fd/{}", std::process::id(), other.0.as_raw_fd());
        self.ip(&format!(
            "link add {port} type veth peer name eth0 netns {there}"
        ))
        .map(drop)
    }

    /// A cable that is up, with these two addresses of one /24.
    pub fn link(
        &self,
        port: &str,
        other: &Namespace,
        [here, there]: [impl std::fmt::Display; 2],
    ) -> io::Result<()> {
        self.cable(port, other)?;
        self.ip(&format!(
            "address add {here}/24 dev {port}\nlink set {port} up"
        ))?;
        other
            .ip(&format!(
                "address add {there}/24 dev eth0\nlink set eth0 up"
            ))
            .map(drop)
    }
}

/// A switch with hosts on it. Host `n`, counted from 1, has `eth0` with 10.9.0.N/16 and fd09::N/64.
pub struct Lan {
    switch: Namespace,
    pub hosts: Vec<Namespace>,
}

impl Lan {
    pub fn new(count: usize) -> io::Result<Lan> {
        let switch = Namespace::new()?;
        switch.ip(
            "link add br0 type bridge\nlink set br0 up\nlink add br1 type bridge\nlink set br1 up",
        )?;
        let plugged = |n| {
            let host = Namespace::new()?;
            switch.cable(&format!("p{n}"), &host)?;
            switch.ip(&format!("link set p{n} master br0 up"))?;
            host.ip(&format!("link set eth0 up\naddress add 10.9.0.{n}/16 dev eth0\naddress add fd09::{n}/64 dev eth0 nodad"))?;
            Ok(host)
        };
        Ok(Lan {
            hosts: (1..=count).map(plugged).collect::<io::Result<_>>()?,
            switch,
        })
    }

    /// Moves host `n` to another switch, or back.
    pub fn part(&self, n: usize, apart: bool) -> io::Result<()> {
        self.switch
            .ip(&format!("link set p{n} master br{}", u8::from(apart)))
            .map(drop)
    }

    /// Pulls the cable of host `n`, or puts it back.
    pub fn cable(&self, n: usize, plugged: bool) -> io::Result<()> {
        self.switch
            .ip(&format!(
                "link set p{n} {}",
                if plugged { "up" } else { "down" }
            ))
            .map(drop)
    }
}
