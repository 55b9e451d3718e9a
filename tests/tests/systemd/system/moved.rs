//! Moves a server under load, and then administers the system and its nodes.

use super::super::console_unit::create_login_link;
use super::super::hosts::year;
use super::super::protect::expect_failure;
use super::super::{Client, Machine, Pair, REACTION_TIMEOUT, SCENARIO_TIMEOUT, SLOW};
use super::super::{run_with_image, run_with_timeout};
use super::{IMAGE, INSTALL_FETCHED, PROTECT, assert_has_numbers, fetch_packages};
use super::{install_database_and_web_server, read_manual_commands, run_inside};
use std::path::Path;
use std::sync::Arc;
use tests::browser::{Browser, ENTER};
use tests::engine::poll_until_some;
use tests::lab::Lab;

const STORAGE: &str = "/var/lib/understudy-systems/box";
const SSH: &str = "ssh -i /root/.ssh/key -o StrictHostKeyChecking=no -o BatchMode=yes";

/// Adds an administrator, a user, a Git account, a share, a job, a service that was started by
/// hand, and a link that means something else on the node.
const POPULATE: &str = r#"set -e
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/key
for home in /home/admin /home/anna /var/lib/git; do
    useradd -m -d $home -p '*' ${home##*/}
    install -D -o ${home##*/} -m 644 /root/.ssh/key.pub $home/.ssh/authorized_keys
done
usermod -aG sudo admin
mkdir /srv/share; echo minutes > /srv/share/file; ln -s /etc/understudy /srv/share/escape
echo '* * * * * root systemd-detect-virt >> /srv/share/job' > /etc/cron.d/report
printf '[Service]\nExecStart=/bin/sleep infinity\n' > /etc/systemd/system/manual.service
systemctl start manual
echo '10.0.0.1 node1.example.org' >> /etc/hosts"#;

#[test]
fn server_moves_under_load_and_feels_like_one_server() {
    run_with_image("system-move", IMAGE, |lab, image| {
        let mut pair = set_up(lab, image);
        let client = Client::start(&pair.hub);
        move_during_logins(&pair.nodes[0]);
        let repeated = pair.nodes[0].run_shell_command(PROTECT);
        assert!(repeated.contains("nothing was changed"), "{repeated}");
        client.wait_for_more_acks();

        assert_node_is_retired(&pair.nodes[0]);
        use_exec(&pair);
        let identity = "hostname; cat /etc/machine-id; getent hosts node1.example.org";
        let before = run_inside(&pair.nodes[0], identity);
        assert!(
            before.starts_with("node1\n") && before.contains("10.0.0.100"),
            "{before}"
        );

        // An open shell must not delay the shutdown.
        pair.nodes[0].run_shell_command("understudy exec box sleep 600 > /dev/null 2>&1 &");
        pair.nodes[0].run_shell_command("timeout 60 understudy swap box");
        pair.wait_in_sync(1);
        assert_eq!(run_inside(&pair.nodes[1], identity), before);
        let ssh = format!("{SSH} anna@10.0.0.100 cat /srv/share/file");
        assert_eq!(pair.nodes[0].run_shell_command(&ssh), "minutes\n");
        run_inside(
            &pair.nodes[1],
            "systemctl is-active manual; ! grep interrupted /var/log/postgresql/*.log",
        );

        client.wait_for_more_acks();
        pair.nodes[1].cut_power();
        client.wait_for_more_acks();
        assert_has_numbers(&pair, "10.0.0.100", &client.stop());
    });
}

#[test]
fn system_and_nodes_are_administered_independently() {
    if !SLOW.should_run() {
        return;
    }
    run_with_timeout("system-admin", IMAGE, 2 * SCENARIO_TIMEOUT, |lab, image| {
        let pair = set_up(lab, image);
        refuse_and_undo(&pair);
        pair.nodes[0].run_shell_command(&format!("{PROTECT} --no-test --keep picky"));
        let client = Client::start(&pair.hub);

        administer_system(&pair);
        report_failures(&pair);
        upgrade_and_reboot_node(&pair);
        client.wait_for_more_acks();
        let acknowledged = client.stop();

        back_up_and_restore(&pair);
        discard_old_data(&pair.nodes[0]);
        return_to_single_server(&pair.nodes[0]);
        pair.nodes[0].wait_for_shell_command("pg_isready -h 10.0.0.1");
        assert_has_numbers(&pair, "10.0.0.1", &acknowledged);
    });
}

#[test]
fn system_is_fenced_after_a_pulled_cable_and_a_killed_engine() {
    if !SLOW.should_run() {
        return;
    }
    run_with_image("system-fenced", IMAGE, |lab, image| {
        let pair = set_up(lab, image);
        let _witness = pair.add_witness(lab);
        let [one, two] = &pair.nodes;
        one.run_shell_command(&format!("{PROTECT} --no-test --set size=1500MiB"));
        pair.wait_in_sync(0);
        let client = Client::start(&pair.hub);
        let has_no_system = "! pgrep -x 'postgres|nginx|systemd-nspawn'";

        client.wait_for_more_acks();
        one.host.set_link_up(0, false);
        two.wait_for_shell_command("understudy exec box pg_isready");
        client.wait_for_more_acks();
        one.wait_for_shell_command(has_no_system);
        one.host.set_link_up(0, true);
        pair.wait_in_sync(1);

        two.run_shell_command("kill -KILL $(pgrep -f ' engine /run/understudy/[b]ox')");
        pair.wait_in_sync(0);
        two.run_shell_command(has_no_system);
        client.wait_for_more_acks();
        assert_has_numbers(&pair, "10.0.0.100", &client.stop());
    });
}

#[test]
fn year_of_administration_leaves_no_difference() {
    if SLOW.should_run() {
        run_with_timeout("system-year", IMAGE, 3 * SCENARIO_TIMEOUT, |lab, image| {
            year::administer_system(Pair::set_up_without_module(lab, image), PROTECT);
        });
    }
}

#[test]
fn console_moves_the_whole_server() {
    if !SLOW.should_run() {
        return;
    }
    run_with_image("system-console", IMAGE, |lab, image| {
        let pair = Pair::set_up_without_module(lab, image);
        pair.nodes[0].run_shell_command(POPULATE);
        let link = poll_until_some(REACTION_TIMEOUT, || create_login_link(&pair));

        let browser = Browser::open(&pair.hub, &link.expect("a link"));
        browser.click("//header//a[.='Add application']");
        browser.click("//*[@id='detected']/button[strong='This whole server']");
        browser.assert_accessible_and_fits_phone("system-form");
        browser.fill_field("Virtual IP", &format!("10.0.0.100{ENTER}"));
        browser.expect_element("//section[h3='Moves into the system'][contains(., 'manual')]");
        browser.assert_accessible_and_fits_phone("system-plan");
        browser.confirm("Protect");

        let is_done = || browser.page_text().contains("Setup: Done").then_some(());
        let done = poll_until_some(3 * REACTION_TIMEOUT, is_done);
        assert!(done.is_some(), "{}", browser.page_text());
        let read = "understudy exec system cat /srv/share/file";
        assert_eq!(pair.nodes[0].run_shell_command(read), "minutes\n");
    });
}

fn set_up(lab: &Arc<Lab>, image: &Path) -> Pair {
    let pair = Pair::set_up_without_module(lab, image);
    install_database_and_web_server(&pair.nodes[0]);
    pair.nodes[0].run_shell_command(POPULATE);
    pair
}

/// A user keeps writing over SSH, which the node's own server would accept throughout the move. A
/// slow login that began before the services stopped rightly makes the first attempt fail.
fn move_during_logins(node: &Machine) {
    let acknowledged = node.run_shell_command(&format!(
        "for n in $(seq 2000); do
             [ ! -e /run/moved ] || break
             {SSH} anna@10.0.0.1 \"cd /; echo $n >> ~/notes\" && echo $n; sleep 0.3
         done 2> /dev/null &
         move() {{ {PROTECT} --set size=1500MiB > /run/output 2>&1; }}
         move || {{ grep -q 'anna/notes.* has changed after its copy' /run/output && move; }}
         status=$?; cat /run/output >&2; touch /run/moved; wait; exit $status"
    ));
    assert_ne!(acknowledged, "");
    assert_eq!(run_inside(node, "cat /home/anna/notes"), acknowledged);
}

fn assert_node_is_retired(node: &Machine) {
    node.run_shell_command(&format!(
        "set -ex
        systemctl start postgresql@15-main nginx manual
        if systemctl is-active postgresql@15-main nginx manual; then exit 1; fi
        [ ! -e /etc/cron.d/report ]; [ -e /etc/cron.daily/logrotate ]
        systemctl is-active cron ssh logrotate.timer apt-daily.timer

        [ ! -e /srv/share/file ]; [ ! -e /var/lib/postgresql/15 ]
        [ $(cat /srv/share/.understudy-superseded/file) = minutes ]
        if touch /srv/share/new || {SSH} anna@10.0.0.1 true; then exit 1; fi
        if {SSH} git@10.0.0.1 true; then exit 1; fi
        {SSH} admin@10.0.0.1 '! ls {STORAGE} && ! ls /srv/share/.understudy-superseded'"
    ));
}

fn use_exec(pair: &Pair) {
    let [one, two] = &pair.nodes;
    let output = one.run_shell_command(
        "echo input | understudy exec box sh -c 'cat; exit 7'; echo $?
         echo pwd | understudy exec box",
    );
    assert_eq!(output, "input\n7\n/root\n");
    expect_failure(two, "understudy exec box", "the system runs on node1");
    expect_failure(
        one,
        "understudy exec box ip link set lo down",
        "not permitted",
    );
    run_inside(
        one,
        "[ ! -e /srv/share/escape/cluster.toml ]; [ -e /etc/cron.d/report ]",
    );
}

/// Each obstacle is named, and a system that does not start leaves the server as it was.
fn refuse_and_undo(pair: &Pair) {
    let [one, two] = &pair.nodes;
    one.run_shell_command("systemd-run --unit=tunnel sh -c 'exec sleep 600 < /dev/fuse'");
    expect_failure(one, PROTECT, "because it needs the device /dev/fuse");
    one.run_shell_command("systemctl stop tunnel");

    one.run_shell_command(
        "printf '#!/bin/sh\\nip route add 10.9.0.0/16 via 10.0.0.9\\nexit 0\\n' > /etc/rc.local
         chmod +x /etc/rc.local; systemctl start rc-local",
    );
    expect_failure(one, PROTECT, "changes the network or the kernel with `ip`");
    let plan = one.run_shell_command(&format!("{PROTECT} --dry-run --move rc-local"));
    assert!(plan.contains("rc-local.service"), "{plan}");
    one.run_shell_command("systemctl stop rc-local; rm /etc/rc.local; systemctl daemon-reload");

    one.run_shell_command("mkdir /srv/$(printf 'caf\\351')");
    expect_failure(one, PROTECT, "is not valid UTF-8");
    one.run_shell_command("rmdir /srv/caf*");
    expect_failure(one, &format!("{PROTECT} --keep cron"), "each need cron");

    one.run_shell_command(
        "echo '@reboot root exec sleep 7777' > /etc/cron.d/daemon
         rm /run/crond.reboot; systemctl restart cron",
    );
    let job = one.wait_for_shell_command("pgrep -fx 'sleep 7777'");
    let output = one.run_shell_command(&format!("! {PROTECT} 2>&1"));
    assert!(output.contains(" job "), "{output}");
    one.run_shell_command(&format!("rm /etc/cron.d/daemon; kill {job}"));

    let id = one.run_shell_command("id -u postgres");
    two.run_shell_command(&format!("useradd -r -u {} stranger", id.trim()));
    expect_failure(one, PROTECT, "postgres in the system and stranger on node2");
    two.run_shell_command("userdel stranger");

    let output = one.run_shell_command(&format!(
        "(until [ -e /run/understudy-server/box.trial ]; do sleep 0.02; done
          echo late > /srv/share/late) > /dev/null 2>&1 &
         ! {PROTECT} 2>&1"
    ));
    assert!(output.contains("has changed after its copy"), "{output}");

    one.run_shell_command(
        "printf '[Service]\\nType=oneshot\\nRemainAfterExit=yes\\nExecStart=test -d /etc/understudy
[Install]\\nWantedBy=multi-user.target\\n' > /etc/systemd/system/picky.service
        systemctl enable --now picky",
    );
    let client = Client::start(&pair.hub);
    let output = one.run_shell_command(&format!("! {PROTECT} 2>&1"));
    for text in ["--keep picky.service", "node1 runs as before"] {
        assert!(output.contains(text), "{output}");
    }
    assert_has_numbers(pair, "10.0.0.1", &client.stop());
    one.run_shell_command(
        "set -e; systemctl is-active cron; systemctl is-active manual; curl -f 10.0.0.1
         psql -h 10.0.0.1 -U postgres -c 'TRUNCATE numbers'
         [ ! -e /etc/understudy/modules/box ]; [ ! -e /var/lib/understudy/volumes/box/root ]",
    );
}

/// None of this may count as a failure of the module.
fn administer_system(pair: &Pair) {
    let node = &pair.nodes[0];
    let count_starts = "understudy log box --lines 500 | grep -cF '[starting_application]'";
    let starts = node.run_shell_command(count_starts);
    fetch_packages(node, "postgresql nginx-light redis-server");
    node.run_shell_command("tar -c /packages | understudy exec box tar -x -C /; rm -r /packages");
    run_inside(
        node,
        &format!(
            "dpkg -i /packages/postgresql-15_* /packages/nginx_* < /dev/null; {INSTALL_FETCHED}
             systemctl restart postgresql nginx; systemctl daemon-reexec; touch /run/old-boot"
        ),
    );
    node.run_shell_command("understudy exec box reboot || :");
    node.wait_for_shell_command(
        "understudy exec box sh -c '[ ! -e /run/old-boot ] && redis-cli ping'",
    );

    pair.wait_in_sync(0);
    assert_eq!(node.run_shell_command(count_starts), starts);
}

fn report_failures(pair: &Pair) {
    let [one, two] = &pair.nodes;
    run_inside(
        one,
        "systemctl kill --signal=KILL manual; useradd -u 4242 inner",
    );
    two.run_shell_command("useradd -u 4242 outer");
    for text in [
        "manual.service",
        "4242 is inner in the system and outer on node2",
    ] {
        two.wait_for_shell_command(&format!("understudy status box --json | grep -F '{text}'"));
    }

    one.run_shell_command("understudy exec box systemctl rescue");
    two.wait_for_shell_command("understudy status box --json | grep -F \"state is 'maintenance'\"");
    run_inside(one, "systemctl default; systemctl start manual");
    two.run_shell_command("userdel outer");
    two.wait_for_shell_command(
        "understudy status box --json > /run/status
        ! grep -E 'manual.service|shared_user_id|state is' /run/status",
    );
    pair.wait_in_sync(0);
}

fn upgrade_and_reboot_node(pair: &Pair) {
    let node = &pair.nodes[0];
    let held = node.run_shell_command("apt-mark showhold");
    assert!(held.contains("postgresql-common"), "{held}");
    fetch_packages(node, "postgresql nginx-light");
    node.run_shell_command(
        "DEBIAN_FRONTEND=noninteractive dpkg -i /packages/postgresql-15_* /packages/nginx_* &&
         rm -r /packages",
    );
    assert_node_is_retired(node);

    node.reboot();
    pair.wait_in_sync(1);
    assert_node_is_retired(node);
    let processes = node.run_shell_command("pgrep -x 'postgres|nginx' || :");
    assert_eq!(processes, "");
    run_inside(
        &pair.nodes[1],
        "! grep interrupted /var/log/postgresql/*.log",
    );
}

fn back_up_and_restore(pair: &Pair) {
    let [one, two] = &pair.nodes;
    one.run_shell_command(&format!(
        "set -e; mkdir -m 700 /var/tmp/restore; understudy sync box
         understudy backup box -- tar -c --numeric-owner --xattrs {STORAGE} |
             tar -x --numeric-owner --xattrs-include='*' -C /var/tmp/restore"
    ));
    run_inside(two, "userdel anna; rm -r /srv/share /usr/sbin/nginx");

    one.run_shell_command("understudy restore box --from /var/tmp/restore --yes");
    pair.wait_in_sync(0);
    run_inside(one, "id anna; cat /srv/share/file; curl -f 10.0.0.100");
    one.run_shell_command("rm -r /var/tmp/restore; understudy restore box --discard --yes");
}

fn discard_old_data(node: &Machine) {
    node.run_shell_command(
        "set -e; understudy protect --system --discard --yes
         rmdir /srv/share /home/anna; understudy exec box cat /srv/share/file",
    );
}

/// Runs the commands of the manual.
fn return_to_single_server(node: &Machine) {
    node.run_shell_command(&read_manual_commands("Returning to a single server"));
    node.run_shell_command("apt-get remove -y understudy");
    node.reboot();
}
