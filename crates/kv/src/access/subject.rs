//! The caller whose permissions are checked.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// One of [`Access::users`](super::Access::users), who has the roles that are stored there.
    Local(Cow<'a, str>),
    /// A caller whom an [issuer](super::federation::Issuer) has authenticated.
    External(Arc<ExternalUser>),
}

/// The name and the roles that one credential of an issuer yields. The state has no record of such a user, and another
/// credential with the same name may have other roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExternalUser {
    /// `ISSUER:IDENTITY`. No local user has such a name while the issuer exists.
    pub name: String,
    /// The roles of all bindings that the credential matches.
    pub roles: BTreeSet<String>,
}

impl Subject<'_> {
    /// The name that owns leases and request ids, and that the history records. It implies no permission.
    pub fn name(&self) -> &str {
        match self {
            Self::Local(name) => name,
            Self::External(user) => &user.name,
        }
    }

    /// The name, if this is a local user.
    pub fn local(&self) -> Option<&str> {
        match self {
            Self::Local(name) => Some(name),
            Self::External(_) => None,
        }
    }

    /// The user, if an issuer has authenticated them.
    pub const fn external(&self) -> Option<&Arc<ExternalUser>> {
        match self {
            Self::Local(_) => None,
            Self::External(user) => Some(user),
        }
    }

    /// Copies a borrowed name.
    pub fn into_owned(self) -> Subject<'static> {
        match self {
            Self::Local(name) => Subject::Local(name.into_owned().into()),
            Self::External(user) => Subject::External(user),
        }
    }
}

impl<'a> From<&'a str> for Subject<'a> {
    fn from(local: &'a str) -> Self {
        Self::Local(local.into())
    }
}
