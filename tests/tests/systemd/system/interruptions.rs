//! Interrupts the move of a server at each step. Afterwards exactly one copy of its service must
//! run, with every order that was acknowledged.

use super::super::protect::KILL_WORKER;
use super::super::{Pair, REACTION_TIMEOUT, SCENARIO_TIMEOUT, SLOW, run_with_timeout};
use super::{IMAGE, PROTECT};
use std::path::Path;
use std::process::Child;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

/// A service that flushes each line that it receives, and then acknowledges it.
const INSTALL: &str = r#"set -e; mkdir /srv/shop; : > /srv/shop/orders
cat > /usr/local/bin/shop <<'END'
use IO::Socket::INET;
my $port = IO::Socket::INET->new(LocalPort => 7000, Listen => 9, ReuseAddr => 1) or die $!;
$SIG{PIPE} = "IGNORE";
while (my $client = $port->accept) {
    my $line = <$client> // next;
    if ($line eq "list\n") { print $client `cat /srv/shop/orders`, "end\n"; next }
    open my $orders, ">>", "/srv/shop/orders" or die $!;
    syswrite $orders, $line and $orders->sync and print $client $line;
}
END
printf '[Service]\nExecStart=/usr/bin/perl /usr/local/bin/shop
[Install]\nWantedBy=multi-user.target\n' > /etc/systemd/system/shop.service
echo '0 0 * * * root true' > /etc/cron.d/report
systemctl enable --now shop; sync -f /etc"#;

/// Prints each acknowledged order, until the file `$1` exists. It uses the node's own address, at
/// which the service is reachable before and after the move.
const PLACE_ORDERS: &str = r#"for n in $(seq 100000); do
    [ ! -e "$1" ] || break
    timeout 1 bash -c 'exec 3<> /dev/tcp/10.0.0.1/7000; echo $0 >&3; head -1 <&3' $0-$n
    sleep 0.05
done 2> /dev/null"#;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    PowerCut,
    KilledWorker,
}

#[test]
fn move_survives_a_power_cut_at_each_step() {
    run("system-cut", Fault::PowerCut);
}

#[test]
fn move_survives_the_death_of_its_worker_at_each_step() {
    run("system-killed", Fault::KilledWorker);
}

fn run(name: &str, fault: Fault) {
    if SLOW.should_run() {
        let scenario = move |lab: &Arc<Lab>, image: &Path| interrupt_each_step(lab, image, fault);
        run_with_timeout(name, IMAGE, 2 * SCENARIO_TIMEOUT, scenario);
    }
}

fn interrupt_each_step(lab: &Arc<Lab>, image: &Path, fault: Fault) {
    let mut pair = Pair::set_up_without_module(lab, image);
    pair.nodes[0].run_shell_command(INSTALL);
    let protect = format!("{PROTECT} --no-test --set size=1GiB");

    // The steps after the commit point cannot be repeated on one server, so the last is the first
    // of them. The rest is shared with the protection of units.
    let mut orders = Vec::new();
    for step in 1.. {
        let stop_file = pair.hub.dir.join(format!("stop-{step}"));
        let customer = start_customer(&pair, step, &stop_file);
        interrupt_move(&mut pair, lab, &protect, step, fault);
        pair.hub.run(["touch", stop_file.to_str().unwrap()]);
        let output = customer.wait_with_output().unwrap().stdout;
        orders.extend(String::from_utf8(output).unwrap().lines().map(String::from));
        assert_one_copy_has(&pair, &orders);

        let node = &pair.nodes[0];
        let records = node.run_shell_command("ls /var/lib/understudy-server || :");
        eprintln!("step {step}: {} orders, {records}", orders.len());
        if records.contains("box.moved") {
            assert!(step > 6 && orders.len() > 100, "step {step}");
            break;
        }
        if records.contains("box.moving") {
            assert!(fault == Fault::PowerCut, "the move was not undone");
            let advice = format!("{protect} 2>&1 | grep -F '`understudy unprotect box`'");
            node.wait_for_shell_command(&advice);
            node.wait_for_shell_command("understudy unprotect box --yes");
        }
        node.run_shell_command("[ -e /etc/cron.d/report ] && [ ! -e /etc/understudy/modules/box ]");
    }

    let node = &pair.nodes[0];
    node.run_shell_command("[ ! -e /etc/cron.d/report ] && [ ! -e /srv/shop/orders ]");
    let advice = format!("{protect} 2>&1 | grep -F '`understudy start box`'");
    node.wait_for_shell_command(&advice);
    node.run_shell_command("understudy start box");
    pair.wait_in_sync(0);
    node.run_shell_command("understudy swap box && understudy swap box");
    assert_one_copy_has(&pair, &orders);
}

fn start_customer(pair: &Pair, step: u32, stop_file: &Path) -> Child {
    let mut command = pair.hub.command("bash");
    command.args(["-c", PLACE_ORDERS, &step.to_string()]);
    command.arg(stop_file).stdout(std::process::Stdio::piped());
    command.spawn().unwrap()
}

fn interrupt_move(pair: &mut Pair, lab: &Arc<Lab>, protect: &str, step: u32, fault: Fault) {
    let (signal, wait) = match fault {
        Fault::PowerCut => ("STOP", ":"),
        Fault::KilledWorker => ("KILL", "wait"),
    };
    let output = pair.nodes[0].run_shell_command(&format!(
        "earlier=$(echo /run/understudy/node/operations/*)
        {protect} > /run/output 2>&1 &
        perl -e '{KILL_WORKER}' {step} \"$earlier\" {signal}; status=$?
        {wait}; tail -n 3 /run/output; exit $status"
    ));
    eprintln!("{output}");

    if fault == Fault::PowerCut {
        pair.nodes[0].cut_power();
        pair.restore_power(lab, 0);
    }
}

fn assert_one_copy_has(pair: &Pair, orders: &[String]) {
    let request = "exec 3<> /dev/tcp/10.0.0.1/7000; echo list >&3; cat <&3";
    let fetch = || {
        let output = pair.hub.try_run(["timeout", "5", "bash", "-ec", request]);
        Some(String::from_utf8(output.stdout).unwrap()).filter(|text| text.ends_with("end\n"))
    };
    let stored = poll_until_some(REACTION_TIMEOUT, fetch).unwrap_or_else(|| {
        let status = pair.nodes[0].run_shell_command("understudy status box; understudy log box");
        panic!("the service does not respond:\n{status}")
    });
    for order in orders {
        assert!(stored.lines().any(|line| line == order), "{order} is lost");
    }

    let count = "pgrep -cf '^/usr/bin/perl /usr/local/bin/shop' || :";
    let counts = pair.nodes.each_ref().map(|it| it.run_shell_command(count));
    assert_eq!(counts, ["1\n", "0\n"]);
}
