//! Validates the issuers and bindings that an operator sets, so that a mistake is refused instead of opening the cluster.

use std::sync::Arc;

use lograft_kv::{Access, ClaimRule, FederationChange, Issuer, KeySource, PublicKey};
use lograft_types::quote;

use super::claims::Pattern;
use super::jwt::parse_keys;
use super::keys::{KUBERNETES, MAX_URL_BYTES, MAX_WAIT, NO_USABLE_KEY, in_time};
use crate::{Error, Service, validate};

/// It leaves most of a user's name for the identity.
const MAX_ISSUER_NAME_BYTES: usize = 63;

/// An issuer that signs tokens with any audience for any customer.
struct PublicIssuer {
    urls: &'static [&'static str],
    /// The claims that name a customer.
    owner_claims: &'static [&'static str],
    /// The claims that name a customer only in a sign-in. In the token of a job, they describe who has started it.
    member_claims: &'static [&'static str],
    example: &'static str,
}

const PUBLIC_ISSUERS: [PublicIssuer; 3] = [
    PublicIssuer {
        urls: &["https://token.actions.githubusercontent.com"],
        owner_claims: &[
            "repository_owner",
            "repository_owner_id",
            "repository",
            "repository_id",
            "enterprise_id",
        ],
        member_claims: &[],
        example: "repository_owner_id=ID",
    },
    PublicIssuer {
        urls: &["https://gitlab.com"],
        owner_claims: &["namespace_id", "namespace_path", "project_id", "project_path"],
        member_claims: &["groups_direct", "groups"],
        example: "namespace_id=ID",
    },
    PublicIssuer {
        urls: &["https://accounts.google.com", "accounts.google.com"],
        owner_claims: &["hd", "email"],
        member_claims: &[],
        example: "hd=example.com",
    },
];

impl PublicIssuer {
    fn names_owner(&self, rule: &ClaimRule, accepts_bearers: bool) -> bool {
        let name = &&*rule.name;
        let is_owner_claim =
            self.owner_claims.contains(name) || !accepts_bearers && self.member_claims.contains(name);
        match Pattern::parse(&rule.value) {
            _ if !is_owner_claim => false,
            // A private account can have an address at any domain, but not that of a service account.
            Ok(Pattern::Domain(domain)) => domain.ends_with(".iam.gserviceaccount.com"),
            Ok(Pattern::Exact(_) | Pattern::Prefix(_)) => true,
            Err(_) => false,
        }
    }
}

/// Reads the keys that an operator gives for an issuer, as a JSON Web Key Set.
///
/// # Errors
/// Fails if the text is malformed, or has no usable key.
pub fn parse_issuer_keys(jwks: &str) -> Result<Vec<Arc<PublicKey>>, Error> {
    let invalid = |why: &str| Error::invalid(format!("invalid keys: {why}"));
    let keys = parse_keys(jwks.as_bytes()).map_err(|why| invalid(&why))?;
    if keys.is_empty() { Err(invalid(NO_USABLE_KEY)) } else { Ok(keys) }
}

pub(crate) fn validate(change: &FederationChange) -> Result<(), Error> {
    match change {
        FederationChange::SetIssuer { name, issuer } => {
            validate_issuer_name(name)?;
            validate_issuer(issuer)
        }
        FederationChange::SetBinding { name, binding } => {
            validate::auth_name(name)?;
            if binding.claims.is_empty() || binding.roles.is_empty() {
                return Err(Error::invalid("a binding needs at least one claim and one role"));
            }
            binding.claims.iter().try_for_each(validate_rule)
        }
        FederationChange::Block { user } => validate::auth_name(user),
        FederationChange::RemoveIssuer { .. }
        | FederationChange::RemoveBinding { .. }
        | FederationChange::Unblock { .. } => Ok(()),
        FederationChange::SetMetadata { .. }
        | FederationChange::SignIn { .. }
        | FederationChange::SignOut { .. } => Err(Error::invalid("only a node can make this change")),
    }
}

fn validate_issuer_name(name: &str) -> Result<(), Error> {
    if name == KUBERNETES {
        return Err(Error::invalid(
            "the issuer name kubernetes is reserved for --kubernetes-audience: choose another",
        ));
    }
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && (1..=MAX_ISSUER_NAME_BYTES).contains(&name.len()) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "invalid issuer name {}: use up to {MAX_ISSUER_NAME_BYTES} letters, digits, hyphens, underscores and dots",
        quote(name)
    )))
}

fn validate_issuer(issuer: &Issuer) -> Result<(), Error> {
    let Issuer { url, audiences, required_claims, key_source, client, .. } = issuer;
    if url.is_empty() || url.len() > MAX_URL_BYTES || url.contains(['@', '?', '#']) {
        return Err(Error::invalid(
            "an issuer needs its URL, which is the `iss` of its tokens, without a user or a query",
        ));
    }
    if audiences.iter().any(String::is_empty) || audiences.is_empty() && client.is_none() {
        return Err(Error::invalid(
            "an issuer needs an audience that only this cluster uses, or a client id with which people sign in",
        ));
    }
    if client.is_some() && *key_source != KeySource::Discovery {
        return Err(Error::invalid("a client id needs the issuer's discovery document, so give no keys"));
    }
    required_claims.iter().try_for_each(validate_rule)?;

    match PUBLIC_ISSUERS.iter().find(|public| public.urls.contains(&url.trim_end_matches('/'))) {
        Some(public)
            if !required_claims.iter().any(|rule| public.names_owner(rule, !audiences.is_empty())) =>
        {
            Err(Error::invalid(format!(
                "{url} signs tokens for all of its customers: require a claim that only yours have, such as --require {}",
                public.example
            )))
        }
        Some(_) | None => Ok(()),
    }
}

fn validate_rule(ClaimRule { name, value }: &ClaimRule) -> Result<(), Error> {
    let checked = match Pattern::parse(value) {
        _ if name.is_empty() => Err("its name is empty"),
        _ if name.trim() != name || value.trim() != value || value.starts_with('=') => {
            Err("write NAME=VALUE, with one = and no space around it")
        }
        Ok(Pattern::Exact(email)) if name == "email" && email.starts_with('@') => {
            Err("write *@DOMAIN for all addresses at a domain")
        }
        pattern => pattern.map(drop),
    };
    checked
        .map_err(|why| Error::invalid(format!("invalid claim {}: {why}", quote(format!("{name}={value}")))))
}

impl Service {
    /// Gives a new issuer its keys, so that a wrong URL or CA is refused at once. An issuer that is reached as before
    /// keeps its keys, so that its other settings can change during an outage.
    pub(crate) async fn complete_issuer(
        &self,
        access: &Access,
        name: &str,
        issuer: &mut Issuer,
    ) -> Result<(), Error> {
        if issuer.key_source != KeySource::Discovery {
            return Ok(());
        }
        let route = |issuer: &Issuer| {
            (issuer.key_source, issuer.url.clone(), issuer.ca_pem.clone(), issuer.client.is_some())
        };
        let known = access.federation.issuers.get(name).filter(|known| route(known) == route(issuer));

        issuer.metadata = match (in_time(MAX_WAIT, self.discover(issuer)).await, known) {
            (Ok(metadata), _) if !metadata.keys.is_empty() => metadata,
            (Err(_), Some(known)) => known.metadata.clone(),
            (fetched, _) => {
                let why = fetched.err().unwrap_or_else(|| NO_USABLE_KEY.to_owned());
                return Err(Error::invalid(format!(
                    "not applied: the node cannot fetch the issuer's keys: {why}; check the URL, give its private CA \
                     with --ca-file, or give the keys with --jwks-file"
                )));
            }
        };
        Ok(())
    }
}
