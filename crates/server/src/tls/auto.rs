//! The self-signed certificates of `--auto-tls` and `--peer-auto-tls`.
//!
//! They are kept where etcd keeps its own, because scripts pass those paths to clients. etcd's own have P-521 keys,
//! which ring lacks, and are replaced.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;

use lograft_config::{AutoTls, PortTls};
use rcgen::{CertificateParams, KeyPair};
use tokio_rustls::rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// A certificate that exists only in memory.
#[derive(Debug)]
pub(super) struct Generated {
    pub(super) certificate: rcgen::Certificate,
    key: KeyPair,
}

impl Generated {
    pub(super) fn new(auto: &AutoTls) -> Result<Self, rcgen::Error> {
        let hosts: Vec<String> = auto.hosts.iter().cloned().collect();
        let mut params = super::ca::params("Lograft self-signed", auto.validity);
        params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
        let key = KeyPair::generate()?;
        Ok(Self { certificate: params.self_signed(&key)?, key })
    }

    pub(super) fn key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.serialize_der()).into()
    }

    /// Writes both files. If a crash leaves them unusable, the next start generates new ones.
    pub(super) fn save(&self, files: &PortTls) -> io::Result<()> {
        if let Some(dir) = files.key.parent() {
            fs::create_dir_all(dir)?;
        }
        let mut key =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&files.key)?;
        key.write_all(self.key.serialize_pem().as_bytes())?;
        fs::write(&files.cert, self.certificate.pem())
    }
}
