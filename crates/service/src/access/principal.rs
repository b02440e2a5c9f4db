//! The principal of a request: the identity that the caller claims.
//!
//! A request carries a credential: a bearer token, or the client certificate of its connection. Which user the
//! credential authenticates depends on the auth state, which can change. So the user is resolved again at every
//! permission check.

use std::sync::Arc;

use lograft_admission::reservations::Remote;
use lograft_admission::tenants::Tenant;
use lograft_kv::{Access, KeyRange, Privilege, Subject, Token, User, UserRef};
use lograft_os::clock::{date, now_s};
use lograft_types::{Reason, quote, quote_half, token};

use crate::access::federation::Rejection;
use crate::access::federation::bearer::{UnverifiedJwt, VerifiedJwt};
use crate::access::session::Session;
use crate::{Detail, Error};

/// The identity that a request claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Principal {
    Anonymous,
    /// A certificate's common name.
    Certificate(Arc<str>),
    /// A token's SHA-256.
    Token(Arc<str>),
    /// A user who has logged in. The login is in use for as long as a request holds this.
    Session(Arc<Session>),
    /// A JWT that has yet to be verified. While auth is disabled, none is.
    UnverifiedJwt(UnverifiedJwt),
    /// A JWT with a valid signature.
    Jwt(Arc<VerifiedJwt>),
    /// A JWT that has failed its verification.
    Rejected(Arc<Rejection>),
    /// A token that was sent over an insecure connection.
    Insecure,
    /// The credential is unusable, for this reason.
    Invalid(&'static str),
}

/// The reason why authentication or authorization failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    NoCredentials,
    /// The token belongs to no known user.
    Unknown(&'static str),
    UnknownCertificate,
    /// A token was sent over an insecure connection.
    Insecure,
    /// The credential is malformed.
    Invalid(&'static str),
    /// This user's token has expired.
    Expired(String, Token),
    /// A JWT or a sign-in is refused.
    External(Rejection),
    /// This user lacks a privilege.
    Forbidden(String, Privilege),
    /// The user lacks a permission for a key attached to a lease. The error must not reveal which key.
    LeaseKeys(Option<Arc<str>>),
}

const UNKNOWN_TOKEN: Denial = Denial::Unknown(
    "unknown token: it was revoked or has expired, its login has ended, or it belongs to another cluster",
);

impl Principal {
    /// A token in the `authorization` header takes precedence over the connection's certificate.
    pub(crate) fn new(authorization: Option<&[u8]>, remote: &Remote) -> Self {
        let Some(authorization) = authorization else {
            return remote.certificate_name.clone().map_or(Self::Anonymous, Self::Certificate);
        };
        if !remote.is_private {
            return Self::Insecure;
        }
        let parts = str::from_utf8(authorization).ok().and_then(|text| text.split_once(' '));
        let Some((_, secret)) = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
            return Self::Invalid("malformed authorization header: expected `Bearer TOKEN`");
        };
        Self::from_token(secret, remote)
    }

    pub(crate) fn from_token(secret: &str, remote: &Remote) -> Self {
        if !remote.is_private {
            return Self::Insecure;
        }
        if let Some(jwt) = UnverifiedJwt::new(secret.trim()) {
            return Self::UnverifiedJwt(jwt);
        }
        token::digest(secret.trim()).map_or_else(Self::Invalid, |digest| Self::Token(digest.into()))
    }

    /// The user that this principal authenticates as.
    pub(crate) fn user<'a>(&'a self, access: &'a Access) -> Result<Subject<'a>, Denial> {
        match self {
            Self::Anonymous => Err(Denial::NoCredentials),
            Self::Certificate(name) if access.users.contains_key(&**name) => Ok((&**name).into()),
            Self::Certificate(_) => Err(Denial::UnknownCertificate),
            Self::Token(digest) => match access.token(digest) {
                // The state machine has no clock, so expiry is enforced here.
                Some((user, token)) if token.end_s() <= now_s() => {
                    Err(Denial::Expired(user.to_owned(), token))
                }
                Some((user, _)) => Ok(user.into()),
                None => logged_in_user(access, digest),
            },
            Self::Session(session) if session.is_valid(access) => Ok(session.user.as_str().into()),
            Self::Session(_) => Err(UNKNOWN_TOKEN),
            Self::UnverifiedJwt(_) => Err(Denial::External(Rejection::Unverified)),
            Self::Jwt(jwt) => jwt.user(&access.federation).map(Subject::External).map_err(Denial::External),
            Self::Rejected(rejection) => Err(Denial::External(Rejection::clone(rejection))),
            Self::Insecure => Err(Denial::Insecure),
            Self::Invalid(why) => Err(Denial::Invalid(why)),
        }
    }

    /// When the credential expires, in Unix seconds; `None` if that does not end a stream.
    pub(crate) fn end_s(&self, access: &Access) -> Option<u64> {
        match self {
            Self::Token(digest) => match access.token(digest) {
                Some((_, token)) => Some(token.end_s()),
                None => access.sign_ins.get(&**digest).map(|sign_in| sign_in.expires_s),
            },
            Self::Jwt(jwt) => Some(jwt.end_s()),
            Self::Anonymous
            | Self::Certificate(_)
            | Self::Session(_)
            | Self::UnverifiedJwt(_)
            | Self::Rejected(_)
            | Self::Insecure
            | Self::Invalid(_) => None,
        }
    }

    /// The principal for a new request on an open stream. As in etcd, the stream outlasts a login's fixed lifetime, but
    /// its new requests are denied.
    pub(crate) fn for_new_request(&self) -> Self {
        if let Self::Session(session) = self
            && session.is_past_fixed_end()
        {
            return Self::Invalid("the login has expired: log in again");
        }
        self.clone()
    }

    /// The user, if auth is enabled and the principal authenticates.
    pub(crate) fn known_user<'a>(&'a self, auth: Option<&'a Arc<Access>>) -> Option<Subject<'a>> {
        self.user(auth?).ok()
    }

    /// Returns the owner of the quotas that a request counts against: the authenticated user, or else the client's
    /// address.
    pub(crate) fn tenant(&self, auth: Option<&Arc<Access>>, remote: &Remote) -> Tenant {
        self.known_user(auth)
            .map(|user| Tenant::user(user.name()))
            .or_else(|| remote.address.map(Tenant::from_address))
            .unwrap_or_default()
    }

    /// Returns the user reference to store in a command, so that the state machine can check the credential again when
    /// it applies the command.
    pub(crate) fn user_ref(&self, access: &Access, user: Subject<'_>) -> UserRef {
        let user = match user {
            Subject::Local(name) => name.into_owned(),
            Subject::External(external) => {
                return UserRef::External { external, version: access.federation.version };
            }
        };
        match self {
            Self::Session(session) => UserRef::Password { user, password_id: session.password_id },
            Self::Token(digest) if access.logins.contains_key(&**digest) => {
                let password_id = access.users.get(&user).and_then(User::password_id).unwrap_or_default();
                UserRef::Password { user, password_id }
            }
            Self::Token(digest) => UserRef::Token { user, token: digest[..token::ID_CHARS].to_owned() },
            Self::Anonymous
            | Self::Certificate(_)
            | Self::UnverifiedJwt(_)
            | Self::Jwt(_)
            | Self::Rejected(_)
            | Self::Insecure
            | Self::Invalid(_) => UserRef::User(user),
        }
    }
}

/// Returns the user of the login or the sign-in whose token has this SHA-256.
fn logged_in_user<'a>(access: &'a Access, digest: &str) -> Result<Subject<'a>, Denial> {
    match (access.logins.get(digest), access.sign_ins.get(digest)) {
        (Some(login), _) if now_s() < login.expires_s => Ok(login.user.as_str().into()),
        (_, Some(sign_in)) if now_s() < sign_in.expires_s => {
            Ok(Subject::External(Arc::new(access.federation.user(sign_in.user.clone(), &sign_in.bindings))))
        }
        (_, Some(sign_in)) => Err(Denial::External(Rejection::SignInExpired(sign_in.expires_s))),
        (_, None) => Err(UNKNOWN_TOKEN),
    }
}

impl From<Denial> for Error {
    /// The error names only keys that were in the request, and never reveals whether they exist.
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::NoCredentials => Self::new(
                Reason::Unauthenticated,
                "authentication required: send a bearer token or a client certificate, or log in (--username or `lograft login`)",
            )
            .with_detail(Detail::NoCredentials),
            Denial::UnknownCertificate => Self::new(
                Reason::Unauthenticated,
                "the certificate's common name matches no user: add one with `lograft user set NAME ROLE`",
            )
            .with_detail(Detail::UnknownCertificate),
            Denial::Insecure => Self::new(
                Reason::Unauthenticated,
                "passwords and tokens are accepted only over TLS or loopback: use https://, or start the \
                 node with --allow-plaintext-auth",
            )
            .with_detail(Detail::InsecureToken),
            Denial::Unknown(why) | Denial::Invalid(why) => Self::new(Reason::Unauthenticated, why),
            Denial::Expired(_, token) => Self::new(
                Reason::TokenExpired,
                format!("the token expired at {}: ask an operator for a new one", date(token.expires_s)),
            ),
            Denial::External(rejection) => Self::from(&rejection),
            Denial::Forbidden(user, privilege) => {
                let action = match privilege {
                    Privilege::Read(range) => format!("read {}", describe(&range)),
                    Privilege::Write(range) => format!("write {}", describe(&range)),
                    Privilege::Lease => "grant leases".to_owned(),
                    Privilege::Backup => "take backups".to_owned(),
                    Privilege::Observe => "view the cluster's status".to_owned(),
                    Privilege::Operate => "administer the cluster, its users and its roles".to_owned(),
                };
                Self::new(Reason::PermissionDenied, format!("the user {} lacks permission to {action}", quote_half(user.as_bytes())))
            }
            Denial::LeaseKeys(user) => Self::new(
                Reason::PermissionDenied,
                format!("the user {} lacks permission for a key that is attached to the lease", quote_half(user.unwrap_or_default().as_bytes())),
            ),
        }
    }
}

/// Describes a key range for an error message: as a key, a prefix, or a pair of bounds.
fn describe(range: &KeyRange) -> String {
    match (range.key(), &range.end) {
        (Some(key), _) => format!("the key {}", quote(key)),
        (None, None) if range.start.is_empty() => "all keys".to_owned(),
        _ if range.is_prefix() => {
            format!("all keys that begin with {}", quote(&range.start))
        }
        (None, None) => format!("all keys from {} on", quote(&range.start)),
        (None, Some(end)) => format!("all keys from {} to {}", quote_half(&range.start), quote_half(end)),
    }
}
