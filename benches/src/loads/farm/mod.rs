//! Benchmarks a load-balanced farm of three servers on a switch: the distribution of connections,
//! the cost of the packet filter that selects each server's clients, and the effect of server
//! failures on clients.

mod clients;
mod servers;

use super::Load;
use crate::options::BenchConfig;
use crate::rig::{Needs, Rig};
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result, ensure};
use clients::{
    Connection, ConnectionStats, LongConnections, connect_and_request_once,
    measure_iterations_per_second, measure_ops_per_second_with_thread_state, request_from_port,
};
use servers::{PORT, Servers, VIP, server_name};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::{Duration, Instant};
use testbed::net::Namespace;

const SERVERS: usize = 3;
/// The index of the host that runs the clients. The servers' hosts have the lower indices.
const CLIENT: usize = SERVERS;
const LONG_CONNECTIONS: usize = 40;

const SPREAD: &str = "furthest from even";
const PREDICTED: &str = "predicted, part of all";
const CONNECTIONS: &str = "new connections with one request";
const REQUESTS: &str = "requests on four connections";
const KILLED_RESET: &str = "server killed: others broken or moved";
const KILLED_TAKEN: &str = "server killed: its share answered in";
const RETURNED: &str = "server returns: broken or moved";
const DRAINED: &str = "server drained: broken or moved";
const ARP_RESET: &str = "ARP owner killed: others broken or moved";
const ARP_STALL: &str = "ARP owner killed: longest stall of others";

/// The `farm` benchmark.
#[derive(Default)]
pub struct FarmLoad {
    servers: Option<Servers>,
}

impl Load for FarmLoad {
    fn description(&self) -> &'static str {
        "three servers behind one address: distribution, connection rate through the filter, and \
         server failures under long-lived connections"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                Metric {
                    name: SPREAD,
                    unit: "",
                },
                Metric {
                    name: PREDICTED,
                    unit: "",
                },
                Metric {
                    name: CONNECTIONS,
                    unit: "/s",
                },
                Metric {
                    name: REQUESTS,
                    unit: "/s",
                },
                Metric {
                    name: KILLED_RESET,
                    unit: "",
                },
                Metric {
                    name: KILLED_TAKEN,
                    unit: "s",
                },
                Metric {
                    name: RETURNED,
                    unit: "",
                },
                Metric {
                    name: DRAINED,
                    unit: "",
                },
                Metric {
                    name: ARP_RESET,
                    unit: "",
                },
                Metric {
                    name: ARP_STALL,
                    unit: "s",
                },
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(SPREAD, Reference::Itself, Bound::AtMost(0.05)),
                Target::for_default_ack_mode(PREDICTED, Reference::Itself, Bound::AtLeast(1.0)),
                Target::for_default_ack_mode(
                    CONNECTIONS,
                    Reference::To(BenchConfig::Plain),
                    Bound::AtLeast(0.75),
                ),
                Target::for_default_ack_mode(
                    REQUESTS,
                    Reference::To(BenchConfig::Plain),
                    Bound::AtLeast(0.75),
                ),
                Target::for_default_ack_mode(KILLED_RESET, Reference::Itself, Bound::AtMost(0.0)),
                Target::for_default_ack_mode(KILLED_TAKEN, Reference::Itself, Bound::AtMost(1.2)),
                Target::for_default_ack_mode(RETURNED, Reference::Itself, Bound::AtMost(0.0)),
                Target::for_default_ack_mode(DRAINED, Reference::Itself, Bound::AtMost(0.0)),
                Target::for_default_ack_mode(ARP_RESET, Reference::Itself, Bound::AtMost(0.0)),
                Target::for_default_ack_mode(ARP_STALL, Reference::Itself, Bound::AtMost(1.2)),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Plain, BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs {
            no_engines: true,
            ..Needs::default()
        }
    }

    fn prepare_data(&mut self, _: &mut Rig, _: BenchConfig) -> Result<()> {
        if self.servers.is_none() {
            self.servers = Some(Servers::start(SERVERS, 1)?);
        }
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, column: BenchConfig) -> Result<Readings> {
        let servers = self.servers.as_mut().context("prepare was not called")?;
        let to = match column {
            // The baseline bypasses the virtual address and connects directly to a server other
            // than the one that answers ARP requests for the farm.
            BenchConfig::Plain => SocketAddr::new("10.9.0.3".parse()?, PORT),
            _ => virtual_socket_address()?,
        };
        let time = rig
            .choose_value_for_full_or_quick_run(Duration::from_secs(3), Duration::from_millis(300));
        let client = servers.lan.hosts[CLIENT].clone();
        let mut readings = Readings::new();
        readings.insert(
            CONNECTIONS,
            measure_iterations_per_second(&client, time, || {
                connect_and_request_once(to).map(drop)
            })?,
        );
        readings.insert(
            REQUESTS,
            measure_ops_per_second_with_thread_state(
                &client,
                time,
                || Connection::new(to),
                Connection::send_request_and_await_response,
            )?,
        );
        if column == BenchConfig::Ours {
            readings.extend(measure_connection_distribution(
                servers,
                rig.choose_value_for_full_or_quick_run(3_000, 300),
            )?);
            readings.extend(measure_server_failures(servers)?);
        }
        Ok(readings)
    }

    fn tear_down(&mut self) {
        self.servers = None;
    }
}

fn virtual_socket_address() -> Result<SocketAddr> {
    Ok(SocketAddr::new(VIP.parse()?, PORT))
}

fn measure_connection_distribution(
    servers: &Servers,
    count: usize,
) -> Result<Vec<(&'static str, f64)>> {
    let (host, to) = (servers.lan.hosts[CLIENT].clone(), virtual_socket_address()?);
    let responses: Vec<(SocketAddr, String)> = host.run_in_namespace(|| {
        (0..count)
            .map(|_| connect_and_request_once(to))
            .collect::<Result<_>>()
    })??;
    let mut counts: BTreeMap<&str, usize> = (1..=SERVERS)
        .map(|number| (["n1", "n2", "n3"][number - 1], 0))
        .collect();
    let mut predicted = 0;
    for (client, server) in &responses {
        predicted +=
            usize::from(servers.query_assigned_server(1, *client)?.as_ref() == Some(server));
        *counts.entry(server).or_default() += 1;
    }
    let even = count as f64 / SERVERS as f64;
    let furthest = counts
        .values()
        .map(|count| (*count as f64 / even - 1.0).abs())
        .fold(0.0, f64::max);
    Ok(vec![
        (SPREAD, furthest),
        (PREDICTED, predicted as f64 / count as f64),
    ])
}

/// Returns the number of connections that broke or moved to another server although they did not
/// start on the failed server `dead`.
fn count_disrupted_connections(stats: &[ConnectionStats], dead: &str) -> f64 {
    stats
        .iter()
        .filter(|stats| stats.servers.first().is_some_and(|first| first != dead))
        .filter(|stats| stats.broken || stats.servers.len() > 1)
        .count() as f64
}

fn measure_server_failures(servers: &mut Servers) -> Result<Vec<(&'static str, f64)>> {
    let client = servers.lan.hosts[CLIENT].clone();
    let arp = find_arp_responder(servers, 1)?;
    let other = (1..=SERVERS)
        .find(|number| *number != arp)
        .context("the farm needs three servers")?;
    let third = (1..=SERVERS)
        .rfind(|number| *number != arp && *number != other)
        .context("the farm needs three servers")?;
    let ports = find_client_ports_assigned_to_server(servers, arp, &server_name(other))?;
    let long = LongConnections::start(&client, virtual_socket_address()?, LONG_CONNECTIONS)?;

    long.take_stats();
    let start = Instant::now();
    servers.power_off(other)?;
    let taken = measure_time_until_any_port_gets_response(&client, ports, start)?;
    servers.wait_until_servers_share_traffic(arp, SERVERS - 1)?;
    let killed = count_disrupted_connections(&long.take_stats(), &server_name(other));
    let newer = LongConnections::start(&client, virtual_socket_address()?, LONG_CONNECTIONS)?;

    reconnect_and_boot_server(servers, other, arp)?;
    sleep_until_connections_recover_or_break();
    let returned = count_disrupted_connections(&long.take_stats(), &server_name(other)) - killed
        + count_disrupted_connections(&newer.take_stats(), "");

    servers.query_load_balancer_on_server(arp, {
        let name = server_name(third);
        move |farm, now| farm.set_server_drained(&name, true, now)
    })??;
    servers.wait_until_servers_share_traffic(arp, SERVERS - 1)?;
    sleep_until_connections_recover_or_break();
    let drained = count_disrupted_connections(&newer.take_stats(), "")
        + count_disrupted_connections(&long.take_stats(), &server_name(other))
        - killed;

    servers.power_off(arp)?;
    servers.wait_until_servers_share_traffic(other, SERVERS - 2)?;
    sleep_until_connections_recover_or_break();
    let stats = newer.take_stats();
    let lost = server_name(arp);
    let stall = stats
        .iter()
        .filter(|stats| stats.servers.first() != Some(&lost))
        .map(|stats| stats.stall)
        .max()
        .unwrap_or_default();
    let arp_killed = count_disrupted_connections(&stats, &lost);

    servers.query_load_balancer_on_server(other, {
        let name = server_name(third);
        move |farm, now| farm.set_server_drained(&name, false, now)
    })??;
    reconnect_and_boot_server(servers, arp, other)?;
    long.stop();
    newer.stop();
    Ok(vec![
        (KILLED_RESET, killed),
        (KILLED_TAKEN, taken.as_secs_f64()),
        (RETURNED, returned),
        (DRAINED, drained),
        (ARP_RESET, arp_killed),
        (ARP_STALL, stall.as_secs_f64()),
    ])
}

fn reconnect_and_boot_server(
    servers: &mut Servers,
    number: usize,
    queried_server: usize,
) -> Result<()> {
    servers.lan.set_cable_connected(number, true)?;
    servers.boot_server(number)?;
    servers.wait_until_servers_share_traffic(queried_server, SERVERS)
}

/// Waits long enough for every long-lived connection to get a response again or to break.
fn sleep_until_connections_recover_or_break() {
    std::thread::sleep(Duration::from_millis(1_500));
}

fn find_arp_responder(servers: &Servers, queried_server: usize) -> Result<usize> {
    let status =
        servers.query_load_balancer_on_server(queried_server, |farm, now| farm.status(now))?;
    let index = status
        .servers
        .iter()
        .position(|server| server.answers_arp)
        .context("no server responds to ARP")?;
    Ok(index + 1)
}

/// Returns client source ports whose connections the farm assigns to `server`.
fn find_client_ports_assigned_to_server(
    servers: &Servers,
    queried_server: usize,
    server: &str,
) -> Result<Vec<u16>> {
    let ip: IpAddr = format!("10.9.0.{}", CLIENT + 1).parse()?;
    let mut ports = Vec::new();
    for port in 10_000..11_000 {
        if servers
            .query_assigned_server(queried_server, SocketAddr::new(ip, port))?
            .as_deref()
            == Some(server)
        {
            ports.push(port);
        }
    }
    ensure!(
        ports.len() > 100,
        "{server} has {} of 1,000 ports",
        ports.len()
    );
    Ok(ports)
}

/// Tries the ports in turn, each with a short timeout. Returns the time from `start` to the first
/// response.
fn measure_time_until_any_port_gets_response(
    client: &Namespace,
    ports: Vec<u16>,
    start: Instant,
) -> Result<Duration> {
    let client = client.clone();
    let to = SocketAddrV4::new(VIP.parse()?, PORT);
    let prober = std::thread::spawn(move || {
        client.enter()?;
        let responded = ports
            .into_iter()
            .any(|port| request_from_port(to, port, Duration::from_millis(50)).is_ok());
        ensure!(responded, "no server took over the dead server's share");
        Ok(start.elapsed())
    });
    prober
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
