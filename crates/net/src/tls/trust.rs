//! Verifies certificate chains against a CA file, or against the system's CAs.
//!
//! Every entry stands for itself. It vouches for others only within its [`Constraints`], at the time of the handshake.
//! The verifiers of rustls do neither: they reduce an entry to a name and a key, which may then sign for anyone.
//! Revocation is left to the caller.

use std::cell::Cell;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::{EndEntityCert, VerifiedPath, anchor_from_trusted_cert};

use super::constraints::{Constraints, Purpose, Violation};
use super::{certificates, provider, unreadable};

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| provider().signature_verification_algorithms);

/// A set of trusted certificates.
#[derive(Debug)]
pub struct Trust {
    // An entry has the same index in all four lists. They are apart because the libraries take slices.
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    subjects: Vec<DistinguishedName>,
    constraints: Vec<Constraints>,
}

impl Trust {
    /// Reads a CA file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has a missing or malformed certificate. The message names the file.
    pub fn load(file: &Path) -> Result<Arc<Self>, String> {
        let entries = certificates(file)?;
        let count = entries.len();
        let trust = Self::new(entries);
        if trust.certificates.len() < count {
            return Err(unreadable(file, &"a certificate is malformed"));
        }
        Ok(Arc::new(trust))
    }

    /// Reads the contents of a CA file.
    ///
    /// # Errors
    /// Fails if they have no well-formed certificate.
    pub fn from_pem(text: &str) -> Result<Arc<Self>, String> {
        let entries =
            super::pem::certificates(text.as_bytes()).map_err(|why| format!("invalid CA: {why}"))?;
        Ok(Arc::new(Self::new(entries)))
    }

    /// Returns the system's CAs, which are read once. There may be none. `SSL_CERT_FILE` and `SSL_CERT_DIR` replace
    /// them.
    pub fn system() -> Arc<Self> {
        static SYSTEM: LazyLock<Arc<Trust>> =
            LazyLock::new(|| Arc::new(Trust::new(rustls_native_certs::load_native_certs().certs)));
        Arc::clone(&SYSTEM)
    }

    /// Returns the system's CAs in place of a CA file.
    ///
    /// # Errors
    /// Fails if there are none.
    pub fn require_system() -> Result<Arc<Self>, String> {
        let trust = Self::system();
        if trust.certificates.is_empty() {
            return Err("no trusted CA file is given, and this system has no root certificates".to_owned());
        }
        Ok(trust)
    }

    /// Trusts those of `entries` that are well-formed.
    pub fn new(entries: Vec<CertificateDer<'static>>) -> Self {
        let mut trust = Self {
            certificates: Vec::new(),
            anchors: Vec::new(),
            subjects: Vec::new(),
            constraints: Vec::new(),
        };
        for der in entries {
            let Some(constraints) = Constraints::read(&der) else { continue };
            let Ok(anchor) = anchor_from_trusted_cert(&der).map(|anchor| anchor.to_owned()) else { continue };
            trust.subjects.push(DistinguishedName::in_sequence(&anchor.subject));
            trust.anchors.push(anchor);
            trust.constraints.push(constraints);
            trust.certificates.push(der);
        }
        trust
    }

    /// The entries, in their original order.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// The subject and the public key of each entry.
    pub fn names_and_keys(&self) -> impl Iterator<Item = [&[u8]; 2]> {
        self.anchors.iter().map(|entry| [&*entry.subject, &*entry.subject_public_key_info])
    }

    /// The first moment after `time` at which an entry is no longer valid.
    pub fn next_expiry(&self, time: SystemTime) -> Option<SystemTime> {
        let ends =
            self.constraints.iter().map(|entry| UNIX_EPOCH + Duration::from_secs(entry.not_after_s + 1));
        ends.filter(|end| *end > time).min()
    }

    /// Verifies a leaf that is followed by its intermediates, at the current time. Checks no host name.
    pub fn verify(&self, purpose: Purpose, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_at(purpose, leaf, intermediates, UnixTime::now())
    }

    /// Verifies a certificate at the time `now`. Checks no host name.
    pub fn verify_at(
        &self,
        purpose: Purpose,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = EndEntityCert::try_from(leaf).map_err(|error| translate(error, purpose))?;
        if let Some(index) = self.certificates.iter().position(|entry| entry == leaf) {
            return self.constraints[index].check_leaf(purpose, now);
        }

        // After a violation the search goes on, because another entry may be a renewal of the same CA.
        let violation: Cell<Option<Violation>> = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            self.check_issuers(path, purpose, now).map_err(|found| {
                violation.set(Some(found));
                webpki::Error::UnknownIssuer
            })
        };
        let verified = parsed.verify_for_usage(
            ALGORITHMS.all,
            &self.anchors,
            intermediates,
            now,
            purpose,
            None,
            Some(&check),
        );
        let Err(error) = verified else { return Ok(()) };
        match violation.get() {
            Some(violation) => Err(violation.into_error()),
            None => Err(translate(error, purpose)),
        }
    }

    /// Checks the issuers of a path whose signatures are valid. webpki ignores the key usage even of intermediates.
    fn check_issuers(
        &self,
        path: &VerifiedPath<'_>,
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Violation> {
        for (below, intermediate) in path.intermediate_certificates().enumerate() {
            let constraints = Constraints::read(&intermediate.der()).ok_or(Violation::MayNotSign)?;
            constraints.check_issuer(purpose, now, below)?;
        }
        // Compare addresses, because the anchors of a CA and of its renewal are equal.
        let index = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let index = index.expect("a path must end in one of the anchors");
        self.constraints[index].check_issuer(purpose, now, path.intermediate_certificates().count())
    }
}

/// Converts an error of webpki to one of rustls, which chooses the alert by it.
fn translate(error: webpki::Error, purpose: Purpose) -> Error {
    use webpki::Error as Pki;
    Error::InvalidCertificate(match error {
        Pki::RequiredEkuNotFoundContext(_) => return Violation::Usage(purpose).into_error(),
        Pki::EndEntityUsedAsCa => return Violation::MayNotSign.into_error(),
        Pki::PathLenConstraintViolated => return Violation::PathTooLong.into_error(),
        Pki::BadDer | Pki::BadDerTime | Pki::TrailingData(_) => CertificateError::BadEncoding,
        Pki::CertNotValidYet { .. } => CertificateError::NotValidYet,
        Pki::CertExpired { .. } | Pki::InvalidCertValidity => CertificateError::Expired,
        Pki::UnknownIssuer => CertificateError::UnknownIssuer,
        Pki::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Pki::UnsupportedSignatureAlgorithmContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: context.signature_algorithm_id,
                supported_algorithms: context.supported_algorithms,
            }
        }
        Pki::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                signature_algorithm_id: context.signature_algorithm_id,
                public_key_algorithm_id: context.public_key_algorithm_id,
            }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

/// What a client requires of a server's certificate.
#[derive(Debug)]
pub enum ServerCheck {
    /// It is trusted, and valid for the dialed host.
    TrustAndHost(Arc<Trust>),
    /// It is trusted. The caller must check whom it identifies.
    Trust(Arc<Trust>),
    /// Like [`Self::Trust`], with the system's CAs, which are not read until a server is dialed.
    SystemTrust,
    /// Nothing, because the server has generated it. The server is not authenticated.
    Nothing,
}

impl ServerCertVerifier for ServerCheck {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let trust = match self {
            Self::TrustAndHost(trust) | Self::Trust(trust) => trust,
            Self::SystemTrust => &Trust::require_system().map_err(Error::General)?,
            Self::Nothing => return Ok(ServerCertVerified::assertion()),
        };
        trust.verify_at(Purpose::Server, leaf, intermediates, now)?;
        if matches!(self, Self::TrustAndHost(_)) {
            verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signed, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

impl ClientCertVerifier for Trust {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_at(Purpose::Client, leaf, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signed, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

#[cfg(test)]
mod tests;
