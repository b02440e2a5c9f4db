//! TLS: loading certificate and key files, verifying chains, and the client side of the handshake.

mod constraints;
mod pem;
mod trust;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lograft_types::secret;
use lograft_types::text::Limit;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error};

pub use constraints::{Purpose, Violation};
pub use trust::{ServerCheck, Trust};

/// The phrase in every error about an expired certificate. Diagnostics match on it.
pub const EXPIRED: &str = "certificate has expired";

/// The error message for a CA certificate that is presented as a node or client certificate.
pub const CA_AS_LEAF: &str = "the certificate is a CA certificate (basicConstraints CA:TRUE), which a node or a client \
                              can use only if it is itself in the other side's CA file: issue one with CA:FALSE, \
                              for example with `lograft cert`";

/// A client's PEM files for `https://` endpoints. Each new connection reads the files again, so they can be replaced at
/// any time. A path that is a pipe is read only once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates that the client trusts. `None`: the system's root certificates.
    pub cacert: Option<PathBuf>,
    /// The client certificate chain, for nodes that request a client certificate.
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    /// Whether any TLS file is configured.
    pub fn are_given(&self) -> bool {
        *self != Self::default()
    }

    /// Checks the client certificate locally for a reason why a node might reject it. The node itself only closes the
    /// connection, without giving a reason.
    pub fn diagnose_client_cert(&self) -> Option<String> {
        let (Some(cacert), Some(cert)) = (&self.cacert, &self.cert) else { return None };
        let chain = certificates(cert).ok()?;
        match Trust::load(cacert).ok()?.verify(Purpose::Client, &chain) {
            Err(Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => Some(format!("{} (--cert) has expired: issue a new certificate", cert.display())),
            // An unknown issuer is not conclusive: the nodes may trust different CAs than this client does.
            Ok(())
            | Err(Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => None,
            Err(error) => Some(format!("{} (--cert) cannot be used: {}", cert.display(), explain(&error))),
        }
    }

    /// Reads the certificate and key files, and builds a TLS connector from them.
    pub fn connector(&self) -> Result<TlsConnector, String> {
        let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let config = config.expect("the ring crypto provider should support the default TLS versions");
        let trust = match &self.cacert {
            Some(cacert) => Trust::load(cacert)?,
            None => Trust::system(),
        };
        if trust.certificates().is_empty() {
            return Err(
                "https:// requires a trusted CA certificate (--cacert): this system has no root certificates"
                    .to_owned(),
            );
        }
        let config =
            config.dangerous().with_custom_certificate_verifier(Arc::new(ServerCheck::TrustAndHost(trust)));
        let mut config = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => config
                .with_client_auth_cert(certificates(cert)?, private_key(key)?)
                .map_err(|error| key_pair_error(cert, key, &error))?,
            (None, None) => config.with_no_client_auth(),
            _ => return Err("--cert and --key must be given together".to_owned()),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

/// Returns the rustls cryptography provider (ring).
#[expect(
    deprecated,
    reason = "the alternative provider, aws-lc-rs, has post-quantum key exchange but takes minutes to build"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Reads the certificates in a PEM file.
///
/// # Errors
/// Fails if the file is unreadable, malformed or has no certificate. The message names the file but never quotes it.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    pem::certificates(&read(path)?).map_err(|why| unreadable(path, &why))
}

/// Reads the private key in a PEM file.
///
/// # Errors
/// Fails if the file is unreadable, malformed or encrypted, or has no key or several. The message names the file but
/// never quotes it.
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    pem::private_key(&read(path)?).map_err(|why| unreadable(path, &why))
}

/// Reads the serial numbers in a file of revocation lists, in PEM or DER format. They are big-endian.
///
/// # Errors
/// Fails if the file is unreadable, or has no list or anything else. The message names the file but never quotes it.
pub fn revoked_serials(path: &Path) -> Result<Vec<Vec<u8>>, String> {
    pem::revoked_serials(&read(path)?).map_err(|why| unreadable(path, &why))
}

/// Formats the error for a certificate and a key that cannot be used together.
pub fn key_pair_error(cert: &Path, key: &Path, error: &Error) -> String {
    match error {
        Error::InconsistentKeys(_) => {
            format!("{} is not the key of the certificate in {}", key.display(), cert.display())
        }
        error => format!("{} and {} cannot be used: {}", cert.display(), key.display(), explain(error)),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    lograft_types::file::read(path, Limit::TLS).map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &impl fmt::Display) -> String {
    format!("{}: {error}", secret::file_name(path))
}

/// Why a client could not use TLS with a server that runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFailure {
    /// The server's certificate, or that of its CA, has expired.
    Expired,
    /// Any other refusal, by either side.
    Other,
}

impl TlsFailure {
    /// Classifies the error of a handshake; `None` if the connection itself has failed.
    pub fn of(error: &io::Error) -> Option<Self> {
        let error: &Error = error.get_ref()?.downcast_ref()?;
        let is_expired = matches!(Violation::of(error), Some(Violation::CaExpired))
            || matches!(
                error,
                Error::InvalidCertificate(
                    CertificateError::Expired | CertificateError::ExpiredContext { .. }
                )
            );
        Some(if is_expired { Self::Expired } else { Self::Other })
    }
}

/// Rewords a client's TLS handshake error as an actionable message. `ca_flag` names the setting for its CAs.
pub fn client_handshake_error(error: io::Error, ca_flag: &str) -> io::Error {
    let message = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Error::InvalidMessage(_)) => {
            "the port does not speak TLS: restart that node with certificates, or use http://".to_owned()
        }
        // `BadSignature` occurs if a trusted CA has the same name as the actual issuer.
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            format!("the node's certificate is signed by an untrusted CA ({ca_flag})")
        }
        Some(Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => format!("the node's {EXPIRED}"),
        _ => return explain_io_error(error),
    };
    io::Error::other(message)
}

/// Replaces a certificate error from a TLS handshake with the message from [`explain`]. Other errors are unchanged.
pub fn explain_io_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(invalid @ Error::InvalidCertificate(_)) => io::Error::other(explain(invalid)),
        _ => error,
    }
}

/// Describes an error of the TLS library in plain words. The library prints many of them as Rust debug text.
pub fn explain(error: &Error) -> String {
    use CertificateError as Invalid;
    if let Some(violation) = Violation::of(error) {
        return violation.to_string();
    }
    let Error::InvalidCertificate(invalid) = error else { return error.to_string() };
    let message = match invalid {
        Invalid::Expired | Invalid::ExpiredContext { .. } => return format!("the {EXPIRED}"),
        Invalid::NotValidYet | Invalid::NotValidYetContext { .. } => {
            "the certificate is not valid yet: check the clocks"
        }
        // `BadSignature` occurs if a trusted CA has the same name as the actual issuer.
        Invalid::UnknownIssuer | Invalid::BadSignature => {
            "the certificate is not signed by a trusted CA, or an intermediate certificate is missing from its file"
        }
        Invalid::BadEncoding => "the certificate is malformed",
        Invalid::UnsupportedSignatureAlgorithmContext { .. }
        | Invalid::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "the certificate has an unsupported signature algorithm, such as SHA-1 or ECDSA with SHA-512"
        }
        // rustls does not export the type of these errors, so match on their text.
        Invalid::Other(other) => match other.to_string().as_str() {
            "UnsupportedCertVersion" => {
                "the certificate is X.509 version 1, and only version 3 is supported: issue it with a subjectAltName \
                 extension (`openssl x509 -extfile`), or with `lograft cert`"
            }
            "CaUsedAsEndEntity" => CA_AS_LEAF,
            "UnsupportedCriticalExtension" => {
                "the certificate has a critical extension that is not supported"
            }
            "NameConstraintViolation" => {
                "the certificate has a name that its CA may not sign for (name constraint violation)"
            }
            other => return format!("the certificate is invalid ({other})"),
        },
        _ => return error.to_string(),
    };
    message.to_owned()
}
