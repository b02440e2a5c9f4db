//! The client's side of TLS between nodes.

use std::sync::Arc;

use lograft_config::TlsPolicy;
use lograft_net::tls::{self, Purpose, Trust};
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

/// Who must have signed the certificate of a dialed peer.
#[derive(Debug)]
pub(super) enum Issuers {
    Trusted(Arc<Trust>),
    /// The system's CAs, which are not read until a peer is dialed.
    System,
    /// Peers generate their certificates, and are not authenticated.
    Any,
}

/// Builds the TLS configuration for connecting to peers. It verifies no names: the caller must check which member the
/// certificate identifies.
pub(super) fn client(
    issuers: Issuers,
    cert: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    policy: &TlsPolicy,
) -> Result<ClientConfig, Error> {
    let verifier = Arc::new(CaVerifier { issuers, provider: tls::provider() });
    let config = super::with_policy(ClientConfig::builder_with_provider, policy)
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = config.with_client_auth_cert(cert, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Checks that a certificate allows serverAuth, is currently valid, and chains to a trusted CA. The default verifier
/// would also require the dialed address in the certificate, but the member's name is enough.
#[derive(Debug)]
struct CaVerifier {
    issuers: Issuers,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for CaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let trust = match &self.issuers {
            Issuers::Trusted(trust) => trust,
            Issuers::System => &super::system_cas().map_err(Error::General)?,
            Issuers::Any => return Ok(ServerCertVerified::assertion()),
        };
        trust.verify_at(Purpose::Server, end_entity, intermediates, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
