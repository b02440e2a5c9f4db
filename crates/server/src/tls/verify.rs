//! Checks a node's own certificate as the other side of a connection would.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::OnceLock;

use lograft_net::tls::{self, EXPIRED, Purpose, Trust, Violation};
use lograft_types::ClusterId;
use tokio_rustls::rustls::{CertificateError, Error};

use super::certificate::date;
use super::{Certificate, Credentials, system_time};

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
        let combined;
        let (old_roots, new_roots) = match self {
            Self::Peers { .. } => (old.trust.as_deref(), new.trust.as_deref()),
            Self::Clients { ca_files, .. } => {
                // Verify both the old and the new certificate against the CA files as they are now. Otherwise removing
                // a client CA could look like a defect of the new certificate, and the reload that removes the CA would
                // be rejected.
                let all = ca_files.iter().filter_map(|file| tls::certificates(file).ok()).flatten();
                combined = Trust::new(all.collect());
                (Some(&combined), Some(&combined))
            }
        };
        let before = self.defects(old);
        let mut after = self.defects(new);
        after.retain(|check, _| !before.contains_key(check));
        let mut reasons: Vec<_> = after.into_values().collect();
        if reasons.is_empty() && self.chain_defect(old, old_roots).is_none() {
            reasons.extend(self.chain_defect(new, new_roots).as_ref().map(tls::explain));
        }
        (!reasons.is_empty() && !before.contains_key(&Check::NotAfter)).then(|| reasons.join("; "))
    }

    /// Returns the reasons why peers or clients will certainly reject the current certificate. Expiry is omitted,
    /// because it has a separate warning.
    pub(super) fn certain_defects(&self, current: &Credentials) -> Vec<String> {
        let mut defects = self.defects(current);
        let is_peer = matches!(self, Self::Peers { .. });
        // Verify the chain only for a peer certificate that has no defect other than its name. rustls reports only the
        // first error, which would otherwise repeat a defect that was already found.
        let checks_chain = is_peer && defects.keys().all(|check| matches!(check, Check::Name(_)));
        let chain = if checks_chain { self.chain_defect(current, current.trust.as_deref()) } else { None };
        let chain = chain.filter(|error| Violation::of(error) != Some(Violation::CaExpired));
        defects.retain(|check, _| match check {
            Check::NotAfter | Check::IntermediateValidity => false,
            Check::Name(_) => is_peer,
            Check::NotBefore | Check::IsLeaf | Check::ServerAuth | Check::ClientAuth => true,
        });
        defects.into_values().chain(chain.as_ref().map(tls::explain)).collect()
    }

    /// Returns why the certificate chain fails verification; `None` if it passes, or if there are no CAs to check.
    fn chain_defect(&self, credentials: &Credentials, trust: Option<&Trust>) -> Option<Error> {
        let trust = trust?;
        let verified = trust.verify(Purpose::Server, &credentials.chain).and_then(|()| match self {
            Self::Peers { .. } => trust.verify(Purpose::Client, &credentials.outbound_chain),
            Self::Clients { .. } => Ok(()),
        });
        verified.err()
    }

    /// Returns the certificate's defects that can be found without verifying a signature.
    fn defects(&self, credentials: &Credentials) -> Defects {
        let own = credentials.own();
        let now = system_time();
        let is_peer = matches!(self, Self::Peers { .. });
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
        require(Check::IsLeaf, !own.is_ca || own.is_self_issued(), tls::CA_AS_LEAF);
        require(
            Check::ServerAuth,
            own.has_server_auth,
            "the certificate lacks the extended key usage serverAuth",
        );
        let no_client = "the certificate lacks the extended key usage clientAuth, which peers require";
        let is_client = is_peer && credentials.trust.is_some();
        require(Check::ClientAuth, !is_client || credentials.outbound[0].has_client_auth, no_client);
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

/// Returns why this port would refuse certificates that Go accepts, as far as its own files show. The node's own
/// certificate is a sample of what its CA issues.
pub(super) fn unsupported(credentials: &Credentials) -> Option<String> {
    let trust = credentials.trust.as_ref()?;
    // Any CA may have issued the certificate of some caller, but Go refuses those of an expired one too.
    if let Some(ca) =
        credentials.cas.iter().find(|ca| !ca.has_supported_key() && ca.expires() >= system_time())
    {
        return Some(format!(
            "the CA {ca} has an unsupported key: remove it if it is unused, or replace it with one that has \
             RSA of 2048 to 8192 bits, P-256, P-384 or Ed25519"
        ));
    }
    let samples = [
        (&credentials.chain, trust.verify(Purpose::Server, &credentials.chain)),
        (&credentials.outbound_chain, trust.verify(Purpose::Client, &credentials.outbound_chain)),
    ];
    for (chain, verified) in samples {
        let Err(error) = verified else { continue };
        let is_unsupported = matches!(
            error,
            Error::InvalidCertificate(
                CertificateError::Other(_)
                    | CertificateError::BadEncoding
                    | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
            )
        );
        let is_from_trusted_ca = chain
            .iter()
            .filter_map(|der| Certificate::read(der).ok())
            .any(|link| credentials.cas.iter().any(|ca| ca.subject == link.issuer));
        if is_unsupported && Violation::of(&error).is_none() && is_from_trusted_ca {
            return Some(tls::explain(&error));
        }
    }
    None
}
