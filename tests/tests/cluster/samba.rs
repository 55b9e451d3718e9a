//! Samba from the ready module, and its own client: to that both nodes are one server, and a copy that was cut off is taken up again.

use crate::{LIMIT, WORK};
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};
use tests::cluster::{Setup, Site};
use tests::engine::wait_for;
use tests::hosts::Host;
use tests::lab::scenario;
use tests::rng::{Rng, seed};
use tests::tree::Ignore;

/// Users that every Debian has.
const OWNER: &str = "daemon";
const DENIED: &str = "games";
/// More than the client reads before it sends.
const BEFORE_CUT: usize = 24 << 20;

/// Goes on at the end of what is there. Not by `smbclient reput`: that of Samba 4.17 writes the rest over the beginning, on any file system.
const TAKE_UP: &str = r#"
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
at, copy, source = share.list("", name)[0]["size"], share.create(name, DesiredAccess=SEC_FILE_WRITE_DATA), open(source, "rb")
source.seek(at)
while piece := source.read(1 << 20):
    at += share.write(copy, piece, at)
share.close(copy)
"#;

fn boot(host: &Host) {
    for own in ["/run", "/var/log/samba", "/var/cache/samba"] {
        host.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", own]);
    }
}

fn client(site: &Site, program: &str, user: &str, words: &[&str]) -> Command {
    let mut command = site.hub.command(program);
    command
        .arg(format!("//{}/share", site.virtual_address()))
        .arg(format!("--user={user}%secret"))
        .args(words);
    command
}

#[track_caller]
fn must_say(mut command: Command, what: &str) {
    let output = command.output().expect("run nsenter");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        said.contains(what),
        "{command:?} did not say `{what}`:\n{said}"
    );
}

fn must_be_the_same_server(site: &Site) {
    must_say(
        client(site, "smbclient", OWNER, &["-c", "get letter:note -"]),
        "[share]",
    );
    must_say(
        client(site, "smbcacls", OWNER, &["letter"]),
        &format!("ACL:FILES\\{DENIED}:DENIED"),
    );
    must_say(
        client(site, "smbclient", DENIED, &["-c", "get letter -"]),
        "NT_STATUS_ACCESS_DENIED opening",
    );
}

/// The client reads from a pipe that stays open, so that it is in the middle of its copy however long `moves` takes.
fn copy_across(site: &mut Site, from: usize, source: &str, moves: impl FnOnce(&mut Site)) {
    let (name, bytes) = (
        format!("copy{from}"),
        fs::read(source).expect("read the source"),
    );
    let mut copy = client(site, "smbclient", OWNER, &["-c", &format!("put - {name}")])
        .stdin(Stdio::piped())
        .spawn()
        .expect("run nsenter");
    copy.stdin
        .as_mut()
        .expect("stdin is piped")
        .write_all(&bytes[..BEFORE_CUT])
        .expect("feed the client");
    let replica = site.nodes[1 - from].bare().join(&name);
    wait_for(WORK, || {
        fs::metadata(&replica).ok().filter(|file| file.len() > 0)
    })
    .expect("the copy begins");
    moves(site);
    assert!(
        !copy.wait().expect("wait for the client").success(),
        "the client is told that its copy was cut off"
    );
    let there = || fs::read(site.nodes[1 - from].seen().join(&name)).expect("read the copy");
    assert!(
        !there().is_empty() && bytes.starts_with(&there()),
        "what has arrived is no beginning of the source"
    );
    site.hub.run([
        "/usr/bin/python3",
        "-c",
        TAKE_UP,
        &site.virtual_address().to_string(),
        OWNER,
        source,
        &name,
    ]);
    assert!(there() == bytes, "the copy differs");
    must_be_the_same_server(site);
}

#[test]
fn a_share_moves_beneath_a_copy() {
    scenario("c-samba", LIMIT, |lab| {
        let [share, config, source] =
            ["share", "smb.conf", "source"].map(|name| lab.dir.join(name).display().to_string());
        let mut random = Rng::new(seed("c-samba"));
        fs::write(
            &source,
            (0..4 << 20)
                .map(|_| random.number().to_le_bytes())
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
        let mut site = Site::for_template(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
            data,
            Box::new(boot),
        );
        boot(&site.hub);
        site.nodes[0].host.run(["mkdir", "/var/lib/samba/private"]);
        site.nodes[0].host.run(["chown", OWNER, &share]);
        let address = format!("address={}/24", site.virtual_address());
        site.make(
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
        must_say(
            client(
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
        must_say(
            client(&site, "smbclient", DENIED, &["-c", "get letter -"]),
            "root:",
        );
        let deny = client(
            &site,
            "smbcacls",
            OWNER,
            &["letter", "--add", &format!("ACL:{DENIED}:DENIED/0/FULL")],
        )
        .status();
        assert!(deny.expect("run nsenter").success());
        must_be_the_same_server(&site);

        // First, so that no orderly stop has written the passwords out.
        copy_across(&mut site, 0, &source, |site| {
            site.power_off(0);
            site.nodes[1].wait_state("ALONE", WORK);
            site.power_on(0);
            site.wait_roles(1);
        });
        copy_across(&mut site, 1, &source, |site| {
            site.nodes[1].order_here("swap");
            site.wait_roles(0);
        });
        assert!(
            !site.nodes[1]
                .codes()
                .contains(&"directory_in_use".to_owned()),
            "`stop` has left some of Samba"
        );
        site.stop_everywhere();
        site.must_be_equal_but(&["private/msg.sock"], &Ignore::default());
    });
}
