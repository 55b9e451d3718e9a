//! Runs Debian's MariaDB, Samba and Docker from their templates, set up as the templates' READMEs
//! describe. A client on a third host stores numbers through the virtual IP during a switchover, a
//! reboot and the loss of the primary. No acknowledged number may be missing.

use super::stale_redis::wait_until;
use super::{Machine, Pair, REACTION_TIMEOUT};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use tests::cluster::client::enter_namespace;
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::Lab;

/// The number of acknowledged writes that show that the application is serving.
const WRITES_PER_STEP: usize = 10;
/// The pause between two writes, which leaves CPU time for the machines.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// The shell commands of one application. The module's name is `app`.
struct Application {
    /// Prepares each node.
    install: &'static str,
    /// The arguments of `module create`, other than the name and the address.
    settings: &'static str,
    /// Runs on the primary after the first start.
    initialise: &'static str,
    /// Succeeds on a node on which systemd runs the application.
    is_running: &'static str,
    /// Succeeds on a node that has no process of the application.
    is_stopped: &'static str,
    /// Stores the number `$1`, as a client.
    write: &'static str,
    /// Prints the stored numbers, as a client.
    read: &'static str,
}

// A machine's root is an overlay, which has no file handles, so all data is kept in `/srv`.
const MARIADB: Application = Application {
    install: "cp -a /var/lib/mysql /srv/mysql
        echo '/srv/mysql /var/lib/mysql none bind' >> /etc/fstab; mount /var/lib/mysql
        printf '[mysqld]\\nbind-address = 0.0.0.0\\nskip-name-resolve\\n' \
            > /etc/mysql/mariadb.conf.d/90-test.cnf
        systemctl enable mariadb",
    settings: "--from mariadb",
    initialise: "mariadb -e 'CREATE DATABASE shop; CREATE TABLE shop.numbers (n INT);
        CREATE USER anna; GRANT ALL ON shop.* TO anna'",
    is_running: "systemctl is-active mariadb && ! systemctl is-enabled mariadb",
    is_stopped: "! pidof mariadbd",
    write: "mariadb --no-defaults --connect-timeout=2 -h 10.0.0.100 -u anna shop \
        -e \"INSERT INTO numbers VALUES ($1)\"",
    read: "mariadb --no-defaults -h 10.0.0.100 -u anna shop -BNe 'SELECT n FROM numbers'",
};

const SAMBA: Application = Application {
    install: "cp -a /var/lib/samba /srv/samba
        echo '/srv/samba /var/lib/samba none bind' >> /etc/fstab; mount /var/lib/samba
        useradd --uid 4000 anna; install -d -o anna /srv/share
        printf '[share]\\npath = /srv/share\\nread only = no\\n' >> /etc/samba/smb.conf
        systemctl enable --now smbd; systemctl mask --now smbd nmbd",
    settings: "--from samba --set directory=/srv/share",
    initialise: "printf 'secret\\nsecret\\n' | smbpasswd -s -a anna",
    is_running: "systemctl is-active understudy-app-app-smbd",
    is_stopped: "! pidof smbd",
    write: "echo $1 | smbclient -s /dev/null -U anna%secret //10.0.0.100/share -c \"put - $1\"",
    read: "smbclient -s /dev/null -U anna%secret //10.0.0.100/share -E -Tc - | tar -xO",
};

/// The container is BusyBox's web server, with a CGI script that appends its query to a file.
const DOCKER: Application = Application {
    install: r#"mkdir -p /srv/shop /etc/docker /root/image/bin /root/image/cgi-bin
        echo '{"data-root": "/srv/docker"}' > /etc/docker/daemon.json
        systemctl enable --now docker
        cd /root/image; cp /bin/busybox bin/; ln -s busybox bin/sh
        printf '#!/bin/sh\necho $QUERY_STRING >> /data/numbers && echo && echo stored\n' \
            > cgi-bin/store
        chmod +x cgi-bin/store; tar -c . | docker import - shop:1"#,
    settings: "--from docker --set directory=/srv/shop --set container=shop --set image=shop:1 \
        --set options='--volume /srv/shop:/data --publish 8080:80' --set port=8080 \
        --set command='/bin/busybox httpd -f -h /' --set stop_seconds=1",
    initialise: ":",
    is_running: "grep 'docker-.*scope' /proc/$(docker inspect -f '{{.State.Pid}}' shop)/cgroup",
    is_stopped: "! pidof busybox",
    write: "curl -sf --noproxy '*' --connect-timeout 2 http://10.0.0.100:8080/cgi-bin/store?$1 \
        | grep stored",
    read: "curl -sSf --noproxy '*' http://10.0.0.100:8080/data/numbers",
};

/// Regression test: with an active socket unit, `start` removed the socket file on which systemd
/// listened, and then waited for the server to respond on it.
pub fn fail_over_mariadb(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command("systemctl enable --now mariadb.socket");
    }
    create_module(&pair, &MARIADB);
    fail_over(lab, &mut pair, &MARIADB);
    for node in &pair.nodes {
        node.run_shell_command(
            "! systemctl is-active mariadb.socket && ! systemctl is-enabled mariadb.socket",
        );
    }

    // Regression test: `start` waited for a unit that was starting and ignored SIGTERM.
    let [one, two] = &pair.nodes;
    two.run_shell_command(
        "set -e; understudy checks off app; systemctl stop mariadb
        echo 'trap \"\" TERM; rm /run/hang || exit 0; sleep 900' > /run/hang.sh; touch /run/hang
        mkdir -p /run/systemd/system/mariadb.service.d
        printf '[Service]\\nExecStartPre=+/bin/sh /run/hang.sh\\n' \
            > /run/systemd/system/mariadb.service.d/hang.conf
        systemctl daemon-reload; systemctl start --no-block mariadb
        timeout 60 sh -c 'while [ -e /run/hang ]; do sleep 0.1; done'
        UNDERSTUDY_MODULE=app UNDERSTUDY_DIRECTORIES=/var/lib/mysql MYSQL_DATA=/var/lib/mysql \
            MYSQL_SOCKET=/run/mysqld/mysqld.sock timeout 120 sh \
                /run/understudy/templates/mariadb/start",
    );

    // An operator restarts the server through its socket unit. After the module has stopped, that
    // unit must not start the server for the next client.
    two.run_shell_command(
        "set -e; systemctl stop mariadb; systemctl start mariadb.socket
        mariadb-check --all-databases --extended > /run/check; ! grep -i error /run/check",
    );
    two.run_shell_command("understudy swap app");
    pair.wait_in_sync(0);
    two.run_shell_command("! systemctl is-active mariadb.socket");
    assert_runs_only_on(one, two, &MARIADB);
}

/// Regression test: after a reboot, the package's socket unit is active. `protect` listed it in the
/// module, whose scripts stopped it.
pub fn protect_mariadb_after_reboot(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(
            "printf '[mysqld]\\nbind-address = 0.0.0.0\\nskip-name-resolve\\n' \
                > /etc/mysql/mariadb.conf.d/90-test.cnf && systemctl enable mariadb",
        );
        node.reboot();
        node.run_shell_command("systemctl is-active mariadb.socket");
    }

    let primary = &pair.nodes[0];
    primary.run_shell_command(MARIADB.initialise);
    primary.run_shell_command("understudy protect mariadb --name app --address 10.0.0.100 --yes");
    pair.hub.run(["sh", "-c", MARIADB.write, "-", "7"]);

    restart_from_outside(primary, "mariadb.service");
    assert_eq!(pair.hub.run(["sh", "-c", MARIADB.read]), "7\n");

    // Regression test: a server outside its unit was killed after `stop_timeout`.
    primary.run_shell_command(
        "set -e; understudy maintenance on app; systemctl stop mariadb
         setsid -f mariadbd --user=mysql --log-error=/tmp/by-hand > /dev/null 2>&1
         mariadb-admin --wait=30 ping; understudy maintenance off app; understudy restart app
         grep 'Shutdown complete' /tmp/by-hand.err",
    );

    primary.run_shell_command("understudy unprotect app --yes");
    primary.run_shell_command("systemctl is-enabled mariadb.socket && mariadb-admin ping");
}

pub fn fail_over_samba(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    create_module(&pair, &SAMBA);
    restart_from_outside(&pair.nodes[0], "understudy-app-app-smbd.service");
    fail_over(lab, &mut pair, &SAMBA);
}

/// The module blocks `smbd.service` while it runs. Each way to end it must undo that.
/// Regression test: `unprotect` refused a module that had masked the unit.
pub fn end_protection_of_samba(lab: &Arc<Lab>, image: &Path) {
    const RELEASE: &str = "understudy release app --accept conflicts";

    let pair = Pair::set_up_without_module(lab, image);
    let [primary, secondary] = &pair.nodes;
    for node in &pair.nodes {
        node.run_shell_command("mkdir /srv/share");
    }
    primary.run_shell_command("systemctl enable --now smbd");

    for ending in [
        "understudy unprotect app --yes".to_owned(),
        format!("understudy module remove app --yes && {RELEASE}"),
        format!("understudy stop app && systemctl stop understudy && {RELEASE}"),
    ] {
        primary.run_shell_command(
            "understudy protect smbd --name app --address 10.0.0.100 --no-test --yes \
                --set directory=/srv/share",
        );
        pair.wait_in_sync(0);
        primary.run_shell_command("! systemctl start smbd && smbcontrol smbd ping");

        primary.run_shell_command(&ending);
        primary.run_shell_command("systemctl enable --now smbd && smbcontrol smbd ping");
        secondary.run_shell_command(&format!(
            "systemctl stop understudy && {RELEASE} && systemctl start understudy &&
            systemctl is-enabled smbd | grep -x disabled"
        ));
    }
}

/// Restarts `unit` as needrestart does, and holds it between its stop and its start until a check
/// has run. Regression test: the scripts knew only the first process, and counted a failure.
fn restart_from_outside(primary: &Machine, unit: &str) {
    const IS_EXCUSED: &str = "understudy status --json | grep 'systemd is restarting'";
    primary.run_shell_command(&format!(
        "set -e; mkdir /run/systemd/system/{unit}.d; touch /run/hold
        echo 'while [ -e /run/hold ]; do sleep 0.1; done' > /run/hold.sh
        printf '[Service]\\nExecStopPost=+/bin/sh /run/hold.sh\\n' \
            > /run/systemd/system/{unit}.d/hold.conf
        systemctl daemon-reload; systemctl restart --no-block {unit}"
    ));
    primary.wait_for_shell_command(IS_EXCUSED);

    primary.run_shell_command("rm /run/hold");
    primary.wait_for_shell_command(&format!("systemctl is-active {unit}"));
    let print_invocation = format!("systemctl show -p InvocationID {unit}");
    let invocation = primary.run_shell_command(&print_invocation);
    primary.wait_for_shell_command(&format!("! {IS_EXCUSED}"));
    primary.run_shell_command(
        "understudy status --json > /run/status && ! grep -E 'ERROR|did not respond' /run/status",
    );
    assert_eq!(primary.run_shell_command(&print_invocation), invocation);
}

pub fn fail_over_docker(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    create_module(&pair, &DOCKER);
    fail_over(lab, &mut pair, &DOCKER);
}

fn create_module(pair: &Pair, application: &Application) {
    for node in &pair.nodes {
        node.run_shell_command(&format!("set -e; {}", application.install));
    }
    pair.nodes[0].run_shell_command(&format!(
        "set -e; understudy module create app {} --set address=10.0.0.100/24 --set strict=yes
        understudy config apply
        understudy promote app --accept first || {{ understudy log app; exit 1; }}",
        application.settings
    ));
    pair.wait_in_sync(0);
    pair.nodes[0].run_shell_command(application.initialise);
}

/// Moves the module three times under load, from the first node to the second in the end.
fn fail_over(lab: &Arc<Lab>, pair: &mut Pair, application: &Application) {
    let mut writer = Writer::start(&pair.hub, application.write);
    let wait_until_serving = |pair: &Pair, writer: &mut Writer, primary: usize| {
        pair.wait_in_sync(primary);
        writer.wait_for_more_acks(&pair.nodes[primary]);
        assert_runs_only_on(&pair.nodes[primary], &pair.nodes[1 - primary], application);
    };
    wait_until_serving(pair, &mut writer, 0);

    pair.nodes[0].run_shell_command("understudy swap app || { understudy log app; exit 1; }");
    wait_until_serving(pair, &mut writer, 1);

    pair.nodes[1].reboot();
    wait_until_serving(pair, &mut writer, 0);

    pair.nodes[0].cut_power();
    writer.wait_for_more_acks(&pair.nodes[1]);
    pair.restore_power(lab, 0);
    wait_until_serving(pair, &mut writer, 1);

    let acknowledged = writer.stop();
    let stored = pair.hub.run(["sh", "-c", application.read]);
    let stored: BTreeSet<u32> = stored.lines().flat_map(str::parse).collect();
    let missing: Vec<_> = acknowledged.difference(&stored).collect();
    assert!(missing.is_empty(), "lost {missing:?} of {acknowledged:?}");
    pair.nodes[1].run_shell_command("understudy verify app");
}

fn assert_runs_only_on(primary: &Machine, secondary: &Machine, application: &Application) {
    wait_until(primary, application.is_running);
    secondary.run_shell_command(application.is_stopped);
}

/// Runs a client for consecutive numbers, until it is stopped or dropped.
struct Writer {
    acks: Receiver<Option<u32>>,
    acknowledged: BTreeSet<u32>,
    thread: JoinHandle<()>,
}

impl Writer {
    fn start(hub: &Host, command: &'static str) -> Writer {
        let network = format!("/proc/{}/ns/net", hub.init_pid());
        let (sender, acks) = channel();
        let thread = std::thread::spawn(move || {
            enter_namespace(&network).expect("enter the network of a host");
            for number in 0_u32.. {
                let output = Command::new("timeout")
                    .args(["10", "sh", "-c", command, "-", &number.to_string()])
                    .stdin(Stdio::null())
                    .output()
                    .expect("run the client");
                // Failures are sent too, so that the thread always notices a dropped receiver.
                let ack = output.status.success().then_some(number);
                if sender.send(ack).is_err() {
                    return;
                }
                std::thread::sleep(WRITE_INTERVAL);
            }
        });
        Writer {
            acks,
            acknowledged: BTreeSet::new(),
            thread,
        }
    }

    fn wait_for_more_acks(&mut self, primary: &Machine) {
        self.acknowledged.extend(self.acks.try_iter().flatten());
        let wanted = self.acknowledged.len() + WRITES_PER_STEP;
        let has_enough = || {
            self.acknowledged.extend(self.acks.try_iter().flatten());
            (self.acknowledged.len() >= wanted).then_some(())
        };
        assert!(
            poll_until_some(REACTION_TIMEOUT, has_enough).is_some(),
            "no writes are being acknowledged:\n{}",
            primary.run_shell_command("understudy status; understudy log app")
        );
    }

    /// Returns the acknowledged numbers.
    fn stop(mut self) -> BTreeSet<u32> {
        self.acknowledged.extend(self.acks.try_iter().flatten());
        drop(self.acks);
        self.thread.join().expect("the writer does not panic");
        self.acknowledged
    }
}
