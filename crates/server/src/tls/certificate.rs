//! Parses X.509 certificates, and checks which member they identify.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lograft_config::TlsPolicy;
use lograft_runtime::sanitize::sanitize;
use lograft_types::{ClusterId, HttpUrl};
use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::{ASN1Time, FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::AttributeTypeAndValue;

use super::ca::{LOOPBACK, NODE_PREFIX};

/// How much of a certificate's names is shown in messages.
const MAX_SHOWN_BYTES: usize = 256;

/// The scheme of a URI that names a member of one cluster: `lograft://CLUSTER/NAME`, with the cluster's id.
const MEMBER_SCHEME: &str = "lograft://";

/// The parsed fields of an X.509 certificate. Parsing does not verify its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Certificate {
    pub(super) common_name: Option<String>,
    /// The subject's distinguished name.
    pub(super) subject: String,
    /// The SubjectPublicKeyInfo, in DER.
    pub(super) public_key: Vec<u8>,
    /// The distinguished name of the issuing CA.
    pub(super) issuer: String,
    /// The serial number, in hexadecimal.
    serial: String,
    /// The DNS names and URIs among the subject alternative names.
    names: Vec<String>,
    /// The DNS names alone.
    pub(super) dns_names: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the extended key usage allows serverAuth, which a node's certificate needs.
    pub(super) has_server_auth: bool,
    /// Whether the extended key usage allows clientAuth, which a peer certificate needs.
    pub(super) has_client_auth: bool,
    pub(super) is_ca: bool,
    /// Whether the port that received it lets it stand for any member, unless it is bound to one. Peers that dial with
    /// separate client certificates need that, because those name no member.
    pub(super) is_for_any_member: bool,
    pub(super) not_before: SystemTime,
    expires: SystemTime,
}

impl Certificate {
    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    /// Fails with a message for the operator if the certificate is malformed.
    pub(crate) fn read(der: &[u8]) -> Result<Self, String> {
        let unreadable = |error: &dyn fmt::Display| format!("a certificate cannot be read: {error}");
        let (_, read) = X509Certificate::from_der(der).map_err(|error| unreadable(&error))?;
        // The last name is the most specific one, and the one that etcd takes.
        let common_name = read.subject().iter_common_name().last().and_then(decode);
        let alternatives = read.subject_alternative_name().map_err(|error| unreadable(&error))?;
        let alternatives = alternatives.iter().flat_map(|extension| &extension.value.general_names);
        let addresses = alternatives.clone().filter_map(|name| match *name {
            GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d])),
            GeneralName::IPAddress(bytes) => {
                Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical())
            }
            _ => None,
        });
        let dns_names = alternatives.clone().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        let names = alternatives.filter_map(|name| match name {
            GeneralName::DNSName(name) | GeneralName::URI(name) => Some((*name).to_owned()),
            _ => None,
        });
        let usage = read.extended_key_usage().map_err(|error| unreadable(&error))?;
        let time =
            |time: ASN1Time| UNIX_EPOCH + Duration::from_secs(time.timestamp().try_into().unwrap_or(0));
        Ok(Self {
            common_name: common_name.filter(|name| !name.is_empty()),
            subject: read.subject().to_string(),
            public_key: read.public_key().raw.to_vec(),
            issuer: read.issuer().to_string(),
            serial: read.raw_serial_as_string(),
            names: names.collect(),
            dns_names: dns_names.collect(),
            addresses: addresses.collect(),
            has_server_auth: usage.as_ref().is_none_or(|usage| usage.value.server_auth || usage.value.any),
            has_client_auth: usage.is_none_or(|usage| usage.value.client_auth || usage.value.any),
            is_ca: read.is_ca(),
            is_for_any_member: false,
            not_before: time(read.validity().not_before),
            expires: time(read.validity().not_after),
        })
    }

    /// Whether this CA issued the certificate `der`. Checks the signature too, because two CA keys may share a name.
    pub(super) fn has_issued(&self, der: &[u8]) -> bool {
        let Ok((_, key)) = SubjectPublicKeyInfo::from_der(&self.public_key) else { return false };
        X509Certificate::from_der(der).is_ok_and(|(_, issued)| {
            issued.issuer().to_string() == self.subject && issued.verify_signature(Some(&key)).is_ok()
        })
    }

    /// Whether the certificate names itself as its issuer.
    pub(super) fn is_self_issued(&self) -> bool {
        self.subject == self.issuer
    }

    /// Whether ring can verify signatures of this certificate's key.
    pub(super) fn has_supported_key(&self) -> bool {
        let Ok((_, key)) = SubjectPublicKeyInfo::from_der(&self.public_key) else { return false };
        match key.parsed() {
            // 2048 to 8192 bits, and a byte for the sign.
            Ok(PublicKey::RSA(rsa)) => (256..=1025).contains(&rsa.modulus.len()),
            Ok(PublicKey::EC(point)) => [256, 384].contains(&point.key_size()),
            _ => key.algorithm.algorithm == OID_SIG_ED25519,
        }
    }

    /// The subject's last common name.
    pub(crate) fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }

    /// A unique id for the certificate: its serial number and its issuer.
    pub(crate) fn id(&self) -> String {
        format!("{} of {}", self.serial, self.issuer)
    }

    /// Whether the certificate is valid for a host name or an IP address. A wildcard matches one label (RFC 9525,
    /// §6.3).
    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        if let Ok(address) = host.parse::<IpAddr>() {
            return self.addresses.contains(&address.to_canonical());
        }
        let host = host.trim_end_matches('.');
        self.names.iter().any(|name| match name.strip_prefix("*.").zip(host.split_once('.')) {
            Some((domain, (_, parent))) => domain.eq_ignore_ascii_case(parent),
            None => name.eq_ignore_ascii_case(host),
        })
    }

    /// Checks that the certificate has the names that `policy` requires.
    pub(super) fn check_allowed(&self, policy: &TlsPolicy) -> Result<(), String> {
        let TlsPolicy { allowed_common_names: names, allowed_hosts: hosts, .. } = policy;
        if !names.is_empty() && self.common_name.as_ref().is_none_or(|name| !names.contains(name)) {
            return Err(format!("the certificate of {self} has none of the allowed common names {names:?}"));
        }
        if !hosts.is_empty() && !hosts.iter().any(|host| self.is_valid_for(host)) {
            return Err(format!(
                "the certificate of {self} is valid for none of the allowed hosts {hosts:?}"
            ));
        }
        Ok(())
    }

    /// Whether the certificate identifies `member`: it allows serverAuth, and has the URI `lograft://CLUSTER/NAME` or,
    /// without such a URI, the member's name as a DNS name or the host of one of its `peer_urls`. `cluster` is `None`
    /// while the cluster id is unknown.
    pub(crate) fn identifies(&self, member: &str, peer_urls: &[String], cluster: Option<ClusterId>) -> bool {
        if self.is_for_any_member {
            return self.bound_to().next().is_none() || self.names(member, peer_urls, cluster);
        }
        self.has_server_auth && self.names(member, peer_urls, cluster)
    }

    /// Whether the certificate has the name that [`Self::identifies`] requires, regardless of its key usage.
    pub(super) fn names(&self, member: &str, peer_urls: &[String], cluster: Option<ClusterId>) -> bool {
        // The placeholder of a member that has not started yet is no name that a CA could vouch for.
        let has_name = !member.starts_with(lograft_types::UNNAMED_PREFIX);
        let is_named = |name: &str| name == member && has_name;
        if self.bound_to().next().is_some() {
            let is_here =
                |bound_cluster: &str| cluster.is_none_or(|cluster| bound_cluster == cluster.to_string());
            self.bound_to().any(|(bound_cluster, name)| is_named(name) && is_here(bound_cluster))
        } else {
            // `lograft cert` adds loopback to every node certificate, so that host does not tell whose it is.
            let ignores_loopback =
                has_name && self.common_name().is_some_and(|name| name.starts_with(NODE_PREFIX));
            let is_at = |host: &str| self.is_valid_for(host) && !(ignores_loopback && is_default_host(host));
            self.names.iter().any(|name| is_named(name))
                || peer_urls.iter().any(|url| HttpUrl::parse(url).is_ok_and(|url| is_at(&url.host())))
        }
    }

    /// Returns advice if the certificate names `member` in another cluster, as after a restore; otherwise `""`.
    pub(crate) fn advice(&self, member: &str, cluster: Option<ClusterId>) -> String {
        match cluster {
            Some(cluster) if self.bound_to().any(|(_, name)| name == member) => format!(
                " (a restored cluster has a new id: make a certificate with the URI {MEMBER_SCHEME}{cluster}/{member})"
            ),
            Some(_) | None => String::new(),
        }
    }

    /// Whether the certificate was issued for any member of this cluster.
    pub(crate) fn is_bound_to(&self, cluster: ClusterId) -> bool {
        self.has_server_auth && self.bound_to().any(|(bound_cluster, _)| bound_cluster == cluster.to_string())
    }

    /// The cluster ids and member names in the certificate's `lograft://` URIs.
    fn bound_to(&self) -> impl Iterator<Item = (&str, &str)> {
        let uris = self.names.iter().filter_map(|name| name.strip_prefix(MEMBER_SCHEME));
        uris.map(|uri| uri.split_once('/').unwrap_or((uri, "")))
    }

    /// Whether the certificate could belong to a node: it allows serverAuth and has an alternative name.
    pub(crate) fn is_node_certificate(&self) -> bool {
        let has_name = !self.names.is_empty() || !self.addresses.is_empty();
        self.is_for_any_member || (self.has_server_auth && has_name)
    }

    /// The last moment at which the certificate is valid (`notAfter`).
    pub(crate) fn expires(&self) -> SystemTime {
        self.expires
    }
}

/// Shows the certificate's alternative names, or else its common name, for messages.
impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = match (self.names.as_slice(), &self.common_name) {
            ([], _) if !self.addresses.is_empty() => format!("{:?}", self.addresses),
            ([], Some(name)) => format!("{name:?}"),
            ([], None) => "an unnamed subject".to_owned(),
            (names, _) => names.join(", "),
        };
        f.write_str(&sanitize(&owner, MAX_SHOWN_BYTES))
    }
}

/// Decodes a part of a distinguished name, in any of the string types that Go reads.
fn decode(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        Tag::BmpString => {
            let (pairs, []) = bytes.as_chunks::<2>() else { return None };
            let units: Vec<_> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16(units.strip_suffix(&[0_u16]).unwrap_or(&units)).ok()
        }
        Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

/// Whether `host` is one of [`LOOPBACK`], in any spelling.
fn is_default_host(host: &str) -> bool {
    let host = match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    };
    LOOPBACK.contains(&host.as_str())
}

/// Formats a certificate's validity timestamp in RFC 3339 format.
pub(super) fn date(time: SystemTime) -> String {
    lograft_os::clock::date(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}
