//! The member's part of a sign-in with OpenID Connect: the authorization code flow with PKCE (RFC 7636).
//!
//! The browser keeps `state` and the code verifier, so no member stores anything before the end, and any can finish.
//! The `nonce` is the code challenge. A stolen code is therefore useless without the verifier, even if the provider
//! ignores PKCE.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use itertools::Itertools;
use lograft_kv::{
    AccessChange, Command, Effect, FederationChange, Issuer, OidcClient, Refusal, SignIn, UserRef,
};
use lograft_os::clock::now_s;
use lograft_runtime::tasks::spawn;
use lograft_types::{Reason, quote, token};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::Rejection;
use super::claims::Match;
use super::jwt::Jwt;
use super::keys::{FETCH_TIMEOUT, ProviderRequest, ProviderResponse, in_time};
use crate::access::principal::Denial;
use crate::{Error, Reply, RequestContext, Service};

/// How long a sign-in lasts, in seconds: a long working day.
pub const SIGN_IN_LIFETIME_S: u64 = 10 * 3600;

/// How many codes of one client address are exchanged at a time.
pub(crate) const EXCHANGES_PER_ADDRESS: usize = 6;

/// How long a refused code keeps its slot, so that made-up codes do not flood the provider.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// The characters that a form escapes.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// What a browser needs to begin a sign-in. None of it is secret.
#[derive(Clone, Debug)]
pub struct Provider {
    /// The issuer's name.
    pub issuer: String,
    /// The issuer's URL.
    pub url: String,
    /// Where the browser goes.
    pub authorization_endpoint: String,
    /// The client id.
    pub client_id: String,
    /// The scopes to request.
    pub scopes: Vec<String>,
}

/// What a browser has when it returns from the provider.
pub struct AuthorizationCode {
    /// The issuer's name.
    pub issuer: String,
    /// The code.
    pub code: String,
    /// The secret whose hash was the code challenge and the nonce.
    pub verifier: String,
    /// The URL to which the provider has sent the browser.
    pub redirect_uri: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TokenResponse {
    id_token: Option<String>,
    access_token: String,
    error: Option<String>,
}

impl Service {
    /// Returns the issuers through which people can sign in, according to this node. It needs no authentication.
    pub fn providers(&self) -> Vec<Provider> {
        let federation = self.federation();
        let providers = federation.issuers.iter().filter_map(|(name, issuer)| {
            let client = issuer.client.as_ref()?;
            Some(Provider {
                issuer: name.clone(),
                url: issuer.url.clone(),
                authorization_endpoint: issuer.metadata.authorization_endpoint.clone(),
                client_id: client.id.clone(),
                scopes: client.scopes.clone(),
            })
        });
        providers.collect()
    }

    /// Exchanges a code for the token of a new login, whatever credential the request itself has.
    ///
    /// # Errors
    /// Fails if the provider is unreachable or refuses the code, the person matches no binding, or the write fails.
    pub async fn sign_in(
        &self,
        context: &RequestContext,
        code: AuthorizationCode,
    ) -> Result<Reply<String>, Error> {
        if !context.reservation.remote().is_private {
            return Err(self.0.audit.denied(context, Denial::Insecure.into(), None));
        }
        self.0.node.confirm().await?;
        if self.0.node.auth().is_none() {
            return Err(Error::new(Reason::AuthDisabled, "authentication is disabled: no login is needed"));
        }

        let (issuer, client) = self.provider(&code.issuer)?;
        let (id_token, access_token) = self.exchange(context, token_request(&issuer, &client, &code)).await?;
        let denied = |rejection| self.deny_sign_in(context, &rejection);
        let mut jwt = Jwt::parse(id_token.into()).map_err(denied)?;
        if jwt.signer(&issuer.metadata.keys).is_err() {
            self.await_fresh_keys(context, &[(&code.issuer, &issuer)]).await?;
        }
        // This precedes the userinfo, which could otherwise supply a claim that the checks need.
        let (issuer, client) = self.provider(&code.issuer)?;
        check_id_token(&jwt, &issuer, &client, &code.verifier).map_err(denied)?;
        jwt.claims.add_userinfo(self.userinfo(context, &issuer, &access_token).await?);

        let token = token::new();
        let sha256 = token::digest(&token).expect("a new token should be well-formed");
        loop {
            let federation = self.federation();
            let (issuer, client) = self.provider(&code.issuer)?;
            check_id_token(&jwt, &issuer, &client, &code.verifier).map_err(denied)?;
            let Match { user, aliases, bindings } =
                jwt.claims.bind(&federation, &code.issuer, &issuer).map_err(denied)?;

            let external = Arc::new(federation.user(user.clone(), &bindings));
            let sign_in = SignIn {
                user,
                aliases,
                bindings,
                created_s: now_s(),
                expires_s: now_s() + SIGN_IN_LIFETIME_S,
            };
            let change =
                AccessChange::Federation(FederationChange::SignIn { sha256: sha256.clone(), sign_in });
            let user_ref = UserRef::External { external, version: federation.version };
            let command = Command::Authenticated(user_ref, Box::new(Command::Access(change)));
            let Reply { header, value } = self.submit(context, &command).await?;
            match value {
                // An issuer or a binding has changed meanwhile.
                Effect::Refused(Refusal::Unauthenticated) => self.0.node.barrier(context).await.map(drop)?,
                Effect::Refused(refusal) => return Err((&refusal).into()),
                _ => return Ok(Reply { header, value: token }),
            }
        }
    }

    fn provider(&self, name: &str) -> Result<(Issuer, OidcClient), Error> {
        let federation = self.federation();
        let found =
            federation.issuers.get(name).and_then(|issuer| Some((issuer.clone(), issuer.client.clone()?)));
        found.ok_or_else(|| {
            Error::new(Reason::NotFound, format!("there is no issuer {} with a client id", quote(name)))
        })
    }

    fn deny_sign_in(&self, context: &RequestContext, rejection: &Rejection) -> Error {
        let mut context = context.clone();
        context.admitted_user = rejection.user().map(Arc::from);
        self.0.audit.denied(&context, rejection.into(), None)
    }

    /// Returns the claims that the provider has besides those in the ID token. Okta, for one, puts the groups there.
    async fn userinfo(
        &self,
        context: &RequestContext,
        issuer: &Issuer,
        access_token: &str,
    ) -> Result<Map<String, Value>, Error> {
        if issuer.metadata.userinfo_endpoint.is_empty() {
            return Ok(Map::new());
        }
        let request = ProviderRequest {
            url: issuer.metadata.userinfo_endpoint.clone(),
            ca_pem: issuer.ca_pem.clone(),
            authorization: Some(format!("Bearer {access_token}")),
            ..ProviderRequest::default()
        };
        // With some scopes, an access token is not valid there. The ID token must then suffice.
        let ProviderResponse { status, body } = self.call_for_sign_in(context, request).await?;
        Ok(if status == 200 { serde_json::from_slice(&body).unwrap_or_default() } else { Map::new() })
    }

    /// Sends a request in the turn of the client's address.
    async fn call_for_sign_in(
        &self,
        context: &RequestContext,
        request: ProviderRequest,
    ) -> Result<ProviderResponse, Error> {
        let slot = self.0.exchanges.wait(context.reservation.tenant(), 1, context.deadline).await;
        let slot = slot.ok_or_else(|| Error::overloaded("concurrent sign-ins", EXCHANGES_PER_ADDRESS))?;
        let call = self.0.environment.call_provider(request);
        let (sender, response) = oneshot::channel();
        // The task holds the slot, because the provider does the work even if the client disconnects.
        spawn(async move {
            let response = in_time(FETCH_TIMEOUT, call).await;
            let is_accepted = matches!(response, Ok(ProviderResponse { status: 200, .. }));
            drop(sender.send(response));
            if !is_accepted {
                sleep(REFUSAL_PAUSE).await;
            }
            drop(slot);
        });

        let cause = match timeout_at(context.deadline, response).await {
            Ok(Ok(Ok(response))) if response.status < 500 => return Ok(response),
            Ok(Ok(Ok(response))) => format!("HTTP status {}", response.status),
            Ok(Ok(Err(cause))) => cause,
            Ok(Err(_)) | Err(_) => "no response in time".to_owned(),
        };
        // The cause may name internal hosts.
        self.0
            .failed_exchanges
            .record(|others| tracing::warn!(others, cause, "a provider has failed a sign-in"));
        Err(Error::rejected(
            Reason::IssuerUnavailable,
            "the node cannot reach the provider: its log has the cause",
        ))
    }

    /// Sends a code to its provider, and returns the ID token and the access token.
    async fn exchange(
        &self,
        context: &RequestContext,
        request: ProviderRequest,
    ) -> Result<(String, String), Error> {
        let ProviderResponse { status, body } = self.call_for_sign_in(context, request).await?;
        let TokenResponse { id_token, access_token, error } =
            serde_json::from_slice(&body).unwrap_or_default();
        let message = match (id_token, error.as_deref()) {
            (Some(id_token), _) if status == 200 => return Ok((id_token, access_token)),
            (_, Some("invalid_grant")) => "the code has expired or was used before: sign in again".to_owned(),
            (_, Some(error)) => {
                format!("the provider has refused with {}: check the client id and secret", quote(error))
            }
            (_, None) => format!("the provider has sent no ID token, with HTTP status {status}"),
        };
        Err(self.0.audit.denied(context, Error::new(Reason::Unauthenticated, message), None))
    }
}

fn token_request(issuer: &Issuer, client: &OidcClient, code: &AuthorizationCode) -> ProviderRequest {
    let encode = |text| utf8_percent_encode(text, RESERVED);
    let mut fields = vec![
        ("grant_type", "authorization_code"),
        ("code", &code.code),
        ("code_verifier", &code.verifier),
        ("redirect_uri", &code.redirect_uri),
    ];
    // Okta refuses a request that names its client twice.
    if client.secret.is_empty() {
        fields.push(("client_id", &client.id));
    }
    let credentials = STANDARD.encode(format!("{}:{}", encode(&client.id), encode(&client.secret)));
    ProviderRequest {
        url: issuer.metadata.token_endpoint.clone(),
        ca_pem: issuer.ca_pem.clone(),
        authorization: (!client.secret.is_empty()).then(|| format!("Basic {credentials}")),
        form: Some(fields.iter().map(|(name, value)| format!("{name}={}", encode(value))).join("&")),
        is_direct: false,
    }
}

/// The checks of OpenID Connect Core 1.0, section 3.1.3.7.
fn check_id_token(jwt: &Jwt, issuer: &Issuer, client: &OidcClient, verifier: &str) -> Result<(), Rejection> {
    let claims = &jwt.claims;
    jwt.signer(&issuer.metadata.keys)?;
    claims.check_time(now_s())?;
    if claims.issuer() != issuer.url {
        return Err(Rejection::Issuer(claims.issuer().to_owned()));
    }
    if !claims.audiences().contains(&&*client.id)
        || claims.text("azp").is_some_and(|party| party != client.id)
    {
        return Err(claims.wrong_audience());
    }
    if claims.text("nonce") != Some(&URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()))) {
        return Err(Rejection::Malformed("its `nonce` belongs to another sign-in"));
    }
    Ok(())
}
