//! A minimal file-based certificate authority (CA), for deployments without their own PKI.
//!
//! The directory holds `ca.crt` and `ca.key`, and `NAME.crt` and `NAME.key` for each certificate. Only their owner can
//! read the keys (mode 0600).
//!
//! Alternatively, each node and client gets a folder with only the files it needs ([`Folders`]).

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lograft_net::tls;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// How far certificates are backdated, to tolerate clocks that run behind.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(60 * 60);

/// The file stem of the CA's certificate and key.
const CA: &str = "ca";

/// The folder of the client CA.
const CLIENTS: &str = "clients";

/// The file name of the client CA's certificate in a node's folder.
const CLIENTS_FILE: &str = "clients.crt";

/// The client for whom [`provide`] makes a certificate.
pub const ADMIN: &str = "admin";

/// The hosts at which clients on the same machine reach a node.
pub(super) const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The start of the common name of a node certificate.
pub(super) const NODE_PREFIX: &str = "Lograft node ";

/// Default validity in days of (a CA, a node or client certificate).
pub const VALID_DAYS: (u32, u32) = (3650, 365);

/// Issues new certificates for `nodes` and for the client [`ADMIN`], first creating a CA if there is none.
///
/// # Errors
/// Fails if a file cannot be read or written, or a name is not valid in a certificate.
pub fn provide<'a>(
    dir: &Path,
    nodes: impl IntoIterator<Item = &'a str>,
    hosts: &[String],
) -> Result<(), String> {
    let ca_validity = days(VALID_DAYS.0);
    let others = days(VALID_DAYS.1);
    // Validate first, so that an error leaves all files unchanged.
    let nodes: Vec<_> = nodes.into_iter().collect();
    if nodes.contains(&ADMIN) {
        return Err(format!("{ADMIN:?} is reserved for the admin client: choose another name for the node"));
    }
    nodes.iter().try_for_each(|node| Pair::at(dir, node).check_replaceable(Kind::Node))?;
    Pair::at(dir, ADMIN).check_replaceable(Kind::Client)?;
    let has_ca = CertificateAuthority::files(dir).key.exists();
    let ca = if has_ca {
        CertificateAuthority::open(dir)
    } else {
        CertificateAuthority::create(dir, ca_validity)
    }?;
    for node in nodes {
        ca.issue_node(node, hosts, others)?;
    }
    ca.issue_client(ADMIN, others).map(drop)
}

/// A certificate directory with one folder per node and client, holding only the files that each needs. Client
/// certificates are signed by a separate CA, in the folder `clients`.
pub struct Folders {
    dir: PathBuf,
}

impl Folders {
    /// Returns `None` if `dir` uses the flat layout instead of folders.
    pub fn find(dir: &Path) -> Option<Self> {
        // Look for the certificate, because the CA key may be stored offline.
        CertificateAuthority::files(&dir.join(CLIENTS)).cert.exists().then(|| Self { dir: dir.to_owned() })
    }

    /// Issues certificates for `nodes` and for the client [`ADMIN`], creating the CAs if needed. Returns the folders.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written, or a name is invalid or taken.
    pub fn provide(dir: &Path, nodes: &[String], hosts: &[String]) -> Result<Vec<PathBuf>, String> {
        let ca_validity = days(VALID_DAYS.0);
        let others = days(VALID_DAYS.1);
        for dir in [dir, &dir.join(CLIENTS)] {
            if !CertificateAuthority::files(dir).key.exists() {
                CertificateAuthority::create(dir, ca_validity)?;
            }
        }
        let folders = Self { dir: dir.to_owned() };
        for node in nodes {
            folders.issue_node(node, hosts, others)?;
        }
        folders.issue_client(ADMIN, others)?;
        let names = nodes.iter().map(String::as_str).chain([ADMIN]);
        Ok(names.map(|name| dir.join(name)).collect())
    }

    /// Issues a node certificate into the node's folder. See [`CertificateAuthority::issue_node`].
    ///
    /// # Errors
    /// Fails if the name belongs to a client, or the certificate cannot be issued.
    pub fn issue_node(&self, name: &str, hosts: &[String], valid: Duration) -> Result<Pair, String> {
        let folder = self.dir.join(name);
        let is_client_folder = Pair::at(&folder, name).cert.exists() && !folder.join(CLIENTS_FILE).exists();
        if is_client_folder || [CLIENTS, ADMIN].contains(&name) {
            return Err(format!(
                "the name {name:?} is used or reserved for client certificates: choose another node name"
            ));
        }
        // Open the CA before creating the folder, so that a failure does not reserve the name.
        let ca = CertificateAuthority::open(&self.dir)?;
        let clients = CertificateAuthority::files(&self.dir.join(CLIENTS)).cert;
        let folder = self.folder(name, &[(&clients, CLIENTS_FILE)])?;
        CertificateAuthority { dir: folder, ..ca }.issue_node(name, hosts, valid)
    }

    /// Issues a client certificate into the client's folder. See [`CertificateAuthority::issue_client`].
    ///
    /// # Errors
    /// Fails if the name belongs to a node or the client CA, or the certificate cannot be issued.
    pub fn issue_client(&self, name: &str, valid: Duration) -> Result<Pair, String> {
        if name == CLIENTS || self.dir.join(name).join(CLIENTS_FILE).exists() {
            return Err(format!(
                "the name {name:?} is already used by a node or the client CA: choose another client name"
            ));
        }
        let folder = self.folder(name, &[])?;
        CertificateAuthority { dir: folder, ..CertificateAuthority::open(&self.dir.join(CLIENTS))? }
            .issue_client(name, valid)
    }

    /// Creates a folder, and copies the node CA's certificate and the files in `more` into it.
    fn folder(&self, name: &str, more: &[(&Path, &str)]) -> Result<PathBuf, String> {
        let folder = self.dir.join(name);
        if CertificateAuthority::files(&folder).key.exists() {
            return Err(format!("the name {name:?} is already used by another CA: choose another name"));
        }
        let cannot = |path: &Path, error: io::Error| format!("cannot write {}: {error}", path.display());
        fs::create_dir_all(&folder).map_err(|error| cannot(&folder, error))?;
        let nodes = CertificateAuthority::files(&self.dir).cert;
        for (ca, file) in [(&*nodes, "ca.crt")].iter().chain(more) {
            let copy = folder.join(file);
            let text = fs::read_to_string(ca);
            text.and_then(|text| replace(&copy, &text, 0o644)).map_err(|error| cannot(&copy, error))?;
        }
        Ok(folder)
    }
}

/// Converts a number of days to a duration.
pub fn days(days: u32) -> Duration {
    Duration::from_secs(u64::from(days) * 24 * 60 * 60)
}

/// A certificate authority. See the [module](self).
#[derive(Debug)]
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    dir: PathBuf,
}

/// The paths of a certificate and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The certificate, in PEM format.
    pub cert: PathBuf,
    /// The private key, in PEM format.
    pub key: PathBuf,
}

impl Pair {
    /// Returns the paths `NAME.crt` and `NAME.key` in `dir`.
    pub fn at(dir: &Path, name: &str) -> Self {
        Self { cert: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) }
    }
}

impl CertificateAuthority {
    /// Returns the paths of the CA's certificate, which is public, and its private key.
    pub fn files(dir: &Path) -> Pair {
        Pair::at(dir, CA)
    }

    /// Creates a new CA, and `dir` if needed.
    ///
    /// # Errors
    /// Fails if `dir` already holds a CA, or a file cannot be written.
    pub fn create(dir: &Path, valid: Duration) -> Result<Self, String> {
        let pair = Pair::at(dir, CA);
        if let Some(there) = [&pair.cert, &pair.key].into_iter().find(|path| path.exists()) {
            return Err(format!(
                "{} already exists, and issued certificates depend on this CA: use another --dir for a new CA",
                there.display()
            ));
        }
        fs::create_dir_all(dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
        // Use a random name, so that the old and the new CA can be distinguished during a rotation.
        let mut params = params(&format!("Lograft CA {:08x}", rand::random::<u32>()), valid);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = new_key();
        let cert = params.self_signed(&key).expect("the certificate parameters should be valid");
        pair.write(&cert.pem(), &key)?;
        Ok(Self { issuer: Issuer::new(params, key), dir: dir.to_owned() })
    }

    /// Loads the CA in `dir`.
    ///
    /// # Errors
    /// Fails if the certificate or key is missing or invalid, or they do not match. The message names the file.
    pub fn open(dir: &Path) -> Result<Self, String> {
        let Pair { cert, key } = Pair::at(dir, CA);
        if let Some(missing) = [&key, &cert].into_iter().find(|path| matches!(path.try_exists(), Ok(false))) {
            return Err(format!("{} is missing: create a CA with `lograft cert ca`", missing.display()));
        }
        let unfit = |path: &Path, error: rcgen::Error| format!("{}: {error}", path.display());
        let signing = KeyPair::try_from(&tls::private_key(&key)?).map_err(|error| unfit(&key, error))?;
        // During a CA rotation, the file contains both the old and the new certificate.
        let own = tls::certificates(&cert)?.into_iter().find(|der| {
            let read = X509Certificate::from_der(der);
            read.is_ok_and(|(_, read)| read.public_key().raw == signing.subject_public_key_info())
        });
        let own = own.ok_or_else(|| {
            format!(
                "{} does not match any certificate in {}: use the key and certificate of the same CA",
                key.display(),
                cert.display()
            )
        })?;
        let issuer = Issuer::from_ca_cert_der(&own, signing).map_err(|error| unfit(&cert, error))?;
        Ok(Self { issuer, dir: dir.to_owned() })
    }

    /// Issues a node certificate, used for the client port, the peer port and outgoing peer connections. It is valid
    /// for the node's name, loopback and `hosts`. An existing certificate of that name is replaced, and its hosts are
    /// kept.
    ///
    /// # Errors
    /// Fails if the name belongs to a client or CA, a host is invalid, or a file cannot be written.
    pub fn issue_node(&self, name: &str, hosts: &[String], valid: Duration) -> Result<Pair, String> {
        Pair::at(&self.dir, name).check_replaceable(Kind::Node)?;
        let mut params = params(&format!("{NODE_PREFIX}{name}"), valid);
        params.subject_alt_names = vec![dns_name(name)?];
        for host in LOOPBACK.into_iter().chain(hosts.iter().map(String::as_str)) {
            let address = host.parse().map(SanType::IpAddress);
            params.subject_alt_names.push(address.or_else(|_| dns_name(host))?);
        }
        for kept in alternative_names(&Pair::at(&self.dir, name).cert)? {
            if !params.subject_alt_names.contains(&kept) {
                params.subject_alt_names.push(kept);
            }
        }
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(name, params)
    }

    /// Issues a client certificate, replacing an existing one of the same name.
    ///
    /// # Errors
    /// Fails if the name belongs to a node or CA, or a file cannot be written.
    pub fn issue_client(&self, name: &str, valid: Duration) -> Result<Pair, String> {
        Pair::at(&self.dir, name).check_replaceable(Kind::Client)?;
        let mut params = params(name, valid);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(name, params)
    }

    pub(crate) fn issue(&self, name: &str, mut params: CertificateParams) -> Result<Pair, String> {
        if name == CA {
            return Err(format!("{CA:?} is reserved for the CA's files: choose another name"));
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = new_key();
        let cert = params.signed_by(&key, &self.issuer).expect("the certificate parameters should be valid");
        let pair = Pair::at(&self.dir, name);
        pair.write(&cert.pem(), &key)?;
        Ok(pair)
    }
}

/// The type of a certificate's subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ca,
    Node,
    Client,
}

impl Kind {
    fn read(cert: &Path) -> Result<Self, String> {
        let chain = tls::certificates(cert)?;
        let (_, leaf) =
            X509Certificate::from_der(&chain[0]).map_err(|error| format!("{}: {error}", cert.display()))?;
        let is_server = match leaf.extended_key_usage() {
            Ok(Some(usage)) => usage.value.server_auth || usage.value.any,
            Ok(None) | Err(_) => matches!(leaf.subject_alternative_name(), Ok(Some(_))),
        };
        Ok(match (leaf.is_ca(), is_server) {
            (true, _) => Self::Ca,
            (false, true) => Self::Node,
            (false, false) => Self::Client,
        })
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Ca => "a CA",
            Self::Node => "a node",
            Self::Client => "a client",
        }
    }
}

impl Pair {
    /// Checks that the files do not exist, or are known to be of this kind.
    fn check_replaceable(&self, kind: Kind) -> Result<(), String> {
        let cert = self.cert.display();
        let key = self.key.display();
        let why = match self.cert.exists().then(|| Kind::read(&self.cert)) {
            None if !self.key.exists() => return Ok(()),
            None => format!(
                "{key} already exists without a certificate, so it may belong to another node or client"
            ),
            Some(Ok(found)) if found == kind => return Ok(()),
            Some(Ok(found)) => format!("{cert} belongs to {}, not to {}", found.as_str(), kind.as_str()),
            Some(Err(why)) => why,
        };
        Err(format!("{why}; choose another name, or delete the certificate and its key first"))
    }

    /// Writes the key and the certificate. A node that reloads between the two writes sees a mismatch and retries.
    fn write(&self, cert: &str, key: &KeyPair) -> Result<(), String> {
        for (path, text, mode) in [(&self.key, &*key.serialize_pem(), 0o600), (&self.cert, cert, 0o644)] {
            let written = replace(path, text, mode);
            written.map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        }
        Ok(())
    }
}

fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let temporary = path.with_added_extension("tmp");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

/// Returns the certificate's subject alternative names (SANs); empty if the file does not exist.
pub(crate) fn alternative_names(cert: &Path) -> Result<Vec<SanType>, String> {
    if !cert.exists() {
        return Ok(Vec::new());
    }
    let unreadable = |error: &dyn fmt::Display| format!("{}: {error}", cert.display());
    let ders = tls::certificates(cert)?;
    let Some(der) = ders.first() else { return Ok(Vec::new()) };
    let (_, read) = X509Certificate::from_der(der).map_err(|error| unreadable(&error))?;
    let names = read.subject_alternative_name().map_err(|error| unreadable(&error))?;
    let names = names.iter().flat_map(|extension| &extension.value.general_names);
    let text = |text: &str| Ia5String::try_from(text).ok();
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => text(name).map(SanType::DnsName),
        GeneralName::URI(name) => text(name).map(SanType::URI),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(SanType::IpAddress)
        }
        _ => None,
    });
    Ok(names.collect())
}

fn new_key() -> KeyPair {
    KeyPair::generate().expect("the system's random number generator should work")
}

pub(crate) fn params(common_name: &str, valid: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common_name);
    params.distinguished_name = subject;
    params.not_before = (lograft_os::clock::system_time() - CLOCK_SKEW_ALLOWANCE).into();
    params.not_after = (lograft_os::clock::system_time() + valid).into();
    params
}

fn dns_name(name: &str) -> Result<SanType, String> {
    let name = Ia5String::try_from(name).map_err(|_| format!("{name:?} is not a host name"))?;
    Ok(SanType::DnsName(name))
}
