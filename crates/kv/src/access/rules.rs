//! The two sets of rules by which a cluster can interpret permissions.

use serde::{Deserialize, Serialize};

/// What the permissions of a role allow. Stored as a boolean, which is true for etcd's rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "bool", into = "bool")]
pub enum PermissionRules {
    /// A lease serves its owner and operators, and write permission allows reading metadata.
    #[default]
    Lograft,
    /// Any user may grant leases, the permissions on a lease's keys decide who may use it, write permission does not
    /// allow reading metadata, and [`MAX_ACCESS_BYTES`](crate::MAX_ACCESS_BYTES) is no limit.
    Etcd,
}

impl PermissionRules {
    /// The name in the API and in the audit log.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lograft => "lograft",
            Self::Etcd => "etcd",
        }
    }

    /// Returns the rules that have this [name](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Lograft, Self::Etcd].into_iter().find(|rules| rules.name() == name)
    }
}

impl From<bool> for PermissionRules {
    fn from(stored: bool) -> Self {
        if stored { Self::Etcd } else { Self::Lograft }
    }
}

impl From<PermissionRules> for bool {
    fn from(rules: PermissionRules) -> Self {
        rules == PermissionRules::Etcd
    }
}
