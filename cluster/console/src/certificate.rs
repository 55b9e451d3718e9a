//! The console's TLS certificates. The cluster has one certificate authority, so a browser needs to
//! import only that. It can sign only server certificates for the cluster's own names
//! and addresses.

use crate::authority::AuthorityKey;
use crate::limits;
use cluster::daemon::http::{CertificateChoice, ServerCertificate, Transport};
use parking_lot::RwLock;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SerialNumber,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::ParseIntError;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The cause of a failure to create a certificate. None is expected.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error(transparent)]
    Date(#[from] ParseIntError),
    #[error(transparent)]
    Generation(#[from] rcgen::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Pem(#[from] rustls::pki_types::pem::Error),
}

type CertResult<T> = Result<T, CertificateError>;

/// The validity period. Browsers reject longer ones.
const VALIDITY: Duration = Duration::from_secs(397 * 86_400);
/// How far the certificate is backdated, because a browser's clock may be behind.
const BACKDATE: Duration = Duration::from_secs(2 * 86_400);
/// The name and the addresses by which a browser reaches the console through a tunnel.
const LOCALHOST: &str = "localhost";
const LOOPBACK: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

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

/// Returns the SHA-256 fingerprint of a certificate, formatted as browsers show it.
fn format_fingerprint(certificate: &CertificateDer<'_>) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, certificate);
    let bytes = digest.as_ref().iter().map(|byte| format!("{byte:02X}"));
    bytes.collect::<Vec<_>>().join(":")
}

/// The names and addresses for which the authority may sign, apart from loopback.
#[derive(Clone, PartialEq, Eq)]
pub struct Scope {
    pub cluster: String,
    pub nodes: BTreeSet<String>,
    pub addresses: BTreeSet<IpAddr>,
}

/// The certificate of the authority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorityCertificate {
    /// The certificate in PEM format, for import into browsers.
    pub pem: String,
    /// The SHA-256 fingerprint.
    pub fingerprint: String,
}

/// The cluster's certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Identifies the key and the name of the issuer, which all its certificates depend on.
    identity: blake3::Hash,
    pub certificate: AuthorityCertificate,
}

impl Authority {
    /// Creates the authority. Its certificate depends only on the arguments, so it is the same on
    /// all nodes.
    pub fn new(key: &AuthorityKey, scope: &Scope) -> CertResult<Authority> {
        let key = key.to_key_pair()?;
        let mut params = CertificateParams::default();
        let name = format!("understudy {}", scope.cluster);
        let identity = blake3::hash(&[key.public_key_raw(), name.as_bytes()].concat());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.name_constraints = Some(build_name_constraints(scope));
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2056, 1, 1);
        // Browsers reject two different certificates with the same issuer and serial number, so
        // derive the number from all other content.
        let digest = blake3::hash(params.self_signed(&key)?.der());
        params.serial_number = Some(SerialNumber::from_slice(&digest.as_bytes()[..16]));
        let signed = params.self_signed(&key)?;
        Ok(Authority {
            issuer: Issuer::new(params, key),
            identity,
            certificate: AuthorityCertificate {
                pem: signed.pem(),
                fingerprint: format_fingerprint(signed.der()),
            },
        })
    }

    /// Returns the certificate for `names` that is stored in `dir`, or issues and stores a new one.
    /// `config apply` restarts the daemon, and a new certificate would disconnect the pages in
    /// browsers where the user has accepted the previous one manually.
    fn reuse_or_issue(
        &self,
        dir: &Path,
        node: &str,
        names: Vec<String>,
    ) -> CertResult<Arc<ServerCertificate>> {
        let subject = format!("{} {node} {}", self.identity, names.join(" "));
        let file = dir.join(format!("{}.pem", blake3::hash(subject.as_bytes())));
        if let Some(stored) = load_unless_due(&file) {
            return Ok(stored);
        }
        let pem = generate_pem(Some(self), node, names)?;
        if let Err(err) = store_privately(dir, &file, &pem) {
            tracing::warn!(
                %err,
                "failed to store a console certificate: a restart will replace it"
            );
        }
        parse_pem(&pem)
    }

    /// Issues a certificate for the node's own `addresses` and for loopback.
    pub fn issue_for_node(
        &self,
        dir: &Path,
        node: &str,
        addresses: impl Iterator<Item = IpAddr>,
    ) -> CertResult<Arc<ServerCertificate>> {
        let names = addresses.chain(LOOPBACK).map(|ip| ip.to_string());
        self.reuse_or_issue(dir, node, names.chain([LOCALHOST.into()]).collect())
    }

    /// Issues a certificate for the node's name. Returns `None` if that is not a valid host name.
    pub fn issue_for_name(
        &self,
        dir: &Path,
        node: &str,
    ) -> CertResult<Option<(String, Arc<ServerCertificate>)>> {
        let Some(name) = to_valid_host_name(node) else {
            return Ok(None);
        };
        Ok(Some((
            name.clone(),
            self.reuse_or_issue(dir, node, vec![name])?,
        )))
    }

    /// Issues a certificate for one virtual IP.
    pub fn issue_for_virtual_ip(
        &self,
        dir: &Path,
        node: &str,
        ip: IpAddr,
    ) -> CertResult<Arc<ServerCertificate>> {
        // Without any host name, some clients apply the name constraints to the common name.
        self.reuse_or_issue(dir, node, vec![ip.to_string(), LOCALHOST.into()])
    }
}

/// Returns `None` if the file is missing or damaged, or if its certificate is due for renewal.
fn load_unless_due(file: &Path) -> Option<Arc<ServerCertificate>> {
    let age = fs::metadata(file).ok()?.modified().ok()?.elapsed().ok()?;
    let stored = parse_pem(&fs::read_to_string(file).ok()?).ok()?;
    (age < limits::CERTIFICATE_RENEWAL_AGE).then_some(stored)
}

fn store_privately(dir: &Path, file: &Path, pem: &str) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)?;
    let mut options = fs::File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(file)?.write_all(pem.as_bytes())
}

fn build_name_constraints(scope: &Scope) -> NameConstraints {
    let nodes = scope
        .nodes
        .iter()
        .filter_map(|node| to_valid_host_name(node));
    let names: Vec<String> = nodes.chain([LOCALHOST.into()]).collect();
    let to_host_subnet = |&ip: &IpAddr| {
        let prefix = if ip.is_ipv4() { 32 } else { 128 };
        GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(ip, prefix))
    };
    NameConstraints {
        permitted_subtrees: names
            .iter()
            .cloned()
            .map(GeneralSubtree::DnsName)
            .chain(scope.addresses.iter().chain(&LOOPBACK).map(to_host_subnet))
            // A type of name that is not listed is unconstrained. This domain is reserved.
            .chain([GeneralSubtree::Rfc822Name("invalid".into())])
            .collect(),
        // A name includes its subdomains, and a node may be called `shop`, like a top-level domain.
        excluded_subtrees: names
            .iter()
            .map(|name| GeneralSubtree::DnsName(format!(".{name}")))
            .collect(),
    }
}

/// Issues a server certificate with a new key. Without an authority, it is self-signed.
pub fn issue(
    authority: Option<&Authority>,
    node: &str,
    names: Vec<String>,
) -> CertResult<Arc<ServerCertificate>> {
    parse_pem(&generate_pem(authority, node, names)?)
}

/// Returns a new server certificate, followed by its key.
fn generate_pem(
    authority: Option<&Authority>,
    node: &str,
    names: Vec<String>,
) -> CertResult<String> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, node);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let to_date = |(year, month, day)| rcgen::date_time_ymd(year, month, day);
    let begin = SystemTime::now() - BACKDATE;
    params.not_before = to_date(to_year_month_day(begin)?);
    params.not_after = to_date(to_year_month_day(begin + VALIDITY)?);
    let certificate = match authority {
        Some(authority) => params.signed_by(&key, &authority.issuer)?,
        None => params.self_signed(&key)?,
    };
    Ok(certificate.pem() + &key.serialize_pem())
}

fn parse_pem(pem: &str) -> CertResult<Arc<ServerCertificate>> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())?;
    Ok(Arc::new(ServerCertificate::new(&[certificate], &key)?))
}

/// The certificates that the cluster has issued for one node.
///
/// The node's name and each virtual IP have their own. A client that imported the authority before
/// one of them was added rejects every certificate that contains it, however it connects.
#[derive(Clone, Debug, Default)]
pub struct IssuedCertificates {
    pub authority: AuthorityCertificate,
    /// For the node's own addresses.
    pub node: Option<Arc<ServerCertificate>>,
    /// For clients that request the node's host name (SNI).
    pub named: Option<(String, Arc<ServerCertificate>)>,
    pub virtual_ips: BTreeMap<IpAddr, Arc<ServerCertificate>>,
}

/// The current certificates of one node. A change applies to the next connection.
#[derive(Debug, Default)]
pub struct CertificateStore {
    pub issued: RwLock<IssuedCertificates>,
    /// The operator's certificate, which takes precedence.
    pub custom: RwLock<Option<Arc<ServerCertificate>>>,
}

impl CertificateStore {
    /// Returns the certificates for a connection to `virtual_ip`,
    /// or else to an address of the node.
    fn select(&self, virtual_ip: Option<IpAddr>) -> CertificateChoice {
        if let Some(custom) = self.custom.read().as_deref() {
            return CertificateChoice {
                default: Some(custom.clone()),
                named: None,
            };
        }
        let issued = self.issued.read();
        let default = match virtual_ip {
            Some(ip) => issued.virtual_ips.get(&ip).cloned(),
            None => issued.node.clone(),
        };
        let named = issued.named.clone();
        CertificateChoice {
            default: default.map(Arc::unwrap_or_clone),
            named: named.map(|(name, certificate)| (name, Arc::unwrap_or_clone(certificate))),
        }
    }

    /// Returns the SHA-256 fingerprint of the certificate on the node's own addresses, if there is
    /// one yet.
    pub fn fingerprint(&self) -> Option<String> {
        self.select(None)
            .default?
            .chain()
            .first()
            .map(format_fingerprint)
    }

    /// Returns the transport of a listener on `virtual_ip`, or else on an address of the node.
    pub fn build_transport(self: &Arc<Self>, virtual_ip: Option<IpAddr>) -> Transport {
        let store = self.clone();
        Transport::Tls(Arc::new(move || store.select(virtual_ip)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::client::{WebPkiServerVerifier, danger::ServerCertVerifier};
    use rustls::pki_types::UnixTime;

    #[test]
    fn stored_certificate_is_reused_until_it_is_due_or_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let [key, other_key] = [(); 2].map(|()| AuthorityKey::generate().unwrap());
        let scope = Scope {
            cluster: "c".into(),
            nodes: BTreeSet::new(),
            addresses: BTreeSet::new(),
        };
        let issue_with = |key| {
            let authority = Authority::new(key, &scope).unwrap();
            let issued = authority.issue_for_node(dir.path(), "a", std::iter::empty());
            issued.unwrap().chain()
        };
        let first = issue_with(&key);
        assert_eq!(issue_with(&key), first);
        let entry = fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap();
        let file = fs::File::options().write(true).open(entry.path()).unwrap();
        let due = SystemTime::now() - limits::CERTIFICATE_RENEWAL_AGE;
        file.set_modified(due).unwrap();
        let renewed = issue_with(&key);
        assert_ne!(renewed, first);
        assert_ne!(issue_with(&other_key), renewed);
        file.set_len(100).unwrap();
        assert_ne!(issue_with(&key), renewed);
    }

    #[test]
    fn imported_authority_is_valid_only_for_its_names_and_addresses() {
        let key = AuthorityKey::generate().unwrap();
        let mut scope = Scope {
            cluster: "c".into(),
            nodes: ["Shop", "a..b", "1"].map(String::from).into(),
            addresses: ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap()).into(),
        };
        let imported = Authority::new(&key, &scope).unwrap().certificate;
        assert_eq!(Authority::new(&key, &scope).unwrap().certificate, imported);
        let mut roots = rustls::RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(imported.pem.as_bytes()).unwrap();
        roots.add(root).unwrap();
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let client = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.into());
        let client = client.build().unwrap();
        // The imported certificate also validates those that are issued after a change.
        scope.nodes.insert("later".into());
        let authority = Authority::new(&key, &scope).unwrap();
        let is_trusted = |name: &str| {
            let leaf = issue(Some(&authority), "node", vec![name.into()]).unwrap();
            let (name, now) = (name.try_into().unwrap(), UnixTime::now());
            client
                .verify_server_cert(&leaf.chain()[0], &[], &name, &[], now)
                .is_ok()
        };
        for name in ["shop", "10.0.0.1", "fd00::1", "localhost", "127.0.0.1"] {
            assert!(is_trusted(name), "{name}");
        }
        for name in ["bank.shop", "later", "10.0.0.2", "fd00::2", "192.0.2.1"] {
            assert!(!is_trusted(name), "{name}");
        }
    }
}
