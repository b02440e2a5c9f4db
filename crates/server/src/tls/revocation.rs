//! Certificate revocation lists (CRLs).
//!
//! As in etcd, the file is a list of serial numbers, trusted like the CA file: its issuer, signature and dates do not
//! matter. The support in rustls is not used, because it rejects version 1, which `openssl ca -gencrl` may write.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The revoked serial numbers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Revoked(BTreeSet<Vec<u8>>);

impl Revoked {
    /// Reads any number of lists in PEM format, or one in DER.
    pub(super) fn load(path: &Path) -> Result<Self, String> {
        let failed = |why: &dyn Display| format!("{}: {why}", path.display());
        let bytes = lograft_types::file::read(path).map_err(|error| failed(&error))?;
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
        let mut lists = lists.map_err(|_| failed(&"the revocation list is truncated or malformed"))?;
        if lists.is_empty() {
            lists.push(CertificateRevocationListDer::from(bytes));
        }

        let mut serials = BTreeSet::new();
        for der in &lists {
            let (_, list) =
                parse_x509_crl(der).map_err(|_| failed(&"not a revocation list in PEM or DER format"))?;
            serials.extend(list.iter_revoked_certificates().map(|entry| entry.serial().to_bytes_be()));
        }
        Ok(Self(serials))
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
