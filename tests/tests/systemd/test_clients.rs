//! Clients judge the test of `protect`.

use super::protect::{expect_failure, wait_for_status};
use super::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// A web application whose first page redirects to one with the status in /run/status.
const INSTALL: &str = r#"set -e; systemctl disable --now postgresql
useradd --system --uid 777 shop; install -d -o shop /var/lib/shop /var/cache/shop /var/log/shop
echo 200 > /run/status; echo orders > /var/lib/shop/orders
cat > /opt/serve <<'END'
use IO::Socket::INET;
my $port = IO::Socket::INET->new(LocalPort => 8080, Listen => 9, ReuseAddr => 1) or die $!;
$SIG{PIPE} = "IGNORE";
while (my $client = $port->accept) {
    local $/ = "\r\n\r\n";
    my $status = <$client> =~ m{^GET / } ? 302 : `cat /run/status` + 0;
    print $client "HTTP/1.1 $status X\r\nLocation: /login\r\nConnection: close\r\n\r\n";
}
END
printf '[Service]\nUser=shop\nExecStart=/usr/bin/perl /opt/serve
[Install]\nWantedBy=multi-user.target\n' > /etc/systemd/system/shop.service
systemctl daemon-reload; systemctl enable --now shop"#;

const PROTECT: &str = "understudy protect shop --address 10.0.0.100 --replace node2 --yes";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(INSTALL);
    }
    let [one, two] = &pair.nodes;
    check_address_of_another_host(&pair);
    check_records_among_logs_and_caches(one);

    // A client that fails on the first node undoes the takeover.
    let command = format!("{PROTECT} --test-command 'echo no rows; false'");
    expect_failure(one, &command, "no rows); systemd runs the application");

    // Regression test: the application had "worked" on a node where every page failed.
    two.run_shell_command("echo 500 > /run/status");
    expect_failure(one, PROTECT, "returned 500 instead of 200");
    wait_for_status(one, "node2 failed: http://10.0.0.100:8080/ did not work");
    one.run_shell_command("understudy wait shop --state PRIM");
    expect_failure(one, PROTECT, "has an obstacle to a takeover");
    unprotect(&pair);

    two.run_shell_command("echo 200 > /run/status");
    let output = one.run_shell_command(&format!(
        "{PROTECT} --test-url 'http://shop.invalid:8080/?key=zqsecret' \
         --test-command 'echo $UNDERSTUDY_VIRTUAL_IP >> /run/tested'"
    ));
    assert!(output.contains("has worked on node2"), "{output}");
    assert!(!output.contains("zqsecret"), "{output}");
    let tested = one.run_shell_command("cat /run/tested");
    assert_eq!(tested, "10.0.0.100\n".repeat(2));
    let output = one.run_shell_command(&format!("{PROTECT} --test-command false"));
    assert!(output.contains("The client was not run"), "{output}");
    unprotect(&pair);

    let output = one.run_shell_command(PROTECT);
    assert!(output.contains("has started on node2"), "{output}");
}

fn unprotect(pair: &Pair) {
    pair.nodes[0].run_shell_command("understudy unprotect shop --yes");
    pair.nodes[1].run_shell_command("understudy release shop --accept conflicts");
}

/// Regression test: the node took the address of its gateway.
fn check_address_of_another_host(pair: &Pair) {
    let [one, two] = &pair.nodes;
    two.run_shell_command("ip address add 10.0.0.100/24 dev eth0");
    expect_failure(one, PROTECT, "another host answers for the virtual IP");
    two.run_shell_command("ip address del 10.0.0.100/24 dev eth0");
}

/// Regression test: these files stayed behind without a question.
fn check_records_among_logs_and_caches(node: &Machine) {
    let write = |file: &str| node.run_shell_command(&format!("runuser -u shop touch {file}"));
    write("/var/log/shop/access.log");
    let plan = node.run_shell_command(&format!("{PROTECT} --dry-run"));
    assert!(!plan.contains("Questions:"), "{plan}");

    for (directory, name) in [("/var/log/shop", "calls.csv"), ("/var/cache/shop", "job")] {
        write(&format!("{directory}/{name}"));
        expect_failure(node, PROTECT, &format!("{directory} may hold data"));
        node.run_shell_command(&format!("rm {directory}/{name}"));
    }
}
