//! Issuers, bindings and sign-ins.

use lograft_kv::{Binding, ClaimRule, FederationChange, Issuer, IssuerMetadata, KeySource, OidcClient};
use lograft_proto::v1;
use lograft_service::{AuthorizationCode, Error, Provider, SIGN_IN_LIFETIME_S, parse_issuer_keys};

use super::header;
use crate::call::Call;

/// The scopes for a person's name.
const DEFAULT_SCOPES: [&str; 2] = ["email", "profile"];

impl Call {
    pub(crate) async fn providers(self, _: v1::ProvidersRequest) -> Result<v1::ProvidersResponse, Error> {
        let providers = self.service().providers().into_iter().map(|provider| {
            let Provider { issuer, url, authorization_endpoint, client_id, scopes } = provider;
            v1::Provider { issuer, url, authorization_endpoint, client_id, scopes }
        });
        Ok(v1::ProvidersResponse { providers: providers.collect() })
    }

    pub(crate) async fn sign_in(self, request: v1::SignInRequest) -> Result<v1::LoginResponse, Error> {
        let v1::SignInRequest { issuer, code, code_verifier, redirect_uri } = request;
        let code = AuthorizationCode { issuer, code, verifier: code_verifier, redirect_uri };
        let reply = self.service().sign_in(&self.context, code).await?;
        Ok(v1::LoginResponse { header: header(reply.header), token: reply.value, ttl_s: SIGN_IN_LIFETIME_S })
    }
}

pub(super) fn set_issuer(issuer: v1::Issuer) -> Result<FederationChange, Error> {
    let v1::Issuer {
        name,
        url,
        audiences,
        required_claims,
        ca_pem,
        jwks,
        client_id,
        client_secret,
        scopes,
        ..
    } = issuer;
    let client = if !client_id.is_empty() {
        let chosen = if scopes.is_empty() { DEFAULT_SCOPES.map(str::to_owned).to_vec() } else { scopes };
        let mut scopes = vec!["openid".to_owned()];
        scopes.extend(chosen.into_iter().filter(|scope| scope != "openid"));
        Some(OidcClient { id: client_id, secret: client_secret, scopes })
    } else if client_secret.is_empty() && scopes.is_empty() {
        None
    } else {
        return Err(Error::invalid("a client secret and scopes need a client id"));
    };

    let (key_source, keys) = if jwks.is_empty() {
        (KeySource::Discovery, Vec::new())
    } else {
        (KeySource::Given, parse_issuer_keys(&jwks)?)
    };
    let metadata = IssuerMetadata { keys, ..IssuerMetadata::default() };
    let required_claims = parse_claims(required_claims);
    let issuer = Issuer { url, audiences, required_claims, ca_pem, key_source, client, metadata };
    Ok(FederationChange::SetIssuer { name, issuer: Box::new(issuer) })
}

pub(super) fn set_binding(v1::Binding { name, issuer, claims, roles }: v1::Binding) -> FederationChange {
    let binding = Binding { issuer, claims: parse_claims(claims), roles: roles.into_iter().collect() };
    FederationChange::SetBinding { name, binding }
}

/// Sorts the claims, so that setting them again in another order changes nothing.
fn parse_claims(claims: Vec<v1::Claim>) -> Vec<ClaimRule> {
    let mut rules: Vec<_> =
        claims.into_iter().map(|v1::Claim { name, value }| ClaimRule { name, value }).collect();
    rules.sort();
    rules
}

fn claims(rules: &[ClaimRule]) -> Vec<v1::Claim> {
    rules.iter().cloned().map(|ClaimRule { name, value }| v1::Claim { name, value }).collect()
}

/// Leaves out the client secret.
pub(super) fn issuer((name, issuer): (&String, &Issuer)) -> v1::Issuer {
    let key_source = match issuer.key_source {
        KeySource::Discovery => "discovery",
        KeySource::Given => "given",
        KeySource::Kubernetes => "kubernetes",
    };
    let (client_id, scopes) =
        issuer.client.clone().map(|client| (client.id, client.scopes)).unwrap_or_default();
    v1::Issuer {
        name: name.clone(),
        url: issuer.url.clone(),
        audiences: issuer.audiences.clone(),
        required_claims: claims(&issuer.required_claims),
        ca_pem: issuer.ca_pem.clone(),
        jwks: String::new(),
        client_id,
        client_secret: String::new(),
        scopes,
        key_source: key_source.to_owned(),
        key_ids: issuer.metadata.keys.iter().map(|key| key.id.clone()).collect(),
    }
}

pub(super) fn binding((name, binding): (&String, &Binding)) -> v1::Binding {
    v1::Binding {
        name: name.clone(),
        issuer: binding.issuer.clone(),
        claims: claims(&binding.claims),
        roles: binding.roles.iter().cloned().collect(),
    }
}
