//! Certificates without anybody's help: an authority that all nodes make alike from the cluster's key, so that a browser has to be told
//! once, and each node's own certificate by it, with whatever it is reached by.

use crate::net::Keys;
use aws_lc_rs::{agreement, signature};
use axum_server::tls_rustls::RustlsConfig;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SerialNumber,
};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

type Made<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Browsers refuse longer ones.
const LIFE: Duration = Duration::from_secs(397 * 86_400);
/// The clock of a browser may be behind.
const BEFORE: Duration = Duration::from_secs(2 * 86_400);
/// What its key is made for.
const AUTHORITY: &str = "understudy console authority 1";

/// A node's certificate with its key, and the authority's.
pub struct Certificate {
    /// PEM: to be imported once.
    pub authority: String,
    certificate: CertificateDer<'static>,
    /// For who asks by the node's name, and nobody else: an authority that was imported before it permitted a name spoils every
    /// certificate that has the name, at its addresses too.
    named: Option<(String, CertificateDer<'static>)>,
    key: Vec<u8>,
}

/// The same key on all nodes of the cluster.
fn authority_key(keys: &Keys) -> Made<KeyPair> {
    let ring = keys.ring();
    // One number of four billion is no key of this curve.
    for round in 0..8 {
        let secret = ring.first().derive(&format!("{AUTHORITY} {round}"));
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
    Err("no key can be made from the cluster's".into())
}

/// Year, month and day of a moment.
fn day(time: SystemTime) -> Made<(i32, u8, u8)> {
    let text = humantime::format_rfc3339_seconds(time).to_string();
    Ok((
        text[..4].parse()?,
        text[5..7].parse()?,
        text[8..10].parse()?,
    ))
}

/// Not every node's name is one, and a client that cannot read one constraint refuses the whole authority.
fn host_name(name: &str) -> Option<String> {
    (!name.contains('_') && !name.ends_with('.') && DnsName::try_from(name).is_ok())
        .then(|| name.to_ascii_lowercase())
}

/// For a `node` that is `reached` at these addresses. The authority vouches for the names of `nodes`.
///
/// # Errors
/// What the cryptography says; nothing that is to be expected.
pub fn make(
    keys: &Keys,
    cluster: &str,
    nodes: &[&str],
    node: &str,
    reached: &[String],
    now: SystemTime,
) -> Made<Certificate> {
    let authority_key = authority_key(keys)?;
    let mut authority = CertificateParams::default();
    authority
        .distinguished_name
        .push(DnType::CommonName, format!("understudy {cluster}"));
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Who imports it believes it of addresses, of the nodes' names, and of nothing beneath those: a node may be called `shop`.
    let names: Vec<String> = nodes.iter().copied().filter_map(host_name).collect();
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
    // Each signature is another one, and browsers refuse two certificates of one number.
    authority.serial_number = Some(SerialNumber::from_slice(uuid::Uuid::new_v4().as_bytes()));
    // Alike on all nodes and on all days.
    authority.not_before = rcgen::date_time_ymd(2026, 1, 1);
    authority.not_after = rcgen::date_time_ymd(2056, 1, 1);
    let signed = authority.self_signed(&authority_key)?;
    let issuer = Issuer::new(authority, authority_key);
    let key = KeyPair::generate()?;
    let mut own = CertificateParams::new(reached.to_vec())?;
    own.distinguished_name.push(DnType::CommonName, node);
    own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    own.use_authority_key_identifier_extension = true;
    let moment = |(year, month, day)| rcgen::date_time_ymd(year, month, day);
    (own.not_before, own.not_after) = (
        moment(day(now - BEFORE)?),
        moment(day(now + LIFE - BEFORE)?),
    );
    let certificate = own.signed_by(&key, &issuer)?.into();
    let mut named = None;
    if let Some(name) = host_name(node).filter(|name| names.contains(name)) {
        own.subject_alt_names = vec![rcgen::SanType::DnsName(name.as_str().try_into()?)];
        own.serial_number = Some(SerialNumber::from_slice(uuid::Uuid::new_v4().as_bytes()));
        named = Some((name, own.signed_by(&key, &issuer)?.into()));
    }
    Ok(Certificate {
        authority: signed.pem(),
        certificate,
        named,
        key: key.serialize_der(),
    })
}

#[derive(Debug)]
struct ByName {
    named: Option<(String, Arc<CertifiedKey>)>,
    otherwise: Arc<CertifiedKey>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let asked = self
            .named
            .as_ref()
            .filter(|(name, _)| hello.server_name() == Some(name));
        Some(asked.map_or(&self.otherwise, |(_, named)| named).clone())
    }
}

impl Certificate {
    /// SHA-256 of the node's certificate, as browsers show it.
    pub fn fingerprint(&self) -> String {
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &self.certificate);
        digest
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02X}"))
            .collect::<Vec<_>>()
            .join(":")
    }

    /// For the acceptor.
    ///
    /// # Errors
    /// What TLS says; nothing that is to be expected.
    pub fn server(&self) -> Made<ServerConfig> {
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
            .with_cert_resolver(Arc::new(ByName {
                named,
                otherwise: with_key(&self.certificate),
            }));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }

    /// The same, to be exchanged while it is used.
    ///
    /// # Errors
    /// See [`Certificate::server`].
    pub fn shared(&self) -> Made<RustlsConfig> {
        Ok(RustlsConfig::from_config(Arc::new(self.server()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::wire::KeyRing;
    use fsrepl::wire::keys::Key;

    #[test]
    fn the_authority_vouches_for_nodes_and_nothing_beneath_them() {
        use rustls::client::{WebPkiServerVerifier, danger::ServerCertVerifier};
        use rustls::pki_types::{UnixTime, pem::PemObject};
        let keys: Keys = KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into();
        let made = |nodes: &[&str]| {
            make(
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
                CertificateDer::from_pem_slice(made(&["Shop", "a..b", "1"]).authority.as_bytes())
                    .unwrap(),
            )
            .unwrap();
        let client = WebPkiServerVerifier::builder_with_provider(
            roots.into(),
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .build()
        .unwrap();
        let believes = |certificate, name: &str| {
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
            } = made(&[name]);
            assert!(believes(certificate, "10.0.0.1"), "{name}");
            assert_eq!(believes(named.unwrap().1, name), name == "shop", "{name}");
        }
    }

    #[test]
    fn one_authority_for_all_nodes_of_a_cluster() {
        let keys: Keys = KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into();
        let one = make(
            &keys,
            "c",
            &[],
            "node1",
            &["10.0.0.1".to_owned()],
            SystemTime::now(),
        )
        .unwrap();
        let other = make(
            &keys,
            "c",
            &[],
            "node2",
            &["10.0.0.2".to_owned()],
            SystemTime::now(),
        )
        .unwrap();
        let public = |keys: &Keys| authority_key(keys).unwrap().public_key_raw().to_vec();
        assert_eq!(public(&keys), public(&keys));
        let stranger: Keys = KeyRing::new(vec![Key::generate().unwrap()]).unwrap().into();
        assert_ne!(public(&keys), public(&stranger));
        assert!(one.server().is_ok() && other.server().is_ok());
        assert_ne!(one.fingerprint(), other.fingerprint());
        assert_eq!(one.fingerprint().len(), 95);
    }
}
