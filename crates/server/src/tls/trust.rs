//! Verifies certificate chains with rustls, and also accepts a certificate that is itself trusted.

use std::path::Path;
use std::sync::Arc;

use lograft_net::tls;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::Certificate;

/// A set of trusted certificates; never empty.
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) roots: Arc<RootCertStore>,
    /// The contents of the CA file; empty for the system's CAs.
    pub(super) certificates: Vec<CertificateDer<'static>>,
    clients: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Trusts the `certificates` that were read from `file`.
    pub(super) fn from_file(file: &Path, certificates: Vec<CertificateDer<'static>>) -> Result<Self, String> {
        Self::new(Arc::new(tls::root_store(file, certificates.clone())?), certificates)
    }

    /// Trusts the system's CAs.
    pub(super) fn system() -> Result<Self, String> {
        let roots = tls::system_roots()
            .map_err(|_| "no trusted CA file is given, and this system has no root certificates")?;
        Self::new(roots, Vec::new())
    }

    fn new(roots: Arc<RootCertStore>, certificates: Vec<CertificateDer<'static>>) -> Result<Self, String> {
        let provider = tls::provider();
        let algorithms = provider.signature_verification_algorithms;
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider).build();
        Ok(Self { roots, certificates, clients: clients.map_err(|error| error.to_string())?, algorithms })
    }

    /// Verifies a server's chain, without checking its host names.
    pub(super) fn verify_server(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_server_cert(leaf, intermediates, UnixTime::now())
    }

    /// Verifies a server's certificate at the time `now`, without checking its host names.
    pub(super) fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )
        .or_else(|error| self.accept_itself(error, leaf, |read| read.has_server_auth))
    }

    /// Verifies a client's chain.
    pub(super) fn verify_client(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
    }

    /// Overrules `error` if `leaf` is itself trusted. rustls may have stopped before it checked the key usage.
    fn accept_itself(
        &self,
        error: Error,
        leaf: &CertificateDer<'_>,
        has_usage: fn(&Certificate) -> bool,
    ) -> Result<(), Error> {
        if !tls::is_itself_trusted(&error, leaf, &self.certificates) {
            return Err(error);
        }
        if !Certificate::read(leaf).as_ref().is_ok_and(has_usage) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        Ok(())
    }
}

impl ClientCertVerifier for Trust {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Err(error) = self.clients.verify_client_cert(leaf, intermediates, now) {
            self.accept_itself(error, leaf, |read| read.has_client_auth)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
