//! Checks a node's own certificate as the other side of a connection would.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use lograft_net::tls::{self, EXPIRED};
use lograft_types::ClusterId;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{Error, RootCertStore};

use super::certificate::date;
use super::{Credentials, system_time};

/// The party that will verify a port's certificate. It determines which checks the node runs on that certificate.
#[derive(Debug)]
pub(crate) enum Verifier {
    /// Clients verify the certificate. The node cannot know which CAs they trust or which host names they dial, so it
    /// checks the certificate against its own CA files and advertised hosts.
    Clients {
        /// The hosts that the node advertises.
        hosts: Vec<String>,
        /// All CA files of the node.
        ca_files: Vec<PathBuf>,
    },
    /// The other members, which trust the same CAs as this node.
    Peers {
        /// The name of this member.
        member: String,
        /// This member's peer URL.
        peer_url: String,
        /// This node's cluster id; unset while the node is bootstrapping.
        cluster: OnceLock<ClusterId>,
    },
}

/// A check that a certificate can fail.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Check {
    NotAfter,
    NotBefore,
    IntermediateValidity,
    IsLeaf,
    ServerAuth,
    ClientAuth,
    Name(String),
}

/// The checks that a certificate fails, each with an explanation.
type Defects = BTreeMap<Check, String>;

impl Verifier {
    /// Returns why the certificate `new` must not replace `old`, if `new` fails a check that `old` passes.
    ///
    /// A check that both certificates fail is ignored: either the real clients and peers verify differently from this
    /// node, or the replacement makes nothing worse. Likewise, any certificate may replace an expired one.
    pub(super) fn regression(&self, old: &Credentials, new: &Credentials) -> Option<String> {
        let (old_roots, new_roots) = match self {
            Self::Peers { .. } => (old.ca_roots.clone(), new.ca_roots.clone()),
            Self::Clients { ca_files, .. } => {
                // Verify both the old and the new certificate against the CA files as they are now. Otherwise removing
                // a client CA could look like a defect of the new certificate, and the reload that removes the CA would
                // be rejected.
                let stores = ca_files.iter().filter_map(|file| tls::load_ca_roots(file).ok());
                let roots = Arc::new(RootCertStore { roots: stores.flat_map(|store| store.roots).collect() });
                (Some(Arc::clone(&roots)), Some(roots))
            }
        };
        let (before, mut after) = (self.defects(old), self.defects(new));
        after.retain(|check, _| !before.contains_key(check));
        let mut reasons: Vec<_> = after.into_values().collect();
        if reasons.is_empty() && self.chain_defect(old, old_roots).is_none() {
            reasons.extend(self.chain_defect(new, new_roots));
        }
        (!reasons.is_empty() && !before.contains_key(&Check::NotAfter)).then(|| reasons.join("; "))
    }

    /// Returns the reasons why peers or clients will certainly reject the current certificate. Expiry is omitted,
    /// because it has a separate warning.
    pub(super) fn certain_defects(&self, current: &Credentials) -> Vec<String> {
        let (mut defects, is_peer) = (self.defects(current), matches!(self, Self::Peers { .. }));
        // Verify the chain only for a peer certificate that has no defect other than its name. rustls reports only the
        // first error, which would otherwise repeat a defect that was already found.
        let checks_chain = is_peer && defects.keys().all(|check| matches!(check, Check::Name(_)));
        let chain = self.chain_defect(current, current.ca_roots.clone().filter(|_| checks_chain));
        defects.retain(|check, _| match check {
            Check::NotAfter | Check::IntermediateValidity => false,
            Check::Name(_) => is_peer,
            Check::NotBefore | Check::IsLeaf | Check::ServerAuth | Check::ClientAuth => true,
        });
        defects.into_values().chain(chain).collect()
    }

    /// Returns why the certificate chain fails verification; `None` if it passes, or if there are no CAs to check.
    fn chain_defect(&self, credentials: &Credentials, roots: Option<Arc<RootCertStore>>) -> Option<String> {
        let (roots, chain) = (roots.filter(|roots| !roots.is_empty())?, &credentials.chain);
        let verified = verify_server(&roots, chain).and_then(|()| match self {
            Self::Peers { .. } => verify_client(&roots, chain),
            Self::Clients { .. } => Ok(()),
        });
        verified.err().as_ref().map(tls::explain)
    }

    /// Returns the certificate's defects that can be found without verifying a signature.
    fn defects(&self, credentials: &Credentials) -> Defects {
        let (own, now, is_peer) = (credentials.own(), system_time(), matches!(self, Self::Peers { .. }));
        let mut defects = Defects::new();
        let mut require = |check, holds: bool, defect: &str| {
            if !holds {
                defects.insert(check, defect.to_owned());
            }
        };
        require(Check::NotAfter, now <= own.expires(), &format!("the {EXPIRED} ({})", date(own.expires())));
        let early = format!("the certificate is not valid before {}", date(own.not_before));
        require(Check::NotBefore, own.not_before <= now, &early);
        let mut issuers =
            credentials.parsed[1..].iter().filter(|other| other.subject == own.issuer).peekable();
        let is_valid = issuers.peek().is_none()
            || issuers.any(|issuer| (issuer.not_before..=issuer.expires()).contains(&now));
        require(
            Check::IntermediateValidity,
            is_valid,
            "its intermediate certificate is expired or not valid yet",
        );
        require(Check::IsLeaf, !own.is_ca, tls::CA_AS_LEAF);
        require(
            Check::ServerAuth,
            own.has_server_auth,
            "the certificate lacks the extended key usage serverAuth",
        );
        let no_client = "the certificate lacks the extended key usage clientAuth, which peers require";
        require(Check::ClientAuth, !is_peer || own.has_client_auth, no_client);
        match self {
            Self::Peers { member, peer_url, cluster } => {
                let cluster = cluster.get().copied();
                if !own.names(member, std::slice::from_ref(peer_url), cluster) {
                    let defect = format!(
                        "the certificate is for {own}, not for {member}{}",
                        own.advice(member, cluster)
                    );
                    defects.insert(Check::Name(member.clone()), defect);
                }
            }
            Self::Clients { hosts, .. } => {
                for host in hosts.iter().filter(|host| !own.is_valid_for(host)) {
                    let defect = format!("the certificate is not valid for the advertised host {host}");
                    defects.insert(Check::Name(host.clone()), defect);
                }
            }
        }
        defects
    }
}

/// Verifies a server's certificate chain, without checking its host names.
fn verify_server(roots: &RootCertStore, chain: &[CertificateDer<'static>]) -> Result<(), Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let (leaf, algorithms) =
        (ParsedCertificate::try_from(leaf)?, tls::provider().signature_verification_algorithms);
    verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, UnixTime::now(), algorithms.all)
}

/// Verifies a client's chain. `roots` must not be empty.
pub(super) fn verify_client(
    roots: &Arc<RootCertStore>,
    chain: &[CertificateDer<'static>],
) -> Result<(), Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), tls::provider());
    let verifier = verifier.build().expect("a CA file must contain a certificate");
    verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
}
