//! What a certificate says about its owner.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lograft_types::ClusterId;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{ASN1Time, FromDer, SubjectPublicKeyInfo, X509Certificate};

use lograft_actor::sanitize::sanitize;

/// How much of a certificate's names is shown in messages.
const MAX_SHOWN_BYTES: usize = 256;

/// The scheme of a URI that names a member of one cluster: `lograft://CLUSTER/NAME`, with the cluster's id.
const MEMBER_SCHEME: &str = "lograft://";

/// A certificate whose signatures were checked elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Certificate {
    common_name: Option<String>,
    /// Its distinguished name.
    pub(super) subject: String,
    /// Its SubjectPublicKeyInfo, in DER.
    pub(super) public_key: Vec<u8>,
    /// The name of its authority.
    pub(super) issuer: String,
    /// The number that its authority has given it, in hexadecimal.
    serial: String,
    /// Its DNS names and its URIs.
    names: Vec<String>,
    /// It may be used by a server, as a node's must.
    pub(super) has_server_auth: bool,
    /// It may be used by a client, as a peer's must.
    pub(super) has_client_auth: bool,
    pub(super) is_ca: bool,
    pub(super) not_before: SystemTime,
    expires: SystemTime,
}

impl Certificate {
    /// Reads it from its binary form.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub(crate) fn read(der: &[u8]) -> Result<Self, String> {
        let unreadable = |error: &dyn fmt::Display| format!("a certificate cannot be read: {error}");
        let (_, read) = X509Certificate::from_der(der).map_err(|error| unreadable(&error))?;
        let common_name = read.subject().iter_common_name().find_map(|name| name.as_str().ok());
        let alternatives = read.subject_alternative_name().map_err(|error| unreadable(&error))?;
        let alternatives = alternatives.iter().flat_map(|extension| &extension.value.general_names);
        let names = alternatives.filter_map(|name| match name {
            GeneralName::DNSName(name) | GeneralName::URI(name) => Some((*name).to_owned()),
            _ => None,
        });
        let usage = read.extended_key_usage().map_err(|error| unreadable(&error))?;
        let time =
            |time: ASN1Time| UNIX_EPOCH + Duration::from_secs(time.timestamp().try_into().unwrap_or(0));
        Ok(Self {
            common_name: common_name.map(str::to_owned),
            subject: read.subject().to_string(),
            public_key: read.public_key().raw.to_vec(),
            issuer: read.issuer().to_string(),
            serial: read.raw_serial_as_string(),
            names: names.collect(),
            has_server_auth: usage.as_ref().is_none_or(|usage| usage.value.server_auth || usage.value.any),
            has_client_auth: usage.is_none_or(|usage| usage.value.client_auth),
            is_ca: read.is_ca(),
            not_before: time(read.validity().not_before),
            expires: time(read.validity().not_after),
        })
    }

    /// Whether this CA has signed the certificate `der`. Names do not tell: a CA may keep its name when it gets a new key.
    pub(super) fn has_issued(&self, der: &[u8]) -> bool {
        let Ok((_, key)) = SubjectPublicKeyInfo::from_der(&self.public_key) else { return false };
        X509Certificate::from_der(der).is_ok_and(|(_, issued)| {
            issued.issuer().to_string() == self.subject && issued.verify_signature(Some(&key)).is_ok()
        })
    }

    /// Its common name.
    pub(crate) fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }

    /// What tells it from all others: its number, and the authority that has given it.
    pub(crate) fn id(&self) -> String {
        format!("{} of {}", self.serial, self.issuer)
    }

    /// Whether it is of this member: one of its URIs is `lograft://CLUSTER/NAME`, or, if it has no such URI, one of its DNS
    /// names is the member's name. `cluster`: `None` while the cluster is not known.
    pub(crate) fn identifies(&self, member: &str, cluster: Option<ClusterId>) -> bool {
        self.has_server_auth && self.names(member, cluster)
    }

    /// Whether it has the name that [`Self::identifies`] asks for, whatever it may be used for.
    pub(super) fn names(&self, member: &str, cluster: Option<ClusterId>) -> bool {
        if self.bound_to().next().is_some() {
            let is_here =
                |bound_cluster: &str| cluster.is_none_or(|cluster| bound_cluster == cluster.to_string());
            self.bound_to().any(|(bound_cluster, name)| name == member && is_here(bound_cluster))
        } else {
            self.names.iter().any(|name| name == member)
        }
    }

    /// What to do if it is of this member of another cluster, as after a restore; empty if it is not.
    pub(crate) fn advice(&self, member: &str, cluster: Option<ClusterId>) -> String {
        match cluster {
            Some(cluster) if self.bound_to().any(|(_, name)| name == member) => format!(
                " (a restored cluster has a new id: make a certificate with the URI {MEMBER_SCHEME}{cluster}/{member})"
            ),
            Some(_) | None => String::new(),
        }
    }

    /// Whether its authority has made it for a member of this cluster, whichever.
    pub(crate) fn is_bound_to(&self, cluster: ClusterId) -> bool {
        self.has_server_auth && self.bound_to().any(|(bound_cluster, _)| bound_cluster == cluster.to_string())
    }

    /// The clusters and names in its URIs.
    fn bound_to(&self) -> impl Iterator<Item = (&str, &str)> {
        let uris = self.names.iter().filter_map(|name| name.strip_prefix(MEMBER_SCHEME));
        uris.map(|uri| uri.split_once('/').unwrap_or((uri, "")))
    }

    /// Whether it can be of a node at all: a client's certificate is not good for servers.
    pub(crate) fn is_node_certificate(&self) -> bool {
        self.has_server_auth && !self.names.is_empty()
    }

    /// The last moment at which it is valid.
    pub(crate) fn expires(&self) -> SystemTime {
        self.expires
    }
}

/// Whose it is, for people.
impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = match (self.names.as_slice(), &self.common_name) {
            ([], Some(name)) => format!("{name:?}"),
            ([], None) => "nobody".to_owned(),
            (names, _) => names.join(", "),
        };
        f.write_str(&sanitize(&owner, MAX_SHOWN_BYTES))
    }
}

/// Formats a time of a certificate as in RFC 3339.
pub(super) fn date(time: SystemTime) -> String {
    lograft_os::clock::date(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}
