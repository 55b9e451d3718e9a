//! Simulates changes of the list of servers.
//!
//! Server numbers are local, so this simulation identifies hosts by name. Like a daemon, a host
//! sends heartbeats to the servers that it lists and to recent senders. Its rules outlast its
//! daemon. After every step, the checker follows sample clients through the loaded rules.

use super::super::{Action, Membership, SavedMembership, View};
use super::{LOSS, SETTLE_TIME, STEP, build_settings};
use crate::farm::limits::{BUCKETS, MAX_ROSTER_LEN};
use crate::farm::plan::Plan;
use crate::farm::roster::Roster;
use crate::farm::settings::Settings;
use crate::farm::share::{Member, Members, scramble_bits};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest time for which the new connections of a client may be dropped.
const MAX_GAP: Duration = Duration::from_secs(1);
const SAMPLE_SPACING: usize = 331;

/// Returns settings that list one server for each character of `names`.
fn build_settings_for(names: &str) -> Settings {
    let names: Vec<String> = names.chars().map(String::from).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let settings = Settings {
        servers: Settings::new("web", &names).servers,
        ..build_settings(2)
    };
    settings.validate().unwrap()
}

/// A host on which the module is started.
struct Host {
    run: u64,
    daemon: Option<Membership>,
    saved: Option<SavedMembership>,
    /// The plan in the kernel, and the names for its numbers.
    rules: Option<(Plan, Roster)>,
    loading: Option<(Plan, Duration)>,
    arp_lease_until: Duration,
    recent_senders: BTreeMap<char, Duration>,
}

impl Host {
    fn accepts(&self, bucket: u32) -> bool {
        let mut ranges = self.rules.iter().flat_map(|(plan, _)| &plan.accepting);
        ranges.any(|(from, to)| (*from..=*to).contains(&bucket))
    }
}

#[derive(Default)]
struct SimHosts {
    now: Duration,
    hosts: BTreeMap<char, Host>,
    in_flight: Vec<(Duration, char, char, Vec<u8>)>,
    /// The pairs of hosts between which no heartbeats pass.
    cut_links: BTreeSet<[char; 2]>,
    runs: u64,
    rng_state: u64,
    /// False while the farm starts or is partitioned.
    is_checking: bool,
    /// The host to which the clients send their packets.
    gateway: Option<char>,
    /// The bucket, server and run of each established connection.
    connections: BTreeSet<(u32, char, u64)>,
    /// The time of the last accepted connection in each sample bucket.
    last_accepted: BTreeMap<u32, Duration>,
}

fn name_of(roster: &Roster, member: Member) -> char {
    roster.name(member).chars().next().unwrap()
}

fn names_of(roster: &Roster, members: Members) -> String {
    let sorted = roster.sort_by_name(members).into_iter();
    sorted.map(|member| name_of(roster, member)).collect()
}

impl SimHosts {
    fn new(list: &str, rng_state: u64) -> SimHosts {
        let mut farm = SimHosts {
            rng_state,
            ..SimHosts::default()
        };
        list.chars().for_each(|name| farm.start_daemon(name, list));
        farm.run_for(SETTLE_TIME);
        farm.is_checking = true;
        farm.run_for(STEP);
        farm
    }

    fn daemon(&self, name: char) -> &Membership {
        self.hosts[&name].daemon.as_ref().unwrap()
    }

    /// Starts a daemon that lists the servers `list`. It adopts the host's run, if there is one.
    fn start_daemon(&mut self, name: char, list: &str) {
        self.runs += 1;
        let settings = build_settings_for(list);
        let me = settings.find_member_by_name(&name.to_string()).unwrap();
        let macs = vec![[2, 0, 0, 0, 0, name as u8]];
        let mut daemon = Membership::new(settings, me, self.runs, macs, self.now);
        let host = self.hosts.entry(name).or_insert(Host {
            run: self.runs,
            daemon: None,
            saved: None,
            rules: None,
            loading: None,
            arp_lease_until: Duration::ZERO,
            recent_senders: BTreeMap::new(),
        });
        if let Some(saved) = host.saved.take() {
            assert!(daemon.can_resume(&saved));
            daemon.resume(saved, self.now);
        }
        daemon.set_application_up(true, self.now);
        host.daemon = Some(daemon);
    }

    fn exit_daemon(&mut self, name: char) {
        if let Some(host) = self.hosts.get_mut(&name)
            && let Some(daemon) = host.daemon.take()
        {
            host.saved = Some(daemon.save());
            host.loading = None;
            host.recent_senders.clear();
        }
    }

    /// Gives `name` the servers `list`: it stops if it is not listed, and otherwise restarts after
    /// `downtime`.
    fn apply(&mut self, name: char, list: &str, downtime: Duration) {
        if list.contains(name) {
            self.exit_daemon(name);
            self.run_for(downtime);
            self.start_daemon(name, list);
        } else {
            self.stop(name);
        }
        self.run_for(SETTLE_TIME);
    }

    /// Like [`SimHosts::apply`], but a running daemon reloads the list instead of restarting. Waits
    /// only for `pause`.
    fn reload(&mut self, name: char, list: &str, pause: Duration) {
        let daemon = self
            .hosts
            .get_mut(&name)
            .and_then(|host| host.daemon.as_mut());
        match (daemon, list.contains(name)) {
            (Some(daemon), true) => daemon
                .reconfigure(build_settings_for(list), self.now)
                .unwrap(),
            (None, true) => self.start_daemon(name, list),
            (_, false) => self.stop(name),
        }
        self.run_for(pause);
    }

    fn stop(&mut self, name: char) {
        if let Some(host) = self.hosts.get_mut(&name) {
            let heartbeat = host.daemon.as_mut().unwrap().begin_leaving_farm(self.now);
            self.send(name, &heartbeat.encode());
            self.hosts.remove(&name);
        }
    }

    fn apply_to_each(&mut self, names: &str, list: &str) {
        for name in names.chars() {
            self.apply(name, list, LOSS / 4);
        }
    }

    /// Removes a host without a message, and waits until the others have replaced it.
    fn power_off(&mut self, name: char) {
        self.hosts.remove(&name);
        self.run_unchecked(SETTLE_TIME);
    }

    fn run_unchecked(&mut self, time: Duration) {
        self.is_checking = false;
        self.run_for(time);
        self.last_accepted.clear();
        self.is_checking = true;
    }

    fn random_delay(&mut self, steps: u64) -> Duration {
        self.rng_state = scramble_bits(self.rng_state);
        STEP * (self.rng_state % steps) as u32
    }

    fn send(&mut self, from: char, bytes: &[u8]) {
        let due = self.now + self.random_delay(4);
        let daemon = self.daemon(from);
        let listed = names_of(&daemon.roster, daemon.configured.shares.members());
        let senders = self.hosts[&from].recent_senders.iter();
        let recent = senders.filter_map(|(name, seen)| (self.now - *seen < LOSS).then_some(*name));
        for to in listed.chars().chain(recent).collect::<BTreeSet<_>>() {
            if to != from && !self.cut_links.contains(&[from.min(to), from.max(to)]) {
                self.in_flight.push((due, from, to, bytes.to_vec()));
            }
        }
    }

    fn run_for(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.now += STEP;
            self.deliver_heartbeats();
            for name in self.hosts.keys().copied().collect::<Vec<_>>() {
                self.step_host(name);
            }
            if self.is_checking {
                self.check_clients();
            }
        }
    }

    fn deliver_heartbeats(&mut self) {
        let now = self.now;
        for (_, from, to, bytes) in self.in_flight.extract_if(.., |(due, ..)| *due <= now) {
            if let Some(host) = self.hosts.get_mut(&to)
                && let Some(daemon) = &mut host.daemon
            {
                host.recent_senders.insert(from, now);
                let heartbeat = daemon.decode_compatible_heartbeat(&from.to_string(), &bytes, now);
                daemon.on_heartbeat(heartbeat.unwrap(), now).unwrap();
            }
        }
    }

    fn step_host(&mut self, name: char) {
        let (now, load_time) = (self.now, self.random_delay(9));
        let runs: Vec<u64> = self.hosts.values().map(|host| host.run).collect();
        let host = self.hosts.get_mut(&name).unwrap();
        let Some(daemon) = &mut host.daemon else {
            return;
        };
        for target in daemon.list_probe_targets(now) {
            if runs.contains(&target.run) {
                daemon.record_probe_response(target.run, now);
            }
        }
        if let Some((plan, _)) = host.loading.take_if(|(_, ready)| *ready <= now) {
            host.rules = Some((plan.clone(), daemon.roster.clone()));
            daemon.record_loaded_filter_plan(plan, now);
        }
        if daemon.is_answering_arp(now) {
            host.arp_lease_until = now + LOSS * 2 / 3;
        }
        let mut heartbeats = Vec::new();
        for action in daemon.tick(now) {
            match action {
                Action::Load(plan) => drop(host.loading.get_or_insert((plan, now + load_time))),
                Action::Send(heartbeat) => heartbeats.push(heartbeat.encode()),
            }
        }
        heartbeats.iter().for_each(|bytes| self.send(name, bytes));
    }

    fn check_clients(&mut self) {
        let now = self.now;
        let responds = |host: &Host| {
            now < host.arp_lease_until && host.rules.iter().any(|(plan, _)| plan.answers_arp)
        };
        let responders: Vec<char> = self
            .hosts
            .iter()
            .filter_map(|(name, host)| responds(host).then_some(*name))
            .collect();
        assert!(responders.len() <= 1, "{responders:?} respond to ARP");
        self.gateway = responders.first().copied().or(self.gateway);
        let hosts = &self.hosts;
        self.connections
            .retain(|(_, name, run)| hosts.get(name).is_some_and(|host| host.run == *run));
        let gateway = self.gateway.and_then(|name| hosts.get(&name));
        let rules = gateway.and_then(|host| host.rules.as_ref());
        for bucket in (0..BUCKETS).step_by(SAMPLE_SPACING) {
            let last_accepted = self.last_accepted.entry(bucket).or_insert(now);
            assert!(
                now - *last_accepted <= MAX_GAP,
                "bucket {bucket} is not served"
            );
            let Some((plan, roster)) = rules else {
                continue;
            };
            let owner = plan
                .bucket_owner(bucket)
                .map(|owner| name_of(roster, owner));
            if let Some((name, host)) = owner.and_then(|name| hosts.get_key_value(&name))
                && host.accepts(bucket)
            {
                *last_accepted = now;
                self.connections.insert((bucket, *name, host.run));
            }
        }
        let Some((plan, roster)) = rules else { return };
        for (bucket, name, _) in &self.connections {
            let member = roster.find(&name.to_string()).unwrap();
            let is_routed = plan.ranges.iter().any(|range| {
                (range.from..=range.to).contains(bucket)
                    && (range.owner == Some(member) || range.previous.contains(member))
            });
            assert!(
                is_routed,
                "the connection of {name} in bucket {bucket} is lost"
            );
        }
    }

    fn list_pending(&self, name: char) -> String {
        let daemon = self.daemon(name);
        names_of(
            &daemon.roster,
            daemon.find_servers_with_pending_parameters(self.now),
        )
    }

    /// Asserts that all daemons have `list` in force, and distribute the clients among `serving`
    /// exactly like a new farm.
    fn assert_in_force(&self, list: &str, serving: &str) {
        let settings = build_settings_for(list);
        let roster = Roster::from_settings(&settings);
        let members = serving
            .chars()
            .map(|name| roster.find(&name.to_string()).unwrap());
        let owners = settings
            .build_bucket_assignment_table()
            .compute_bucket_owners(members.collect());
        for daemon in self.hosts.values().filter_map(|host| host.daemon.as_ref()) {
            let map = daemon.membership_map().unwrap();
            assert_eq!(
                names_of(&daemon.roster, map.parameters.shares.members()),
                list
            );
            assert_eq!(names_of(&daemon.roster, map.serving), serving);
            assert!(daemon.list_conflicts().is_empty());
        }
        for bucket in (0..BUCKETS).step_by(SAMPLE_SPACING) {
            let accepting: String = self
                .hosts
                .iter()
                .filter(|(_, host)| host.daemon.is_some() && host.accepts(bucket))
                .map(|(name, _)| *name)
                .collect();
            assert_eq!(accepting, roster.name(owners[bucket as usize].unwrap()));
        }
    }

    fn assert_change_complete(&self, list: &str) {
        self.assert_in_force(list, list);
        for name in list.chars() {
            let daemon = self.daemon(name);
            assert_eq!(self.list_pending(name), "");
            assert_eq!(
                names_of(&daemon.roster, daemon.list_current_servers()),
                list
            );
        }
    }
}

#[test]
fn added_server_waits_until_all_members_list_it() {
    let mut farm = SimHosts::new("bc", 1);
    for (name, pending) in [('a', "a"), ('b', "ab")] {
        farm.apply(name, "abc", LOSS / 4);
        farm.assert_in_force("bc", "bc");
        for observer in "abc".chars() {
            assert_eq!(farm.list_pending(observer), pending);
        }
        let added = farm.daemon('a');
        assert_eq!(added.member_state(added.me, farm.now).0, View::Joining);
        assert_eq!(added.drain_seconds_left(added.me, farm.now), None);
    }
    farm.apply_to_each("c", "abc");
    farm.assert_change_complete("abc");
}

#[test]
fn removed_server_keeps_its_share_until_it_stops() {
    let mut farm = SimHosts::new("abc", 1);
    farm.apply_to_each("bc", "bc");
    farm.assert_in_force("abc", "abc");
    assert_eq!(farm.list_pending('a'), "bc");
    farm.apply_to_each("a", "bc");
    farm.assert_change_complete("bc");
}

/// Regression test: the waiting server took the ARP role while the member's lease was valid.
#[test]
fn only_member_restarts_while_an_added_server_waits() {
    for rng_state in 0..4 {
        let mut farm = SimHosts::new("ac", rng_state);
        farm.apply_to_each("abc", "bc");
        farm.assert_change_complete("bc");
    }
}

#[test]
fn order_of_the_list_is_no_change() {
    let mut farm = SimHosts::new("abc", 1);
    let before = farm.daemon('a').membership_map().cloned();
    farm.apply_to_each("abc", "cab");
    assert_eq!(farm.daemon('a').membership_map().cloned(), before);
}

#[test]
fn servers_that_return_with_the_old_list_do_not_revert_it() {
    let mut farm = SimHosts::new("abcd", 1);
    farm.power_off('a');
    farm.power_off('b');
    farm.apply_to_each("cde", "bcde");
    farm.assert_in_force("bcde", "cde");
    farm.apply_to_each("ab", "abcd");
    farm.assert_in_force("bcde", "bcde");
    assert_eq!(farm.list_pending('c'), "ab");
    farm.apply_to_each("ab", "bcde");
    farm.assert_change_complete("bcde");
}

/// The daemon of `a` discards the heartbeats of `d`, because its cluster has no such node.
#[test]
fn returning_server_that_cannot_reach_an_added_one_does_not_remove_it() {
    for keeps_its_run in [false, true] {
        let mut farm = SimHosts::new("abc", 1);
        if keeps_its_run {
            farm.exit_daemon('a');
            farm.run_for(SETTLE_TIME);
        } else {
            farm.power_off('a');
        }
        farm.apply_to_each("bcd", "abcd");
        farm.cut_links.insert(['a', 'd']);
        farm.apply_to_each("a", "abc");
        farm.assert_in_force("abcd", "bcd");
        assert_eq!(farm.list_pending('b'), "a");
        farm.cut_links.clear();
        farm.apply_to_each("a", "abcd");
        farm.assert_change_complete("abcd");
    }
}

#[test]
fn partitions_with_different_lists_merge_and_keep_their_connections() {
    let mut farm = SimHosts::new("abc", 1);
    farm.cut_links = [['a', 'b'], ['a', 'c'], ['a', 'd']].into();
    farm.is_checking = false;
    farm.apply_to_each("bcd", "bcd");
    let daemon = farm.daemon('b');
    assert_eq!(
        names_of(&daemon.roster, daemon.map.as_ref().unwrap().serving),
        "bcd"
    );
    farm.cut_links.clear();
    farm.run_unchecked(SETTLE_TIME);
    farm.run_for(SETTLE_TIME);
    farm.apply_to_each("a", "bcd");
    farm.assert_change_complete("bcd");
}

#[test]
fn numbers_of_removed_servers_are_reused() {
    let mut farm = SimHosts::new("ab", 1);
    for name in ('\u{100}'..).take(MAX_ROSTER_LEN + 2) {
        let previous = *farm.hosts.keys().last().unwrap();
        // The history of distributions is bounded, so the oldest connections cannot be routed.
        farm.connections.clear();
        farm.apply_to_each(&format!("{previous}a{name}"), &format!("a{name}"));
        farm.assert_change_complete(&format!("a{name}"));
    }
    assert_eq!(farm.daemon('a').roster.count(), MAX_ROSTER_LEN);
}

#[test]
fn heartbeat_that_exceeds_the_roster_is_a_conflict() {
    let mut now = Duration::ZERO;
    let mut receiver = Membership::new(build_settings(32), 0, 1, vec![[2; 6]], now);
    let mut results = Vec::new();
    for index in 0..33 {
        now += STEP;
        let name = format!("other{index}");
        let mut settings = build_settings(2);
        settings.servers[0].name.clone_from(&name);
        let bytes = Membership::new(settings, 0, 2, vec![[2; 6]], now)
            .build_heartbeat(now)
            .encode();
        let heartbeat = receiver.decode_compatible_heartbeat(&name, &bytes, now);
        results.push(
            heartbeat
                .and_then(|heartbeat| receiver.on_heartbeat(heartbeat, now))
                .is_ok(),
        );
    }
    assert_eq!(results.iter().position(|is_ok| !is_ok), Some(32));
    assert_eq!(receiver.roster.count(), MAX_ROSTER_LEN);
    assert_eq!(receiver.list_conflicts()[0].0, "other32");
}

#[test]
fn reload_must_list_the_server_and_reuses_numbers() {
    let mut server = Membership::new(build_settings_for("ab"), 0, 1, vec![[2; 6]], STEP);
    assert!(server.reconfigure(build_settings_for("bc"), STEP).is_err());
    assert_eq!(server.roster.count(), 2);

    // Without a map, only the configured numbers are in use, so the others are reused.
    for first in ['\u{100}', '\u{200}', '\u{300}', '\u{400}'] {
        let list: String = (first..).take(31).chain(['a']).collect();
        server.reconfigure(build_settings_for(&list), STEP).unwrap();
        let listed = server.configured.shares.members();
        assert_eq!(listed.count(), 32);
        assert!(
            list.chars()
                .all(|name| names_of(&server.roster, listed).contains(name))
        );
    }
    assert_eq!(server.roster.name(server.me), "a");
}

fn arbitrary_list() -> impl Strategy<Value = String> {
    prop::sample::subsequence(vec!['a', 'b', 'c', 'd', 'e'], 2..=4).prop_map(String::from_iter)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        testbed::scale_case_count_to_test_tier(20) as u32
    ))]

    /// Reloads the daemons in any order. The change may be rolled back after any step.
    #[test]
    fn reloads_in_any_order_keep_all_clients_served(
        (old, new) in (arbitrary_list(), arbitrary_list())
            .prop_filter("a server must remain", |(old, new)| {
                old.chars().any(|name| new.contains(name))
            }),
        order in Just(vec!['a', 'b', 'c', 'd', 'e']).prop_shuffle(),
        rollback_after in prop::option::of(1_usize..=5),
        pause_ms in prop_oneof![0_u64..100, 0_u64..3_000],
        rng_state in any::<u64>(),
    ) {
        let mut farm = SimHosts::new(&old, rng_state);
        let mut reload = |list: &str, steps: usize| {
            for name in order.iter().take(steps) {
                farm.reload(*name, list, Duration::from_millis(pause_ms));
            }
            farm.run_for(SETTLE_TIME);
        };
        reload(&new, rollback_after.unwrap_or(5));
        if rollback_after.is_some() {
            reload(&old, 5);
        }
        farm.assert_change_complete(if rollback_after.is_some() { &old } else { &new });
    }

    /// Applies a list by restarts: the removed servers stop, and then the others start or
    /// restart in any order. The change may be rolled back after any step.
    #[test]
    fn any_change_and_rollback_keeps_all_clients_served(
        (old, new) in (arbitrary_list(), arbitrary_list())
            .prop_filter("a server must remain", |(old, new)| {
                old.chars().any(|name| new.contains(name))
            }),
        order in Just(vec!['a', 'b', 'c', 'd', 'e']).prop_shuffle(),
        rollback_after in prop::option::of(1_usize..=5),
        downtime_ms in prop_oneof![0_u64..300, 0_u64..2_000],
        rng_state in any::<u64>(),
    ) {
        let mut farm = SimHosts::new(&old, rng_state);
        let mut apply = |list: &str, steps: usize| {
            let mut names = order.clone();
            names.sort_by_key(|name| list.contains(*name));
            for name in names.into_iter().take(steps) {
                farm.apply(name, list, Duration::from_millis(downtime_ms));
            }
        };
        apply(&new, rollback_after.unwrap_or(5));
        if rollback_after.is_some() {
            apply(&old, 5);
        }
        farm.assert_change_complete(if rollback_after.is_some() { &old } else { &new });
    }
}
