//! TLS: on both ports, and from one node to another.
//!
//! Certificates and keys come from files, which may be replaced while the node runs ([`keep_fresh`]). New connections use
//! the new files, and open ones go on. The node first checks the new files as its peers and clients would ([`verify`]). If
//! they fail, it keeps the old ones, warns, and tries again every second: the files may be half-written, or not valid yet.
//!
//! Between nodes, both sides show a certificate that names a member ([`Certificate::identifies`]). So neither a client's
//! certificate nor another member's opens a peer port. The address at which a member is reached need not be in it.
//!
//! No session is resumed: each connection needs a certificate that is valid at that moment. It ends with that certificate
//! ([`Tls::wait_until_invalid`]).

mod certificate;
mod member;
pub mod reload;
#[cfg(test)]
mod tests;
mod verify;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use lograft_net::tls::{self, EXPIRED};
use lograft_os::clock::system_time;
use lograft_types::ClusterId;
use tokio::io::ReadBuf;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tracing::{info, warn};

pub(crate) use certificate::Certificate;
pub(crate) use verify::Verifier;

use certificate::date;

use lograft_actor::tasks::blocking;
use lograft_config::PortTls;
use lograft_net::Stream;

/// How often the files are looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to rely on the clock that says when a certificate expires.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A certificate that expires within this time is reported.
const WARNING: Duration = Duration::from_secs(30 * DAY.as_secs());

/// How often it is reported, after the start.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// When there are other authorities, or a certificate has expired that many have shown, the certificates of all these
/// connections are verified again within this time.
///
/// 2 s: that of ten thousand connections takes some 0.7 s.
const VERIFIED_WITHIN: Duration = Duration::from_secs(2);

/// The right of a file's mode that lets everybody read it.
const READABLE_BY_OTHERS: u32 = 0o004;

/// The type of the first record of a handshake.
pub(crate) const HANDSHAKE: u8 = 22;

/// How a port speaks TLS, and the peer port's node with other nodes.
#[derive(Debug)]
pub(crate) struct Tls {
    files: PortTls,
    verifier: Verifier,
    current: Mutex<Current>,
    /// Told when there are new files.
    replaced: watch::Sender<()>,
}

#[derive(Debug)]
struct Current {
    loaded: Arc<Credentials>,
    versions: Vec<Version>,
    /// Why the files on disk are not the ones in use.
    rejection: Option<String>,
    /// Why the certificate in use will be refused. Cached, because any client can ask for the status.
    defects: Vec<String>,
}

/// What the files say.
#[derive(Debug)]
struct Credentials {
    server: Arc<ServerConfig>,
    /// For connections to other nodes; `None`: no authority is trusted.
    client: Option<Arc<ClientConfig>>,
    /// Whose certificates are taken; `None`: nobody needs one.
    ca_roots: Option<Arc<RootCertStore>>,
    /// The certificates in the CA file. First the one that issued `chain`, or else the one that expires last. Of those with
    /// the same name and key, only the one that expires last.
    cas: Vec<Certificate>,
    /// The node's certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The contents of `chain`.
    parsed: Vec<Certificate>,
    /// Everybody on this machine can read the key.
    is_key_public: bool,
}

/// When a file was written, how long it is, and who may read it; `None`: it is not there.
type Version = Option<(SystemTime, u64, u32)>;

/// The certificate that the other side has shown, and why it was taken.
pub(crate) struct PeerCertificate {
    pub(crate) certificate: Arc<Certificate>,
    /// With those between it and its authority.
    chain: Vec<CertificateDer<'static>>,
    /// When each of them ceases to be valid. Some may not be needed: the root, or one between other authorities.
    ends: BTreeSet<SystemTime>,
    ca_roots: Option<Arc<RootCertStore>>,
}

impl PeerCertificate {
    fn read(
        chain: &[CertificateDer<'static>],
        ca_roots: Option<Arc<RootCertStore>>,
    ) -> Result<Option<Self>, String> {
        let read = chain.iter().map(|der| Certificate::read(der)).collect::<Result<Vec<_>, _>>()?;
        // They count seconds, and the last one is a part of it.
        let ends = read.iter().map(|certificate| certificate.expires() + Duration::from_secs(1)).collect();
        let certificate = read.into_iter().next().map(Arc::new);
        Ok(certificate.map(|certificate| Self { certificate, chain: chain.to_vec(), ends, ca_roots }))
    }
}

/// A new connection.
pub(crate) enum AcceptedStream {
    /// With the certificate that the other side has shown.
    Tls(Box<server::TlsStream<Stream>>, Option<PeerCertificate>),
    /// The other side does not speak TLS.
    Plain(Stream),
}

impl Tls {
    /// Reads the files. `verifier`: whose checks the port's certificate has to pass.
    ///
    /// # Errors
    /// A sentence that names the file.
    pub(crate) fn open(files: PortTls, verifier: Verifier) -> Result<Self, String> {
        let versions = versions(&files);
        let loaded = Arc::new(load(&files)?);
        let defects = verifier.certain_defects(&loaded);
        let current = Mutex::new(Current { loaded, versions, rejection: None, defects });
        Ok(Self { files, verifier, current, replaced: watch::Sender::new(()) })
    }

    /// From now on, the certificate of a peer port must not be bound to another cluster than this one.
    pub(crate) fn set_cluster(&self, id: ClusterId) {
        if let Verifier::Peers { cluster, .. } = &self.verifier {
            cluster.get_or_init(|| id);
            self.update_defects();
        }
    }

    /// Makes the handshake with whoever has connected.
    pub(crate) async fn accept(&self, mut stream: Stream) -> io::Result<AcceptedStream> {
        let mut first = [0];
        let mut buffer = ReadBuf::new(&mut first);
        if poll_fn(|context| stream.poll_peek(context, &mut buffer)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [HANDSHAKE] {
            return Ok(AcceptedStream::Plain(stream));
        }
        let loaded = self.loaded();
        let stream = TlsAcceptor::from(Arc::clone(&loaded.server))
            .accept(stream)
            .await
            .map_err(tls::explain_io_error)?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let shown = PeerCertificate::read(chain, loaded.ca_roots.clone()).map_err(io::Error::other)?;
        Ok(AcceptedStream::Tls(Box::new(stream), shown))
    }

    /// Waits until a certificate is no longer valid: it has expired, or its authority was withdrawn.
    pub(crate) async fn wait_until_invalid(self: Arc<Self>, shown: PeerCertificate) {
        let PeerCertificate { chain, mut ends, mut ca_roots, .. } = shown;
        let mut replaced = self.replaced.subscribe();
        let are_same = |one: &Option<Arc<RootCertStore>>, other: &Option<Arc<RootCertStore>>| {
            one.as_ref().map(|one| &one.roots) == other.as_ref().map(|other| &other.roots)
        };
        loop {
            let has_one_ended = ends.first().is_some_and(|end| *end < system_time());
            if has_one_ended || !are_same(&self.loaded().ca_roots, &ca_roots) {
                // Thousands of connections at once would hold up everything else.
                sleep(VERIFIED_WITHIN.mul_f64(rand::random_range(0.0..1.0))).await;
                ca_roots = self.loaded().ca_roots.clone();
                ends = ends.split_off(&system_time());
                if ca_roots.as_ref().is_none_or(|roots| verify::verify_client(roots, &chain).is_err()) {
                    return;
                }
            }
            let left =
                ends.first().and_then(|end| end.duration_since(system_time()).ok()).unwrap_or_default();
            // Somebody may set the clock. And at the very moment of an end, that is not over yet.
            let left = left.clamp(Duration::from_millis(1), CLOCK_CHECK_INTERVAL);
            tokio::select! {
                () = sleep(left) => {}
                _ = replaced.changed() => {}
            }
        }
    }

    /// Returns once there are new files: connections to other nodes should be made with them.
    pub(crate) async fn replaced(&self) {
        // The sender is a part of this.
        let _ = self.replaced.subscribe().changed().await;
    }

    /// Makes the handshake with a member to which this node has connected. `cluster`: `None` while this node does not
    /// know its cluster.
    ///
    /// # Errors
    /// The handshake fails, or somebody else is there.
    pub(crate) async fn connect(
        &self,
        stream: Stream,
        member: &str,
        cluster: Option<ClusterId>,
    ) -> io::Result<client::TlsStream<Stream>> {
        let config = self.loaded().client.clone().expect("the files of a peer port name an authority");
        // The verifier does not look at the name: an address is not sent, either.
        let name = stream.peer_addr()?.ip().into();
        let stream =
            TlsConnector::from(config).connect(name, stream).await.map_err(tls::client_handshake_error)?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let shown = Certificate::read(shown.expect("it was verified")).map_err(io::Error::other)?;
        if !shown.identifies(member, cluster) {
            return Err(io::Error::other(format!(
                "the certificate there is of {shown}, and not of {member}{}",
                shown.advice(member, cluster)
            )));
        }
        Ok(stream)
    }

    /// When the certificate expires, or one between it and its authority.
    pub(crate) fn expires(&self) -> SystemTime {
        self.loaded().expires()
    }

    /// When the CA that the port depends on expires (see [`Credentials::cas`]); `None` without a CA file.
    pub(crate) fn ca_expires(&self) -> Option<SystemTime> {
        self.loaded().cas.first().map(Certificate::expires)
    }

    /// Whether the port's certificate is valid for this member of this cluster.
    pub(crate) fn identifies(&self, member: &str, cluster: ClusterId) -> bool {
        self.loaded().own().identifies(member, Some(cluster))
    }

    /// What an operator should know about the files.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let (loaded, cert, key) = (self.loaded(), self.files.cert.display(), self.files.key.display());
        let mut warnings: Vec<_> = self.current().rejection.iter().cloned().collect();
        warnings.extend(expiry_warning(&format!("{cert}: the"), loaded.expires()));
        warnings
            .extend(self.current().defects.iter().map(|defect| format!("{cert} will be refused: {defect}")));
        warnings.extend(self.files.trusted_ca.iter().flat_map(|file| loaded.ca_warnings(file)));
        if loaded.is_key_public {
            warnings.push(format!(
                "everybody on this machine can read the key {key}: take that right away (chmod o-r; for a secret in \
                 Kubernetes, defaultMode: 0440)"
            ));
        }
        warnings
    }

    fn update_defects(&self) {
        let defects = self.verifier.certain_defects(&self.loaded());
        self.current().defects = defects;
    }

    fn log_warnings(&self) {
        for warning in self.warnings() {
            warn!("{warning}");
        }
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn loaded(&self) -> Arc<Credentials> {
        Arc::clone(&self.current().loaded)
    }

    /// Reads the files again if they have changed or were rejected, or in any case.
    fn refresh(&self, in_any_case: bool) {
        // A certificate that was not valid yet may be by now.
        self.update_defects();
        // Before they are read: a file that changes meanwhile is read again.
        let versions = versions(&self.files);
        let are_new = {
            let mut current = self.current();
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
                let mut current = self.current();
                (current.loaded, current.rejection) = (Arc::new(loaded), None);
                drop(current);
                self.update_defects();
                info!(%cert, "new connections use the new files for TLS");
                self.log_warnings();
                if are_new {
                    self.replaced.send_replace(());
                }
            }
            Err(error) => {
                let rejection = format!(
                    "the new TLS files cannot be used, so the old ones still are; fix them before the node restarts: {error}"
                );
                if self.current().rejection.replace(rejection.clone()).as_ref() != Some(&rejection)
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

    /// When the node's certificate expires, or one of its intermediates.
    fn expires(&self) -> SystemTime {
        self.parsed.iter().map(Certificate::expires).min().expect("there is a certificate")
    }

    /// Warns of CAs that have expired or will soon. Lograft ignores the dates of a CA, but OpenSSL and Go do not.
    fn ca_warnings(&self, file: &Path) -> impl Iterator<Item = String> {
        let (file, main) = (file.display(), self.cas.first());
        // It may be left over from a rotation, or still sign for clients or peers.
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

/// The warning for a certificate that has expired or will soon. `which`: the words before "certificate".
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

/// Reads files again when they have changed, and warns every day before a certificate expires. Never returns.
pub(crate) async fn keep_fresh(ports: Vec<Arc<Tls>>) {
    let (mut warned, mut reloads) = (Instant::now(), reload::subscribe());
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
        // A pipe is read only once, so it has no new versions.
        let metadata = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
        Some((metadata.modified().ok()?, metadata.len(), metadata.mode()))
    };
    files.all().map(version).collect()
}

fn load(files: &PortTls) -> Result<Credentials, String> {
    let (cert, key) = (tls::certificates(&files.cert)?, tls::private_key(&files.key)?);
    let mismatch = |error| tls::key_pair_error(&files.cert, &files.key, &error);
    let parsed = parse(&files.cert, &cert)?;
    let (ca_roots, cas) = files.trusted_ca.as_deref().map(|file| load_cas(file, &cert)).transpose()?.unzip();

    let server = ServerConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
    let server = server.expect("the provider has them");
    let server = match &ca_roots {
        Some(ca_roots) => {
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(ca_roots), tls::provider());
            server.with_client_cert_verifier(verifier.build().expect("there are authorities"))
        }
        None => server.with_no_client_auth(),
    };
    let mut server = server.with_single_cert(cert.clone(), key.clone_key()).map_err(mismatch)?;
    server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let client = ca_roots.clone().map(|ca_roots| member::client(ca_roots, cert.clone(), key));
    Ok(Credentials {
        ca_roots,
        server: Arc::new(server),
        client: client.transpose().map_err(mismatch)?.map(Arc::new),
        cas: cas.unwrap_or_default(),
        chain: cert,
        parsed,
        is_key_public: std::fs::metadata(&files.key).is_ok_and(|key| key.mode() & READABLE_BY_OTHERS != 0),
    })
}

/// Reads a CA file: for the verifiers, and for [`Credentials::cas`].
fn load_cas(
    file: &Path,
    chain: &[CertificateDer<'_>],
) -> Result<(Arc<RootCertStore>, Vec<Certificate>), String> {
    let certificates = tls::certificates(file)?;
    let (mut cas, mut seen) = (parse(file, &certificates)?, BTreeSet::new());
    cas.sort_by_cached_key(|ca| Reverse((chain.iter().any(|der| ca.has_issued(der)), ca.expires())));
    cas.retain(|ca| seen.insert((ca.subject.clone(), ca.public_key.clone())));
    Ok((Arc::new(tls::root_store(file, certificates)?), cas))
}

fn parse(file: &Path, certificates: &[CertificateDer<'_>]) -> Result<Vec<Certificate>, String> {
    let parsed: Result<_, _> = certificates.iter().map(|der| Certificate::read(der)).collect();
    parsed.map_err(|error| format!("{}: {error}", file.display()))
}
