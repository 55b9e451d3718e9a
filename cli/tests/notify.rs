//! Runs `understudy notify test` against a web server and a mail server that use TLS with a trusted
//! certificate.

#![expect(
    clippy::unwrap_used,
    reason = "test helpers; clippy exempts only functions marked as tests"
)]

use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::thread::{JoinHandle, spawn};

type Client = BufReader<StreamOwned<ServerConnection, TcpStream>>;

/// Serves `clients` connections in turn with `session`, which returns the data that it received.
fn spawn_tls_server(
    config: &Arc<ServerConfig>,
    clients: usize,
    session: fn(Client) -> String,
) -> (u16, JoinHandle<String>) {
    let (listener, config) = (TcpListener::bind("127.0.0.1:0").unwrap(), config.clone());
    let port = listener.local_addr().unwrap().port();
    let serve = move |_| {
        let (stream, _) = listener.accept().unwrap();
        session(BufReader::new(StreamOwned::new(
            ServerConnection::new(config.clone()).unwrap(),
            stream,
        )))
    };
    (port, spawn(move || (0..clients).map(serve).collect()))
}

fn read_client_line(client: &mut Client) -> String {
    let mut line = String::new();
    client.read_line(&mut line).unwrap();
    line
}

fn serve_http_request(mut client: Client) -> String {
    let (mut head, mut length) = (String::new(), 0);
    while !head.ends_with("\r\n\r\n") {
        let line = read_client_line(&mut client);
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        head.push_str(&line);
    }
    let mut body = vec![0; length];
    client.read_exact(&mut body).unwrap();
    client
        .get_mut()
        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        .unwrap();
    head + &String::from_utf8(body).unwrap()
}

fn serve_smtp_session(mut client: Client) -> String {
    let (mut received, mut content) = (String::new(), false);
    client.get_mut().write_all(b"220 here\r\n").unwrap();
    loop {
        let line = read_client_line(&mut client);
        received.push_str(&line);
        let reply = match line.trim_end() {
            "." if content => "250 taken",
            _ if content => continue,
            "DATA" => "354 go on",
            "QUIT" | "" => return received,
            hello if hello.starts_with("EHLO") => "250-here\r\n250 AUTH PLAIN",
            "RCPT TO:<gone@example.org>" => "550 no such user",
            _ => "250 fine",
        };
        content = reply.starts_with("354");
        client
            .get_mut()
            .write_all(format!("{reply}\r\n").as_bytes())
            .unwrap();
    }
}

fn run_understudy(home: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command
        .arg("--config")
        .arg(home)
        .args(args)
        .env("SSL_CERT_FILE", home.join("trusted.pem"))
        .env("UNDERSTUDY_LOG", "off");
    command.output().expect("the binary runs")
}

/// Creates a cluster in `home`, and returns the settings of a server that it trusts.
fn create_cluster(home: &Path) -> Arc<ServerConfig> {
    let certified = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    fs::write(home.join("trusted.pem"), certified.cert.pem()).unwrap();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ));
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = Arc::new(
        config
            .with_single_cert(vec![certified.cert.der().clone()], key)
            .unwrap(),
    );

    assert!(
        run_understudy(
            home,
            &[
                "init",
                "--no-tiebreaker",
                "--name",
                "shop",
                "--node",
                "a=192.0.2.1",
                "--node",
                "b=192.0.2.2"
            ]
        )
        .status
        .success()
    );
    config
}

/// Adds a mail channel to the server at `port`. `recipients` is a TOML value.
fn configure_mail(home: &Path, port: u16, recipients: &str) {
    let file = home.join("cluster.toml");
    let notify = format!(
        "[notify]\n\
         mail_server = 'smtps://localhost:{port}'\n\
         mail_from = 'understudy@example.org'\n\
         mail_to = {recipients}\n"
    );
    fs::write(&file, fs::read_to_string(&file).unwrap() + &notify).unwrap();
}

#[test]
fn rejected_recipient_is_named_and_stops_no_other() {
    let temp = tempfile::tempdir().unwrap();
    let home = temp.path();
    let (port, sessions) = spawn_tls_server(&create_cluster(home), 3, serve_smtp_session);
    configure_mail(
        home,
        port,
        "['first@example.org', 'gone@example.org', 'last@example.org']",
    );

    let output = run_understudy(home, &["notify", "test"]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1));
    assert!(report.starts_with("mail: not sent to gone@"), "{report}");
    assert!(report.contains("no such user") && !report.contains("last@"));

    let sessions = sessions.join().unwrap();
    let find_lines = |start| Vec::from_iter(sessions.lines().filter(|it| it.starts_with(start)));
    let ids = find_lines("Message-ID: <");
    assert!(ids.len() == 2 && ids[0] == ids[1], "{sessions}");
    assert_eq!(find_lines("RCPT TO:<last@").len(), 1);
    let greeting = find_lines("EHLO ")[0];
    assert!(greeting.contains('.') && !greeting.contains('['));
}

#[test]
fn invalid_recipient_is_named_and_stops_no_other() {
    for recipients in [
        "['ops@db_1', 'last@example.org']",
        "'ops@db_1, last@example.org'",
    ] {
        let temp = tempfile::tempdir().unwrap();
        let home = temp.path();
        let (port, session) = spawn_tls_server(&create_cluster(home), 1, serve_smtp_session);
        configure_mail(home, port, recipients);

        let output = run_understudy(home, &["notify", "test"]);
        let report = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(1));
        assert!(report.starts_with("mail: not sent to ops@db_1"), "{report}");
        assert!(!report.contains("last@"), "{report}");

        let session = session.join().unwrap();
        assert!(session.contains("RCPT TO:<last@example.org>"), "{session}");
        assert!(!session.contains("db_1"), "{session}");
    }
}

#[test]
fn webhook_and_mail_are_delivered_over_tls() {
    let temp = tempfile::tempdir().unwrap();
    let home = temp.path();
    let config = create_cluster(home);
    let refused = run_understudy(home, &["notify", "test"]);
    assert_eq!(
        refused.status.code(),
        Some(2),
        "no channel is configured: {}",
        String::from_utf8_lossy(&refused.stderr)
    );

    let ((web_port, web_request), (mail_port, mail_session)) = (
        spawn_tls_server(&config, 1, serve_http_request),
        spawn_tls_server(&config, 1, serve_smtp_session),
    );
    let file = home.join("cluster.toml");
    let notify = format!(
        "[notify]\n\
         webhook = \"https://localhost:{web_port}/hook\"\n\
         webhook_body = '{{\"text\": \"{{text}}\"}}'\n\
         mail_server = \"smtps://me:secret@localhost:{mail_port}\"\n\
         mail_from = \"understudy@example.org\"\n\
         mail_to = [\"ops@example.org\"]\n"
    );
    fs::write(&file, fs::read_to_string(&file).unwrap() + &notify).unwrap();
    let output = run_understudy(home, &["notify", "test"]);
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    let (web_request, mail_session) = (web_request.join().unwrap(), mail_session.join().unwrap());
    assert!(
        web_request.starts_with("POST /hook")
            && web_request.contains("{\"text\": \"This is a test"),
        "{web_request}"
    );
    assert!(
        mail_session.contains("AUTH PLAIN")
            && mail_session.contains("RCPT TO:<ops@example.org>")
            && mail_session.contains("Subject: [shop]"),
        "{mail_session}"
    );

    // The web and mail servers have exited after one client each, so delivery now fails.
    let failed = run_understudy(home, &["notify", "test"]);
    assert_eq!(failed.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&failed.stdout).lines().count(), 2);
}

#[test]
fn silent_servers_are_reported_as_failures() {
    let temp = tempfile::tempdir().unwrap();
    let home = temp.path();
    create_cluster(home);
    // The kernel completes each connection, but nothing ever answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let file = home.join("cluster.toml");
    let notify = format!(
        "[notify]\n\
         webhook = 'http://localhost:{port}/hook'\n\
         mail_server = 'smtps://localhost:{port}'\n\
         mail_from = 'understudy@example.org'\n\
         mail_to = 'first@example.org, last@example.org'\n"
    );
    fs::write(&file, fs::read_to_string(&file).unwrap() + &notify).unwrap();

    let output = run_understudy(home, &["notify", "test"]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(report.lines().count(), 2, "{report}");
    assert!(!report.contains(": sent"), "{report}");

    silent.set_nonblocking(true).unwrap();
    let attempts = silent.incoming().map_while(Result::ok).count();
    assert_eq!(attempts, 2, "the second recipient has waited too");
}
