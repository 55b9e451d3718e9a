//! Creates every kind of stored data with the package of the previous release, by its manual. Each
//! version then takes over from the other after a power cut, and the upgrade is completed.

use crate::rolling_upgrade::{install, protect_postgresql, set_up_release};
use crate::{Machine, PACKAGE, Pair, REACTION_TIMEOUT};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

const MIRRORS: [&str; 3] = ["pg", "share", "vol"];
const PASSWORD: &str = "from the release";
const FARM_URL: &str = "http://10.0.0.101/";

/// Creates the loop devices that were declared, and installs the farm's server.
const PREPARE_NODE: &str = r#"set -e
systemd-tmpfiles --create loop.conf
mkdir /srv/share
cat > /usr/local/bin/serve << 'END'
#!/usr/bin/perl
use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $server = IO::Socket::INET->new(LocalPort => 80, Listen => 9, ReuseAddr => 1) or die;
while (my $client = $server->accept) {
    while (<$client>) { last if /^\r?$/ }
    print $client "HTTP/1.0 200 OK\r\n\r\nserved";
}
END
chmod +x /usr/local/bin/serve
cat > /etc/systemd/system/serve.service << 'END'
[Service]
ExecStart=/usr/local/bin/serve
ExecStartPost=/bin/sh -c 'until ss -Hltn sport = :80 | grep -q .; do sleep 0.1; done'
END
systemctl daemon-reload"#;

const CREATE_SHARE: &str = "set -e
understudy module create share --from mirror --set nodes=node1,node2 --set directory=/srv/share \
    --set command='sleep infinity'
understudy config apply
understudy promote share --accept first
echo original > /srv/share/note
head -c 24M /dev/urandom > /srv/share/large
understudy sync share";

const OVERWRITE_LARGE_FILE: &str = "systemd-run --unit=writer sh -c 'while :; do
    dd if=/dev/urandom of=/srv/share/large bs=64K seek=9 count=1 conv=notrunc; echo >> /run/written
done'";

/// Prints the digest of the large file in the conflict copy. A copy on a former primary is mixed.
const DIGEST_CONFLICT_COPY: &str = r#"set -e
id=$(understudy conflicts share --json | grep -oP '"id": *"\K[^"]*' | sort | head -n 1)
rm -rf /var/tmp/export
understudy conflicts share export $id /var/tmp/export > /dev/null
cat /var/tmp/export/large* | sha256sum"#;

const CREATE_OTHER_DATA: &str = "set -e
mkdir -p /var/tmp/backup/srv/share
echo restored > /var/tmp/backup/srv/share/note
understudy restore share --from /var/tmp/backup --path /srv/share/note --yes

understudy volume create vol data --size 128MiB --mount /srv/vol --nodes node1,node2
understudy module create web --from farm --set nodes=node1,node2 --set address=10.0.0.101/24 \
    --set unit=serve.service
understudy config apply
understudy promote vol --accept first
understudy start web
cp -a /usr/share/postgresql /srv/vol
sync -f /srv/vol";

/// Commands from the manual of the release, on the primary of all mirrors. Growing a mounted file
/// system would need `CAP_SYS_RESOURCE`.
const USE_DOCUMENTED_COMMANDS: &str = "set -ex
understudy status
understudy log pg
understudy log --since 1h --lines 5
understudy support /var/tmp/support.tar.gz
understudy completions bash > /dev/null
understudy man status > /dev/null
understudy keygen /var/tmp/spare.key

understudy config check
understudy config diff
understudy config apply
understudy reload
understudy module templates
understudy module templates postgresql
understudy key rotate
understudy key rotate --witness

understudy volume list
understudy volume grow vol data --size 160MiB --dry-run
understudy volume check vol data --yes
understudy farm lookup 10.0.0.9 web
understudy drain web
understudy undrain web

understudy failover off pg
understudy failover on pg
understudy checks off pg
understudy checks on pg
understudy maintenance on pg
understudy maintenance off pg
understudy restart pg
understudy reset pg
understudy cancel
understudy resync pg --estimate
understudy resync pg
understudy backup share -- cat /srv/share/note

understudy restore share --redo --yes
grep restored /srv/share/note
understudy restore share --discard --yes

understudy stop share
understudy unguard share
echo edited > /srv/share/offline
understudy guard share
understudy start share --source node2
understudy wait share --state PRIM
grep edited /srv/share/offline
for module in pg share vol; do understudy verify $module; done

understudy conflicts
understudy shutdown --dry-run
understudy maintenance on --yes
understudy maintenance off";

/// The commands of that manual that take modules out of service, on the first node.
const REMOVE_MODULES: &str = "set -ex
understudy switchover pg --to node1 --yes
understudy unprotect pg --yes
runuser -u postgres -- psql -c 'SELECT 1'
understudy module remove web --yes
understudy module remove share --yes
understudy release share --accept conflicts
grep edited /srv/share/offline";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path, release: &Path) {
    let mut pair = Pair::set_up(lab, image, |_| false);
    let witness = pair.boot_machine(lab, 2);
    for node in &pair.nodes {
        node.run_shell_command(include_str!("loop-devices.sh"));
        node.run_shell_command(PREPARE_NODE);
    }
    set_up_release(&pair, &witness, release);

    let conflict_copy = create_conflict_copy(&mut pair, lab, &witness);
    pair.nodes[0].run_shell_command(CREATE_OTHER_DATA);
    protect_postgresql(&pair.nodes[0]);
    create_console_user(&pair);
    wait_until_served_by(&pair, 0);
    let history = list_history(&pair.nodes[0]);
    assert!(!history.is_empty());

    let client = pair.start_client();
    install(&witness, &PACKAGE);
    install(&pair.nodes[1], &PACKAGE);
    pair.nodes[1].reboot();
    wait_until_served_by(&pair, 0);

    for (lost, survivor) in [(0, 1), (1, 0)] {
        pair.nodes[lost].cut_power();
        assert_serves_files(&pair, survivor);
        client.wait_for_more_acks();
        pair.restore_power(lab, lost);
        wait_until_served_by(&pair, survivor);
    }

    install(&pair.nodes[0], &PACKAGE);
    pair.nodes[0].reboot();
    wait_until_served_by(&pair, 1);
    client.wait_for_more_acks();

    let two = &pair.nodes[1];
    two.assert_has_numbers(&client.stop());
    assert_eq!(two.run_shell_command(DIGEST_CONFLICT_COPY), conflict_copy);
    for (node, address) in pair.nodes.iter().zip(["10.0.0.1", "10.0.0.2"]) {
        let missing = &history - &list_history(node);
        assert!(missing.is_empty(), "{}: {missing:?}", node.name);

        let login = json!({ "name": "vera", "password": PASSWORD });
        assert_eq!(post(&pair, address, "login", "", &login)["role"], "viewer");
    }

    two.run_shell_command("understudy restore share --undo --yes; grep original /srv/share/note");
    two.run_shell_command(USE_DOCUMENTED_COMMANDS);
    wait_until_served_by(&pair, 0);
    pair.nodes[0].run_shell_command(REMOVE_MODULES);
}

/// Cuts the power of both nodes during writes to a large file. Returns the digest of the version
/// that the second node keeps as a conflict copy.
fn create_conflict_copy(pair: &mut Pair, lab: &Arc<Lab>, witness: &Machine) -> String {
    let one = &pair.nodes[0];
    one.run_shell_command(CREATE_SHARE);
    one.run_shell_command("understudy wait share --state PRIM");
    one.run_shell_command(OVERWRITE_LARGE_FILE);
    one.wait_for_shell_command("test -s /run/written");

    // Otherwise the first node might continue alone.
    witness.run_shell_command("systemctl stop understudy-witness");
    pair.nodes[1].cut_power();
    pair.nodes[0].cut_power();
    witness.run_shell_command("systemctl start understudy-witness");
    for index in [0, 1] {
        pair.restore_power(lab, index);
    }

    let [one, two] = &pair.nodes;
    one.wait_for_shell_command("understudy wait share --state PRIM");
    two.wait_for_shell_command("understudy conflicts share --json | grep '\"large_files\": *{'");
    two.run_shell_command(DIGEST_CONFLICT_COPY)
}

/// Sends a request to the console of the node at `address`, as a client on the network.
fn post(pair: &Pair, address: &str, path: &str, token: &str, body: &Value) -> Value {
    let url = format!("https://{address}:7482/api/v1/{path}");
    let header = format!("Authorization: Bearer {token}");
    let body = body.to_string();
    let response = pair.hub.run([
        "curl", "-fksS", "-m", "30", "-H", &header, "-d", &body, &url,
    ]);
    serde_json::from_str(&response).expect("JSON")
}

fn create_console_user(pair: &Pair) {
    let printed = pair.nodes[0].run_shell_command("understudy console --json");
    let printed: Value = serde_json::from_str(&printed).expect("JSON");
    let url = printed["url"].as_str().expect("a URL");
    let (_, link) = url.split_once('#').expect("a login link");

    let session = post(pair, "10.0.0.1", "login", "", &json!({ "link": link }));
    let token = session["token"].as_str().expect("a token");
    let user = json!({ "name": "vera", "password": PASSWORD });
    post(pair, "10.0.0.1", "users", token, &user);
}

/// Identifies the records of the history that have ended, except for its gaps.
fn list_history(node: &Machine) -> BTreeSet<String> {
    let output = node.run_shell_command("understudy log --json -n 1000");
    output
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("JSON"))
        .filter(|record| !record["ended"].is_null() && record["kind"] != "gap")
        .map(|record| format!("{} {}", record["id"], record["began"]))
        .collect()
}

fn wait_until_served_by(pair: &Pair, primary: usize) {
    for module in MIRRORS {
        let wait = format!("understudy wait {module} --state PRIM");
        pair.nodes[primary].wait_for_shell_command(&wait);
    }
    pair.wait_in_sync(primary);
    assert_serves_files(pair, primary);
}

fn assert_serves_files(pair: &Pair, primary: usize) {
    pair.nodes[primary].wait_for_shell_command(
        "set -e; grep restored /srv/share/note; date > /srv/share/date
         diff -r --no-dereference /usr/share/postgresql /srv/vol/postgresql",
    );

    let fetch = || {
        let output = pair.hub.try_run(["curl", "-s", "-m", "2", FARM_URL]);
        (output.stdout == b"served").then_some(())
    };
    assert!(poll_until_some(REACTION_TIMEOUT, fetch).is_some());
}
