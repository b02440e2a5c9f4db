//! The settings that narrow what a TLS port accepts.

use super::error::ConfigError;
use super::layers::Layers;
use super::server::one_of;

/// The cipher suites of TLS 1.2 that a node offers, by their IANA names.
const TLS12_SUITES: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// Parts of the names that lists written for etcd also have: weak suites, which are never offered, and those of TLS
/// 1.3, which always are.
const OTHER_SUITES: [&str; 5] = ["TLS_RSA_WITH_", "_CBC_SHA", "_RC4_128_SHA", "TLS_AES_", "TLS_CHACHA20_"];

pub(super) const SKIP_SOURCE: &str = "peer-skip-client-san-verification";

/// The names of one port's settings.
pub(super) struct Names {
    /// The subdirectory of `fixtures` for a generated certificate.
    pub(super) folder: &'static str,
    pub(super) auto: &'static str,
    pub(super) cert: &'static str,
    pub(super) key: &'static str,
    pub(super) ca: &'static str,
    pub(super) cert_auth: &'static str,
    pub(super) crl: &'static str,
    pub(super) allowed_cn: &'static str,
    pub(super) allowed_host: &'static str,
    pub(super) others: &'static [&'static str],
}

pub(super) const CLIENTS: Names = Names {
    folder: "client",
    auto: "auto-tls",
    cert: "cert-file",
    key: "key-file",
    ca: "trusted-ca-file",
    cert_auth: "client-cert-auth",
    crl: "client-crl-file",
    allowed_cn: "client-cert-allowed-cn",
    allowed_host: "client-cert-allowed-hostname",
    others: &[],
};

pub(super) const PEERS: Names = Names {
    folder: "peer",
    auto: "peer-auto-tls",
    cert: "peer-cert-file",
    key: "peer-key-file",
    ca: "peer-trusted-ca-file",
    cert_auth: "peer-client-cert-auth",
    crl: "peer-crl-file",
    allowed_cn: "peer-cert-allowed-cn",
    allowed_host: "peer-cert-allowed-hostname",
    others: &["peer-client-cert-file", "peer-client-key-file", SKIP_SOURCE],
};

/// What a TLS port accepts. At least one version of TLS is allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsPolicy {
    /// The IANA names of the allowed cipher suites of TLS 1.2; empty if that version is not allowed.
    pub tls12_suites: Vec<&'static str>,
    /// Whether TLS 1.3 is allowed.
    pub allows_tls13: bool,
    /// Unless empty, the other side's certificate must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// Unless empty, the other side's certificate must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// Whether the common name of a client's certificate authenticates a user.
    pub names_users: bool,
    /// Whether callers need a certificate from one of the system's CAs. Never set together with a CA file.
    pub uses_system_cas: bool,
    /// Whether a caller must connect from a host in its certificate.
    pub checks_source: bool,
}

impl Default for TlsPolicy {
    fn default() -> Self {
        Self {
            tls12_suites: TLS12_SUITES.into(),
            allows_tls13: true,
            allowed_common_names: Vec::new(),
            allowed_hosts: Vec::new(),
            names_users: true,
            uses_system_cas: false,
            checks_source: false,
        }
    }
}

impl TlsPolicy {
    /// Reads the policy of one port of `lograft serve`.
    pub(super) fn for_port(layers: &Layers, port: &Names) -> Result<Self, ConfigError> {
        require_certificates(
            layers,
            &[port.allowed_cn, port.allowed_host, port.crl],
            port.ca,
            port.cert_auth,
        )?;
        Ok(Self {
            allowed_common_names: layers.list(port.allowed_cn),
            allowed_hosts: layers.list(port.allowed_host),
            ..Self::read(layers)?
        })
    }

    /// Reads the versions and cipher suites, which apply to all ports.
    pub(super) fn read(layers: &Layers) -> Result<Self, ConfigError> {
        let is_tls13 = |name| one_of(layers, name, &[("TLS1.2", false), ("TLS1.3", true)]);
        let requires_tls13 = is_tls13("tls-min-version")?;
        let allows_tls13 = is_tls13("tls-max-version")?;
        // Go also knows the ChaCha20 suites without their hash.
        let complete = |name: String| if name.ends_with("POLY1305") { name + "_SHA256" } else { name };
        let listed: Vec<_> = layers.list("cipher-suites").into_iter().map(complete).collect();
        let is_known =
            |name: &str| TLS12_SUITES.contains(&name) || OTHER_SUITES.iter().any(|part| name.contains(part));
        if let Some(name) = listed.iter().find(|name| !is_known(name)) {
            return Err(layers
                .invalid("cipher-suites", format!("{name:?} is not one of {}", TLS12_SUITES.join(", "))));
        }
        let mut policy = Self { allows_tls13, ..Self::default() };
        policy.tls12_suites.retain(|suite| {
            !requires_tls13 && (listed.is_empty() || listed.iter().any(|name| name == suite))
        });
        if policy.tls12_suites.is_empty() && !allows_tls13 {
            let message = "--tls-min-version or --cipher-suites leaves no supported cipher suite of TLS 1.2";
            return Err(layers.invalid("tls-max-version", message));
        }
        Ok(policy)
    }
}

/// Rejects the settings `checks` if neither `ca` nor `cert_auth` makes callers present a certificate.
pub(super) fn require_certificates(
    layers: &Layers,
    checks: &[&'static str],
    ca: &str,
    cert_auth: &'static str,
) -> Result<(), ConfigError> {
    if layers.given(ca).is_some() || layers.is_on(cert_auth)? {
        return Ok(());
    }
    match checks.iter().copied().find(|name| !layers.list(name).is_empty()) {
        Some(name) => {
            Err(layers.invalid(name, format!("certificates are checked only with https:// and --{ca}")))
        }
        None => Ok(()),
    }
}
