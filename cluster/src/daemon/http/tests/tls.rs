//! Tests of TLS, with self-signed certificates.

use super::{connect, create_slots, read_response};
use crate::daemon::http::{
    CertificateChoice, Port, ServerCertificate, Transport, WebProcess, build_runtime,
    load_certified_key,
};
use fsrepl_types::report::Failure;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::fs;
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

/// Writes a certificate and a key for `name` to `dir`, and returns the certificate.
fn write_certificate(dir: &Path, name: &str) -> rustls::pki_types::CertificateDer<'static> {
    let generated = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
    fs::write(dir.join("key.pem"), generated.signing_key.serialize_pem()).unwrap();
    fs::write(dir.join("cert.pem"), generated.cert.pem()).unwrap();
    generated.cert.der().clone()
}

fn load_certificate(dir: &Path) -> Result<ServerCertificate, Failure> {
    load_certified_key(&dir.join("cert.pem"), &dir.join("key.pem"))
}

fn create_valid_tls_files() -> (TempDir, rustls::pki_types::CertificateDer<'static>) {
    let dir = tempfile::tempdir().unwrap();
    let certificate = write_certificate(dir.path(), "node1.example");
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

#[test]
fn tls_port_answers_only_encrypted_requests() {
    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: node1.example\r\n\r\n";
    let (dir, trusted) = create_valid_tls_files();
    let certificate = load_certificate(dir.path()).unwrap();
    let select = move || CertificateChoice {
        default: Some(certificate.clone()),
        named: None,
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = super::HttpServer {
        runtimes: vec![build_runtime().unwrap()],
    };
    let _entered = server.runtimes[0].enter();
    let port = Port {
        process: WebProcess::start_unconfined(2),
        slots: create_slots(),
        transport: Transport::Tls(Arc::new(select)),
        routes: axum::Router::new().fallback(|| async { "OK" }),
        max_body_bytes: 0,
    };
    tokio::spawn(port.serve(listener).unwrap());
    let mut client = connect_tls_client(address, &trusted);
    client.write_all(REQUEST).unwrap();
    assert_eq!(read_response(client).2, "OK");
    // A plaintext request gets no HTTP response.
    let mut plaintext = connect(address);
    // The server may close the connection before the request is complete, which is acceptable.
    let _ = plaintext.write_all(REQUEST);
    let mut bytes = Vec::new();
    let _ = std::io::Read::read_to_end(&mut plaintext, &mut bytes);
    assert!(!bytes.starts_with(b"HTTP"));
}

#[test]
fn tls_error_message_names_the_unusable_file() {
    type Corruption = fn(&Path);
    let corrupt: [(&str, Corruption); 4] = [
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
    ];
    for (file, corrupt) in corrupt {
        let (dir, _) = create_valid_tls_files();
        corrupt(dir.path());
        let failure = load_certificate(dir.path()).unwrap_err();
        assert_eq!(failure.kind, fsrepl_types::report::FailureKind::Usage);
        let (message, path) = (failure.to_string(), dir.path().join(file));
        assert!(message.contains(path.to_str().unwrap()), "{message}");
    }
}
