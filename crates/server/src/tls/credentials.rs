//! Loads a port's TLS files into the configurations of rustls.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use lograft_config::{PortTls, TlsPolicy};
use lograft_net::tls::{self, Purpose, ServerCheck, Trust};
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::{
    ClientConfig, ConfigBuilder, ConfigSide, ServerConfig, WantsVerifier, WantsVersions,
};

use super::Certificate;
use super::revocation::Revoked;

/// The file mode bit that makes a file world-readable.
const READABLE_BY_OTHERS: u32 = 0o004;

/// The parsed contents of a port's TLS files.
#[derive(Clone, Debug)]
pub(super) struct Credentials {
    pub(super) server: Arc<ServerConfig>,
    /// The configuration for connecting to other nodes.
    pub(super) client: Arc<ClientConfig>,
    /// The CAs trusted for client certificates; `None` if no client certificate is required.
    pub(super) trust: Option<Arc<Trust>>,
    pub(super) revoked: Revoked,
    /// The certificates in the CA file. The first is the CA that issued `chain` or, failing that, the CA that expires
    /// last. If several certificates have the same name and key, only the one that expires last is kept.
    pub(super) cas: Vec<Certificate>,
    /// The node's certificate, followed by its intermediates.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The certificates of `chain`, parsed.
    pub(super) parsed: Vec<Certificate>,
    /// The chain that the node presents when it dials: `chain`, unless it has a separate client certificate.
    pub(super) outbound_chain: Vec<CertificateDer<'static>>,
    /// The certificates of `outbound_chain`, parsed.
    pub(super) outbound: Vec<Certificate>,
    /// Whether the key file is world-readable.
    pub(super) is_key_public: bool,
}

impl Credentials {
    /// The node's certificate.
    pub(super) fn own(&self) -> &Certificate {
        &self.parsed[0]
    }

    /// The earliest expiry of the node's certificates and their intermediates.
    pub(super) fn expires(&self) -> SystemTime {
        earliest_expiry(&self.parsed).min(earliest_expiry(&self.outbound))
    }

    /// The first moment after `time` at which a trusted CA is no longer valid.
    pub(super) fn next_ca_expiry(&self, time: SystemTime) -> Option<SystemTime> {
        self.trust.as_ref()?.next_expiry(time)
    }

    /// Whether a caller's chain is trusted and not revoked.
    pub(super) fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.trust.as_ref().is_some_and(|trust| trust.verify(Purpose::Client, chain).is_ok())
            && self.revoked.check(chain).is_ok()
    }

    /// Whether `other` has the same CAs and revocations.
    pub(super) fn accepts_same(&self, other: &Self) -> bool {
        let ours = self.trust.as_ref().map(|trust| trust.certificates());
        let theirs = other.trust.as_ref().map(|trust| trust.certificates());
        std::ptr::eq(self, other) || (ours == theirs && self.revoked == other.revoked)
    }
}

pub(super) fn earliest_expiry(chain: &[Certificate]) -> SystemTime {
    chain.iter().map(Certificate::expires).min().expect("the certificate chain should not be empty")
}

pub(super) fn load(files: &PortTls) -> Result<Credentials, String> {
    load_with(files, tls::certificates(&files.cert)?, tls::private_key(&files.key)?)
}

/// Loads all files but the node's own certificate and key.
pub(super) fn load_with(
    files: &PortTls,
    cert: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Credentials, String> {
    let mismatch = |error| tls::key_pair_error(&files.cert, &files.key, &error);
    let parsed = parse(&files.cert, &cert)?;
    let (trust, cas) = match &files.trusted_ca {
        Some(file) => load_cas(file, &cert).map(|(trust, cas)| (Some(trust), cas))?,
        None if files.policy.uses_system_cas => (Some(Trust::require_system()?), Vec::new()),
        None => (None, Vec::new()),
    };
    let revoked = files.crl.as_deref().map(Revoked::load).transpose()?.unwrap_or_default();

    let server = with_policy(ServerConfig::builder_with_provider, &files.policy);
    let server = match &trust {
        Some(trust) => server.with_client_cert_verifier(Arc::<Trust>::clone(trust)),
        None => server.with_no_client_auth(),
    };
    let mut server = server.with_single_cert(cert.clone(), key.clone_key()).map_err(mismatch)?;
    server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;

    // A peer's certificate need not have the dialed host: `Tls::connect` checks which member it identifies.
    let check = match &trust {
        Some(trust) => ServerCheck::Trust(Arc::clone(trust)),
        None if files.auto.is_some() => ServerCheck::Nothing,
        None => ServerCheck::SystemTrust,
    };
    let (cert_file, key_file, outbound_chain, key) = match &files.outbound {
        Some((cert, key)) => (cert, key, tls::certificates(cert)?, tls::private_key(key)?),
        None => (&files.cert, &files.key, cert.clone(), key),
    };
    let mut client = with_policy(ClientConfig::builder_with_provider, &files.policy)
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(check))
        .with_client_auth_cert(outbound_chain.clone(), key)
        .map_err(|error| tls::key_pair_error(cert_file, key_file, &error))?;
    client.alpn_protocols = vec![b"h2".to_vec()];
    client.resumption = Resumption::disabled();

    Ok(Credentials {
        trust,
        revoked,
        server: Arc::new(server),
        client: Arc::new(client),
        cas,
        outbound: parse(cert_file, &outbound_chain)?,
        outbound_chain,
        chain: cert,
        parsed,
        is_key_public: std::fs::metadata(&files.key).is_ok_and(|key| key.mode() & READABLE_BY_OTHERS != 0),
    })
}

/// Starts a configuration with the versions and cipher suites that `policy` allows.
fn with_policy<Side: ConfigSide>(
    builder: fn(Arc<CryptoProvider>) -> ConfigBuilder<Side, WantsVersions>,
    policy: &TlsPolicy,
) -> ConfigBuilder<Side, WantsVerifier> {
    let mut provider = Arc::unwrap_or_clone(tls::provider());
    provider.cipher_suites.retain(|suite| match suite.tls13() {
        Some(_) => policy.allows_tls13,
        None => suite.suite().as_str().is_some_and(|name| policy.tls12_suites.contains(&name)),
    });
    let versions: Vec<_> = provider.cipher_suites.iter().map(|suite| suite.version()).collect();
    builder(Arc::new(provider)).with_protocol_versions(&versions).expect("a policy must allow a cipher suite")
}

/// Reads a CA file. Returns its verifier, and the parsed CAs, ordered as in [`Credentials::cas`].
fn load_cas(file: &Path, chain: &[CertificateDer<'_>]) -> Result<(Arc<Trust>, Vec<Certificate>), String> {
    let trust = Trust::load(file)?;
    let mut cas = parse(file, trust.certificates())?;
    let mut seen = BTreeSet::new();
    cas.sort_by_cached_key(|ca| Reverse((chain.iter().any(|der| ca.has_issued(der)), ca.expires())));
    cas.retain(|ca| seen.insert((ca.subject.clone(), ca.public_key.clone())));
    Ok((trust, cas))
}

pub(super) fn parse(file: &Path, certificates: &[CertificateDer<'_>]) -> Result<Vec<Certificate>, String> {
    let parsed: Result<_, _> = certificates.iter().map(|der| Certificate::read(der)).collect();
    parsed.map_err(|error| format!("{}: {error}", file.display()))
}
