//! The keys of `cluster.toml` for listeners, notifications and networks.

use super::super::with_witness;
use super::Class::{Live, Never, Restart};
use super::rig::{CLUSTER, Rig, wait_until};
use super::{Case, Suite};
use std::fs;
use tests::cluster::Setup;

#[test]
fn listeners_notifications_and_cluster_name() {
    SERVICES.run_in_full_tier();
}

#[test]
fn node_networks() {
    NETWORKS.run_in_full_tier();
}

/// Records an HTTP request in the file `webhook`.
const WEB_SERVER: &str = r#"while read -r line && [ ${#line} -gt 1 ]; do
    echo "$line" >> $LAB/webhook
    case $line in [Cc]ontent-[Ll]ength:*) length=$(echo "$line" | tr -dc 0-9) ;; esac
done
head -c "$length" >> $LAB/webhook
printf 'HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n'"#;

/// Records an SMTP session in the file `mail`.
const MAIL_SERVER: &str = r#"printf '220 test\r\n'
while read -r line; do
    echo "$line" >> $LAB/mail
    case $line in
    DATA*) printf '354 continue\r\n'; sed '/^\.\r$/q' >> $LAB/mail ;;
    QUIT*) printf '221 closing\r\n'; exit ;;
    esac
    printf '250 OK\r\n'
done"#;

/// Waits until both nodes listen on `new` and no longer on `old`. `protocol` is `t` or `u`.
fn assert_port_moved(rig: &Rig, protocol: char, old: u16, new: u16) {
    for index in 0..2 {
        let list = || rig.run_on(index, &format!("ss -Hln{protocol}"));
        wait_until("the new port", list, |sockets| {
            sockets.contains(&format!(":{new} ")) && !sockets.contains(&format!(":{old} "))
        });
    }
}

/// Starts or stops the secondary, and waits until the notification has written `text` to `file`.
/// `notify test` reads the files itself, so it would not show whether the daemon uses them.
fn provoke_notification(rig: &Rig, verb: &str, file: &str, text: &str) {
    rig.site.nodes[1].send_local_module_request(verb);
    rig.wait_for_file(file, text);
}

pub(super) const SERVICES: Suite = Suite {
    name: "c-keys-cluster",
    start: |lab| {
        let mut rig = Rig::create(lab, with_witness());
        rig.write_certificate("mail", "$NET.9");
        let authority = rig.expand("$LAB/mail.pem");
        for node in &mut rig.site.nodes {
            node.daemon_env.push(("SSL_CERT_FILE", authority.clone()));
        }
        rig.start_mirror()
    },
    cases: &[
        Case {
            keys: "cluster.schema",
            class: Never,
            change: |rig| rig.set_cluster("schema = 2"),
            observe: |rig| rig.wait_until_ok(),
        },
        Case {
            keys: "module.schema",
            class: Never,
            change: |rig| rig.set_module("schema = 2"),
            observe: |rig| rig.wait_until_ok(),
        },
        Case {
            keys: "node.name",
            class: Never,
            change: |rig| {
                rig.set_in_last(CLUSTER, "node", "name = 'z'");
                rig.set_module("nodes = ['a', 'z']");
            },
            observe: |rig| rig.wait_until_ok(),
        },
        Case {
            keys: "ports.http",
            class: Live,
            change: |rig| rig.set_cluster("ports.http = 7490"),
            observe: |rig| {
                assert_port_moved(rig, 't', 7480, 7490);
                rig.wait_for_output(1, "curl -s $NET.1:7490/health/ledger", "OK");
            },
        },
        Case {
            keys: "ports.health",
            class: Live,
            change: |rig| rig.set_cluster("ports.health = 7491"),
            observe: |rig| rig.wait_for_output(1, "curl -s $NET.100:7491/health/ledger", "OK"),
        },
        Case {
            keys: "ports.console",
            class: Live,
            change: |rig| rig.set_cluster("ports.console = 7492"),
            observe: |rig| assert_port_moved(rig, 't', 7482, 7492),
        },
        Case {
            keys: "console.certificate console.key",
            class: Live,
            change: |rig| {
                rig.write_certificate("console", "$NET.2");
                rig.set_cluster(
                    "console = { certificate = '$LAB/console.pem', key = '$LAB/console.key' }",
                );
            },
            observe: |rig| {
                let request = "curl -sSi --cacert $LAB/console.pem https://$NET.2:7492/";
                rig.wait_for_output(0, request, " 200");
            },
        },
        Case {
            keys: "notify.command",
            class: Live,
            change: |rig| {
                let record = "echo $UNDERSTUDY_CLUSTER $UNDERSTUDY_NODE $UNDERSTUDY_EVENT";
                rig.write_script("notify", &format!("{record} >> $LAB/notified"));
                rig.set_cluster("notify.command = ['$LAB/notify']");
            },
            observe: |rig| {
                provoke_notification(rig, "stop", "notified", "lab a unprotected");
            },
        },
        Case {
            keys: "notify.webhook notify.webhook_body",
            class: Live,
            change: |rig| {
                rig.serve_on_hub("TCP", 8080, "", WEB_SERVER);
                rig.set_cluster(
                    "[notify]\nwebhook = 'http://$NET.9:8080/hook'\nwebhook_body = '<{event}>'",
                );
            },
            observe: |rig| {
                provoke_notification(rig, "start", "webhook", "<resolved>");
                rig.wait_for_file("webhook", "POST /hook");
            },
        },
        Case {
            keys: "notify.mail_server notify.mail_from notify.mail_to",
            class: Live,
            change: |rig| {
                let options = ",cert=$LAB/mail.pem,key=$LAB/mail.key,verify=0";
                rig.serve_on_hub("OPENSSL", 4650, options, MAIL_SERVER);
                rig.set_cluster(
                    "[notify]\nmail_server = 'smtps://$NET.9:4650'\n\
                     mail_from = 'from@example.org'\nmail_to = ['to@example.org']",
                );
            },
            observe: |rig| {
                provoke_notification(rig, "stop", "mail", "MAIL FROM:<from@example.org>");
                rig.wait_for_file("mail", "RCPT TO:<to@example.org>");
                rig.site.nodes[1].send_local_module_request("start");
                rig.wait_until_ok();
            },
        },
        Case {
            keys: "cluster.key_file",
            class: Live,
            change: |rig| {
                fs::copy(&rig.site.keys[0], rig.path("moved.key")).expect("copy the key");
                rig.set_cluster("key_file = '$LAB/moved.key'");
            },
            observe: |rig| {
                fs::remove_file(&rig.site.keys[0]).expect("remove the previous file");
                rig.run_cli("reload");
                rig.lose_secondary_temporarily();
                rig.swap();
            },
        },
        Case {
            keys: "ports.heartbeat",
            class: Restart,
            change: |rig| rig.set_cluster("ports.heartbeat = 7401"),
            observe: |rig| assert_port_moved(rig, 'u', 7400, 7401),
        },
        Case {
            keys: "ports.control",
            class: Restart,
            change: |rig| rig.set_cluster("ports.control = 7402"),
            observe: |rig| assert_port_moved(rig, 't', 7400, 7402),
        },
        Case {
            keys: "cluster.name",
            class: Restart,
            change: |rig| {
                // The witness selects the key by the name of the cluster.
                rig.run_on(0, "cp -p $LAB/hub/keys/lab.key $LAB/hub/keys/renamed.key");
                rig.set_cluster("name = 'renamed'");
            },
            observe: |rig| {
                rig.wait_until_ok();
                rig.fail_over();
                rig.wait_for_file("notified", "renamed ");
            },
        },
    ],
};

/// Returns the address of a node on the second network.
fn second_address(rig: &Rig, index: usize) -> String {
    rig.site.node_address(index, 1).to_string()
}

/// Sets the addresses of both nodes. `$SECOND` stands for a node's address on the second network.
fn set_addresses(rig: &Rig, addresses: [&str; 2]) {
    let [a, b] = [0, 1].map(|at| addresses[at].replace("$SECOND", &second_address(rig, at)));
    rig.set_cluster(&format!(
        "node = [{{ name = 'a', addresses = [{a}] }}, {{ name = 'b', addresses = [{b}] }}]"
    ));
}

/// Waits until the engine of `a` is connected to `address`, and to no other address of `b`.
fn assert_replicates_to(rig: &Rig, address: &str) {
    let engine = rig.run_on(0, "pgrep -f ' [e]ngine '");
    let filter = format!(
        "ss -Htnp state established dport 7400 | grep pid={},",
        engine.trim()
    );
    let list = || rig.run_shell(&rig.site.nodes[0].host, &filter);
    let peer = rig.expand(&format!("{address}:7400"));
    wait_until(&peer, list, |sockets| {
        !sockets.is_empty() && sockets.lines().all(|line| line.contains(&peer))
    });
    rig.wait_until_ok();
}

pub(super) const NETWORKS: Suite = Suite {
    name: "c-keys-networks",
    start: |lab| {
        let setup = Setup {
            networks: 2,
            ..with_witness()
        };
        Rig::create(lab, setup).start_mirror()
    },
    cases: &[
        Case {
            keys: "node.addresses",
            class: Live,
            change: |rig| {
                rig.run_on(1, "ip address add $NET.12/24 dev eth0");
                set_addresses(rig, ["'$NET.1', '$SECOND'", "'$NET.12', '$SECOND'"]);
            },
            observe: |rig| assert_replicates_to(rig, "$NET.12"),
        },
        Case {
            keys: "node.addresses.bind node.addresses.advertise",
            class: Live,
            change: |rig| {
                rig.run_on(
                    1,
                    "ip address add $NET.22/24 dev eth0; ip address add $NET.32/24 dev eth0
                     nft 'table ip nat {
                         chain in { type nat hook prerouting priority -100;
                                    ip daddr $NET.32 dnat to $NET.22; }
                         chain out { type nat hook postrouting priority 100;
                                     ip saddr $NET.22 oif eth0 snat to $NET.32; }
                     }'",
                );
                let translated = "{ bind = '$NET.22', advertise = '$NET.32' }, '$SECOND'";
                set_addresses(rig, ["'$NET.1', '$SECOND'", translated]);
            },
            observe: |rig| {
                rig.wait_for_output(1, "ss -Hltn", "$NET.22:7400");
                assert_replicates_to(rig, "$NET.32");
            },
        },
        Case {
            keys: "node.addresses.roles",
            class: Live,
            change: |rig| {
                let a = "{ bind = '$NET.1', roles = ['heartbeat'] }, '$SECOND'";
                let b =
                    "{ bind = '$NET.22', advertise = '$NET.32', roles = ['heartbeat'] }, '$SECOND'";
                set_addresses(rig, [a, b]);
            },
            observe: |rig| assert_replicates_to(rig, &second_address(rig, 1)),
        },
        // The removal of a network.
        Case {
            keys: "node.addresses",
            class: Live,
            change: |rig| set_addresses(rig, ["'$NET.1'", "'$NET.2'"]),
            observe: |rig| {
                assert_replicates_to(rig, "$NET.2");
                rig.fail_over();
            },
        },
    ],
};
