//! A JWT as the bearer token of a request.
//!
//! A node checks the signature of a token once, and remembers the result. Everything else is checked again whenever the
//! issuers or the bindings have changed, so a stream loses its access as a new request would.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use lograft_kv::{ExternalUser, Federation, Issuer, KeySource, PublicKey};
use lograft_os::clock::now_s;
use lograft_os::sync::lock;
use ring::digest::{SHA256, digest};

use super::Rejection;
use super::claims::{CLOCK_SKEW_S, Claims, Match, check_expiry};
use super::jwt::Jwt;
use super::keys::KUBERNETES;
use crate::access::principal::Principal;
use crate::offload::run_aside;
use crate::{Error, Reason, RequestContext, Service};

/// The memory of the tokens that a node remembers: about 8,000 of Kubernetes. Any other is verified again.
const MAX_REMEMBERED_BYTES: usize = 8 << 20;

/// The memory of a remembered token besides its claims.
const TOKEN_OVERHEAD_BYTES: usize = 512;

/// How many signatures are checked at a time for one client address. All others together get one more.
pub(crate) const CHECKS_PER_ADDRESS: usize = 1;

/// The text of a token that may be a JWT.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct UnverifiedJwt(Arc<str>);

impl UnverifiedJwt {
    /// Returns `None` for a token that is not meant to be a JWT. A truncated one still begins like encoded JSON.
    pub(crate) fn new(token: &str) -> Option<Self> {
        (token.starts_with("ey") || token.matches('.').nth(1).is_some()).then(|| Self(token.into()))
    }

    fn sha256(&self) -> [u8; 32] {
        digest(&SHA256, self.0.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

impl fmt::Debug for UnverifiedJwt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("UnverifiedJwt")
    }
}

type Verdict = Result<Arc<ExternalUser>, Rejection>;

/// A token whose signature is valid.
#[derive(Debug)]
pub(crate) struct VerifiedJwt {
    key: Arc<PublicKey>,
    /// As JSON, which takes a fraction of the memory.
    claims: Box<[u8]>,
    expires_s: u64,
    /// This node's `--kubernetes-audience`.
    kubernetes_audience: Option<Arc<str>>,
    /// The latest verdict, and the state for which it holds.
    verdict: Mutex<(Weak<Federation>, Verdict)>,
}

impl PartialEq for VerifiedJwt {
    fn eq(&self, other: &Self) -> bool {
        (&self.key, &self.claims) == (&other.key, &other.claims)
    }
}

impl Eq for VerifiedJwt {}

impl VerifiedJwt {
    /// When the token is no longer accepted, in Unix seconds.
    pub(crate) const fn end_s(&self) -> u64 {
        self.expires_s + CLOCK_SKEW_S
    }

    /// Returns the user that the token authenticates now.
    pub(crate) fn user(&self, federation: &Arc<Federation>) -> Verdict {
        check_expiry(self.expires_s, now_s())?;
        let mut verdict = lock(&self.verdict);
        if verdict.0.as_ptr() != Arc::as_ptr(federation) {
            *verdict = (Arc::downgrade(federation), self.judge(federation));
        }
        verdict.1.clone()
    }

    /// Several issuers can have the same URL, such as two Kubernetes clusters. The first that accepts the token
    /// counts, unless its user is blocked under any of them.
    fn judge(&self, federation: &Federation) -> Verdict {
        let claims = Claims::from_json(&self.claims);
        let mut verdict = Err(Rejection::UnknownKey);
        for (name, issuer) in issuers_of(&claims, federation, self.kubernetes_audience.as_deref())? {
            if !issuer.metadata.keys.contains(&self.key) {
                continue;
            }
            match claims.bind(federation, name, issuer) {
                Err(blocked @ Rejection::Blocked(_)) => return Err(blocked),
                _ if verdict.is_ok() => {}
                bound => {
                    verdict =
                        bound.map(|Match { user, bindings, .. }| Arc::new(federation.user(user, &bindings)))
                }
            }
        }
        verdict
    }
}

/// Returns the issuers that a token names and whose audience it has, at least one.
fn issuers_of<'a>(
    claims: &Claims,
    federation: &'a Federation,
    kubernetes_audience: Option<&str>,
) -> Result<Vec<(&'a String, &'a Issuer)>, Rejection> {
    let is_trusted =
        |issuer: &Issuer| issuer.key_source != KeySource::Kubernetes || kubernetes_audience.is_some();
    let mut issuers: Vec<_> = federation
        .issuers
        .iter()
        .filter(|(_, issuer)| issuer.url == claims.issuer() && is_trusted(issuer))
        .collect();
    if issuers.is_empty() {
        return Err(Rejection::Issuer(claims.issuer().to_owned()));
    }

    issuers.retain(|(_, issuer)| {
        claims.audiences().any(|audience| match issuer.key_source {
            KeySource::Kubernetes => Some(audience) == kubernetes_audience,
            KeySource::Discovery | KeySource::Given => issuer.audiences.iter().any(|own| own == audience),
        })
    });
    if issuers.is_empty() { Err(claims.wrong_audience()) } else { Ok(issuers) }
}

/// The tokens that a node has accepted, by their SHA-256. When the newer half is full, the older one is dropped.
#[derive(Debug, Default)]
pub(crate) struct RememberedJwts {
    newer: BTreeMap<[u8; 32], Arc<VerifiedJwt>>,
    newer_bytes: usize,
    older: BTreeMap<[u8; 32], Arc<VerifiedJwt>>,
}

impl RememberedJwts {
    fn get(&self, sha256: &[u8; 32]) -> Option<Arc<VerifiedJwt>> {
        self.newer.get(sha256).or_else(|| self.older.get(sha256)).cloned()
    }

    fn insert(&mut self, sha256: [u8; 32], token: Arc<VerifiedJwt>) {
        if self.newer_bytes >= MAX_REMEMBERED_BYTES / 2 {
            *self = Self { older: std::mem::take(&mut self.newer), ..Self::default() };
        }
        self.newer_bytes += TOKEN_OVERHEAD_BYTES + token.claims.len();
        self.newer.insert(sha256, token);
    }
}

impl Service {
    /// If `principal` is a JWT that this node has verified before and still accepts, returns the principal for that.
    pub(crate) fn resume_jwt(&self, principal: &Principal) -> Option<Principal> {
        let Principal::UnverifiedJwt(token) = principal else { return None };
        let access = self.0.node.auth()?;
        let sha256 = token.sha256();
        let verified = lock(&self.0.jwts).get(&sha256)?;
        verified.user(&access.federation).is_ok().then_some(Principal::Jwt(verified))
    }

    /// Verifies a token, and returns the principal for the result.
    ///
    /// # Errors
    /// Fails if the node cannot decide now: it is overloaded, or lacks a quorum or the issuer's present keys.
    pub(crate) async fn verify_jwt(
        &self,
        context: &RequestContext,
        token: &UnverifiedJwt,
    ) -> Result<Principal, Error> {
        let rejected = |rejection| Ok(Principal::Rejected(Arc::new(rejection)));
        let jwt = match Jwt::parse(Arc::clone(&token.0)) {
            Ok(jwt) => Arc::new(jwt),
            Err(rejection) => return rejected(rejection),
        };
        match jwt.claims.check_time(now_s()) {
            Ok(()) => {}
            Err(early @ Rejection::Early(_)) => return Err(Error::from(&early).not_applied()),
            Err(rejection) => return rejected(rejection),
        }

        let verified = match self.find_current_signer(context, &jwt).await? {
            Ok(key) => Arc::new(VerifiedJwt {
                key,
                claims: jwt.claims.to_json(),
                expires_s: jwt.claims.expires_s,
                kubernetes_audience: self.0.kubernetes_audience.clone(),
                verdict: Mutex::new((Weak::new(), Err(Rejection::Unverified))),
            }),
            Err(rejection) => return rejected(rejection),
        };
        // Any client can get valid tokens from a public issuer, and must not displace the others with them.
        if verified.user(&self.federation()).is_ok() {
            lock(&self.0.jwts).insert(token.sha256(), Arc::clone(&verified));
        }
        Ok(Principal::Jwt(verified))
    }

    /// The issuers and bindings that this node has applied; none while auth is disabled.
    pub(super) fn federation(&self) -> Arc<Federation> {
        self.0.node.auth().map(|access| Arc::clone(&access.federation)).unwrap_or_default()
    }

    /// Returns the key that has signed a token. A rejection is confirmed with a majority, and with the issuer.
    async fn find_current_signer(
        &self,
        context: &RequestContext,
        jwt: &Arc<Jwt>,
    ) -> Result<Result<Arc<PublicKey>, Rejection>, Error> {
        let known = self.federation();
        let signer = self.find_signer(context, jwt, &known).await?;
        if signer.is_ok() {
            return Ok(signer);
        }

        // The issuer or its key may be so new that this node has not applied it yet.
        self.0.node.confirm().await?;
        let confirmed = self.federation();
        let signer = if Arc::ptr_eq(&confirmed, &known) {
            signer
        } else {
            self.find_signer(context, jwt, &confirmed).await?
        };
        let own_audience = self.0.kubernetes_audience.as_deref();
        let issuers = match issuers_of(&jwt.claims, &confirmed, own_audience) {
            Ok(issuers) if signer.is_err() => issuers,
            Err(_)
                if !confirmed.issuers.contains_key(KUBERNETES)
                    && jwt.claims.audiences().any(|audience| Some(audience) == own_audience) =>
            {
                let why = "the node has not added the issuer of its Kubernetes yet: retry, and see `lograft doctor`";
                return Err(Error::rejected(Reason::IssuerUnavailable, why));
            }
            Ok(_) | Err(_) => return Ok(signer),
        };

        let refreshed = self.await_fresh_keys(context, &issuers).await;
        let fresh = self.federation();
        let signer = if Arc::ptr_eq(&fresh, &confirmed) {
            signer
        } else {
            self.find_signer(context, jwt, &fresh).await?
        };
        if signer.is_err() {
            refreshed?;
        }
        Ok(signer)
    }

    /// Checks the signature in the turn of the client's address, on a thread of low priority.
    async fn find_signer(
        &self,
        context: &RequestContext,
        jwt: &Arc<Jwt>,
        federation: &Federation,
    ) -> Result<Result<Arc<PublicKey>, Rejection>, Error> {
        let keys: Vec<_> = match issuers_of(&jwt.claims, federation, self.0.kubernetes_audience.as_deref()) {
            Ok(issuers) => issuers.iter().flat_map(|(_, issuer)| issuer.metadata.keys.clone()).collect(),
            Err(rejection) => return Ok(Err(rejection)),
        };
        let jwt = Arc::clone(jwt);
        let turn = self.0.signature_checks.wait(context.reservation.tenant(), 1, context.deadline).await;
        let turn =
            turn.ok_or_else(|| Error::overloaded("concurrent checks of new JWTs", CHECKS_PER_ADDRESS))?;
        Ok(run_aside(turn, move || jwt.signer(&keys)).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_flag_makes_a_node_trust_kubernetes() {
        let issuer = Issuer { url: "url".to_owned(), key_source: KeySource::Kubernetes, ..Issuer::default() };
        let federation = Federation { issuers: [(String::new(), issuer)].into(), ..Federation::default() };
        let claims = Claims::from_json(br#"{"iss": "url", "sub": "pod", "aud": "prod", "exp": 1}"#);
        assert!(issuers_of(&claims, &federation, Some("prod")).is_ok());
        assert!(matches!(issuers_of(&claims, &federation, Some("test")), Err(Rejection::Audience(_))));
        assert!(matches!(issuers_of(&claims, &federation, None), Err(Rejection::Issuer(_))));
    }

    #[test]
    fn a_node_remembers_only_the_latest_tokens() {
        let token = Arc::new(VerifiedJwt {
            key: Arc::new(PublicKey { id: String::new(), algorithm: String::new(), components: Vec::new() }),
            claims: vec![0; 10_000].into(),
            expires_s: 0,
            kubernetes_audience: None,
            verdict: Mutex::new((Weak::new(), Err(Rejection::Unverified))),
        });
        let sha256 = |number: u32| UnverifiedJwt(number.to_string().into()).sha256();
        let mut remembered = RememberedJwts::default();
        for number in 0..10_000 {
            remembered.insert(sha256(number), Arc::clone(&token));
            assert!((Arc::strong_count(&token) - 1) * token.claims.len() <= MAX_REMEMBERED_BYTES);
            assert!(remembered.get(&sha256(number.saturating_sub(300))).is_some());
        }
    }
}
