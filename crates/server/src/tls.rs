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
mod credentials;
mod peer_certificate;
pub mod reload;
pub(crate) mod revocable;
mod revocation;
mod source;
#[cfg(test)]
mod tests;
mod verify;
mod warnings;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use axum::http;
use lograft_config::PortTls;
use lograft_net::Stream;
use lograft_net::tls::{self, Violation};
use lograft_os::clock::system_time;
use lograft_os::sync::lock;
use lograft_types::{ClusterId, HttpUrl};
use ring::digest;
use tokio::io::ReadBuf;
use tokio::sync::watch;
use tokio_rustls::rustls::{CertificateError, Error};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tracing::warn;

pub(crate) use certificate::Certificate;
pub(crate) use peer_certificate::PeerCertificate;
pub(crate) use reload::keep_fresh;
pub(crate) use verify::Verifier;

use auto::Generated;
use credentials::{Credentials, load, load_with};
use reload::{Version, versions};
use source::SourceCheck;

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

    fn loaded(&self) -> Arc<Credentials> {
        Arc::clone(&lock(&self.current).loaded)
    }
}
