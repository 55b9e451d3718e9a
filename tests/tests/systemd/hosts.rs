//! The comparison of the hosts and `understudy align`, on the README's PostgreSQL pair.

#[path = "hosts/jobs.rs"]
pub mod jobs;
#[path = "hosts/year.rs"]
pub mod year;

use super::protect::expect_failure;
use super::{Arbiter, Machine, Pair};
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

const MANUAL: &str = include_str!("../../../docs/hosts.md");

/// Lets apt install the packages that the image has downloaded, and shortens the grace period.
const PREPARE: &str = r#"set -e
echo 'Dir::Cache::archives "/var/cache/test-packages"; APT::Get::Assume-Yes "1";' \
    > /etc/apt/apt.conf.d/tests
mkdir -p /etc/systemd/system/understudy.service.d; cd /etc/systemd/system/understudy.service.d
printf '[Service]\nEnvironment=UNDERSTUDY_TEST_HOSTS=5\n' > grace.conf
systemctl daemon-reload; systemctl restart understudy"#;

/// Ordinary administration of one node. Every secret contains `zq`.
const ADMINISTER: &str = r#"set -e
install -d -m 700 /etc/letsencrypt/archive; mkdir /etc/letsencrypt/live; cd /etc/letsencrypt
install -d -o postgres -m 750 empty
echo zqkey > archive/key1.pem; chmod 600 archive/key1.pem; ln -s ../archive/key1.pem live/key.pem
useradd --create-home --groups users,adm anna; echo 'anna:$6$zqhash' | chpasswd --encrypted
chage --maxdays 30 --lastday 0 anna
install -o anna -m 640 /dev/null "/etc/anna's file"
printf '#!/bin/sh\necho ran\n' | tee /etc/cron.daily/report > /etc/cron.daily/cleanup
chmod 755 /etc/cron.daily/report /etc/cron.daily/cleanup
echo '# edited' | tee -a /etc/pam.d/su >> /etc/issue
apt-get install -q --no-install-recommends memcached"#;

/// Prints what a client of the node could notice of [`ADMINISTER`].
const OBSERVE: &str = r#"cat /etc/letsencrypt/live/key.pem /etc/issue
stat -c '%U %G %a' /etc/letsencrypt/archive /etc/letsencrypt/archive/* /etc/anna* /home/anna
stat -c '%U %a' /etc/letsencrypt/empty
getent passwd anna; getent shadow anna; getent group users"#;

const INSTALL_SERVERS: &str = r#"set -e; mkdir /srv/shop; cd /etc/systemd/system
echo '$s = IO::Socket::INET->new(LocalPort => shift, Listen => 9); sleep' > /opt/listen
printf '[Unit]\nWants=absent.service\n[Service]\nExecStart=%s\n' \
    '/usr/bin/perl -MIO::Socket::INET /opt/listen 40000' > direct.service
printf '[Socket]\nListenStream=40001\n' > activated.socket
printf '[Service]\nExecStart=/bin/sleep infinity\n' > activated.service
systemctl daemon-reload"#;

const LIST_JOBS: &str = "run-parts --list /etc/cron.daily | grep -E 'report|cleanup' || :";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(PREPARE);
    }
    protect_despite_initial_differences(&pair);

    pair.nodes[0].run_shell_command(ADMINISTER);
    check_report(&pair);
    check_linked_settings(&pair);
    check_web_root(&pair);
    check_alignment(&pair);
    check_named_changes(&pair);
    check_jobs(lab, &mut pair);
    check_conflicting_ids(&pair);

    let [one, two] = &pair.nodes;
    two.run_shell_command("understudy swap pg --yes");
    pair.wait_in_sync(0);
    one.run_shell_command("understudy unprotect pg --yes");
    assert!(one.run_shell_command(LIST_JOBS).contains("report"));
}

/// Runs the command of the manual that contains `text`.
fn run_documented(node: &Machine, text: &str, options: &str) -> String {
    let is_match = |line: &&str| line.starts_with("understudy ") && line.contains(text);
    let line = MANUAL.lines().find(is_match).expect(text);
    let command = line.split(" #").next().unwrap();
    node.run_shell_command(&format!("{command} {options}"))
}

fn read_plan(node: &Machine) -> Value {
    let output = node.run_shell_command("understudy align --dry-run --json");
    serde_json::from_str(&output).unwrap()
}

/// Runs the commands that the plan of `source` advises on `target`.
fn follow_advice(source: &Machine, target: &Machine) {
    for advice in read_plan(source)["advice"].as_array().unwrap() {
        let commands = advice["commands"].as_array().unwrap().iter();
        let lines = Vec::from_iter(commands.map(|line| line.as_str().unwrap()));
        target.run_shell_command(&lines.join("\n"));
    }
}

fn wait_for_difference(node: &Machine, code: &str, name: &str) {
    node.wait_for_shell_command(&format!(
        "understudy status | tr '\\n' ' ' | grep -o '\\[{code}\\][^[]*' | grep -F '{name}'"
    ));
}

fn wait_until_equal(pair: &Pair) {
    for node in &pair.nodes {
        node.wait_for_shell_command(
            "understudy status --json > /run/status && \
             ! grep -E 'hosts_|\"drift\"|takeover_obstacle' /run/status",
        );
    }
}

fn protect_despite_initial_differences(pair: &Pair) {
    let [one, two] = &pair.nodes;
    two.run_shell_command("echo raid > /etc/hardware.conf; useradd --system --uid 800 monitor");
    one.run_shell_command("pg_conftool 15 main set work_mem 12MB");

    check_database_with_host_name(one);
    check_plan_of_server_with_high_ports(pair);

    // The setting of the application is a question, whose advice settles it.
    let protect = "understudy protect postgresql --name pg --address 10.0.0.100 \
                   --set clients=10.0.0.0/24 --dry-run | tr -s '\\n ' ' '";
    let plan = one.run_shell_command(protect);
    assert!(
        plan.contains("/etc/hardware.conf (only on node2)"),
        "{plan}"
    );
    let (_, question) = plan.split_once("Questions:").expect(&plan);
    let command = question.split('`').nth(1).expect(question);
    one.run_shell_command(&format!("{command} --yes"));

    pair.run_readme_commands(|line| line.contains(" protect "), Arbiter::None);
    pair.wait_in_sync(0);
    wait_until_equal(pair);
    for node in &pair.nodes {
        node.wait_for_shell_command("understudy log pg | grep 'first comparison.*user:monitor'");
    }
}

/// Regression test: SASL found none of its users on the second node, and nothing had warned of it.
fn check_database_with_host_name(node: &Machine) {
    let plan = node.run_shell_command(
        "printf 'anna\\0node1\\0' | install -g ssl-cert -m 640 /dev/stdin /etc/users.db
         understudy protect postgresql --dry-run; rm /etc/users.db",
    );
    assert!(plan.contains("--hostname node1"), "{plan}");
}

/// Regression test: the ports got no checks, and the plan warned of a unit that does not exist.
fn check_plan_of_server_with_high_ports(pair: &Pair) {
    for node in &pair.nodes {
        node.run_shell_command(INSTALL_SERVERS);
    }
    let one = &pair.nodes[0];
    one.run_shell_command("systemctl start direct activated.socket activated");
    one.wait_for_shell_command("ss -ltn | grep :40000");

    let plan = one.run_shell_command(
        "understudy protect direct activated --directory /srv/shop --dry-run
         systemctl stop direct activated.socket activated",
    );
    for check in ["port-40000", "port-40001"] {
        assert!(plan.contains(check), "{plan}");
    }
    assert!(!plan.contains("absent.service"), "{plan}");
}

/// Regression test: only the link was compared.
fn check_linked_settings(pair: &Pair) {
    for node in &pair.nodes {
        node.run_shell_command("touch /opt/a.conf; ln -s /opt/a.conf /etc/postgresql-common");
    }
    let one = &pair.nodes[0];
    one.run_shell_command("echo 1 > /opt/a.conf; understudy swap pg --dry-run");
    wait_for_difference(one, "drift", "/opt/a.conf");
}

/// Regression test: a page that was added to a packaged web root was not compared.
fn check_web_root(pair: &Pair) {
    let [one, two] = &pair.nodes;
    for node in &pair.nodes {
        node.run_shell_command(
            "echo 'root /usr/share/common-licenses;' > /etc/postgresql-common/site.conf",
        );
    }
    one.run_shell_command(
        "cd /usr/share/common-licenses; echo added > page; echo edited > BSD; touch error.log
         understudy swap pg --dry-run",
    );
    for name in ["common-licenses/page", "common-licenses/BSD"] {
        wait_for_difference(one, "hosts_differ", name);
    }

    one.run_shell_command("understudy align /usr/share/common-licenses --yes");
    let copied = "cd /usr/share/common-licenses; test ! -e error.log && cat page BSD";
    assert_eq!(two.run_shell_command(copied).trim(), "added\nedited");
}

fn check_report(pair: &Pair) {
    let [one, two] = &pair.nodes;
    let preview = two.run_shell_command("understudy swap pg --dry-run");
    assert!(preview.contains("user:anna (only on node1)"), "{preview}");
    for node in &pair.nodes {
        wait_for_difference(node, "hosts_differ", "key1.pem");
    }

    // The settings of the application have no grace period.
    one.run_shell_command("pg_conftool 15 main set work_mem 13MB; understudy swap pg --dry-run");
    wait_for_difference(one, "drift", "postgresql.conf");

    let outputs = one.run_shell_command(
        "understudy status --json; understudy align --dry-run --json; understudy align --dry-run
         journalctl -u understudy; cat /var/lib/understudy/hosts.json",
    );
    // A digest would let a local user test guesses of a password.
    one.run_shell_command(r#"! understudy status --json | grep -E '"stage": ?"[0-9a-f]{32}'"#);
    assert!(!outputs.contains("zqkey") && !outputs.contains("zqhash"));
    assert!(!two.run_shell_command("ls /etc").contains("letsencrypt"));
}

fn check_alignment(pair: &Pair) {
    let [one, two] = &pair.nodes;
    expect_failure(two, "understudy align --yes", "node1 is serving pg");
    expect_failure(one, "understudy align", "confirmation is required");
    expect_failure(one, "understudy align /etc/hostname", "is not compared");

    let previous = two.run_shell_command("cat /etc/issue");
    run_documented(one, "align --dry-run", "");
    run_documented(one, "align  ", "--yes");
    assert_eq!(
        two.run_shell_command(OBSERVE),
        one.run_shell_command(OBSERVE)
    );
    let kept = "cd /var/lib/understudy/before-align; cat */etc/issue; stat -c %a .";
    assert_eq!(two.run_shell_command(kept), format!("{previous}700\n"));

    // Nothing else has changed, and nothing has begun to run.
    follow_advice(one, two);
    two.run_shell_command(
        "set -e; test -x /usr/bin/memcached; test -e /etc/hardware.conf; id monitor
         if pidof memcached || grep edited /etc/pam.d/su || id anna | grep adm; then exit 1; fi",
    );
    assert_eq!(two.run_shell_command(LIST_JOBS), "");
}

fn check_named_changes(pair: &Pair) {
    let [one, two] = &pair.nodes;
    run_documented(one, "align /etc/pam.d", "--yes");
    two.run_shell_command("grep edited /etc/pam.d/su && id anna | grep adm");

    run_documented(one, "--both", "--yes");
    assert_eq!(
        two.run_shell_command(LIST_JOBS),
        "/etc/cron.daily/cleanup\n"
    );

    two.run_shell_command("echo changed > /etc/hardware.conf; understudy swap pg --dry-run");
    wait_for_difference(two, "hosts_differ", "/etc/hardware.conf");
    run_documented(two, "--accept", "--yes");
}

fn check_jobs(lab: &Arc<Lab>, pair: &mut Pair) {
    let line = MANUAL.lines().find(|line| line.starts_with("jobs = "));
    pair.nodes[0].run_shell_command(&format!(
        "sed -i '1a {}' /etc/understudy/modules/pg/module.toml; understudy config apply --yes",
        line.unwrap()
    ));
    let wait_for_job_on = |pair: &Pair, primary: usize| {
        pair.wait_in_sync(primary);
        let has_job = format!("({LIST_JOBS}) | grep report");
        pair.nodes[primary].wait_for_shell_command(&has_job);
        pair.nodes[1 - primary].wait_for_shell_command(&format!("! {has_job}"));
    };
    wait_for_job_on(pair, 0);
    // The acceptance has also survived the restart of the daemons.
    wait_until_equal(pair);

    // A primary that has lost power must not run the job, even if its daemon does not start.
    pair.nodes[0].run_shell_command("systemctl disable understudy; sync /etc/systemd/system/*");
    pair.nodes[0].cut_power();
    pair.restore_power(lab, 0);
    let jobs = pair.nodes[0].run_shell_command(LIST_JOBS);
    assert_eq!(jobs, "/etc/cron.daily/cleanup\n");
    pair.nodes[0].run_shell_command("systemctl enable --now understudy");
    wait_for_job_on(pair, 1);
}

fn check_conflicting_ids(pair: &Pair) {
    let [one, two] = &pair.nodes;
    two.run_shell_command(
        "useradd --uid 2001 carl; install -o carl /dev/null /var/lib/postgresql/15/main/export",
    );
    one.run_shell_command("useradd --uid 2001 dora");
    // One comparison finds the accounts, and a later one has the owners of the files.
    two.wait_for_shell_command("understudy status | grep -F user:carl");
    wait_for_difference(two, "takeover_obstacle", "user:carl");
    let plan = two.run_shell_command("understudy align --accept user:carl --yes");
    assert!(plan.contains("cannot be accepted"), "{plan}");
    expect_failure(
        two,
        "understudy swap pg",
        "would give them to the wrong one",
    );

    follow_advice(two, one);
    two.run_shell_command("understudy align --yes");
    let owner = one.run_shell_command("stat -c %U /var/lib/postgresql/15/main/export");
    assert_eq!(owner, "carl\n");
    two.run_shell_command("understudy align --accept --yes");
    wait_until_equal(pair);
}
