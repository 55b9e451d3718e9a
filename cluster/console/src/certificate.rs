//! Self-managed TLS certificates for the console. All nodes derive the same certificate authority
//! from the cluster key, so a browser needs to import it only once. That authority signs each
//! node's certificate, which lists the node's addresses.

use aws_lc_rs::{agreement, signature};
use axum_server::tls_rustls::RustlsConfig;
use cluster::net::SharedKeys;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SerialNumber,
};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::num::ParseIntError;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The cause of a failure to create a certificate or its TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("failed to derive a key from the cluster key")]
    KeyDerivation,
    #[error(transparent)]
    Cryptography(#[from] aws_lc_rs::error::Unspecified),
    #[error(transparent)]
    KeyRejected(#[from] aws_lc_rs::error::KeyRejected),
    #[error(transparent)]
    Date(#[from] ParseIntError),
    #[error(transparent)]
    Generation(#[from] rcgen::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

type CertResult<T> = Result<T, CertificateError>;

/// The validity period. Browsers reject longer ones.
const VALIDITY: Duration = Duration::from_secs(397 * 86_400);
/// How far the certificate is backdated, because a browser's clock may be behind.
const BACKDATE: Duration = Duration::from_secs(2 * 86_400);
/// The key derivation context of the authority's key.
const AUTHORITY_KEY_CONTEXT: &str = "understudy console authority 1";

/// A node's certificate and key, and the authority's certificate.
pub struct Certificate {
    /// The authority's certificate in PEM format, for import into browsers.
    pub authority: String,
    certificate: CertificateDer<'static>,
    /// The node's host name and a separate certificate for it, presented only to clients that
    /// request that name (SNI). The main certificate omits the name because of clients that
    /// imported the certificate authority before the name was in its name constraints: they reject
    /// every certificate that contains the name, even when connecting by address.
    named: Option<(String, CertificateDer<'static>)>,
    key: Vec<u8>,
}

/// Derives the authority's key, which is the same on all nodes.
fn derive_certificate_authority_key(keys: &SharedKeys) -> CertResult<KeyPair> {
    let ring = keys.key_ring();
    // About one value in four billion is not a valid P-256 key.
    for round in 0..8 {
        let secret = ring
            .key_for_new_connections()
            .derive_secret(&format!("{AUTHORITY_KEY_CONTEXT} {round}"));
        let Ok(private) = agreement::PrivateKey::from_private_key(&agreement::ECDH_P256, &secret)
        else {
            continue;
        };
        let public = private.compute_public_key()?;
        let pair = signature::EcdsaKeyPair::from_private_key_and_public_key(
            &signature::ECDSA_P256_SHA256_ASN1_SIGNING,
            &secret,
            public.as_ref(),
        )?;
        return Ok(KeyPair::try_from(pair.to_pkcs8v1()?.as_ref())?);
    }
    Err(CertificateError::KeyDerivation)
}

/// Returns the year, month and day of `time`.
fn to_year_month_day(time: SystemTime) -> CertResult<(i32, u8, u8)> {
    let text = humantime::format_rfc3339_seconds(time).to_string();
    Ok((
        text[..4].parse()?,
        text[5..7].parse()?,
        text[8..10].parse()?,
    ))
}

/// Returns `name` in lower case if it is a valid host name. Not every node name is, and a client
/// rejects the whole certificate authority if it cannot parse one of its name constraints.
fn to_valid_host_name(name: &str) -> Option<String> {
    (!name.contains('_') && !name.ends_with('.') && DnsName::try_from(name).is_ok())
        .then(|| name.to_ascii_lowercase())
}

/// Issues a certificate for `node` that is valid for `addresses`. The authority is constrained to
/// the names of `nodes`.
///
/// # Errors
/// Fails only if a cryptographic operation fails, which is not expected.
pub fn issue_node_certificate(
    keys: &SharedKeys,
    cluster: &str,
    nodes: &[&str],
    node: &str,
    addresses: &[String],
    now: SystemTime,
) -> CertResult<Certificate> {
    let authority_key = derive_certificate_authority_key(keys)?;
    let mut authority = CertificateParams::default();
    authority
        .distinguished_name
        .push(DnType::CommonName, format!("understudy {cluster}"));
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Constrain the authority to IP addresses and the nodes' names. Subdomains are excluded,
    // because a node may be called `shop`, like a top-level domain.
    let names: Vec<String> = nodes
        .iter()
        .copied()
        .filter_map(to_valid_host_name)
        .collect();
    let excluded_subtrees = names
        .iter()
        .map(|name| GeneralSubtree::DnsName(format!(".{name}")))
        .collect();
    let anywhere = [
        CidrSubnet::V4([0; 4], [0; 4]),
        CidrSubnet::V6([0; 16], [0; 16]),
    ]
    .map(GeneralSubtree::IpAddress);
    let permitted_subtrees = names
        .iter()
        .cloned()
        .chain(["localhost".to_owned()])
        .map(GeneralSubtree::DnsName)
        .chain(anywhere)
        .collect();
    authority.name_constraints = Some(NameConstraints {
        permitted_subtrees,
        excluded_subtrees,
    });
    // Use a random serial number: the signature differs each time the certificate is generated, and
    // browsers reject two different certificates with the same serial number.
    authority.serial_number = Some(SerialNumber::from_slice(uuid::Uuid::new_v4().as_bytes()));
    // Use fixed dates, so that they are the same on all nodes and at every renewal.
    authority.not_before = rcgen::date_time_ymd(2026, 1, 1);
    authority.not_after = rcgen::date_time_ymd(2056, 1, 1);
    let signed = authority.self_signed(&authority_key)?;
    let issuer = Issuer::new(authority, authority_key);
    let key = KeyPair::generate()?;
    let mut leaf = CertificateParams::new(addresses.to_vec())?;
    leaf.distinguished_name.push(DnType::CommonName, node);
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    leaf.use_authority_key_identifier_extension = true;
    let moment = |(year, month, day)| rcgen::date_time_ymd(year, month, day);
    (leaf.not_before, leaf.not_after) = (
        moment(to_year_month_day(now - BACKDATE)?),
        moment(to_year_month_day(now + VALIDITY - BACKDATE)?),
    );
    let certificate = leaf.signed_by(&key, &issuer)?.into();
    let mut named = None;
    if let Some(name) = to_valid_host_name(node).filter(|name| names.contains(name)) {
        leaf.subject_alt_names = vec![rcgen::SanType::DnsName(name.as_str().try_into()?)];
        leaf.serial_number = Some(SerialNumber::from_slice(uuid::Uuid::new_v4().as_bytes()));
        named = Some((name, leaf.signed_by(&key, &issuer)?.into()));
    }
    Ok(Certificate {
        authority: signed.pem(),
        certificate,
        named,
        key: key.serialize_der(),
    })
}

#[derive(Debug)]
struct SniResolver {
    named: Option<(String, Arc<CertifiedKey>)>,
    fallback: Arc<CertifiedKey>,
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let requested = self
            .named
            .as_ref()
            .filter(|(name, _)| hello.server_name() == Some(name));
        Some(requested.map_or(&self.fallback, |(_, named)| named).clone())
    }
}

impl Certificate {
    /// Returns the SHA-256 fingerprint of the node's certificate, formatted as browsers show it.
    pub fn fingerprint(&self) -> String {
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &self.certificate);
        digest
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02X}"))
            .collect::<Vec<_>>()
            .join(":")
    }

    /// Returns the TLS server configuration.
    ///
    /// # Errors
    /// Fails only if rustls rejects the key, which is not expected.
    pub fn build_server_config(&self) -> CertResult<ServerConfig> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.clone()));
        let key = provider.key_provider.load_private_key(key)?;
        let with_key = |certificate: &CertificateDer<'static>| {
            Arc::new(CertifiedKey::new(vec![certificate.clone()], key.clone()))
        };
        let named = self
            .named
            .as_ref()
            .map(|(name, certificate)| (name.clone(), with_key(certificate)));
        let builder =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let mut config = builder
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SniResolver {
                named,
                fallback: with_key(&self.certificate),
            }));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }

    /// Returns a configuration that can be replaced while it is in use.
    ///
    /// # Errors
    /// See [`Certificate::build_server_config`].
    pub fn build_reloadable_config(&self) -> CertResult<RustlsConfig> {
        Ok(RustlsConfig::from_config(Arc::new(
            self.build_server_config()?,
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_net::wire::KeyRing;
    use fsrepl_net::wire::keys::Key;

    #[test]
    fn ca_name_constraints_permit_node_names_but_not_subdomains() {
        use rustls::client::{WebPkiServerVerifier, danger::ServerCertVerifier};
        use rustls::pki_types::{UnixTime, pem::PemObject};
        let keys: SharedKeys = KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into();
        let issue_for = |nodes: &[&str]| {
            issue_node_certificate(
                &keys,
                "c",
                nodes,
                nodes[0],
                &["10.0.0.1".to_owned()],
                SystemTime::now(),
            )
            .unwrap()
        };
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(
                CertificateDer::from_pem_slice(
                    issue_for(&["Shop", "a..b", "1"]).authority.as_bytes(),
                )
                .unwrap(),
            )
            .unwrap();
        let client = WebPkiServerVerifier::builder_with_provider(
            roots.into(),
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .build()
        .unwrap();
        let is_trusted = |certificate, name: &str| {
            client
                .verify_server_cert(
                    &certificate,
                    &[],
                    &name.try_into().unwrap(),
                    &[],
                    UnixTime::now(),
                )
                .is_ok()
        };
        for name in ["shop", "bank.shop", "later"] {
            let Certificate {
                certificate, named, ..
            } = issue_for(&[name]);
            assert!(is_trusted(certificate, "10.0.0.1"), "{name}");
            assert_eq!(is_trusted(named.unwrap().1, name), name == "shop", "{name}");
        }
    }

    #[test]
    fn all_nodes_derive_the_same_certificate_authority() {
        let keys: SharedKeys = KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into();
        let one = issue_node_certificate(
            &keys,
            "c",
            &[],
            "node1",
            &["10.0.0.1".to_owned()],
            SystemTime::now(),
        )
        .unwrap();
        let other = issue_node_certificate(
            &keys,
            "c",
            &[],
            "node2",
            &["10.0.0.2".to_owned()],
            SystemTime::now(),
        )
        .unwrap();
        let public = |keys: &SharedKeys| {
            derive_certificate_authority_key(keys)
                .unwrap()
                .public_key_raw()
                .to_vec()
        };
        assert_eq!(public(&keys), public(&keys));
        let other_cluster: SharedKeys =
            KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into();
        assert_ne!(public(&keys), public(&other_cluster));
        assert!(one.build_server_config().is_ok() && other.build_server_config().is_ok());
        assert_ne!(one.fingerprint(), other.fingerprint());
        assert_eq!(one.fingerprint().len(), 95);
    }
}
