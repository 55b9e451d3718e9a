//! Tests of TLS and the bearer token, with self-signed certificates.

use super::super::tls::TlsEndpoint;
use super::{ConnectionSlots, FakeSource, connect, read_response, serve_plain_and_tls};
use cluster_config::Tls;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::fs::{self, Permissions};
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Writes a certificate and a key for `name` to `dir`, and returns the certificate.
fn write_certificate(dir: &Path, name: &str) -> rustls::pki_types::CertificateDer<'static> {
    let generated = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
    fs::write(dir.join("key.pem"), generated.signing_key.serialize_pem()).unwrap();
    fs::write(dir.join("cert.pem"), generated.cert.pem()).unwrap();
    generated.cert.der().clone()
}

fn write_token(dir: &Path, text: &str, mode: u32) {
    fs::write(dir.join("token"), text).unwrap();
    fs::set_permissions(dir.join("token"), Permissions::from_mode(mode)).unwrap();
}

fn build_tls_settings(dir: &Path) -> Tls {
    let [certificate, key, token_file] =
        ["cert.pem", "key.pem", "token"].map(|name| dir.join(name));
    Tls {
        port: 0,
        certificate,
        key,
        token_file,
    }
}

fn create_valid_tls_files() -> (TempDir, rustls::pki_types::CertificateDer<'static>) {
    let dir = tempfile::tempdir().unwrap();
    let certificate = write_certificate(dir.path(), "node1.example");
    write_token(dir.path(), &format!("{TOKEN}\n"), 0o600);
    (dir, certificate)
}

fn connect_tls_client(
    to: SocketAddr,
    trusted: &rustls::pki_types::CertificateDer<'static>,
) -> StreamOwned<ClientConnection, std::net::TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.clone()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let name = ServerName::try_from("node1.example").unwrap();
    StreamOwned::new(
        ClientConnection::new(Arc::new(config), name).unwrap(),
        connect(to),
    )
}

fn send_request(
    to: SocketAddr,
    trusted: &rustls::pki_types::CertificateDer<'static>,
    path: &str,
    extra_headers: &str,
) -> (String, String, String) {
    let mut client = connect_tls_client(to, trusted);
    write!(
        client,
        "GET {path} HTTP/1.1\r\nHost: node1.example\r\n{extra_headers}\r\n"
    )
    .unwrap();
    read_response(client)
}

#[test]
fn metrics_and_status_require_token() {
    let (dir, certificate) = create_valid_tls_files();
    let protected = TlsEndpoint::load(&build_tls_settings(dir.path())).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let source = Arc::new(FakeSource::default());
    source.set_serving("pg", true);
    let _http = serve_plain_and_tls(
        vec![],
        Some((vec![listener], protected)),
        source,
        &ConnectionSlots::default(),
    )
    .unwrap();
    let authorization = format!("Authorization: Bearer {TOKEN}\r\n");
    for path in ["/metrics", "/api/v1/status"] {
        assert!(
            send_request(address, &certificate, path, &authorization)
                .0
                .contains(" 200 "),
            "{path}"
        );
        for wrong in [
            "",
            "Authorization: Bearer x\r\n",
            &format!("Authorization: Basic {TOKEN}\r\n"),
        ] {
            let (line, headers, body) = send_request(address, &certificate, path, wrong);
            assert!(
                line.contains(" 401 ") && headers.contains("www-authenticate: bearer"),
                "{path} {wrong:?}: {line}"
            );
            assert!(!body.contains("understudy_") && !body.contains("schema"));
        }
    }
    // Health checks need no token on any port.
    assert_eq!(
        send_request(address, &certificate, "/health/pg", "").2,
        "OK"
    );
    assert_eq!(
        send_request(address, &certificate, "/health/pg", &authorization).2,
        "OK"
    );
    // A plaintext request gets no HTTP response.
    let mut plaintext = connect(address);
    // The server may close the connection before the request is complete, which is acceptable.
    let _ = plaintext
        .write_all(format!("GET /metrics HTTP/1.1\r\nHost: x\r\n{authorization}\r\n").as_bytes());
    let mut bytes = Vec::new();
    let _ = std::io::Read::read_to_end(&mut plaintext, &mut bytes);
    assert!(!bytes.starts_with(b"HTTP"));
}

#[test]
fn tls_reload_accepts_renewed_files_and_ignores_invalid_ones() {
    let (dir, old) = create_valid_tls_files();
    let mut protected = TlsEndpoint::load(&build_tls_settings(dir.path())).unwrap();
    let before = protected.certificate.read().clone();
    protected.reload_if_changed().unwrap();
    assert!(
        Arc::ptr_eq(&before, &protected.certificate.read()),
        "unchanged files must not be reloaded"
    );
    let new = write_certificate(dir.path(), "node1.example");
    write_token(dir.path(), "another-token-of-some-length", 0o600);
    protected.reload_if_changed().unwrap();
    assert!(!Arc::ptr_eq(&before, &protected.certificate.read()));
    assert!(
        protected
            .token
            .read()
            .matches_header(b"Bearer another-token-of-some-length")
    );
    fs::write(dir.path().join("cert.pem"), "").unwrap();
    let good = protected.certificate.read().clone();
    protected.reload_if_changed().unwrap_err();
    assert!(
        Arc::ptr_eq(&good, &protected.certificate.read()),
        "the previous configuration must stay in use"
    );
    assert_ne!(old, new);
}

#[test]
fn tls_error_message_names_the_unusable_file() {
    type Corruption = fn(&Path);
    let corrupt: [(&str, Corruption); 7] = [
        ("cert.pem", |dir| {
            fs::remove_file(dir.join("cert.pem")).unwrap()
        }),
        ("cert.pem", |dir| {
            fs::write(dir.join("cert.pem"), "nothing").unwrap()
        }),
        ("key.pem", |dir| {
            fs::remove_file(dir.join("key.pem")).unwrap()
        }),
        ("key.pem", |dir| {
            fs::write(
                dir.join("key.pem"),
                rcgen::KeyPair::generate().unwrap().serialize_pem(),
            )
            .unwrap()
        }),
        ("token", |dir| fs::remove_file(dir.join("token")).unwrap()),
        ("token", |dir| write_token(dir, "short", 0o600)),
        ("token", |dir| write_token(dir, TOKEN, 0o644)),
    ];
    for (file, corrupt) in corrupt {
        let (dir, _) = create_valid_tls_files();
        corrupt(dir.path());
        let failure = TlsEndpoint::load(&build_tls_settings(dir.path()))
            .err()
            .unwrap();
        assert_eq!(failure.kind, fsrepl_types::report::FailureKind::Usage);
        let (message, path) = (failure.to_string(), dir.path().join(file));
        assert!(
            message.contains(path.to_str().unwrap()) && !message.contains(TOKEN),
            "{message}"
        );
    }
}
