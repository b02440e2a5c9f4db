//! Trust in external identity providers: issuers of JWTs, and the bindings that give roles to their tokens.
//!
//! The state machine only stores these. The member that receives a token verifies it, and puts the resulting
//! [`ExternalUser`] into the command, with the [`Federation::version`] by which it has judged. A command of an older
//! version is refused, and that member judges again. So a removal takes effect at one entry on every node, and a replay
//! needs neither a clock nor a signature check.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::{Access, ExternalUser, LimitedClient};
use crate::command::effect::Refusal;

/// The maximum number of issuers. Must never change: nodes would diverge.
pub const MAX_ISSUERS: usize = 64;

/// A sign-in beyond these limits replaces the one that expires first. They must never change: nodes would diverge.
const MAX_SIGN_INS: usize = 4096;
const MAX_SIGN_INS_PER_USER: usize = 32;

/// All that decides whether a JWT is accepted, and which roles it has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Federation {
    /// Grows with each change of the other fields, and whenever a sign-in is ended early.
    pub version: u64,
    /// The issuers by name. A name has no colon.
    pub issuers: BTreeMap<String, Issuer>,
    /// The bindings by name.
    pub bindings: BTreeMap<String, Binding>,
    /// The names of the external users who are refused whatever they match. The case of ASCII letters is ignored.
    pub blocked: BTreeSet<String>,
}

/// An identity provider whose tokens are trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issuer {
    /// The `iss` of its tokens. Several issuers may have the same.
    pub url: String,
    /// A bearer token's `aud` must have one of these.
    pub audiences: Vec<String>,
    /// What each of its tokens must have.
    pub required_claims: Vec<ClaimRule>,
    /// The CAs of its server; empty for those of the system.
    pub ca_pem: String,
    /// Where its keys come from.
    pub key_source: KeySource,
    /// The registration with which people sign in, if there is one.
    pub client: Option<OidcClient>,
    /// What was last fetched from it, or given.
    pub metadata: IssuerMetadata,
}

/// Where the keys of an issuer come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeySource {
    /// Members fetch them through the issuer's discovery document.
    #[default]
    Discovery,
    /// An operator has given them.
    Given,
    /// Members fetch them from the API server of their own Kubernetes. The audience is a setting of each member.
    Kubernetes,
}

/// What an issuer publishes. It is replicated, so that it outlasts both an outage of the issuer and a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerMetadata {
    /// The keys with which it signs, in ascending order.
    pub keys: Vec<Arc<PublicKey>>,
    /// Where a browser begins a sign-in; empty without an [`Issuer::client`].
    pub authorization_endpoint: String,
    /// Where a member exchanges the code of a sign-in; empty without an [`Issuer::client`].
    pub token_endpoint: String,
    /// Where a member asks for further claims of a person; empty if the issuer or the cluster has no use for it.
    pub userinfo_endpoint: String,
}

/// A key with which an issuer signs tokens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublicKey {
    /// Its `kid`; empty if it has none.
    pub id: String,
    /// The only `alg` for which it is valid, such as `RS256`.
    pub algorithm: String,
    /// In base64url: `n` and `e` for RSA, `x` and `y` for ECDSA, and `x` for EdDSA.
    pub components: Vec<String>,
}

/// The cluster's registration with an OpenID Connect provider.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcClient {
    /// The client id, which is the audience of ID tokens.
    pub id: String,
    /// The client secret; empty for a public client.
    pub secret: String,
    /// The scopes to request.
    pub scopes: Vec<String>,
}

impl fmt::Debug for OidcClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("OidcClient").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A condition on one claim of a token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimRule {
    /// The claim's name, with dots between the levels of a nested one.
    pub name: String,
    /// The value, or a pattern.
    pub value: String,
}

/// Gives roles to the tokens of an issuer that have certain claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Binding {
    /// The issuer's name.
    pub issuer: String,
    /// All of these must match.
    pub claims: Vec<ClaimRule>,
    /// The names of the roles.
    pub roles: BTreeSet<String>,
}

/// The login of a person who has signed in through an issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignIn {
    /// The [`ExternalUser::name`].
    pub user: String,
    /// The person's other names, by which a block ends the sign-in too.
    pub aliases: BTreeSet<String>,
    /// The bindings that the person has matched, and whose conditions have not changed since. Never empty.
    pub bindings: BTreeSet<String>,
    /// The time of the sign-in, in Unix seconds.
    pub created_s: u64,
    /// The expiry time in Unix seconds.
    pub expires_s: u64,
}

/// A change of the [`Federation`] or of the sign-ins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum FederationChange {
    /// Adds an issuer, or replaces it.
    SetIssuer {
        /// The issuer's name.
        name: String,
        /// The issuer.
        issuer: Box<Issuer>,
    },
    /// Removes an issuer, with its bindings, its sign-ins and the rate limits of its users.
    RemoveIssuer {
        /// The issuer's name.
        name: String,
    },
    /// Stores what a member has fetched from an issuer.
    SetMetadata {
        /// The issuer's name.
        name: String,
        /// The [`Issuer::digest`] from before the fetch. A slow member must not bring back a withdrawn key.
        replaces: u64,
        /// The result of the fetch.
        metadata: IssuerMetadata,
    },
    /// Adds a binding, or replaces it. Its issuer and its roles must exist.
    SetBinding {
        /// The binding's name.
        name: String,
        /// The binding.
        binding: Binding,
    },
    /// Removes a binding.
    RemoveBinding {
        /// The binding's name.
        name: String,
    },
    /// Refuses an external user from now on, and ends their sign-ins.
    Block {
        /// The user's name.
        user: String,
    },
    /// Lifts a block.
    Unblock {
        /// The user's name.
        user: String,
    },
    /// Adds a sign-in, and removes those that had expired by its time. Its user may propose this.
    SignIn {
        /// The SHA-256 of its token, in hexadecimal.
        sha256: String,
        /// The sign-in.
        sign_in: SignIn,
    },
    /// Ends a sign-in. Its user may propose this.
    SignOut {
        /// The user's name.
        user: String,
        /// The SHA-256 of its token, in hexadecimal.
        sha256: String,
    },
}

impl FederationChange {
    /// Whether the change adds at most a bounded number of bytes, and must therefore work in a full auth state.
    pub(crate) const fn is_bounded(&self) -> bool {
        matches!(self, Self::SetMetadata { .. } | Self::SignIn { .. } | Self::SignOut { .. })
    }
}

impl Issuer {
    /// Identifies all that is stored about the issuer. Must never change between versions.
    pub fn digest(&self) -> u64 {
        XxHash3_64::oneshot(&serde_json::to_vec(self).expect("an issuer should serialize to JSON"))
    }

    /// Whether a person who was accepted by one of the two would be accepted by the other too.
    fn accepts_same_people(&self, other: &Self) -> bool {
        let client_id = |issuer: &Self| issuer.client.as_ref().map(|client| client.id.clone());
        (&self.url, &self.required_claims, client_id(self))
            == (&other.url, &other.required_claims, client_id(other))
    }
}

/// Returns the name of the issuer that an [`ExternalUser::name`] begins with.
pub(crate) fn issuer_name(user: &str) -> Option<&str> {
    user.split_once(':').map(|(issuer, _)| issuer)
}

impl Federation {
    /// Whether a name is reserved for the users of an issuer.
    pub fn has_name(&self, user: &str) -> bool {
        issuer_name(user).is_some_and(|issuer| self.issuers.contains_key(issuer))
    }

    /// Returns the user who has this name and the roles of these bindings.
    pub fn user(&self, name: String, bindings: &BTreeSet<String>) -> ExternalUser {
        let bindings = bindings.iter().filter_map(|binding| self.bindings.get(binding));
        ExternalUser { name, roles: bindings.flat_map(|binding| binding.roles.clone()).collect() }
    }
}

impl Access {
    pub(super) fn change_federation(&mut self, change: &FederationChange) -> Result<(), Refusal> {
        let mut federation = Federation::clone(&self.federation);
        match change {
            FederationChange::SetIssuer { name, issuer } => self.set_issuer(&mut federation, name, issuer)?,
            FederationChange::RemoveIssuer { name } => {
                federation.issuers.remove(name).ok_or_else(|| Refusal::NoIssuer(name.clone()))?;
                federation.bindings.retain(|_, binding| binding.issuer != *name);
                self.end_sign_ins_of_issuer(name);
                self.rate_limits.retain(|limit| match &limit.client {
                    LimitedClient::User(user) => issuer_name(user) != Some(name),
                    LimitedClient::Address(_) => true,
                });
            }
            FederationChange::SetMetadata { name, replaces, metadata } => {
                let issuer = federation.issuers.get_mut(name).filter(|issuer| issuer.digest() == *replaces);
                issuer.ok_or_else(|| Refusal::NoIssuer(name.clone()))?.metadata = metadata.clone();
            }
            FederationChange::SetBinding { name, binding } => {
                self.set_binding(&mut federation, name, binding)?
            }
            FederationChange::RemoveBinding { name } => {
                federation.bindings.remove(name).ok_or_else(|| Refusal::NoBinding(name.clone()))?;
                self.unbind_sign_ins(name);
            }
            FederationChange::Block { user } => {
                if !federation.has_name(user) {
                    return Err(Refusal::NotExternal(user.clone()));
                }
                federation.blocked.insert(user.clone());
                self.sign_ins.retain(|_, sign_in| {
                    !sign_in.aliases.iter().chain([&sign_in.user]).any(|name| name.eq_ignore_ascii_case(user))
                });
            }
            FederationChange::Unblock { user } => {
                federation.blocked.take(user).ok_or_else(|| Refusal::NotBlocked(user.clone()))?;
            }
            FederationChange::SignIn { sha256, sign_in } => self.sign_in(sha256, sign_in)?,
            FederationChange::SignOut { user, sha256 } => {
                self.sign_ins.remove(sha256).filter(|ended| ended.user == *user).ok_or(Refusal::NoToken)?;
                // Its writes may be in flight.
                federation.version += 1;
            }
        }
        self.replace_federation(federation);
        Ok(())
    }

    /// Takes a role from all bindings, so that a later role of that name is not granted by accident.
    pub(super) fn unbind_role(&mut self, role: &str) {
        let mut federation = Federation::clone(&self.federation);
        for binding in federation.bindings.values_mut() {
            binding.roles.remove(role);
        }
        self.replace_federation(federation);
    }

    /// Checks that a local user may have this name.
    pub(super) fn check_local_name(&self, user: &str) -> Result<(), Refusal> {
        if self.federation.has_name(user) { Err(Refusal::NameCollision(user.to_owned())) } else { Ok(()) }
    }

    fn replace_federation(&mut self, changed: Federation) {
        if changed != *self.federation {
            self.federation = Arc::new(Federation { version: self.federation.version + 1, ..changed });
        }
    }

    fn set_issuer(
        &mut self,
        federation: &mut Federation,
        name: &str,
        issuer: &Issuer,
    ) -> Result<(), Refusal> {
        if let Some(user) = self.users.keys().find(|user| issuer_name(user) == Some(name)) {
            return Err(Refusal::NameCollision(user.clone()));
        }

        let replaced = federation.issuers.insert(name.to_owned(), issuer.clone());
        if federation.issuers.len() > MAX_ISSUERS {
            return Err(Refusal::IssuersFull);
        }
        if replaced.is_some_and(|replaced| !replaced.accepts_same_people(issuer)) {
            self.end_sign_ins_of_issuer(name);
        }
        Ok(())
    }

    fn set_binding(
        &mut self,
        federation: &mut Federation,
        name: &str,
        binding: &Binding,
    ) -> Result<(), Refusal> {
        if !federation.issuers.contains_key(&binding.issuer) {
            return Err(Refusal::NoIssuer(binding.issuer.clone()));
        }
        if let Some(missing) = binding.roles.iter().find(|role| self.role(role).is_none()) {
            return Err(Refusal::NoRole(missing.clone()));
        }

        let replaced = federation.bindings.insert(name.to_owned(), binding.clone());
        // A sign-in does not keep its claims, so it cannot be matched again.
        if replaced.is_some_and(|old| (&old.issuer, &old.claims) != (&binding.issuer, &binding.claims)) {
            self.unbind_sign_ins(name);
        }
        Ok(())
    }

    fn end_sign_ins_of_issuer(&mut self, issuer: &str) {
        self.sign_ins.retain(|_, sign_in| issuer_name(&sign_in.user) != Some(issuer));
    }

    fn unbind_sign_ins(&mut self, binding: &str) {
        self.sign_ins.retain(|_, sign_in| {
            sign_in.bindings.remove(binding);
            !sign_in.bindings.is_empty()
        });
    }

    fn sign_in(&mut self, sha256: &str, new: &SignIn) -> Result<(), Refusal> {
        // While auth is disabled, nothing has checked that the bindings are still the same.
        if !self.enabled {
            return Err(Refusal::Unauthenticated);
        }

        self.sign_ins.retain(|_, sign_in| sign_in.expires_s > new.created_s);
        for (max, user) in [(MAX_SIGN_INS_PER_USER, Some(&new.user)), (MAX_SIGN_INS, None)] {
            let counted =
                self.sign_ins.iter().filter(|(_, sign_in)| user.is_none_or(|user| sign_in.user == *user));
            if counted.clone().count() >= max
                && let Some((first, _)) = counted.min_by_key(|(_, sign_in)| sign_in.expires_s)
            {
                self.sign_ins.remove(&first.clone());
            }
        }
        self.sign_ins.insert(sha256.to_owned(), new.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
