//! The TLS certificate, key and bearer token that protect metrics and status for remote clients.
//! They are loaded at startup and reloaded when the files change, so a renewed certificate needs no
//! restart.

use super::limits;
use cluster_config::Tls;
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, LazyLock};

/// The bearer token that clients must send. Only its digest is stored.
#[derive(Clone, Copy)]
pub struct Token(blake3::Hash);

/// The reason why a text is not a valid token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error(
        "the token has {length} characters; it must have {min} to {max}",
        min = limits::MIN_TOKEN_CHARS,
        max = limits::MAX_TOKEN_CHARS
    )]
    Length { length: usize },
    #[error("the token contains whitespace or non-ASCII characters")]
    InvalidCharacter,
}

impl Token {
    /// Parses the content of a token file. Surrounding whitespace is ignored.
    ///
    /// # Errors
    /// The token is too short or too long, or contains characters that are invalid in a header.
    pub fn parse(text: &str) -> Result<Token, TokenError> {
        let token = text.trim();
        if !(limits::MIN_TOKEN_CHARS..=limits::MAX_TOKEN_CHARS).contains(&token.len()) {
            return Err(TokenError::Length {
                length: token.len(),
            });
        }
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(TokenError::InvalidCharacter);
        }
        Ok(Token(blake3::hash(token.as_bytes())))
    }

    /// Returns true if the value of an `Authorization` header contains this token. Digests are
    /// compared in constant time, so the duration reveals nothing about the token.
    pub fn matches_header(&self, authorization: &[u8]) -> bool {
        let Some((scheme, token)) = authorization.split_at_checked(b"Bearer ".len()) else {
            return false;
        };
        scheme.eq_ignore_ascii_case(b"Bearer ") && blake3::hash(token) == self.0
    }
}

/// The current token, which is replaced on reload.
pub type SharedToken = Arc<RwLock<Token>>;

/// The current certificate, which is replaced on reload.
pub type SharedCertificate = Arc<RwLock<Arc<ServerCertificate>>>;

/// The loaded configuration of the TLS port.
pub struct TlsEndpoint {
    settings: Tls,
    stamps: Vec<FileStamp>,
    pub(super) certificate: SharedCertificate,
    /// The token that the routes check.
    pub(super) token: SharedToken,
}

/// The inode, size and modification time of a file, or `None` if it is inaccessible.
type FileStamp = Option<(u64, u64, i64, i64)>;

fn read_tls_file_metadata(settings: &Tls) -> Vec<FileStamp> {
    let stamp_of = |path: &Path| {
        std::fs::metadata(path)
            .ok()
            .map(|data| (data.ino(), data.len(), data.mtime(), data.mtime_nsec()))
    };
    [&settings.certificate, &settings.key, &settings.token_file]
        .map(|path| stamp_of(path))
        .to_vec()
}

impl TlsEndpoint {
    /// Loads the TLS configuration.
    ///
    /// # Errors
    /// One of the files is unusable. The error names it and includes a hint.
    pub fn load(settings: &Tls) -> Result<TlsEndpoint, Failure> {
        let stamps = read_tls_file_metadata(settings);
        let certificate = load_certified_key(&settings.certificate, &settings.key)?;
        let token = load_token(&settings.token_file)?;
        Ok(TlsEndpoint {
            settings: settings.clone(),
            stamps,
            certificate: Arc::new(RwLock::new(Arc::new(certificate))),
            token: Arc::new(RwLock::new(token)),
        })
    }

    /// Reloads the files if any of them has changed since they were last loaded.
    ///
    /// # Errors
    /// As for [`TlsEndpoint::load`]. The previous configuration stays in use.
    pub fn reload_if_changed(&mut self) -> Result<(), Failure> {
        if read_tls_file_metadata(&self.settings) != self.stamps {
            let new = TlsEndpoint::load(&self.settings)?;
            *self.certificate.write() = new.certificate.read().clone();
            *self.token.write() = *new.token.read();
            self.stamps = new.stamps;
            tracing::info!("reloaded the certificate, key and token of the HTTP server");
        }
        Ok(())
    }
}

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

fn load_token(path: &Path) -> Result<Token, Failure> {
    let hint = "write a long random token to the file (`openssl rand -hex 32`) and make it \
         readable only by root (chmod 600)";
    let mode = std::fs::metadata(path)
        .map_err(|err| build_file_error(path, err, hint))?
        .mode();
    if mode & 0o007 != 0 {
        return Err(build_file_error(
            path,
            format!(
                "the file is accessible to all users (mode {:04o})",
                mode & 0o7777
            ),
            hint,
        ));
    }
    let text = String::from_utf8(read_file(path, hint)?)
        .map_err(|err| build_file_error(path, err, hint))?;
    Token::parse(&text).map_err(|err| build_file_error(path, err, hint))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_matches_only_its_bearer_header() {
        let token = Token::parse("0123456789abcdef\n").unwrap();
        assert!(token.matches_header(b"Bearer 0123456789abcdef"));
        assert!(token.matches_header(b"bearer 0123456789abcdef"));
        for other in [
            "",
            "Bearer",
            "Bearer ",
            "Bearer 0123456789abcde",
            "Bearer 0123456789abcdef ",
            "Basic 0123456789abcdef",
            "0123456789abcdef",
        ] {
            assert!(!token.matches_header(other.as_bytes()), "{other}");
        }
    }

    #[test]
    fn weak_or_invalid_tokens_are_rejected() {
        for bad in [
            "",
            "short",
            "sixteen letters and blanks",
            "0123456789abcdeä",
            &"x".repeat(limits::MAX_TOKEN_CHARS + 1),
        ] {
            assert!(Token::parse(bad).is_err(), "{bad}");
        }
    }
}
