//! What the claims of a token mean: when it is valid, whom it names, and which bindings it matches.

use std::collections::BTreeSet;

use lograft_kv::{ClaimRule, Federation, Issuer};
use ring::digest::{SHA256, digest};
use serde_json::{Map, Value};

use super::Rejection;
use crate::validate::MAX_AUTH_NAME_BYTES;

/// By how much the clocks of an issuer and of a node may differ, in seconds.
pub(super) const CLOCK_SKEW_S: u64 = 60;

/// The end of the year 9999 in Unix seconds. A later time could not be shown in an error.
const LAST_TIME_S: f64 = 253_402_300_799.0;

/// A prefix must end with one of these, so that `team-a/*` can never match `team-ab/`.
const SEPARATORS: [char; 2] = ['/', ':'];

/// The claims of a token, which has at least an issuer, a subject, an audience and an expiry.
#[derive(Clone)]
pub(super) struct Claims {
    all: Map<String, Value>,
    pub(super) expires_s: u64,
    starts_s: u64,
}

/// What a token is worth under one issuer.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Match {
    pub(super) user: String,
    /// The other names under which an operator may know the user.
    pub(super) aliases: BTreeSet<String>,
    /// Never empty.
    pub(super) bindings: BTreeSet<String>,
}

impl Claims {
    pub(super) fn new(all: Map<String, Value>) -> Result<Self, Rejection> {
        let has_text = |name| all.get(name).and_then(Value::as_str).is_some_and(|text| !text.is_empty());
        if !has_text("iss") || !has_text("sub") {
            return Err(Rejection::Malformed("it must have the claims `iss` and `sub`"));
        }
        let time_s = |value: &Value| value.as_f64().map(|time| time.min(LAST_TIME_S) as u64);
        let expires_s = all.get("exp").and_then(time_s);
        let expires_s = expires_s.ok_or(Rejection::Malformed("it must have the claim `exp`, as a number"))?;
        let starts_s = all.get("nbf").map_or(Some(0), time_s);
        let starts_s = starts_s.ok_or(Rejection::Malformed("its claim `nbf` is not a number"))?;
        // Older providers do not mark the notice of a logout by its `typ`.
        if all.get("events").is_some_and(Value::is_object) {
            return Err(Rejection::Malformed(
                "it reports an event, and is not an ID token or an access token",
            ));
        }
        Ok(Self { all, expires_s, starts_s })
    }

    /// Adds what the provider's userinfo endpoint says, if that is about the same subject. The token's own claims stay.
    pub(super) fn add_userinfo(&mut self, mut userinfo: Map<String, Value>) {
        if userinfo.get("sub") != self.all.get("sub") {
            return;
        }
        // The flag must not vouch for another address.
        if self.all.get("email").is_some_and(|own| userinfo.get("email") != Some(own)) {
            userinfo.remove("email_verified");
        } else if !self.all.contains_key("email") {
            self.all.remove("email_verified");
        }
        userinfo.append(&mut self.all);
        self.all = userinfo;
    }

    /// Many providers let their users enter any address. Amazon Cognito writes the flag as text.
    fn is_email_verified(&self) -> bool {
        self.all.get("email_verified").is_some_and(|flag| *flag == true || *flag == "true")
    }

    /// A compact form, for [`Self::from_json`].
    pub(super) fn to_json(&self) -> Box<[u8]> {
        serde_json::to_vec(&self.all).expect("JSON should serialize").into()
    }

    pub(super) fn from_json(json: &[u8]) -> Self {
        let all = serde_json::from_slice(json).expect("the claims were written as JSON");
        Self::new(all).expect("the claims were valid before")
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.all.get(name)?.as_str()
    }

    pub(super) fn issuer(&self) -> &str {
        self.text("iss").unwrap_or_default()
    }

    pub(super) fn audiences(&self) -> impl Iterator<Item = &str> {
        self.all.get("aud").into_iter().flat_map(members).filter_map(Value::as_str)
    }

    pub(super) fn wrong_audience(&self) -> Rejection {
        Rejection::Audience(self.audiences().collect::<Vec<_>>().join(", "))
    }

    pub(super) fn check_time(&self, now_s: u64) -> Result<(), Rejection> {
        check_expiry(self.expires_s, now_s)?;
        if now_s + CLOCK_SKEW_S < self.starts_s { Err(Rejection::Early(self.starts_s)) } else { Ok(()) }
    }

    /// Decides about a token that `issuer` has signed for this cluster.
    pub(super) fn bind(
        &self,
        federation: &Federation,
        name: &str,
        issuer: &Issuer,
    ) -> Result<Match, Rejection> {
        // With its `@` escaped, a subject cannot pose as an email.
        let subject = self.text("sub").unwrap_or_default();
        let by_subject = user_name(name, subject, &['@']);
        let by_email =
            self.text("email").filter(|email| email.contains('@')).map(|email| user_name(name, email, &[]));
        let user =
            by_email.clone().filter(|_| self.is_email_verified()).unwrap_or_else(|| by_subject.clone());

        // A name that gives no access may still take it away.
        let mut aliases: BTreeSet<_> =
            [by_subject, user_name(name, subject, &[])].into_iter().chain(by_email).collect();
        let is_blocked = |blocked: &String| aliases.iter().any(|alias| alias.eq_ignore_ascii_case(blocked));
        if federation.blocked.iter().any(is_blocked) {
            return Err(Rejection::Blocked(user));
        }
        if !self.match_all(&issuer.required_claims) {
            return Err(Rejection::RequiredClaims(user));
        }
        let matched = federation
            .bindings
            .iter()
            .filter(|(_, binding)| binding.issuer == name && self.match_all(&binding.claims));
        let bindings: BTreeSet<_> = matched.map(|(name, _)| name.clone()).collect();
        aliases.remove(&user);
        if bindings.is_empty() {
            Err(Rejection::NoBinding(user))
        } else {
            Ok(Match { user, aliases, bindings })
        }
    }

    fn match_all(&self, rules: &[ClaimRule]) -> bool {
        rules.iter().all(|rule| {
            if rule.name == "email" {
                let email = self.text("email").filter(|_| self.is_email_verified()).unwrap_or_default();
                let wanted = rule.value.to_ascii_lowercase();
                return Pattern::parse(&wanted)
                    .is_ok_and(|pattern| pattern.matches(&email.to_ascii_lowercase()));
            }
            let (Ok(pattern), Some(claim)) = (Pattern::parse(&rule.value), find(&self.all, &rule.name))
            else {
                return false;
            };
            members(claim).iter().any(|value| match value {
                Value::String(text) => pattern.matches(text),
                Value::Number(_) | Value::Bool(_) => pattern.matches(&value.to_string()),
                Value::Null | Value::Array(_) | Value::Object(_) => false,
            })
        })
    }
}

pub(super) const fn check_expiry(expires_s: u64, now_s: u64) -> Result<(), Rejection> {
    if now_s < expires_s + CLOCK_SKEW_S { Ok(()) } else { Err(Rejection::Expired(expires_s)) }
}

/// The members of a list, or else the value itself.
fn members(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Finds a claim whose levels are joined with dots. A level may contain dots itself, as in `kubernetes.io.namespace`.
fn find<'a>(claims: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    let nested = |(at, _)| find(claims.get(&name[..at])?.as_object()?, &name[at + 1..]);
    claims.get(name).or_else(|| name.rmatch_indices('.').find_map(nested))
}

/// Returns `ISSUER:IDENTITY`. Different identities get different names, which have no control characters.
fn user_name(issuer: &str, identity: &str, also_escaped: &[char]) -> String {
    let mut name = format!("{issuer}:");
    for character in identity.chars() {
        if character == '%' || character.is_control() || also_escaped.contains(&character) {
            name += &format!("%{:02X}", u32::from(character));
        } else {
            name.push(character);
        }
    }
    if name.len() <= MAX_AUTH_NAME_BYTES {
        return name;
    }

    let hash = digest(&SHA256, name.as_bytes());
    let suffix: String = hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
    let kept = name.floor_char_boundary(MAX_AUTH_NAME_BYTES - "%%".len() - suffix.len());
    format!("{}%%{suffix}", &name[..kept])
}

/// The value of a [`ClaimRule`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pattern<'a> {
    Exact(&'a str),
    /// `PREFIX*`. It includes the separator.
    Prefix(&'a str),
    /// `*@DOMAIN`. It includes the `@`.
    Domain(&'a str),
}

impl<'a> Pattern<'a> {
    pub(super) fn parse(value: &'a str) -> Result<Self, &'static str> {
        match value.split_once('*') {
            None if value.is_empty() => Err("its value is empty"),
            None => Ok(Self::Exact(value)),
            Some((prefix, "")) if prefix.ends_with(SEPARATORS) => Ok(Self::Prefix(prefix)),
            Some(("", domain)) if domain.len() > 1 && domain.starts_with('@') && !domain.contains('*') => {
                Ok(Self::Domain(domain))
            }
            Some(_) => Err("a * may only end a value after a / or a :, or stand for the part before an @"),
        }
    }

    fn matches(self, text: &str) -> bool {
        match self {
            Self::Exact(value) => text == value,
            Self::Prefix(prefix) => text.starts_with(prefix),
            Self::Domain(domain) => text.ends_with(domain),
        }
    }
}

#[cfg(test)]
mod tests {
    use lograft_kv::Binding;
    use serde_json::json;

    use super::*;

    /// Decides about a token with these further claims, under one binding with these rules.
    fn bind(claims: Value, rules: &[&str], blocked: &[&str]) -> Result<String, Rejection> {
        let mut all = json!({"iss": "url", "sub": "job", "exp": 1}).as_object().unwrap().clone();
        all.extend(claims.as_object().unwrap().clone());
        let rule = |text: &&str| {
            text.split_once('=').map(|(name, value)| ClaimRule { name: name.into(), value: value.into() })
        };
        let binding = Binding {
            issuer: "ci".into(),
            claims: rules.iter().filter_map(rule).collect(),
            roles: [].into(),
        };
        let federation = Federation {
            bindings: [(String::new(), binding)].into(),
            blocked: blocked.iter().map(ToString::to_string).collect(),
            ..Federation::default()
        };
        Ok(Claims::new(all)?.bind(&federation, "ci", &Issuer::default())?.user)
    }

    #[test]
    fn a_binding_matches_if_all_its_claims_do() {
        let claims = json!({
            "repository": "acme/shop",
            "groups": ["dev", "ops", ["nested"]],
            "kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "checkout"}},
            "https://example.com/team": "a",
            "id": 42,
            "protected": true,
            "none": null,
            "email": "ann@example.com",
            "email_verified": "true",
        });
        let matching = [
            "repository=acme/shop",
            "repository=acme/*",
            "groups=dev",
            "groups=ops",
            "kubernetes.io.namespace=shop",
            "kubernetes.io.serviceaccount.name=checkout",
            "https://example.com/team=a",
            "id=42",
            "protected=true",
            "email=*@example.com",
            "email=Ann@Example.com",
        ];
        bind(claims.clone(), &matching, &[]).unwrap();
        for other in [
            "repository=acme",
            "repository=acme/",
            "repository=Acme/shop",
            "repository=cme/*",
            "repository=acme/sh*",
            "repository=acme/shop/*",
            "groups=nested",
            "kubernetes.io.serviceaccount=checkout",
            "kubernetes.namespace=shop",
            "namespace=shop",
            "id=4",
            "none=null",
            "email=*@example.co",
            "email=*@ample.com",
        ] {
            assert!(bind(claims.clone(), &[matching[0], other], &[]).is_err(), "{other}");
        }
    }

    #[test]
    fn only_a_verified_email_names_or_matches() {
        for flag in [json!(false), json!("false"), json!(null), json!(1)] {
            let claims = json!({"email": "ann@example.com", "email_verified": flag});
            assert_eq!(bind(claims.clone(), &[], &[]).unwrap(), "ci:job");
            assert!(bind(claims, &["email=ann@example.com"], &[]).is_err());
        }
        let verified = json!({"email": "ann@example.com", "email_verified": true});
        assert_eq!(bind(verified.clone(), &[], &[]).unwrap(), "ci:ann@example.com");
        for name in ["ci:ann@example.com", "ci:job"] {
            assert!(matches!(bind(verified.clone(), &[], &[name]), Err(Rejection::Blocked(_))));
        }
    }

    #[test]
    fn a_block_holds_under_every_name_that_an_operator_may_know() {
        for claims in [json!({"sub": "ann@example.com"}), json!({"email": "Ann@Example.com"})] {
            assert!(matches!(bind(claims.clone(), &[], &["ci:ann@example.com"]), Err(Rejection::Blocked(_))));
            bind(claims, &[], &["ci:bob@example.com", "other:ann@example.com"]).unwrap();
        }
    }

    #[test]
    fn userinfo_adds_claims_of_the_same_subject_and_verifies_only_its_own_email() {
        let own = br#"{"iss": "url", "sub": "17", "exp": 1, "email": "a@example.com"}"#;
        for (userinfo, is_verified) in [
            (json!({"sub": "17", "email": "a@example.com", "email_verified": true, "iss": "other"}), true),
            (json!({"sub": "17", "email": "b@example.com", "email_verified": true}), false),
            (json!({"sub": "18", "email": "a@example.com", "email_verified": true}), false),
        ] {
            let mut claims = Claims::from_json(own);
            claims.add_userinfo(userinfo.as_object().unwrap().clone());
            assert_eq!((claims.issuer(), claims.text("email")), ("url", Some("a@example.com")));
            assert_eq!(claims.is_email_verified(), is_verified, "{userinfo}");
        }
    }

    #[test]
    fn different_identities_get_different_valid_names() {
        let long = "é".repeat(200);
        let subjects = ["a@b", "a%40b", "a\0b", "a%00b", "a\nb", &format!("{long}1"), &format!("{long}2")];
        let mut names: BTreeSet<_> = subjects.map(|sub| bind(json!({"sub": sub}), &[], &[]).unwrap()).into();
        names.insert(bind(json!({"email": "a@b", "email_verified": true}), &[], &[]).unwrap());
        names.insert(bind(json!({"email": "a%40b", "email_verified": true}), &[], &[]).unwrap());
        assert_eq!(names.len(), subjects.len() + 2);
        assert!(
            names.iter().all(|name| name.len() <= MAX_AUTH_NAME_BYTES && !name.contains(char::is_control))
        );
    }
}
