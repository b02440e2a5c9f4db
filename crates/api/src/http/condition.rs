//! `If-Match` and `If-None-Match` (RFC 9110, §13.1). A key's `ETag` is its mod_revision in quotes.
//!
//! A read accepts any list of entity tags. A write accepts only these conditions:
//!
//! | Header of PUT or DELETE | Condition |
//! |---|---|
//! | `If-None-Match: *` | the key must not exist (`if_mod_revision=0`) |
//! | `If-Match: "5"` | the key's mod_revision must be 5 (`if_mod_revision=5`) |
//! | `If-Match: *` | the key must exist |
//!
//! Any other condition on a write is refused, so that none is silently ignored.
//!
//! Contrary to the RFC, `If-Match` also accepts a weak tag (`W/"5"`). A proxy weakens the tag when it compresses a
//! response, but the tag still identifies exactly one stored value.

use axum::body::Body;
use axum::http::header::{ETAG, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response};
use lograft_service::{Detail, Error, MAX_QUOTED_BYTES, Reason};
use lograft_types::Revision;

use super::respond;

const PARAMETER: &str = "if_mod_revision";

/// The `ETag` of a key with this mod_revision.
pub(super) fn etag(mod_revision: u64) -> HeaderValue {
    HeaderValue::from_str(&quoted(mod_revision))
        .expect("a quoted revision should be a valid HTTP header value")
}

fn quoted(mod_revision: u64) -> String {
    format!("\"{mod_revision}\"")
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteCondition {
    None,
    /// The query parameter `if_mod_revision`: the key must have this mod_revision.
    Parameter(u64),
    /// `If-None-Match: *`: the key must not exist.
    Absent,
    /// `If-Match: *`: the key must exist.
    Exists,
    /// `If-Match: "5"`: the key must have this mod_revision.
    Is(u64),
}

impl WriteCondition {
    /// Parses the condition of a write from its headers and its `if_mod_revision` query `parameter`.
    ///
    /// # Errors
    /// Fails if the condition is unsupported, or if more than one is given.
    pub(super) fn from_headers(headers: &HeaderMap, parameter: Option<u64>) -> Result<Self, Error> {
        if headers.contains_key(IF_UNMODIFIED_SINCE) {
            return Err(Error::invalid(
                "If-Unmodified-Since is not supported, because keys have no modification time: use If-Match",
            ));
        }
        let if_match = single(headers, &IF_MATCH)?;
        let if_none_match = single(headers, &IF_NONE_MATCH)?;
        match (parameter, if_match, if_none_match) {
            (None, None, None) => Ok(Self::None),
            (Some(revision), None, None) => Ok(Self::Parameter(revision)),
            (None, Some("*"), None) => Ok(Self::Exists),
            (None, Some(tag), None) => match revision(tag) {
                Some(revision) => Ok(Self::Is(revision)),
                None => Err(Error::invalid(format!(
                    "If-Match is {}, but on a write it must be * (the key exists) or one ETag, such as \"5\"",
                    shown(tag)
                ))),
            },
            (None, None, Some("*")) => Ok(Self::Absent),
            (None, None, Some(tag)) => Err(Error::invalid(format!(
                "If-None-Match is {}, but on a write it can only be * (no such key)",
                shown(tag)
            ))),
            (parameter, if_match, if_none_match) => {
                let given = [
                    (parameter.is_some(), PARAMETER),
                    (if_match.is_some(), "If-Match"),
                    (if_none_match.is_some(), "If-None-Match"),
                ];
                let given: Vec<&str> =
                    given.into_iter().filter_map(|(given, name)| given.then_some(name)).collect();
                Err(Error::invalid(format!(
                    "a write accepts only one condition, but got {}",
                    given.join(" and ")
                )))
            }
        }
    }

    /// The equivalent `if_mod_revision`, if there is one.
    pub(super) fn if_mod_revision(self) -> Option<u64> {
        match self {
            Self::None | Self::Exists => None,
            Self::Absent => Some(0),
            Self::Parameter(revision) | Self::Is(revision) => Some(revision),
        }
    }

    /// Builds the response to a failed write. If the write failed because of this precondition, the error message names
    /// the header in which the client sent the precondition.
    pub(super) fn refusal(self, error: Error) -> Response<Body> {
        let Some(Detail::ModRevision(found)) = error.detail else { return respond::error_response(&error) };
        let is = match found.get() {
            0 => "there is no such key".to_owned(),
            found => format!("the key's ETag is {}", quoted(found)),
        };
        let error = match self {
            Self::None | Self::Parameter(_) | Self::Exists => error,
            Self::Absent => Error::condition_failed("If-None-Match is * (no such key)", &is, found),
            Self::Is(revision) => {
                Error::condition_failed(&format!("If-Match is {}", quoted(revision)), &is, found)
            }
        };
        let mut response = respond::error_response(&error);
        if found.get() > 0 {
            response.headers_mut().insert(ETAG, etag(found.get()));
        }
        response
    }
}

/// The error for a failed `If-Match: *`.
pub(super) fn missing() -> Error {
    let asked = "If-Match is * (any value)";
    Error::condition_failed(asked, "there is no such key", Revision::new(0))
}

/// The header's value, if there is one. The header may appear only once.
fn single<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, Error> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Error::invalid(format!("{name} is given twice: a write accepts only one condition")));
    }
    let value = value.to_str().map_err(|_| Error::invalid(format!("{name} is not ASCII")))?;
    Ok(Some(value.trim()))
}

/// Parses the mod_revision from an entity tag in the format of [`etag`], which may be weak. Rejects 0, because no key
/// has that revision.
fn revision(tag: &str) -> Option<u64> {
    let tag = tag.strip_prefix("W/").unwrap_or(tag);
    let digits = tag.strip_prefix('"')?.strip_suffix('"')?;
    digits.parse().ok().filter(|revision| *revision > 0 && quoted(*revision) == tag)
}

/// The `If-Match` and `If-None-Match` headers of a read.
pub(super) struct ReadCondition {
    if_match: Option<String>,
    if_none_match: Option<String>,
}

/// The result of evaluating a read's conditions against an existing key.
pub(super) enum Verdict {
    /// Send the normal response.
    Respond,
    /// The client's cached value is current: respond with 304 Not Modified.
    NotModified,
    /// `If-Match` does not match the key's `ETag`.
    Failed(Error),
}

impl ReadCondition {
    /// Parses the conditional headers of a read.
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let all = |name: &HeaderName| -> Option<String> {
            let values: Vec<_> = headers.get_all(name).iter().map(|value| value.as_bytes()).collect();
            (!values.is_empty()).then(|| String::from_utf8_lossy(&values.join(&b","[..])).into_owned())
        };
        Self { if_match: all(&IF_MATCH), if_none_match: all(&IF_NONE_MATCH) }
    }

    /// Evaluates the conditions for a key with this mod_revision.
    pub(super) fn verdict(&self, mod_revision: u64) -> Verdict {
        let matches = |tags: &String| {
            tags.split(',').map(str::trim).any(|tag| tag == "*" || revision(tag) == Some(mod_revision))
        };
        if let Some(wanted) = self.if_match.as_ref().filter(|wanted| !matches(wanted)) {
            let message = format!(
                "the condition does not hold: If-Match is {}, but the key's ETag is {}",
                shown(wanted),
                quoted(mod_revision)
            );
            let found = Detail::ModRevision(Revision::new(mod_revision));
            return Verdict::Failed(Error::new(Reason::ConditionFailed, message).with_detail(found));
        }
        match &self.if_none_match {
            Some(known) if matches(known) => Verdict::NotModified,
            Some(_) | None => Verdict::Respond,
        }
    }
}

/// Truncates a header value for an error message. No escaping or quoting is needed, because the value is printable
/// ASCII and entity tags include their own quotes.
fn shown(value: &str) -> &str {
    &value[..value.floor_char_boundary(MAX_QUOTED_BYTES)]
}
