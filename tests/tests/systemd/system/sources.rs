//! Creates systems with the template, from each kind of source.

use super::super::{Pair, SLOW, run_with_image};
use super::{IMAGE, SCRIPTS, install, read_manual_commands, run_inside};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use tests::lab::Lab;

const MIRROR: &str = "http://10.0.0.9:8000/debian";

#[test]
fn debian_13_is_installed_on_nodes_with_debian_12() {
    if SLOW.should_run() {
        run_with_image("system-13-in-12", IMAGE, |lab, image| {
            install_debian(lab, image, "trixie", ["12", "13"]);
        });
    }
}

#[test]
fn debian_12_is_installed_on_nodes_with_debian_13() {
    if SLOW.should_run() {
        run_with_image("system-12-in-13", "system-trixie", |lab, image| {
            install_debian(lab, image, "bookworm", ["13", "12"]);
        });
    }
}

/// `versions` are those of the nodes and of the system.
fn install_debian(lab: &Arc<Lab>, image: &Path, release: &str, versions: [&str; 2]) {
    let files = image.with_file_name("debian-mirror");
    let mut download = Command::new(format!("{SCRIPTS}/mirror"));
    let output = download.arg(&files).arg(release).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let mut pair = Pair::set_up_without_module(lab, image);
    let mut server = pair.hub.command("python3");
    server.args(["-m", "http.server", "8000", "--directory"]);
    let mut server = server.arg(&files).stderr(Stdio::null()).spawn().unwrap();
    let node = &pair.nodes[0];
    install(node, "debootstrap debian-archive-keyring xz-utils");
    node.wait_for_shell_command(&format!("curl -f {MIRROR}/dists/{release}/InRelease"));

    let options = format!("source={release} --set mirror={MIRROR} --set size=1GiB");
    let commands = read_manual_commands("Creating a new system");
    let commands = commands.replace("source=trixie", &options);
    node.run_shell_command(&format!("trap 'understudy log box' EXIT; {commands}"));
    server.kill().unwrap();
    server.wait().unwrap();

    let version = "cut -d . -f 1 /etc/debian_version";
    let found = [node.run_shell_command(version), run_inside(node, version)];
    assert_eq!(found.map(|text| text.trim().to_owned()), versions);
    // The IDs of new accounts differ from those that a node assigns.
    let ids = run_inside(
        node,
        "adduser --quiet --system shop; useradd anna; id -u shop; id -u anna; hostname",
    );
    assert!(
        ids.starts_with('5') && ids.ends_with("\n2000\nbox\n"),
        "{ids}"
    );
    assert_system_follows(lab, &mut pair);
}

#[test]
fn directory_and_archive_are_imported() {
    if !SLOW.should_run() {
        return;
    }
    run_with_image("system-import", IMAGE, |lab, image| {
        let mut pair = Pair::set_up_without_module(lab, image);
        for node in &pair.nodes {
            node.run_shell_command("mkdir /srv/other");
        }
        let node = &pair.nodes[0];
        // On the node, these links would lead to its own files.
        node.run_shell_command(
            "set -e; mkdir /srv/source; cd /srv/source; mkdir dev proc run sys root tmp
             cp -a /bin /etc /lib* /sbin /usr /var .; rm -r etc/understudy* var/lib/understudy
             for file in hostname hosts machine-id resolv.conf; do
                 echo intact > /root/canary-$file; ln -sf /root/canary-$file etc/$file
             done
             echo 'inner:x:4242:4242:::' >> etc/passwd; useradd -u 4242 outer
             tar -cf /root/box.tar .",
        );

        let create = "understudy module create box --from system --set directory=/srv/box";
        node.run_shell_command(&format!(
            "{create} --set source=/root/box.tar --set size=1GiB && understudy config apply --yes"
        ));
        let promote = "! understudy promote box --accept first && understudy log box";
        let log = node.run_shell_command(promote);
        assert!(
            log.contains("4242 (inner in the system, outer here)"),
            "{log}"
        );
        node.run_shell_command("userdel outer; understudy reset box");
        // The start has also failed on the other node, which lacks the source.
        node.wait_for_shell_command("understudy exec box true && understudy reset box");
        node.wait_for_shell_command("understudy status box | grep -F 'OK [in_sync]'");
        assert_system_follows(lab, &mut pair);

        let node = &pair.nodes[0];
        import_directory(&pair);
        assert_eq!(
            node.run_shell_command("cat /root/canary-* | uniq"),
            "intact\n"
        );
    });
}

fn import_directory(pair: &Pair) {
    let name = pair.nodes[0].run_shell_command(
        "exec 3>&1 >&2; set -e
         understudy module create other --from system --set directory=/srv/other \
             --set source=/srv/source --set volume=no --set hostname=second
         understudy config apply --yes; understudy promote other --accept first
         understudy exec other hostname >&3",
    );
    assert_eq!(name, "second\n");

    let [one, two] = &pair.nodes;
    one.wait_for_shell_command("understudy swap other");
    assert_eq!(
        two.run_shell_command("understudy exec other hostname"),
        name
    );
    // Both the mount and the secondary's copy are private.
    for node in &pair.nodes {
        node.run_shell_command("! setpriv --reuid=1 --regid=1 --clear-groups ls /srv/other/root");
    }
}

/// Checks that a file and the identity survive a switchover, a killed system and a power cut.
fn assert_system_follows(lab: &Arc<Lab>, pair: &mut Pair) {
    let read = "understudy exec box sh -c 'hostname; cat /etc/machine-id /srv/note'";
    pair.wait_in_sync(0);
    run_inside(&pair.nodes[0], "echo kept > /srv/note");
    let expected = pair.nodes[0].run_shell_command(read);

    pair.nodes[0].run_shell_command("understudy swap box");
    pair.wait_in_sync(1);
    assert_eq!(pair.nodes[1].run_shell_command(read), expected);

    pair.nodes[1].run_shell_command("systemctl kill --signal=KILL understudy-app-box-system");
    assert_eq!(pair.nodes[1].wait_for_shell_command(read), expected);
    pair.wait_in_sync(1);
    pair.nodes[1].wait_for_shell_command("understudy status box | grep 'services passes'");

    pair.nodes[1].cut_power();
    assert_eq!(pair.nodes[0].wait_for_shell_command(read), expected);
    pair.restore_power(lab, 1);
    pair.wait_in_sync(0);
}
