//! Trusts a self-signed certificate that is itself in a CA file, as OpenSSL and Go do.
//!
//! `openssl req -x509` marks such a certificate as a CA, and rustls accepts no CA as the end of a chain.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use super::{certificates, provider, root_store};

/// Whether rustls has refused `shown` for being a CA or for its unknown issuer, although it is one of the `trusted`
/// certificates. rustls has checked the dates by then.
pub fn is_itself_trusted(
    error: &Error,
    shown: &CertificateDer<'_>,
    trusted: &[CertificateDer<'static>],
) -> bool {
    let concerns_chain = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        // rustls does not export the type of this error.
        Error::InvalidCertificate(CertificateError::Other(other)) => other.to_string() == "CaUsedAsEndEntity",
        _ => false,
    };
    concerns_chain && trusted.iter().any(|known| known == shown)
}

/// Verifies a server against a CA file, which may also hold the server's own certificate.
#[derive(Debug)]
pub struct ServerVerifier {
    standard: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerVerifier {
    /// Reads a CA file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has a missing or invalid certificate. The message names the file.
    pub fn load(path: &Path) -> Result<Arc<Self>, String> {
        let trusted = certificates(path)?;
        let roots = Arc::new(root_store(path, trusted.clone())?);
        let standard = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
        let standard = standard.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Arc::new(Self { standard, trusted }))
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.standard.verify_server_cert(shown, intermediates, name, ocsp, now) {
            Err(error) if is_itself_trusted(&error, shown, &self.trusted) => {
                verify_server_name(&ParsedCertificate::try_from(shown)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls12_signature(message, shown, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls13_signature(message, shown, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    #[test]
    fn a_self_signed_ca_counts_only_if_it_is_in_the_file_is_current_and_names_the_host() {
        let mut params = CertificateParams::new(["storage".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let [trusted, other] = [(); 2].map(|()| params.self_signed(&KeyPair::generate().unwrap()).unwrap());
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, trusted.pem()).unwrap();
        let verifier = ServerVerifier::load(file.path()).unwrap();

        let now = UnixTime::now();
        let expired = UnixTime::since_unix_epoch(Duration::from_secs(1 << 37));
        for (shown, host, time, is_valid) in [
            (&trusted, "storage", now, true),
            (&other, "storage", now, false),
            (&trusted, "elsewhere", now, false),
            (&trusted, "storage", expired, false),
        ] {
            let verified =
                verifier.verify_server_cert(shown.der(), &[], &host.try_into().unwrap(), &[], time);
            assert_eq!(verified.is_ok(), is_valid, "{verified:?}");
        }
    }
}
