//! TLS: on both ports, and from one node to another.
//!
//! Certificates and keys come from files, which may be replaced while the node runs ([`keep_fresh`]). New connections
//! use the new files, and open ones continue. The node first checks the new files as its peers and clients would
//! ([`verify`]). If they fail, it keeps the old ones, warns, and retries every second: the files may be half-written,
//! or not valid yet.
//!
//! Between nodes, both sides present a certificate for the name or the host of a member ([`Certificate::identifies`]).
//! etcd's settings can add a check of the [`source`] address, or turn authentication off ([`auto`]).
//!
//! Session resumption is disabled: each connection needs a currently valid certificate, and is closed when it expires
//! ([`Tls::wait_until_invalid`]).

mod auto;
pub mod ca;
mod certificate;
pub mod reload;
pub(crate) mod revocable;
mod revocation;
mod source;
#[cfg(test)]
mod tests;
mod verify;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use axum::http;
use lograft_net::tls::{self, EXPIRED, Purpose, ServerCheck, Trust, Violation};
use lograft_os::clock::system_time;
use lograft_os::sync::lock;
use lograft_types::{ClusterId, HttpUrl};
use ring::digest;
use tokio::io::ReadBuf;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ConfigBuilder, ConfigSide, Error, ServerConfig, WantsVerifier,
    WantsVersions,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tracing::{info, warn};

pub(crate) use certificate::Certificate;
pub(crate) use verify::Verifier;

use auto::Generated;
use certificate::date;
use revocation::Revoked;
use source::SourceCheck;

use lograft_config::{PortTls, TlsPolicy};
use lograft_net::Stream;
use lograft_runtime::tasks::blocking;

/// How often the TLS files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest sleep while waiting for a certificate to expire, because the wall clock may be adjusted.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The node warns about a certificate that expires within this time.
const WARNING: Duration = Duration::from_secs(30 * DAY.as_secs());

/// How often the warning about an expiring certificate is repeated.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The time over which the re-verification of open connections is spread at random. Many connections need it at once
/// when the trusted CAs change, or when a certificate that they share expires.
///
/// 2 s: verifying ten thousand connections takes about 0.7 s.
const VERIFIED_WITHIN: Duration = Duration::from_secs(2);

/// The file mode bit that makes a file world-readable.
const READABLE_BY_OTHERS: u32 = 0o004;

/// The TLS record type of a handshake, and so the first byte of every TLS connection.
pub(crate) const HANDSHAKE: u8 = 22;

/// The TLS configuration of a port. The peer port's configuration is also used to connect to other nodes.
#[derive(Debug)]
pub(crate) struct Tls {
    files: PortTls,
    verifier: Verifier,
    sources: SourceCheck,
    current: Mutex<Current>,
    /// Notified when new TLS files have been loaded.
    replaced: watch::Sender<()>,
}

#[derive(Debug)]
struct Current {
    loaded: Arc<Credentials>,
    versions: Vec<Version>,
    /// The certificate in use, if it was generated and is not in its files yet.
    unsaved: Option<Generated>,
    /// Why the last reload rejected the TLS files on disk; `None` if those files are in use.
    rejection: Option<String>,
    /// The reasons why peers or clients will reject the current certificate. Cached, because any client can request
    /// them with the status, and computing them verifies signatures.
    defects: Vec<String>,
}

/// The parsed contents of a port's TLS files.
#[derive(Debug)]
struct Credentials {
    server: Arc<ServerConfig>,
    /// The configuration for connecting to other nodes.
    client: Arc<ClientConfig>,
    /// The CAs trusted for client certificates; `None` if no client certificate is required.
    trust: Option<Arc<Trust>>,
    revoked: Revoked,
    /// The certificates in the CA file. The first is the CA that issued `chain` or, failing that, the CA that expires
    /// last. If several certificates have the same name and key, only the one that expires last is kept.
    cas: Vec<Certificate>,
    /// The node's certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The certificates of `chain`, parsed.
    parsed: Vec<Certificate>,
    /// The chain that the node presents when it dials: `chain`, unless it has a separate client certificate.
    outbound_chain: Vec<CertificateDer<'static>>,
    /// The certificates of `outbound_chain`, parsed.
    outbound: Vec<Certificate>,
    /// Whether the key file is world-readable.
    is_key_public: bool,
}

/// A file's modification time, size and mode, to detect changes; `None` if it is missing or not a regular file.
type Version = Option<(SystemTime, u64, u32)>;

/// The certificate that the remote side presented, with the chain and the CAs that it was verified against.
pub(crate) struct PeerCertificate {
    pub(crate) certificate: Arc<Certificate>,
    /// The leaf certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The expiry times of the chain's certificates, and the next one of a trusted CA. When one passes, the chain is
    /// verified again instead of being rejected outright, because it may not need the expired certificate.
    ends: BTreeSet<SystemTime>,
    verified_with: Arc<Credentials>,
}

impl PeerCertificate {
    fn read(
        chain: &[CertificateDer<'static>],
        verified_with: Arc<Credentials>,
        handshake_begun: SystemTime,
    ) -> Result<Option<Self>, String> {
        let read = chain.iter().map(|der| Certificate::read(der)).collect::<Result<Vec<_>, _>>()?;
        // `notAfter` has a resolution of one second, and is inclusive.
        let ends = read.iter().map(|certificate| certificate.expires() + Duration::from_secs(1));
        let ends = ends.chain(verified_with.next_ca_expiry(handshake_begun)).collect();
        let certificate = read.into_iter().next().map(Arc::new);
        Ok(certificate.map(|certificate| Self { certificate, chain: chain.to_vec(), ends, verified_with }))
    }
}

/// The error of a dial to a peer whose certificate, or whose CA, has expired.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ExpiredPeer(String);

/// An accepted connection on a TLS port.
pub(crate) enum AcceptedStream {
    /// A TLS connection, with the certificate that the remote side presented, if any.
    Tls(Box<server::TlsStream<Stream>>, Option<PeerCertificate>),
    /// A plaintext connection: the first byte was not a TLS handshake.
    Plain(Stream),
}

impl Tls {
    /// Loads a port's TLS files. `verifier` selects the checks that the port's certificate has to pass. Writes
    /// nothing.
    ///
    /// # Errors
    /// Fails with a message that names the file if one is unreadable or invalid, or the key does not match.
    pub(crate) fn open(files: PortTls, verifier: Verifier) -> Result<Self, String> {
        let versions = versions(&files);
        let mut loaded = load(&files);
        let mut unsaved = None;
        let is_usable = loaded.as_ref().is_ok_and(|loaded| loaded.expires() > system_time());
        if let Some(auto) = &files.auto
            && !is_usable
        {
            let generated =
                Generated::new(auto).map_err(|error| format!("cannot generate a certificate: {error}"))?;
            loaded = load_with(&files, vec![generated.certificate.der().clone()], generated.key());
            unsaved = Some(generated);
        }

        let loaded = Arc::new(loaded?);
        let current = Mutex::new(Current { loaded, versions, unsaved, rejection: None, defects: Vec::new() });
        let tls = Self {
            files,
            verifier,
            sources: SourceCheck::default(),
            current,
            replaced: watch::Sender::new(()),
        };
        tls.update_defects();
        Ok(tls)
    }

    /// Writes a generated certificate to its files. The caller must hold the lock on the data directory.
    pub(crate) fn save_generated(&self) {
        let Some(generated) = lock(&self.current).unsaved.take() else { return };
        let cert = self.files.cert.display();
        if let Err(error) = generated.save(&self.files) {
            warn!(%cert, %error, "cannot save the generated certificate");
            return;
        }
        lock(&self.current).versions = versions(&self.files);
        warn!(%cert, "generated a self-signed certificate; clients that verify it need this new file");
    }

    /// Checks that the port would lock out no caller that etcd accepts with the same files.
    pub(crate) fn check_takeover(&self) -> Result<(), String> {
        let Some(why) = verify::unsupported(&self.loaded()) else { return Ok(()) };
        let files: Vec<_> = self.files.all().map(|file| file.display().to_string()).collect();
        Err(format!(
            "a takeover would lock out callers that etcd accepts, so change the certificates first ({}): {why}",
            files.join(", ")
        ))
    }

    /// Whether callers must present a certificate.
    pub(crate) fn requires_certificate(&self) -> bool {
        self.files.requires_certificate()
    }

    /// Sets the cluster id. From then on, a peer certificate whose URI names another cluster counts as invalid.
    pub(crate) fn set_cluster(&self, id: ClusterId) {
        if let Verifier::Peers { cluster, .. } = &self.verifier {
            cluster.get_or_init(|| id);
            self.update_defects();
        }
    }

    /// Performs the server side of the TLS handshake, unless the connection is plaintext. A client that offers
    /// both versions of HTTP gets the `preferred` one.
    pub(crate) async fn accept(
        &self,
        mut stream: Stream,
        preferred: http::Version,
    ) -> io::Result<AcceptedStream> {
        let mut first = [0];
        let mut buffer = ReadBuf::new(&mut first);
        if poll_fn(|context| stream.poll_peek(context, &mut buffer)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [HANDSHAKE] {
            return Ok(AcceptedStream::Plain(stream));
        }
        let loaded = self.loaded();
        let mut server = Arc::clone(&loaded.server);
        if preferred < http::Version::HTTP_2 {
            Arc::make_mut(&mut server).alpn_protocols.sort_by_key(|protocol| protocol == b"h2");
        }
        let begun = system_time();
        let stream = TlsAcceptor::from(server).accept(stream).await.map_err(tls::explain_io_error)?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        loaded.revoked.check(chain).map_err(io::Error::other)?;
        let mut shown = PeerCertificate::read(chain, loaded, begun).map_err(io::Error::other)?;
        if let Some(PeerCertificate { certificate, .. }) = &mut shown {
            certificate.check_allowed(&self.files.policy).map_err(io::Error::other)?;
            if self.files.policy.checks_source {
                let source = stream.get_ref().0.peer_addr()?.ip().to_canonical();
                self.sources.check(certificate, source).await.map_err(io::Error::other)?;
            }
            let certificate = Arc::make_mut(certificate);
            certificate.is_for_any_member = self.files.outbound.is_some();
            certificate.common_name.take_if(|_| !self.files.policy.names_users);
        }
        Ok(AcceptedStream::Tls(Box::new(stream), shown))
    }

    /// Waits until a certificate is no longer valid: its chain has expired, is revoked or is no longer trusted.
    pub(crate) async fn wait_until_invalid(self: Arc<Self>, shown: PeerCertificate) {
        let PeerCertificate { chain, mut ends, mut verified_with, .. } = shown;
        let mut replaced = self.replaced.subscribe();
        loop {
            let has_one_ended = ends.first().is_some_and(|end| *end < system_time());
            if has_one_ended || !self.loaded().accepts_same(&verified_with) {
                // Add jitter: verifying thousands of connections at once would stall all other work.
                sleep(VERIFIED_WITHIN.mul_f64(rand::random_range(0.0..1.0))).await;
                verified_with = self.loaded();
                let now = system_time();
                ends = ends.split_off(&now);
                ends.extend(verified_with.next_ca_expiry(now));
                if !verified_with.accepts(&chain) {
                    return;
                }
            }
            let left =
                ends.first().and_then(|end| end.duration_since(system_time()).ok()).unwrap_or_default();
            // Wake up regularly, because the clock may be adjusted. Sleep at least 1 ms, to get past the expiry time.
            let left = left.clamp(Duration::from_millis(1), CLOCK_CHECK_INTERVAL);
            tokio::select! {
                () = sleep(left) => {}
                _ = replaced.changed() => {}
            }
        }
    }

    /// Waits until new TLS files are loaded, after which connections to other nodes should be re-established.
    pub(crate) async fn replaced(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.replaced.subscribe().changed().await;
    }

    /// Performs the client side of the TLS handshake with `member`. `cluster` is `None` while this node does not know
    /// its cluster id.
    ///
    /// # Errors
    /// Fails if the handshake fails, or the presented certificate does not identify `member`.
    pub(crate) async fn connect(
        &self,
        stream: Stream,
        member: &str,
        url: &str,
        cluster: Option<ClusterId>,
    ) -> io::Result<client::TlsStream<Stream>> {
        let config = Arc::clone(&self.loaded().client);
        // rustls requires a server name, but the certificate verifier ignores it. Pass the peer's IP address, so that
        // no SNI is sent.
        let name = stream.peer_addr()?.ip().into();
        let stream = TlsConnector::from(config).connect(name, stream).await;
        let stream = stream.map_err(|error| self.explain_dial_error(error))?;
        if self.files.auto.is_some() {
            return Ok(stream);
        }

        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        self.loaded().revoked.check(chain).map_err(io::Error::other)?;
        let shown = Certificate::read(chain.first().expect("a verified peer must have a certificate"))
            .map_err(io::Error::other)?;
        shown.check_allowed(&self.files.policy).map_err(io::Error::other)?;
        if !shown.identifies(member, &[url.to_owned()], cluster) {
            return Err(io::Error::other(format!(
                "the peer's certificate is for {shown}, not for {member}{}",
                shown.advice(member, cluster)
            )));
        }
        if self.files.policy.checks_source
            && let Ok(url) = HttpUrl::parse(url)
        {
            self.sources.add_member_host(url.host());
        }
        Ok(stream)
    }

    /// Rewords the error of an outgoing handshake, and marks it as an [`ExpiredPeer`] if it is one.
    fn explain_dial_error(&self, error: io::Error) -> io::Error {
        let has_expired = match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => true,
            // If this node's own certificate fails too, its CA file may be the one that is outdated.
            Some(other) if Violation::of(other) == Some(Violation::CaExpired) => {
                let own = self.loaded();
                own.accepts(&own.outbound_chain)
            }
            Some(_) | None => false,
        };
        let error = tls::client_handshake_error(error, "--peer-trusted-ca-file");
        if has_expired {
            io::Error::new(io::ErrorKind::InvalidData, ExpiredPeer(error.to_string()))
        } else {
            error
        }
    }

    /// The earliest expiry of the port's certificate and its intermediates.
    pub(crate) fn expires(&self) -> SystemTime {
        self.loaded().expires()
    }

    /// When the port's main CA expires (the first of [`Credentials::cas`]); `None` without a CA file.
    pub(crate) fn ca_expires(&self) -> Option<SystemTime> {
        self.loaded().cas.first().map(Certificate::expires)
    }

    /// A hash of the trusted CAs' names and keys, regardless of their order; `None` without a CA file.
    pub(crate) fn ca_hash(&self) -> Option<u128> {
        let loaded = self.loaded();
        let cas: BTreeSet<[&[u8]; 2]> = loaded.trust.as_ref()?.names_and_keys().collect();
        let mut hash = digest::Context::new(&digest::SHA256);
        cas.into_iter().flatten().for_each(|part| hash.update(part));
        hash.finish().as_ref().first_chunk().copied().map(u128::from_be_bytes)
    }

    /// Whether the port's certificate is valid for this member of this cluster.
    pub(crate) fn identifies(&self, member: &str, url: &str, cluster: ClusterId) -> bool {
        self.files.auto.is_some() || self.loaded().own().identifies(member, &[url.to_owned()], Some(cluster))
    }

    /// Returns warnings about the TLS files: a rejected reload, expiry, defects, and a world-readable key.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let loaded = self.loaded();
        let cert = self.files.cert.display();
        let key = self.files.key.display();
        let mut warnings: Vec<_> = lock(&self.current).rejection.iter().cloned().collect();
        warnings.extend(expiry_warning(&format!("{cert}: the"), earliest_expiry(&loaded.parsed)));
        warnings.extend(loaded.revoked.check(&loaded.chain).err().map(|why| format!("{cert}: {why}")));
        if let Some((cert, _)) = &self.files.outbound {
            let cert = cert.display();
            warnings.extend(expiry_warning(&format!("{cert}: the"), earliest_expiry(&loaded.outbound)));
            warnings.extend(
                loaded.revoked.check(&loaded.outbound_chain).err().map(|why| format!("{cert}: {why}")),
            );
        }
        warnings.extend(
            lock(&self.current)
                .defects
                .iter()
                .map(|defect| format!("the certificate {cert} will be refused: {defect}")),
        );
        warnings.extend(self.files.trusted_ca.iter().flat_map(|file| loaded.ca_warnings(file)));
        if loaded.is_key_public {
            warnings.push(format!(
                "the private key {key} is world-readable: restrict its permissions (chmod o-r; for a secret in \
                 Kubernetes, defaultMode: 0440)"
            ));
        }
        warnings
    }

    fn update_defects(&self) {
        // No peer verifies a generated certificate.
        if self.files.auto.is_some() {
            return;
        }
        let defects = self.verifier.certain_defects(&self.loaded());
        lock(&self.current).defects = defects;
    }

    /// Whether the other side will refuse the port's certificate, for a reason other than its expiry.
    pub(crate) fn has_defects(&self) -> bool {
        !lock(&self.current).defects.is_empty()
    }

    /// Whether the port's certificate has expired, or all CAs that it trusts.
    pub(crate) fn has_expired(&self) -> bool {
        let loaded = self.loaded();
        let last_ca_expiry = loaded.cas.iter().map(Certificate::expires).max();
        loaded.expires() < system_time() || last_ca_expiry.is_some_and(|expiry| expiry < system_time())
    }

    /// Whether the port's own revocation list has its certificate.
    pub(crate) fn is_revoked(&self) -> bool {
        let loaded = self.loaded();
        loaded.revoked.check(&loaded.chain).is_err() || loaded.revoked.check(&loaded.outbound_chain).is_err()
    }

    fn log_warnings(&self) {
        for warning in self.warnings() {
            warn!("{warning}");
        }
    }

    fn loaded(&self) -> Arc<Credentials> {
        Arc::clone(&lock(&self.current).loaded)
    }

    /// Reloads the TLS files if they have changed or were rejected before, or unconditionally if `in_any_case`.
    fn refresh(&self, in_any_case: bool) {
        // A certificate that was not valid yet may have become valid.
        self.update_defects();
        // Record the versions before reading, so that a file that changes meanwhile is read again.
        let versions = versions(&self.files);
        let are_new = {
            let mut current = lock(&self.current);
            std::mem::replace(&mut current.versions, versions) != current.versions
                || current.rejection.is_some()
        };
        if !in_any_case && !are_new {
            return;
        }
        let cert = self.files.cert.display();
        let checked =
            load(&self.files).and_then(|new| match self.verifier.regression(&self.loaded(), &new) {
                Some(defects) => Err(format!("{cert}: {defects}")),
                None => Ok(new),
            });
        match checked {
            Ok(loaded) => {
                let mut current = lock(&self.current);
                current.loaded = Arc::new(loaded);
                current.rejection = None;
                drop(current);
                self.update_defects();
                info!(%cert, "reloaded the TLS files; new connections use them");
                self.log_warnings();
                if are_new {
                    self.replaced.send_replace(());
                }
            }
            Err(error) => {
                let rejection = format!(
                    "the new TLS files cannot be used, so the old ones stay in use; fix them before the node \
                     restarts: {error}"
                );
                if lock(&self.current).rejection.replace(rejection.clone()).as_ref() != Some(&rejection)
                    || in_any_case
                {
                    warn!("{rejection}");
                }
            }
        }
    }
}

impl Credentials {
    /// The node's certificate.
    fn own(&self) -> &Certificate {
        &self.parsed[0]
    }

    /// The earliest expiry of the node's certificates and their intermediates.
    fn expires(&self) -> SystemTime {
        earliest_expiry(&self.parsed).min(earliest_expiry(&self.outbound))
    }

    /// The first moment after `time` at which a trusted CA is no longer valid.
    fn next_ca_expiry(&self, time: SystemTime) -> Option<SystemTime> {
        self.trust.as_ref()?.next_expiry(time)
    }

    /// Whether a caller's chain is trusted and not revoked.
    fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.trust.as_ref().is_some_and(|trust| trust.verify(Purpose::Client, chain).is_ok())
            && self.revoked.check(chain).is_ok()
    }

    /// Whether `other` has the same CAs and revocations.
    fn accepts_same(&self, other: &Self) -> bool {
        let ours = self.trust.as_ref().map(|trust| trust.certificates());
        let theirs = other.trust.as_ref().map(|trust| trust.certificates());
        std::ptr::eq(self, other) || (ours == theirs && self.revoked == other.revoked)
    }

    /// Warns of CAs that have expired or will soon.
    fn ca_warnings(&self, file: &Path) -> impl Iterator<Item = String> {
        let file = file.display();
        let main = self.cas.first();
        // Also warn about the first of the file's other CAs to expire. The node cannot tell whether that CA is left
        // over from a rotation or still issues client or peer certificates, so the warning covers both cases.
        let other = self.cas.iter().skip(1).min_by_key(|ca| ca.expires());
        let other = other.filter(|ca| ca.expires() <= system_time() + WARNING).map(|ca| {
            let tense = if ca.expires() < system_time() { "expired" } else { "expires" };
            format!(
                "{file}: the CA {ca} {tense} on {}: renew it, or remove it if it is no longer used",
                date(ca.expires())
            )
        });
        main.and_then(|ca| expiry_warning(&format!("{file}: the CA"), ca.expires())).into_iter().chain(other)
    }
}

fn earliest_expiry(chain: &[Certificate]) -> SystemTime {
    chain.iter().map(Certificate::expires).min().expect("the certificate chain should not be empty")
}

/// Returns a warning if a certificate has expired or expires soon. `which` is the start of the message, and identifies
/// the certificate.
fn expiry_warning(which: &str, expires: SystemTime) -> Option<String> {
    match expires.duration_since(system_time()) {
        Ok(left) if left > WARNING => None,
        Ok(left) => {
            let days = left.as_secs() / DAY.as_secs();
            Some(format!("{which} certificate expires in {days} days: replace its file"))
        }
        Err(_) => Some(format!("{which} {EXPIRED}: replace its file")),
    }
}

/// Reloads TLS files when they change, and warns daily about certificates that expire soon. Never returns.
pub(crate) async fn keep_fresh(ports: Vec<Arc<Tls>>) {
    let mut warned = Instant::now();
    let mut reloads = reload::subscribe();
    loop {
        if warned.elapsed() >= DAY {
            ports.iter().for_each(|port| port.log_warnings());
            warned = Instant::now();
        }
        let asked = tokio::select! {
            _ = reloads.changed() => true,
            () = sleep(POLL_INTERVAL) => false,
        };
        let ports = ports.clone();
        blocking(move || ports.iter().for_each(|port| port.refresh(asked))).await;
    }
}

fn versions(files: &PortTls) -> Vec<Version> {
    let version = |path: &Path| {
        // Ignore anything but regular files: a pipe can be read only once, so it must not trigger a reload.
        let metadata = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
        Some((metadata.modified().ok()?, metadata.len(), metadata.mode()))
    };
    files.all().map(version).collect()
}

fn load(files: &PortTls) -> Result<Credentials, String> {
    load_with(files, tls::certificates(&files.cert)?, tls::private_key(&files.key)?)
}

/// Loads all files but the node's own certificate and key.
fn load_with(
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

fn parse(file: &Path, certificates: &[CertificateDer<'_>]) -> Result<Vec<Certificate>, String> {
    let parsed: Result<_, _> = certificates.iter().map(|der| Certificate::read(der)).collect();
    parsed.map_err(|error| format!("{}: {error}", file.display()))
}
