//! Certificate revocation lists (CRLs).
//!
//! As in etcd, the file is a list of serial numbers, trusted like the CA file: its issuer, signature and dates do not
//! matter. The support in rustls is not used, because it rejects version 1, which `openssl ca -gencrl` may write.

use std::collections::BTreeSet;
use std::path::Path;

use lograft_net::tls;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

/// The revoked serial numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Revoked(BTreeSet<Vec<u8>>);

impl Revoked {
    /// Reads any number of lists, in PEM or DER format.
    pub(super) fn load(path: &Path) -> Result<Self, String> {
        Ok(Self(tls::revoked_serials(path)?.into_iter().collect()))
    }

    /// Checks that no certificate of `chain` is revoked.
    pub(super) fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        if self.0.is_empty() {
            return Ok(());
        }
        for der in chain {
            let (_, read) = parse_x509_certificate(der).map_err(|error| error.to_string())?;
            if self.0.contains(&read.serial.to_bytes_be()) {
                return Err(format!(
                    "the certificate with the serial number {} is revoked",
                    read.raw_serial_as_string()
                ));
            }
        }
        Ok(())
    }
}
