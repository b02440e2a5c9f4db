//! Commands as JSON: the payload of a log entry, encoded once and read on every node.
//!
//! ```text
//! {"command":"SET","key":"greeting","value":"hello","if_mod_revision":7}
//! {"command":"DELETE","key64":"/wA="}
//! {"command":"TXN",
//!  "compare":[{"key":"a","result":"EQUAL","mod_revision":7},{"start":"b/","end":"b0","result":"EQUAL","version":0}],
//!  "success":[{"command":"SET","key":"a","value":"1"},{"command":"DELETE_RANGE","start":"b/","end":"b0"}],
//!  "failure":[{"command":"GET","key":"a"},{"command":"TXN","compare":[],"success":[],"failure":[]}]}
//! ```
//!
//! [`keyed`] has the fields of these commands. The others have no keys, and are in [`keyless`]:
//!
//! ```text
//! {"command":"GRANT","lease":7,"ttl_ms":10000}
//! {"command":"REVOKE","lease":7,"granted":12}
//! {"command":"CHECKPOINT","clock_ms":2000,"leases":[{"lease":7,"granted":12,"left_ms":5000}]}
//! {"command":"NOOP"}
//! {"command":"FORGET","revision":7}
//! {"command":"COMPACT","revision":7}
//! {"command":"EVICT","revision":7}
//! {"command":"HISTORY","limit_bytes":1073741824}
//! {"command":"BUMP","revision":1099511627776}
//! {"command":"UPGRADE","feature_level":3,"release":"0.4"}
//! {"command":"PUBLISH","members":[{"id":7,"client_urls":["http://n1:2379"]}],"capacity":{"nominal_bytes":…}}
//! ```
//!
//! A GRANT may carry a label: `"label":{"name":"cleanup, web1:4711","since_s":1798761600}`.
//!
//! An auth change is nested: `{"command":"ACCESS","change":{"set_user":{"name":"ann","roles":["app"]}}}`.
//!
//! A SET, DELETE or TXN may have the fields of an [`Annotation`](crate::Annotation): `message`, `schema` and `brief`
//! before its request id, and `checked` at its end.
//!
//! An idempotent SET, DELETE or TXN ends with `"request_id":"…"` and, if the client supplied it, the revision at which
//! the request was first sent: `"issued_revision":7`. The user, if any, follows: `"user":"ann"`. The leader may append
//! its time to any command; see `json/time.rs`.
//!
//! - Fields are written in this order, without whitespace. They are read in any order. A field that no command has is
//!   an error, and so is a repeated field.
//! - A key or value is text under `key` or `value`. If it is not UTF-8, or if base64 (RFC 4648 §4, padded) is shorter
//!   than the text with its escapes, it is base64 under `key64` or `value64`. So whatever bytes a client chooses, an
//!   entry is at most 4/3 as long as its key and value, plus a constant; see [`Command::max_encoded_bytes`].
//! - The value of a SET that would be base64 follows the JSON as raw bytes instead, unless it is short; see
//!   `json/raw.rs`.
//! - Escapes are the short ones of RFC 8259 §7 and `\u00xx` for other control characters; all other characters are
//!   written unescaped.
//!
//! Caveats: sizes are not limited here. The bytes alone decide which form is written, but either form is accepted
//! when reading.

use std::borrow::Cow;
use std::fmt::Display;

use bytes::Bytes;
use lograft_types::Revision;
use serde::Deserialize;

use crate::command::txn::Txn;
use crate::command::{Command, CommandError, RequestId, UserRef};
use crate::text::{base64_len, skip, take_text};
use keyed::Fields;
use keyless::Keyless;
use raw::RawValues;

mod keyed;
mod keyless;
pub(crate) mod raw;
pub(crate) mod time;

/// The longest command with an empty key and value.
const LONGEST_FRAME: &str =
    r#"{"command":"DELETE","key64":"","value64":"","if_mod_revision":18446744073709551615}"#;

/// Enough for the names and numbers in a typical transaction, so that its buffer need not grow.
const TXN_SYNTAX_BYTES: usize = 384;

impl Command {
    /// Returns the maximum length of [`Self::encode`]'s output for a key and value of these lengths in bytes.
    pub const fn max_encoded_bytes(key_len: usize, value_len: usize) -> usize {
        LONGEST_FRAME.len() + base64_len(key_len) + base64_len(value_len)
    }

    /// Encodes the command as the payload of a log entry.
    pub fn encode(&self) -> Bytes {
        self.encode_with(RawValues::new(raw::MIN_RAW_BYTES))
    }

    fn encode_with<'a>(&'a self, mut raw: RawValues<'a>) -> Bytes {
        let syntax_bytes =
            if matches!(self.inner(), Self::Txn(_)) { TXN_SYNTAX_BYTES } else { LONGEST_FRAME.len() };
        let size_bytes = self.size_bytes();
        let spare_bytes = syntax_bytes + size_bytes / raw::MAX_RUN_BYTES;
        let mut json = Vec::with_capacity(size_bytes + spare_bytes);

        let written = match Keyless::new(self) {
            Some(command) => serde_json::to_writer(&mut json, &command),
            None => keyed::write(self, &mut raw, &mut json),
        };
        written.expect("all map keys in a command should be strings");
        raw.append_to(&mut json);

        // Memory limits count only the length of an entry.
        json.shrink_to(json.len() + spare_bytes);
        json.into()
    }

    /// Decodes a command from JSON, whether written by [`Self::encode`], by hand or by another program.
    ///
    /// # Errors
    /// Fails if the bytes are not a known command. [`CommandError::Unknown`] takes precedence over errors in other
    /// fields, which only a version that supports the command can validate.
    pub fn decode(entry: &[u8]) -> Result<Self, CommandError> {
        Parts::new(entry).decode()
    }

    /// Decodes the JSON of an entry, and consumes its raw values from `rest`.
    fn decode_any(json: &[u8], rest: &mut &[u8]) -> Result<Self, CommandError> {
        // Without this check, the derived parser would also accept a JSON array of the fields' values.
        if !json.trim_ascii_start().starts_with(b"{") {
            return Err(malformed("not a JSON object"));
        }
        let error = match serde_json::from_slice::<Fields<'_>>(json) {
            Ok(fields) => return fields.into_command(rest),
            Err(error) => malformed(error),
        };

        let Named { command } = serde_json::from_slice(json).map_err(malformed)?;
        if matches!(&*command, "SET" | "DELETE" | "TXN") {
            return Err(error);
        }
        serde_json::from_slice::<Keyless>(json).map_err(malformed)?.into_command(command)
    }
}

/// Only the name of a command, without its other fields.
#[derive(Deserialize)]
struct Named {
    command: String,
}

/// The parts of an entry's payload.
#[derive(Clone, Debug)]
pub(crate) struct Parts<'a> {
    /// The JSON, without the time.
    pub(crate) json: Cow<'a, [u8]>,
    /// 0 if the entry has no time.
    pub(crate) time_ms: u64,
    /// The raw values, with the NUL before them.
    pub(crate) raw: &'a [u8],
}

impl<'a> Parts<'a> {
    pub(crate) fn new(entry: &'a [u8]) -> Self {
        let (json, raw) = raw::split(entry);
        let (json, time_ms) = time::split_time(json);
        Self { json, time_ms, raw }
    }

    pub(crate) fn decode(&self) -> Result<Command, CommandError> {
        let json = &*self.json;
        let mut rest = self.raw.get(1..).unwrap_or_default();
        let command = match decode_plain_set(json) {
            Some(set) => set,
            None => Command::decode_any(json, &mut rest)?,
        };
        if rest.is_empty() && self.raw.len() != 1 { Ok(command) } else { Err(raw::wrong_length()) }
    }
}

/// Wraps the command in `Command::Authenticated` if there is a user.
fn with_user(command: Command, user_ref: Option<UserRef>) -> Result<Command, CommandError> {
    match user_ref {
        Some(user_ref) if user_ref.user().is_empty() => Err(malformed("the user name is empty")),
        Some(user_ref) => Ok(Command::Authenticated(user_ref, Box::new(command))),
        None => Ok(command),
    }
}

/// Wraps the command in `Command::Idempotent` if there is a request id.
fn with_request_id(
    command: Command,
    id: Option<String>,
    issued: Option<Revision>,
) -> Result<Command, CommandError> {
    match id {
        Some(id) if id.is_empty() => Err(malformed("the request_id is empty")),
        Some(id) => Ok(Command::Idempotent(RequestId { id, issued }, Box::new(command))),
        None if issued.is_some() => Err(malformed("issued_revision is set, but request_id is missing")),
        None => Ok(command),
    }
}

/// Returns the JSON that follows `request_id`: the fields that may differ between retries, and the closing brace.
pub(crate) fn request_id_suffix(
    issued: Option<Revision>,
    user_ref: Option<&UserRef>,
    command: &Command,
) -> Cow<'static, str> {
    let mut suffix = Cow::Borrowed("");
    if let Some(issued) = issued {
        suffix += Cow::from(format!(",\"issued_revision\":{issued}"));
    }
    if let Some(user_ref) = user_ref {
        let user = serde_json::to_string(user_ref).expect("a user should serialize to JSON");
        suffix += Cow::from(format!(",\"user\":{user}"));
    }
    if let Command::Txn(Txn { large_result_bytes: Some(bytes), .. }) = command.inner() {
        suffix += Cow::from(format!(",\"large\":{bytes}"));
    }
    if let Some(check) = command.annotation().and_then(|annotation| annotation.check) {
        let check = serde_json::to_string(&check).expect("a check should serialize to JSON");
        suffix += Cow::from(format!(",\"checked\":{check}"));
    }
    suffix + "}"
}

/// Returns the key of a SET in the canonical encoding, if the key is text without escapes.
pub(crate) fn plain_key_of_set(mut json: &[u8]) -> Option<&[u8]> {
    take_key_of_set(&mut json)
}

fn take_key_of_set<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    skip(rest, br#"{"command":"SET","key":""#)?;
    let key = take_text(rest).filter(|key| !key.is_empty())?;
    skip(rest, br#"","#).map(|()| key)
}

/// Fast path for the most frequent command: a SET of unescaped text, with at most a request id.
fn decode_plain_set(mut rest: &[u8]) -> Option<Command> {
    let key = take_key_of_set(&mut rest)?;
    skip(&mut rest, br#""value":""#)?;
    let value = take_text(&mut rest)?;
    let request_id = match skip(&mut rest, br#"","request_id":""#) {
        Some(()) => Some(std::str::from_utf8(take_text(&mut rest)?).ok()?),
        None => None,
    };
    if rest != br#""}"# {
        return None;
    }
    let key = Bytes::copy_from_slice(key);
    let value = Bytes::copy_from_slice(value);
    let set = Command::Set { key, value, if_mod_revision: None };
    with_request_id(set, request_id.map(str::to_owned), None).ok()
}

fn malformed(reason: impl Display) -> CommandError {
    CommandError::Malformed { reason: reason.to_string() }
}

#[cfg(test)]
mod tests;
