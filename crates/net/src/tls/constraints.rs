//! What a certificate may be used for, by the rules of Go's `crypto/x509`, and so of etcd.

use std::sync::Arc;

use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{CertificateError, Error, OtherError};
use webpki::{
    ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext,
};
use x509_parser::extensions::ParsedExtension;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use super::EXPIRED;

// The object identifiers of extended key usages, in DER (RFC 5280, §4.2.1.12).
const ANY_USAGE: &[u8] = &[85, 29, 37, 0];
const SERVER_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 2];

/// The side of a connection that a certificate authenticates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The extended key usage serverAuth.
    Server,
    /// The extended key usage clientAuth.
    Client,
}

/// Unlike the validator of webpki, this one accepts anyExtendedKeyUsage.
impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, listed: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let wanted = match self {
            Self::Server => SERVER_AUTH,
            Self::Client => CLIENT_AUTH,
        };
        let listed = listed.collect::<Result<Vec<_>, _>>()?;
        if listed.is_empty()
            || listed.contains(&KeyPurposeId::new(wanted))
            || listed.contains(&KeyPurposeId::new(ANY_USAGE))
        {
            return Ok(());
        }
        let context =
            RequiredEkuNotFoundContext { required: KeyUsage::required(wanted), present: Vec::new() };
        Err(webpki::Error::RequiredEkuNotFoundContext(context))
    }
}

/// A constraint that a chain violates. Go and OpenSSL refuse such a chain too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// An issuer's basic constraints or key usage forbid it to sign certificates.
    #[error(
        "the certificate has an issuer that may not sign: a CA needs basicConstraints CA:TRUE, and \
         keyCertSign if it has a keyUsage"
    )]
    MayNotSign,
    /// An issuer has expired.
    #[error("the CA {EXPIRED}: renew the CA, and replace the CA file")]
    CaExpired,
    /// An issuer is not valid yet.
    #[error("the certificate's CA is not valid yet: check the clocks")]
    CaNotValidYet,
    /// An issuer has a critical extension whose meaning is unknown.
    #[error("the certificate's CA has a critical extension that is not supported")]
    UnknownExtension,
    /// There are more intermediates than an issuer allows.
    #[error("the certificate chain has more intermediates than its CA allows")]
    PathTooLong,
    /// A certificate's extended key usage excludes this purpose.
    #[error(
        "the certificate or its CA lacks the extended key usage {}",
        if *.0 == Purpose::Server { "serverAuth" } else { "clientAuth" }
    )]
    Usage(Purpose),
}

impl Violation {
    /// Returns the violation that caused `error`, if any.
    pub fn of(error: &Error) -> Option<Self> {
        let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return None };
        other.0.downcast_ref::<Self>().copied()
    }

    pub(super) fn into_error(self) -> Error {
        CertificateError::Other(OtherError(Arc::new(self))).into()
    }
}

/// The limits that a certificate states for itself. A malformed extension allows nothing.
#[derive(Debug)]
pub(super) struct Constraints {
    not_before_s: u64,
    /// The last second in which the certificate is valid, in Unix time.
    pub(super) not_after_s: u64,
    may_sign: bool,
    max_intermediates: Option<u32>,
    has_unknown_extension: bool,
    has_server_auth: bool,
    has_client_auth: bool,
}

impl Constraints {
    /// Parses a certificate; `None` if it is malformed.
    pub(super) fn read(der: &[u8]) -> Option<Self> {
        let (_, read) = parse_x509_certificate(der).ok()?;
        // Version 1 has no extensions with which to mark a CA.
        let is_ca = read.is_ca() || read.version() == X509Version::V1;
        let has_cert_sign = read.key_usage().is_ok_and(|usage| {
            usage.is_none_or(|usage| usage.value.flags == 0 || usage.value.key_cert_sign())
        });
        let max_intermediates =
            read.basic_constraints().ok().flatten().and_then(|basic| basic.value.path_len_constraint);
        let has_unknown_extension = read.extensions().iter().any(|extension| {
            extension.critical
                && matches!(extension.parsed_extension(), ParsedExtension::UnsupportedExtension { .. })
        });
        let has_server_auth = read
            .extended_key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.any || usage.value.server_auth));
        let has_client_auth = read
            .extended_key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.any || usage.value.client_auth));
        Some(Self {
            not_before_s: read.validity().not_before.timestamp().try_into().unwrap_or(0),
            not_after_s: read.validity().not_after.timestamp().try_into().unwrap_or(0),
            may_sign: is_ca && has_cert_sign,
            max_intermediates,
            has_unknown_extension,
            has_server_auth,
            has_client_auth,
        })
    }

    /// Checks a certificate that stands for itself.
    pub(super) fn check_leaf(&self, purpose: Purpose, now: UnixTime) -> Result<(), Error> {
        if now.as_secs() < self.not_before_s {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > self.not_after_s {
            return Err(CertificateError::Expired.into());
        }
        self.check_usage(purpose).map_err(Violation::into_error)
    }

    /// Checks an issuer that has this many `intermediates` between itself and the leaf.
    pub(super) fn check_issuer(
        &self,
        purpose: Purpose,
        now: UnixTime,
        intermediates: usize,
    ) -> Result<(), Violation> {
        if !self.may_sign {
            return Err(Violation::MayNotSign);
        }
        if now.as_secs() < self.not_before_s {
            return Err(Violation::CaNotValidYet);
        }
        if now.as_secs() > self.not_after_s {
            return Err(Violation::CaExpired);
        }
        if self.has_unknown_extension {
            return Err(Violation::UnknownExtension);
        }
        if self.max_intermediates.is_some_and(|max| intermediates > max as usize) {
            return Err(Violation::PathTooLong);
        }
        self.check_usage(purpose)
    }

    fn check_usage(&self, purpose: Purpose) -> Result<(), Violation> {
        let is_allowed = match purpose {
            Purpose::Server => self.has_server_auth,
            Purpose::Client => self.has_client_auth,
        };
        if is_allowed { Ok(()) } else { Err(Violation::Usage(purpose)) }
    }
}
