//! Loads the console's certificates, and selects one for each TLS connection.

use super::limits;
use fsrepl_types::report::{Failure, FailureKind};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, LazyLock};

fn build_file_error(path: &Path, err: impl std::fmt::Display, hint: &str) -> Failure {
    Failure::new(
        FailureKind::Usage,
        format!("cannot use the file {} for HTTPS", path.display()),
        err.to_string(),
        hint,
    )
}

fn read_file(path: &Path, hint: &str) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    // Open without blocking, so that a FIFO is reported instead of hanging.
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path);
    let read = file.and_then(|file| file.take(limits::MAX_FILE_BYTES).read_to_end(&mut bytes));
    read.map_err(|err| build_file_error(path, err, hint))?;
    Ok(bytes)
}

/// Loads a certificate chain and its private key from PEM files.
///
/// # Errors
/// One of the files is unusable. The error names it and includes a hint.
pub fn load_certified_key(
    certificate: &Path,
    key_file: &Path,
) -> Result<ServerCertificate, Failure> {
    // The parser's errors can quote the file, which may contain a key, and reach the status.
    const INVALID: &str = "the content is not valid";
    let hint = "specify a PEM file that contains the certificate and its chain";
    let bytes = read_file(certificate, hint)?;
    let chain: Result<Vec<CertificateDer<'static>>, _> =
        CertificateDer::pem_slice_iter(&bytes).collect();
    let chain = chain.map_err(|_| build_file_error(certificate, INVALID, hint))?;
    if chain.is_empty() {
        return Err(build_file_error(
            certificate,
            "the file contains no certificate",
            hint,
        ));
    }
    let hint =
        "specify a PEM file that contains the certificate's private key, without a passphrase";
    let key = PrivateKeyDer::from_pem_slice(&read_file(key_file, hint)?)
        .map_err(|_| build_file_error(key_file, INVALID, hint))?;
    ServerCertificate::new(&chain, &key).map_err(|err| {
        build_file_error(
            key_file,
            format!("the key does not match the certificate: {err}"),
            &format!("use the key that belongs to {}", certificate.display()),
        )
    })
}

/// A certificate chain and its private key, in DER format, so that a web process can receive them.
#[derive(Clone, Serialize, Deserialize)]
pub struct ServerCertificate {
    chain: Vec<ByteBuf>,
    key: ByteBuf,
}

impl ServerCertificate {
    /// # Errors
    /// The key is unusable, or does not match the first certificate.
    pub fn new(
        chain: &[CertificateDer<'_>],
        key: &PrivateKeyDer<'_>,
    ) -> Result<ServerCertificate, rustls::Error> {
        let certificate = ServerCertificate {
            chain: chain.iter().map(|der| der.to_vec().into()).collect(),
            key: ByteBuf::from(key.secret_der()),
        };
        certificate.parse()?;
        Ok(certificate)
    }

    /// Returns the certificates, beginning with the server's.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.chain.iter().map(|der| der.to_vec().into()).collect()
    }

    fn parse(&self) -> Result<CertifiedKey, rustls::Error> {
        let key = PrivateKeyDer::try_from(self.key.to_vec())
            .map_err(|err| rustls::Error::General(err.into()))?;
        CertifiedKey::from_der(self.chain(), key, BASE_CONFIG.crypto_provider())
    }
}

impl std::fmt::Debug for ServerCertificate {
    /// Omits the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.chain().fmt(f)
    }
}

/// The certificates that one connection may use.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CertificateChoice {
    /// `None` until one has been issued.
    pub default: Option<ServerCertificate>,
    /// The certificate for clients that request this host name (SNI).
    pub named: Option<(String, ServerCertificate)>,
}

impl CertificateChoice {
    pub(super) fn into_server_config(self) -> ServerConfig {
        let mut config = BASE_CONFIG.clone();
        config.cert_resolver = Arc::new(self);
        config
    }
}

impl ResolvesServerCert for CertificateChoice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certificate = match &self.named {
            Some((name, named)) if hello.server_name() == Some(name) => named,
            _ => self.default.as_ref()?,
        };
        certificate.parse().ok().map(Arc::new)
    }
}

/// The settings of all connections. Its clones share the cache for session resumption.
static BASE_CONFIG: LazyLock<ServerConfig> = LazyLock::new(|| {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the default provider should support the default protocol versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(CertificateChoice::default()));
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    config
});
