//! Guests, and who is none: over real sockets, each test with a host of its own on an address of its own.

use super::guest::{self, JoinOptions, Joined};
use super::host::{Host, InvitationNews};
use super::{Code, InvitedAs};
use crate::config::edit::cluster_template;
use crate::config::{Quorum, load_cluster};
use crate::templates::{self, Values};
use fsrepl::report::{Failure, FailureKind};
use fsrepl::wire::KeyRing;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LONG: Duration = Duration::from_secs(60);

/// Two machines: one with a cluster, one without anything.
struct Pair {
    dir: tempfile::TempDir,
    net: u8,
}

impl Pair {
    fn new(net: u8) -> Pair {
        let pair = Pair {
            dir: tempfile::tempdir().unwrap(),
            net,
        };
        fs::create_dir(pair.place("a")).unwrap();
        let text = cluster_template("shop", &["alpha"], &[vec![pair.ip(1)]]);
        fs::write(pair.place("a").join("cluster.toml"), text).unwrap();
        KeyRing::generate_file(&pair.place("a").join("cluster.key")).unwrap();
        let folder = pair.place("a").join("modules/web");
        fs::create_dir_all(&folder).unwrap();
        let values = Values::from([("node".to_owned(), "alpha".to_owned())]);
        for file in templates::render(templates::find("service").unwrap(), &values).unwrap() {
            fs::write(folder.join(&file.path), &file.bytes).unwrap();
            fs::set_permissions(
                folder.join(&file.path),
                fs::Permissions::from_mode(if file.executable { 0o755 } else { 0o644 }),
            )
            .unwrap();
        }
        pair
    }

    fn place(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn ip(&self, host: u8) -> IpAddr {
        Ipv4Addr::new(127, 74, self.net, host).into()
    }

    /// The port of the last one may not be free yet.
    fn invite(&self, role: InvitedAs) -> Host {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            match Host::open(
                &self.place("a"),
                &self.place("run"),
                role,
                Some("alpha"),
                false,
            ) {
                Err(failure) if failure.why.contains("in use") && Instant::now() < until => {
                    std::thread::sleep(Duration::from_millis(5))
                }
                other => return other.unwrap(),
            }
        }
    }

    fn guest(&self, code: &Code) -> JoinOptions {
        let to = SocketAddr::new(self.ip(1), 7400);
        JoinOptions {
            to,
            code: code.clone(),
            name: Some("beta".into()),
            addresses: vec![self.ip(2)],
            config: self.place("b"),
            replace: false,
        }
    }

    fn mode(&self, file: &str) -> u32 {
        fs::metadata(self.place("b").join(file))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    }
}

/// Another code than this one.
fn wrong(code: &Code) -> Code {
    let digits: String = code
        .to_string()
        .replace('-', "")
        .chars()
        .map(|digit| if digit == '0' { '1' } else { '0' })
        .collect();
    digits.parse().unwrap()
}

fn refused<T>(outcome: Result<T, Failure>) -> String {
    let failure = outcome.err().expect("refused");
    assert_eq!(failure.kind, FailureKind::Refused, "{failure}");
    failure.to_string()
}

#[test]
fn codes_are_typed_as_people_like() {
    let code = Code::draw();
    let said = code.to_string();
    assert_eq!((said.len(), said.as_bytes()[4]), (9, b'-'));
    for typed in [said.clone(), said.replace('-', ""), said.replace('-', " ")] {
        assert!(typed.parse::<Code>().unwrap() == code);
    }
    for typed in [
        "",
        "1234-567",
        "1234-56789",
        "1234-567x",
        "１２３４５６７８",
    ] {
        assert!(
            typed.parse::<Code>().unwrap_err().contains("8 digits"),
            "{typed}"
        );
    }
    assert_eq!(format!("{code:?}"), "Code", "no log has it");
}

#[test]
fn a_machine_joins_once_with_everything() {
    let pair = Pair::new(1);
    let host = pair.invite(InvitedAs::Node);
    let joined = guest::join(&pair.guest(host.code())).unwrap();
    assert_eq!(
        joined,
        Joined::Node {
            cluster: "shop".into(),
            name: "beta".into()
        }
    );
    let told = host.wait(LONG, |_| ()).unwrap();
    assert_eq!(
        (told.name.as_str(), told.addresses),
        ("beta", vec![pair.ip(2)])
    );
    let [ours, theirs] = ["a", "b"].map(|place| load_cluster(&pair.place(place)).unwrap());
    assert_eq!((ours.digest, ours.nodes.len()), (theirs.digest, 2));
    for file in [
        "cluster.key",
        "modules/web/start",
        "modules/web/module.toml",
    ] {
        assert!(
            fs::read(pair.place("a").join(file)).unwrap()
                == fs::read(pair.place("b").join(file)).unwrap(),
            "{file}"
        );
    }
    assert_eq!(
        ["cluster.key", "modules/web/start", "cluster.toml"].map(|file| pair.mode(file)),
        [0o600, 0o755, 0o644]
    );
    assert!(
        !pair.place("b.previous").exists(),
        "there was nothing to keep"
    );
    // The same code a second time.
    let again = JoinOptions {
        config: pair.place("c"),
        addresses: vec![pair.ip(3)],
        name: None,
        ..pair.guest(host.code())
    };
    assert!(refused(guest::join(&again)).contains("the invitation is over"));
    drop(host);
    assert!(!pair.place("c").exists() && load_cluster(&pair.place("a")).unwrap().nodes.len() == 2);
}

/// A new server of a node's name, and a node that comes for a key: cluster.toml has them already.
#[test]
fn who_is_a_node_already_gets_its_name_and_what_was_there_is_kept() {
    let pair = Pair::new(2);
    let host = pair.invite(InvitedAs::Node);
    guest::join(&pair.guest(host.code())).unwrap();
    host.wait(LONG, |_| ()).unwrap();
    drop(host);
    let host = pair.invite(InvitedAs::Node);
    let mut options = JoinOptions {
        name: None,
        ..pair.guest(host.code())
    };
    assert!(
        refused(guest::join(&options)).contains("--replace"),
        "nothing gives way without a word"
    );
    fs::write(pair.place("b").join("note"), "mine").unwrap();
    options.replace = true;
    assert_eq!(
        guest::join(&options).unwrap(),
        Joined::Node {
            cluster: "shop".into(),
            name: "beta".into()
        }
    );
    assert_eq!(load_cluster(&pair.place("a")).unwrap().nodes.len(), 2);
    assert!(pair.place("b").join("note").exists() && pair.place("b.previous/cluster.key").exists());
}

#[test]
fn a_guest_that_cannot_be_taken_in_may_come_again() {
    let pair = Pair::new(3);
    let host = pair.invite(InvitedAs::Node);
    let taken = JoinOptions {
        name: Some("alpha".into()),
        ..pair.guest(host.code())
    };
    assert!(refused(guest::join(&taken)).contains("there is a node alpha"));
    let itself = JoinOptions {
        addresses: vec![pair.ip(1)],
        name: None,
        ..pair.guest(host.code())
    };
    assert!(refused(guest::join(&itself)).contains("an address of alpha itself"));
    let many = JoinOptions {
        addresses: vec![pair.ip(2), pair.ip(3)],
        ..pair.guest(host.code())
    };
    assert!(refused(guest::join(&many)).contains("alpha has 1"));
    // Taken in, two nodes of the cluster would be on one machine, and its daemon would end.
    let nowhere = JoinOptions {
        addresses: vec![Ipv4Addr::BROADCAST.into()],
        ..pair.guest(host.code())
    };
    assert!(
        refused(guest::join(&nowhere))
            .contains("no address at which alpha would find another machine")
    );
    assert!(!pair.place("b").exists());
    guest::join(&pair.guest(host.code())).unwrap();
    let mut refusals = 0;
    host.wait(LONG, |news| {
        refusals += u32::from(matches!(news, InvitationNews::Refused { .. }))
    })
    .unwrap();
    assert_eq!(refusals, 4);
}

#[test]
fn wrong_codes_are_counted_and_end_the_invitation() {
    let pair = Pair::new(4);
    let host = pair.invite(InvitedAs::Node);
    let guess = || refused(guest::join(&pair.guest(&wrong(host.code()))));
    // A person who mistypes.
    assert!(guess().contains("the code is wrong"));
    for _ in 1..crate::net::limits::GUESSES {
        guess();
    }
    let mut left = Vec::new();
    let ended = host.wait(LONG, |news| {
        if let InvitationNews::Guessed { left: more, .. } = news {
            left.push(*more);
        }
    });
    assert!(refused(ended).contains("5 wrong codes"));
    assert_eq!(left, [4, 3, 2, 1, 0]);
    assert!(
        refused(guest::join(&pair.guest(host.code()))).contains("the invitation is over"),
        "even with the right one"
    );
    assert!(!pair.place("b").exists() && load_cluster(&pair.place("a")).unwrap().nodes.len() == 1);
}

#[test]
fn an_invitation_ends_by_itself() {
    let pair = Pair::new(5);
    let host = pair.invite(InvitedAs::Node);
    let options = pair.guest(host.code());
    assert_eq!(
        host.wait(Duration::from_millis(1), |_| ())
            .unwrap_err()
            .kind,
        FailureKind::TimedOut
    );
    drop(host);
    // Now the port belongs to a daemon that knows of no invitation, or to nobody.
    assert_eq!(
        guest::join(&options).unwrap_err().kind,
        FailureKind::Unreachable
    );
    assert!(!pair.place("b").exists());
}

/// They cost neither the invitation nor a guess.
#[test]
fn nonsense_and_floods_keep_nobody_out() {
    let pair = Pair::new(6);
    let host = pair.invite(InvitedAs::Node);
    let at = SocketAddr::new(pair.ip(1), 7400);
    let preface = [b"USTY\x01\x02\x0b\0".as_slice(), super::DOOR.as_bytes()].concat();
    let magic = [preface.as_slice(), b"USTYin\0\x01"].concat();
    let said = [
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        [preface.as_slice(), &[7; 300]].concat(),
        [magic.as_slice(), &[0xff; 300]].concat(),
    ];
    for bytes in said {
        let mut stream = TcpStream::connect(at).unwrap();
        stream.write_all(&bytes).unwrap();
        // Closed, with or without what was not read.
        assert!(!matches!(stream.read(&mut [0; 64]), Ok(1..)));
    }
    let stranger = SocketAddr::new(pair.ip(66), 0);
    let silent: Vec<TcpStream> = (0..300)
        .filter_map(|number| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).ok()?;
            socket
                .bind(&stranger.into())
                .and_then(|()| socket.connect(&at.into()))
                .ok()?;
            let mut stream = TcpStream::from(socket);
            stream
                .write_all(if number % 2 == 0 { &preface } else { &magic })
                .ok()?;
            Some(stream)
        })
        .collect();
    guest::join(&pair.guest(host.code())).unwrap();
    host.wait(LONG, |news| {
        assert!(!matches!(news, InvitationNews::Guessed { .. }), "{news:?}")
    })
    .unwrap();
    drop(silent);
}

/// Passes bytes on between guests and the host, and changes one of each connection on the way.
fn between(listener: &TcpListener, host: SocketAddr, change: &Mutex<(bool, usize)>) {
    let pass = |mut from: TcpStream, mut to: TcpStream, change: Option<usize>| {
        let (mut seen, mut bytes) = (0, [0; 4096]);
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            if let Some(byte) = change.and_then(|at| bytes[..count].get_mut(at.checked_sub(seen)?))
            {
                *byte ^= 1;
            }
            seen += count;
            if to.write_all(&bytes[..count]).is_err() {
                break;
            }
        }
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    };
    for guest in listener.incoming() {
        let (guest, host, (up, at)) = (
            guest.unwrap(),
            TcpStream::connect(host).unwrap(),
            *change.lock(),
        );
        let ends = (guest.try_clone().unwrap(), host.try_clone().unwrap());
        std::thread::spawn(move || pass(ends.0, ends.1, up.then_some(at)));
        std::thread::spawn(move || pass(host, guest, (!up).then_some(at)));
    }
}

#[test]
fn who_stands_between_them_and_changes_a_byte_gets_nothing_through() {
    let pair = Pair::new(7);
    let listener = TcpListener::bind((pair.ip(9), 7400)).unwrap();
    let (to, host, change) = (
        listener.local_addr().unwrap(),
        SocketAddr::new(pair.ip(1), 7400),
        Arc::new(Mutex::new((true, 0))),
    );
    let changing = change.clone();
    std::thread::spawn(move || between(&listener, host, &changing));
    // Magic, the three messages of the code, greetings, proofs, hellos, what is given. Not the lengths of frames: they would be waited for.
    let up = [25, 70, 130, 190, 230, 260, 300].map(|at| (true, at));
    let down = [0, 40, 300, 325, 360, 390, 425, 600, 2000].map(|at| (false, at));
    for (up, at) in up.into_iter().chain(down) {
        *change.lock() = (up, at);
        let host = pair.invite(InvitedAs::Node);
        let outcome = guest::join(&JoinOptions {
            to,
            ..pair.guest(host.code())
        });
        assert!(outcome.is_err(), "up: {up}, byte {at}: {outcome:?}");
        assert!(!pair.place("b").exists(), "up: {up}, byte {at}");
    }
}

#[test]
fn a_witness_gets_a_key_that_only_votes() {
    let pair = Pair::new(8);
    let host = pair.invite(InvitedAs::Witness);
    let joined = guest::join(&JoinOptions {
        name: None,
        ..pair.guest(host.code())
    })
    .unwrap();
    let listen = SocketAddr::new(pair.ip(2), 7409);
    assert_eq!(
        joined,
        Joined::Witness {
            cluster: "shop".into(),
            listen,
            keys: pair.place("b/witness")
        }
    );
    host.wait(LONG, |_| ()).unwrap();
    let cluster = load_cluster(&pair.place("a")).unwrap();
    assert!(matches!(&cluster.quorum, Some(Quorum::Witness { address, .. }) if *address == listen));
    let [cluster, witness, given] = ["a/cluster.key", "a/witness.key", "b/witness/shop.key"]
        .map(|file| KeyRing::load(&pair.place(file)).unwrap());
    assert!(given == witness && given != cluster);
    assert!(!pair.place("b/cluster.key").exists() && !pair.place("b/cluster.toml").exists());
    drop(host);
    // A node that joins now has the witness' key as well.
    let host = pair.invite(InvitedAs::Node);
    guest::join(&JoinOptions {
        addresses: vec![pair.ip(3)],
        config: pair.place("c"),
        ..pair.guest(host.code())
    })
    .unwrap();
    assert!(KeyRing::load(&pair.place("c/witness.key")).unwrap() == witness);
}
