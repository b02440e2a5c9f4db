//! Authentication by external identity providers. The state that it follows is [`lograft_kv::Federation`].
//!
//! | Module | Job |
//! |---|---|
//! | [`jwt`] | parses tokens and keys, and checks signatures |
//! | [`claims`] | decides by a token's claims whether it is accepted, under which name and with which roles |
//! | [`bearer`] | authenticates the requests that carry a JWT, and remembers the tokens that were verified |
//! | [`keys`] | fetches the keys of issuers, and keeps those in the state current |
//! | [`sign_in`] | exchanges the code of an OpenID Connect provider for a login |
//! | [`changes`] | validates what an operator sets |
//! | [`watchers`] | counts the watches of external users towards quotas |

pub(crate) mod bearer;
pub(crate) mod changes;
mod claims;
mod jwt;
pub(crate) mod keys;
pub(crate) mod sign_in;
pub(crate) mod watchers;

use lograft_os::clock::date;
use lograft_types::{Reason, quote};

use crate::Error;

/// Why a JWT or a sign-in is refused. No variant reveals a binding, or anything else that the caller has not sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The token has this defect.
    Malformed(&'static str),
    /// It expired at this time, in Unix seconds.
    Expired(u64),
    /// It is valid only from this time on, in Unix seconds.
    Early(u64),
    /// No issuer has this URL.
    Issuer(String),
    /// None of the audiences in this text is accepted.
    Audience(String),
    UnknownKey,
    Signature,
    /// The token of this user lacks a claim that its issuer requires.
    RequiredClaims(String),
    NoBinding(String),
    Blocked(String),
    /// A sign-in ended at this time, in Unix seconds.
    SignInExpired(u64),
    /// Auth was enabled after the request had arrived.
    Unverified,
}

impl Rejection {
    /// The user, if the token is known to be theirs.
    pub(crate) fn user(&self) -> Option<&str> {
        match self {
            Self::RequiredClaims(user) | Self::NoBinding(user) | Self::Blocked(user) => Some(user),
            Self::Malformed(_)
            | Self::Expired(_)
            | Self::Early(_)
            | Self::Issuer(_)
            | Self::Audience(_)
            | Self::UnknownKey
            | Self::Signature
            | Self::SignInExpired(_)
            | Self::Unverified => None,
        }
    }

    /// Whether no change of the auth state can lift it.
    pub(crate) const fn is_expiry(&self) -> bool {
        matches!(self, Self::Expired(_) | Self::SignInExpired(_))
    }
}

impl From<&Rejection> for Error {
    fn from(rejection: &Rejection) -> Self {
        let message = match rejection {
            Rejection::Malformed(defect) => format!("invalid JWT: {defect}"),
            Rejection::Expired(at_s) => {
                format!("the token expired at {}: get a new one from its issuer", date(*at_s))
            }
            Rejection::Early(from_s) => format!(
                "the token is not valid before {}: check the clocks of the node and of the issuer",
                date(*from_s)
            ),
            Rejection::Issuer(url) => format!(
                "the token's issuer {} is not trusted: an operator adds it with `lograft issuer set`",
                quote(url)
            ),
            Rejection::Audience(audiences) => format!(
                "the token's audience {} is not accepted: request one that `lograft issuer list` shows",
                quote(audiences)
            ),
            Rejection::UnknownKey => {
                "the token is not signed with a key of its issuer: the key was withdrawn, belongs to another \
                 issuer with the same URL, or is newer than the keys of --jwks-file"
                    .to_owned()
            }
            Rejection::Signature => {
                "the token's signature is invalid: it may be truncated, or not use its key's algorithm"
                    .to_owned()
            }
            Rejection::RequiredClaims(user) => {
                format!(
                    "the token of {} lacks a claim that this cluster requires: see `lograft issuer list`",
                    quote(user)
                )
            }
            Rejection::NoBinding(user) => format!(
                "the token of {} is valid, but matches no binding: an operator adds one with `lograft binding set`",
                quote(user)
            ),
            Rejection::Blocked(user) => format!("an operator has blocked the user {}", quote(user)),
            Rejection::SignInExpired(at_s) => {
                format!("the login expired at {}: sign in again, or run `lograft login`", date(*at_s))
            }
            Rejection::Unverified => "auth was enabled after the request began: retry".to_owned(),
        };
        let reason = match rejection {
            _ if rejection.is_expiry() => Reason::TokenExpired,
            // Another node's clock may be right, and this one's gets there.
            Rejection::Early(_) | Rejection::Unverified => Reason::IssuerUnavailable,
            _ => Reason::Unauthenticated,
        };
        Self::new(reason, message)
    }
}
