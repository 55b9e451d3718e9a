//! Tests the samba template with Samba's own client. Both nodes must appear as one server, and an
//! interrupted copy must be resumable.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::rng::{Rng, choose_and_print_seed};
use tests::tree::Ignore;

/// Users that exist on every Debian system.
const OWNER: &str = "daemon";
const DENIED: &str = "games";
/// The number of bytes fed to the client before the module moves. It exceeds what the client
/// buffers before it starts sending.
const BEFORE_CUT: usize = 24 << 20;

/// Resumes a copy at the end of the existing file. `smbclient reput` is not used, because in Samba
/// 4.17 it writes the remainder over the beginning, on any file system.
const RESUME_SCRIPT: &str = r#"
import sys
from samba import credentials
from samba.dcerpc.security import SEC_FILE_WRITE_DATA
from samba.samba3 import libsmb_samba_internal, param
server, user, source, name = sys.argv[1:]
settings, login = param.get_context(), credentials.Credentials()
settings.load("/dev/null")
login.guess(settings)
login.parse_string(user + "%secret")
share = libsmb_samba_internal.Conn(server, "share", settings, login)
at = share.list("", name)[0]["size"]
copy = share.create(name, DesiredAccess=SEC_FILE_WRITE_DATA)
source = open(source, "rb")
source.seek(at)
while piece := source.read(1 << 20):
    at += share.write(copy, piece, at)
share.close(copy)
"#;

fn mount_private_samba_dirs(host: &Host) {
    for dir in ["/run", "/var/log/samba", "/var/cache/samba"] {
        host.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", dir]);
    }
}

fn smb_client_command(site: &Site, program: &str, user: &str, args: &[&str]) -> Command {
    let mut command = site.hub.command(program);
    command
        .arg(format!("//{}/share", site.virtual_address()))
        .arg(format!("--user={user}%secret"))
        .args(args);
    command
}

#[track_caller]
fn assert_command_prints(mut command: Command, expected: &str) {
    let output = command.output().expect("run nsenter");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        printed.contains(expected),
        "{command:?} did not print `{expected}`:\n{printed}"
    );
}

fn assert_streams_and_acls_are_preserved(site: &Site) {
    assert_command_prints(
        smb_client_command(site, "smbclient", OWNER, &["-c", "get letter:note -"]),
        "[share]",
    );
    assert_command_prints(
        smb_client_command(site, "smbcacls", OWNER, &["letter"]),
        &format!("ACL:FILES\\{DENIED}:DENIED"),
    );
    assert_command_prints(
        smb_client_command(site, "smbclient", DENIED, &["-c", "get letter -"]),
        "NT_STATUS_ACCESS_DENIED opening",
    );
}

/// Runs `move_module` during a copy, and then resumes the copy. The client reads from a pipe that
/// stays open, so the copy is in progress however long the move takes.
fn assert_file_copy_resumes_on_other_node(
    site: &mut Site,
    from: usize,
    source: &str,
    move_module: impl FnOnce(&mut Site),
) {
    let (name, bytes) = (
        format!("copy{from}"),
        fs::read(source).expect("read the source"),
    );
    let mut copy = smb_client_command(site, "smbclient", OWNER, &["-c", &format!("put - {name}")])
        .stdin(Stdio::piped())
        .spawn()
        .expect("run nsenter");
    copy.stdin
        .as_mut()
        .expect("stdin is piped")
        .write_all(&bytes[..BEFORE_CUT])
        .expect("feed the client");
    let replica = site.nodes[1 - from].backing_dir().join(&name);
    poll_until_some(WORK_TIMEOUT, || {
        fs::metadata(&replica).ok().filter(|file| file.len() > 0)
    })
    .expect("the copy starts");
    move_module(site);
    assert!(
        !copy.wait().expect("wait for the client").success(),
        "the client must report that the copy was interrupted"
    );
    let read_copy =
        || fs::read(site.nodes[1 - from].mounted_dir().join(&name)).expect("read the copy");
    assert!(
        !read_copy().is_empty() && bytes.starts_with(&read_copy()),
        "the partial copy is not a prefix of the source"
    );
    site.hub.run([
        "/usr/bin/python3",
        "-c",
        RESUME_SCRIPT,
        &site.virtual_address().to_string(),
        OWNER,
        source,
        &name,
    ]);
    assert!(read_copy() == bytes, "the copy differs");
    assert_streams_and_acls_are_preserved(site);
}

/// A client replaces every file of the share with `garbage`, as ransomware does.
fn assert_rewind_undoes_an_attack(site: &Site, garbage: &str) {
    let names = ["letter", "copy0", "copy1"];
    let run_client = |commands: &str| {
        let output = smb_client_command(site, "smbclient", OWNER, &["-c", commands]).output();
        let output = output.expect("run nsenter");
        assert!(output.status.success(), "{commands}: {output:?}");
        output.stdout
    };
    let read_all = || names.map(|name| run_client(&format!("get {name} -")));
    let before = read_all();
    let marked = site.nodes[0].run_cli(["rewind", MODULE, "--mark"]);
    let time = marked.split_whitespace().last().expect("a time");

    for name in names {
        run_client(&format!(
            "put {garbage} {name}; rename {name} {name}.locked"
        ));
    }
    site.nodes[0].run_cli(["rewind", MODULE, "--to", time, "--yes"]);

    assert!(read_all() == before, "a file differs after the rewind");
    assert!(!String::from_utf8_lossy(&run_client("ls")).contains("locked"));
    assert_streams_and_acls_are_preserved(site);
}

#[test]
fn interrupted_copy_resumes_after_failover_and_switchover() {
    run_scenario("c-samba", SCENARIO_TIMEOUT, |lab| {
        let [share, config, source] =
            ["share", "smb.conf", "source"].map(|name| lab.dir.join(name).display().to_string());
        let mut random = Rng::new(choose_and_print_seed("c-samba"));
        fs::write(
            &source,
            (0..4 << 20)
                .map(|_| random.next_u64().to_le_bytes())
                .collect::<Vec<_>>()
                .as_flattened(),
        )
        .expect("write a file");
        fs::write(
            &config,
            format!(
                "[share]\npath = {share}\nread only = no\nvfs objects = acl_xattr streams_xattr\n"
            ),
        )
        .expect("write a file");
        let data = vec![share.clone().into(), "/var/lib/samba".into()];
        let mut site = Site::create_without_module(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
            data,
            Box::new(mount_private_samba_dirs),
        );
        mount_private_samba_dirs(&site.hub);
        site.nodes[0].host.run(["mkdir", "/var/lib/samba/private"]);
        site.nodes[0].host.run(["chown", OWNER, &share]);
        let address = format!("address={}/24", site.virtual_address());
        site.create_module_from_template(
            "samba",
            &[
                format!("directory={share}"),
                format!("config_file={config}"),
                address,
                "strict=yes".to_owned(),
            ],
        );
        for user in [OWNER, DENIED] {
            site.nodes[0].host.run([
                "sh",
                "-c",
                &format!("printf 'secret\\nsecret\\n' | smbpasswd -c {config} -s -a {user}"),
            ]);
        }
        assert_command_prints(
            smb_client_command(
                &site,
                "smbclient",
                OWNER,
                &[
                    "-c",
                    &format!("put /etc/passwd letter; put {config} letter:note"),
                ],
            ),
            "putting file",
        );
        assert_command_prints(
            smb_client_command(&site, "smbclient", DENIED, &["-c", "get letter -"]),
            "root:",
        );
        let deny = smb_client_command(
            &site,
            "smbcacls",
            OWNER,
            &["letter", "--add", &format!("ACL:{DENIED}:DENIED/0/FULL")],
        )
        .status();
        assert!(deny.expect("run nsenter").success());
        assert_streams_and_acls_are_preserved(&site);

        // Test the power cut first, before any clean shutdown has flushed Samba's password database
        // to disk.
        assert_file_copy_resumes_on_other_node(&mut site, 0, &source, |site| {
            site.power_off(0);
            site.nodes[1].wait_state("ALONE", WORK_TIMEOUT);
            site.power_on(0);
            site.wait_in_sync_with_primary(1);
        });
        assert_file_copy_resumes_on_other_node(&mut site, 1, &source, |site| {
            site.nodes[1].send_local_module_request("swap");
            site.wait_in_sync_with_primary(0);
        });
        assert_rewind_undoes_an_attack(&site, &config);
        assert!(
            !site.nodes[1]
                .logged_reason_codes()
                .contains(&"directory_in_use".to_owned()),
            "`stop` left Samba processes running"
        );
        site.stop_module_on_both_nodes();
        // Samba preallocates its TDB files. The kernel reports an allocated but unwritten range as
        // a hole only while it is not cached, so the holes of equal files can appear to differ.
        let ignore = Ignore {
            holes: true,
            ..Ignore::default()
        };
        site.assert_trees_equal_except(&["private/msg.sock"], &ignore);
    });
}
