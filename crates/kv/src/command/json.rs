//! Commands as JSON: the payload of a log entry, encoded once and read on every node.
//!
//! ```text
//! {"command":"SET","key":"greeting","value":"hello","if_mod_revision":7}
//! {"command":"DELETE","key64":"/wA="}
//! ```
//!
//! A transaction (`"command":"TXN"`) is in `json/txn.rs`. The others have no keys:
//!
//! ```text
//! {"command":"GRANT","lease":7,"ttl_ms":10000}
//! {"command":"REVOKE","lease":7,"granted":12}
//! {"command":"CHECKPOINT","clock_ms":2000,"leases":[{"lease":7,"granted":12,"left_ms":5000}]}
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

use base64::Engine as _;
use bytes::Bytes;
use lograft_types::{LeaseId, LogIndex, Revision};
use serde::{Deserialize, Serialize};

use crate::access::AccessChange;
use crate::base64_bytes::BASE64;
use crate::command::txn::Txn;
use crate::command::{Command, CommandError, RequestId, UserRef};
use crate::leases::types::{Checkpoint, Label};
use crate::store::cluster_state::{Publication, StoredLevel};
use raw::{RawValues, take_value};

pub(crate) mod raw;
pub(crate) mod time;
mod txn;

const SET: &str = "SET";
const DELETE: &str = "DELETE";
/// The commands without keys and values.
const PLAIN: [&str; 11] = [
    "FORGET",
    "EVICT",
    "COMPACT",
    "HISTORY",
    "BUMP",
    "GRANT",
    "REVOKE",
    "CHECKPOINT",
    "ACCESS",
    "UPGRADE",
    "PUBLISH",
];

/// The longest command with an empty key and value.
const LONGEST_FRAME: &str =
    r#"{"command":"DELETE","key64":"","value64":"","if_mod_revision":18446744073709551615}"#;

/// Enough for the names and numbers in a typical transaction, so that its buffer need not grow.
const TXN_SYNTAX_BYTES: usize = 384;

/// How to write each byte in JSON text: 0 means unescaped, `u` means `\u00xx`, any other letter follows a backslash.
const ESCAPES: [u8; 256] = {
    let mut escapes = [0; 256];
    let mut byte = 0;
    while byte < 0x20 {
        escapes[byte] = b'u';
        byte += 1;
    }
    escapes[0x08] = b'b';
    escapes[b'\t' as usize] = b't';
    escapes[b'\n' as usize] = b'n';
    escapes[0x0c] = b'f';
    escapes[b'\r' as usize] = b'r';
    escapes[b'"' as usize] = b'"';
    escapes[b'\\' as usize] = b'\\';
    escapes
};

impl Command {
    /// Returns the maximum length of [`Self::encode`]'s output for a key and value of these lengths in bytes.
    pub const fn max_encoded_bytes(key_len: usize, value_len: usize) -> usize {
        LONGEST_FRAME.len() + base64_len(key_len) + base64_len(value_len)
    }

    /// Encodes the command as the payload of a log entry.
    pub fn encode(&self) -> Bytes {
        self.encode_with(RawValues(Some(Vec::new())))
    }

    fn encode_with<'a>(&'a self, mut raw: RawValues<'a>) -> Bytes {
        let syntax_bytes =
            if matches!(self.inner(), Self::Txn(_)) { TXN_SYNTAX_BYTES } else { LONGEST_FRAME.len() };
        let size_bytes = self.size_bytes();
        let spare_bytes = syntax_bytes + size_bytes / raw::MAX_RUN_BYTES;
        let mut json = Vec::with_capacity(size_bytes + spare_bytes);
        self.append_fields(&mut json, &mut raw);
        if let Self::Txn(txn) = self.inner() {
            append_optional("large", txn.large_result_bytes, &mut json);
        }
        json.push(b'}');
        raw.append_to(&mut json);
        // Memory limits count only the length of an entry.
        json.shrink_to(json.len() + spare_bytes);
        json.into()
    }

    /// Appends the JSON without its closing brace.
    fn append_fields<'a>(&'a self, json: &mut Vec<u8>, raw: &mut RawValues<'a>) {
        let plain = match self {
            Self::Set { key, value, if_mod_revision } => {
                json.extend_from_slice(SET_START);
                Field::new("key", key).append_to(json);
                raw.append_field(value, json);
                return append_optional("if_mod_revision", *if_mod_revision, json);
            }
            Self::Delete { key, if_mod_revision } => {
                json.extend_from_slice(br#"{"command":"DELETE","#);
                Field::new("key", key).append_to(json);
                return append_optional("if_mod_revision", *if_mod_revision, json);
            }
            Self::Txn(txn) => return txn::append_fields(txn, json, raw),
            Self::Authenticated(user_ref, command) => {
                command.append_fields(json, raw);
                return append_optional("user", Some(user_ref), json);
            }
            Self::Idempotent(request_id, command) => {
                command.append_fields(json, raw);
                append_optional("request_id", Some(&request_id.id), json);
                return append_optional("issued_revision", request_id.issued, json);
            }
            &Self::CompactTombstones { through } => Plain::CompactTombstones { revision: through },
            &Self::Compact { revision } => Plain::Compact { revision, user: None },
            &Self::LimitHistory { limit_bytes } => Plain::History { limit_bytes, user: None },
            &Self::EvictHistory { through } => Plain::Evict { revision: through },
            &Self::Bump { revision } => Plain::Bump { revision },
            &Self::Grant { lease, ttl_ms, ref label } => {
                Plain::Grant { lease, ttl_ms, label: label.clone(), user: None }
            }
            &Self::Revoke { lease, granted } => Plain::Revoke { lease, granted, user: None },
            Self::Access(change) => Plain::Access { change: change.clone(), user: None },
            Self::Checkpoint(checkpoint) => Plain::Checkpoint(checkpoint.clone()),
            &Self::Upgrade { feature_level } => Plain::Upgrade(StoredLevel::new(feature_level)),
            Self::Publish(publication) => Plain::Publish(publication.clone()),
        };
        serde_json::to_writer(&mut *json, &plain).expect("all map keys in a command should be strings");
        json.pop();
    }

    /// Decodes a command from JSON, whether written by [`Self::encode`], by hand or by another program.
    ///
    /// # Errors
    /// Fails if the bytes are not a known command. [`CommandError::Unknown`] takes precedence over errors in other
    /// fields, which only a version that supports the command can validate.
    pub fn decode(entry: &[u8]) -> Result<Self, CommandError> {
        Parts::new(entry).decode()
    }

    fn decode_any(json: &[u8], rest: &mut &[u8]) -> Result<Self, CommandError> {
        // Without this check, the derived parser would also accept a JSON array of the fields' values.
        if json.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
            return Err(CommandError::Malformed { reason: "not a JSON object".to_owned() });
        }
        let raw: RawCommand<'_> = match serde_json::from_slice(json) {
            Ok(raw) => raw,
            Err(error) => {
                return match command_name(json) {
                    Some(Text(name)) if known(&name).is_none() => decode_other(&name, json, rest),
                    Some(_) | None => Err(malformed(&error)),
                };
            }
        };
        let Some(command) = known(&raw.command.0) else { return decode_other(&raw.command.0, json, rest) };
        let key = decode_bytes(command, "key", raw.key, raw.key64)?
            .ok_or(CommandError::Missing { command, field: "key" })?;
        if key.is_empty() {
            return Err(CommandError::EmptyKey);
        }
        let value = decode_bytes(command, "value", raw.value, raw.value64)?;
        let value = take_value(command, value, raw.value_bytes, rest)?;
        let if_mod_revision = raw.if_mod_revision.map(Revision::new);
        let command = match (command, value) {
            (SET, Some(value)) => Self::Set { key, value, if_mod_revision },
            (SET, None) => return Err(CommandError::Missing { command, field: "value" }),
            (DELETE, None) => Self::Delete { key, if_mod_revision },
            (DELETE, Some(_)) => return Err(CommandError::Unexpected { command, field: "value" }),
            _ => return Err(unknown(command)),
        };
        with_user(with_request_id(command, raw.request_id, raw.issued_revision)?, raw.user)
    }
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
            None if json.starts_with(TXN_START) => txn::decode(json, &mut rest)?,
            None => Command::decode_any(json, &mut rest)?,
        };
        if rest.is_empty() && self.raw.len() != 1 { Ok(command) } else { Err(raw::wrong_length()) }
    }
}

/// Appends a comma and a field, if it has a value.
fn append_optional(name: &str, value: Option<impl Serialize>, json: &mut Vec<u8>) {
    if let Some(value) = value {
        [",\"", name, "\":"].iter().for_each(|part| json.extend_from_slice(part.as_bytes()));
        serde_json::to_writer(json, &value).expect("writing to a Vec cannot fail");
    }
}

/// Wraps the command in `Command::Authenticated` if there is a user.
fn with_user(command: Command, user_ref: Option<UserRef>) -> Result<Command, CommandError> {
    match user_ref {
        Some(user_ref) if user_ref.user().is_empty() => {
            Err(CommandError::Malformed { reason: "the user name is empty".to_owned() })
        }
        Some(user_ref) => Ok(Command::Authenticated(user_ref, Box::new(command))),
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
    if let Command::Txn(Txn { large_result_bytes: Some(bytes), .. }) = command {
        suffix += Cow::from(format!(",\"large\":{bytes}"));
    }
    suffix + "}"
}

/// Wraps the command in `Command::Idempotent` if there is a request id.
fn with_request_id(
    command: Command,
    id: Option<Text<'_>>,
    issued: Option<Revision>,
) -> Result<Command, CommandError> {
    match id {
        Some(Text(id)) if id.is_empty() => {
            Err(CommandError::Malformed { reason: "the request_id is empty".to_owned() })
        }
        Some(Text(id)) => {
            Ok(Command::Idempotent(RequestId { id: id.into_owned(), issued }, Box::new(command)))
        }
        None if issued.is_some() => Err(CommandError::Malformed {
            reason: "issued_revision is set, but request_id is missing".to_owned(),
        }),
        None => Ok(command),
    }
}

/// A key or value to be written as JSON, in a command or a snapshot line.
pub(crate) struct Field<'a> {
    name: &'static str,
    bytes: &'a [u8],
    form: Form,
}

#[derive(Clone, Copy)]
enum Form {
    /// Text without escapes.
    Plain,
    /// Text with escapes; `len` is the escaped length.
    Escaped {
        len: usize,
    },
    Base64,
}

impl Form {
    fn detect(bytes: &[u8]) -> Self {
        if is_plain_ascii(bytes) {
            return Self::Plain;
        }
        // Binary data usually fails within its first bytes.
        if std::str::from_utf8(bytes).is_err() {
            return Self::Base64;
        }
        match escaped_len(bytes) {
            len if len == bytes.len() => Self::Plain,
            len if len > base64_len(bytes.len()) => Self::Base64,
            len => Self::Escaped { len },
        }
    }
}

/// Whether there are at least 16 bytes, and all are ASCII without escapes. The last chunk overlaps the previous one,
/// because checking a remainder byte by byte would cost more than all the rest of a short key or value.
fn is_plain_ascii(bytes: &[u8]) -> bool {
    let is_plain = |chunk: &[u8; 16]| {
        !chunk.iter().fold(false, |found, byte| found | needs_escape(*byte) | !byte.is_ascii())
    };
    bytes.last_chunk().is_some_and(is_plain) && bytes.as_chunks().0.iter().all(is_plain)
}

impl<'a> Field<'a> {
    pub(crate) fn new(name: &'static str, bytes: &'a [u8]) -> Self {
        Self { name, bytes, form: Form::detect(bytes) }
    }

    /// Consumes a field if it is exactly as [`Self::append_to`] writes it, and returns its bytes.
    pub(crate) fn take(rest: &mut &'a [u8], name: &'static str) -> Option<Cow<'a, [u8]>> {
        let field = *rest;
        skip(rest, b"\"")?;
        skip(rest, name.as_bytes())?;
        if skip(rest, b"64\":\"").is_some() {
            let end = memchr::memchr(b'"', rest)?;
            // The decoder accepts only canonical base64.
            let bytes = BASE64.decode(&rest[..end]).ok()?;
            *rest = &rest[end + 1..];
            return matches!(Form::detect(&bytes), Form::Base64).then(|| bytes.into());
        }
        skip(rest, b"\":")?;
        let string = *rest;
        skip(rest, b"\"")?;
        if let Some(text) = take_text(rest) {
            return skip(rest, b"\"").map(|()| text.into());
        }
        let text: String = serde_json::Deserializer::from_slice(string).into_iter().next()?.ok()?;
        let mut canonical = Vec::new();
        Field::new(name, text.as_bytes()).append_to(&mut canonical);
        *rest = field.strip_prefix(&canonical[..])?;
        Some(text.into_bytes().into())
    }

    pub(crate) fn encoded_len(&self) -> usize {
        r#""":"""#.len()
            + self.name.len()
            + match self.form {
                Form::Plain => self.bytes.len(),
                Form::Escaped { len } => len,
                Form::Base64 => "64".len() + base64_len(self.bytes.len()),
            }
    }

    pub(crate) fn append_to(&self, json: &mut Vec<u8>) {
        json.push(b'"');
        json.extend_from_slice(self.name.as_bytes());
        if matches!(self.form, Form::Base64) {
            json.extend_from_slice(b"64");
        }
        json.extend_from_slice(b"\":\"");
        match self.form {
            Form::Plain => json.extend_from_slice(self.bytes),
            Form::Escaped { .. } => append_escaped(json, self.bytes),
            Form::Base64 => {
                let start = json.len();
                json.resize(start + base64_len(self.bytes.len()), 0);
                let written = BASE64.encode_slice(self.bytes, &mut json[start..]);
                assert_eq!(
                    written.ok(),
                    Some(json.len() - start),
                    "the base64 output should have the computed length"
                );
            }
        }
        json.push(b'"');
    }
}

/// The prefixes of a SET and a transaction as [`Command::encode`] writes them.
const SET_START: &[u8] = br#"{"command":"SET","#;
const TXN_START: &[u8] = br#"{"command":"TXN","#;

/// Returns the key of a SET in the canonical encoding, if the key is text without escapes.
pub(crate) fn plain_key_of_set(mut json: &[u8]) -> Option<&[u8]> {
    take_key_of_set(&mut json)
}

fn take_key_of_set<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    skip(rest, SET_START)?;
    skip(rest, br#""key":""#)?;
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
    with_request_id(set, request_id.map(|id| Text(id.into())), None).ok()
}

/// Consumes `expected` from the input; `None` if the input does not start with it.
pub(crate) fn skip(rest: &mut &[u8], expected: &[u8]) -> Option<()> {
    *rest = rest.strip_prefix(expected)?;
    Some(())
}

/// Consumes text up to the next quote. `None` if there is no quote, or the text has or needs an escape, or is not
/// UTF-8.
fn take_text<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (text, after) = rest.split_at(memchr::memchr(b'"', rest)?);
    *rest = after;
    matches!(Form::detect(text), Form::Plain).then_some(text)
}

const fn needs_escape(byte: u8) -> bool {
    byte < 0x20 || byte == b'"' || byte == b'\\'
}

const fn base64_len(len: usize) -> usize {
    len.div_ceil(3) * 4
}

fn escaped_len(text: &[u8]) -> usize {
    // Unlike a lookup in `ESCAPES`, this is vectorized. The sum for a chunk fits into a byte.
    let extra = |byte: &u8| {
        let is_long = (*byte < 0x08) | (*byte == 0x0b) | (0x0e..0x20).contains(byte);
        u8::from(needs_escape(*byte)) + 4 * u8::from(is_long)
    };
    let sum = |chunk: &[u8]| usize::from(chunk.iter().map(extra).fold(0, u8::wrapping_add));
    let (chunks, rest) = text.as_chunks::<32>();
    text.len() + chunks.iter().map(|chunk| sum(chunk)).sum::<usize>() + sum(rest)
}

fn append_escaped(json: &mut Vec<u8>, text: &[u8]) {
    let mut copied = 0;
    for (at, byte) in text.iter().enumerate() {
        let escape = ESCAPES[usize::from(*byte)];
        if escape == 0 {
            continue;
        }
        json.extend_from_slice(&text[copied..at]);
        copied = at + 1;
        json.extend_from_slice(&[b'\\', escape]);
        if escape == b'u' {
            let digits = b"0123456789abcdef";
            json.extend_from_slice(&[
                b'0',
                b'0',
                digits[usize::from(byte >> 4)],
                digits[usize::from(byte & 15)],
            ]);
        }
    }
    json.extend_from_slice(&text[copied..]);
}

/// The union of all commands' fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCommand<'a> {
    #[serde(borrow)]
    command: Text<'a>,
    key: Option<Text<'a>>,
    key64: Option<Text<'a>>,
    value: Option<Text<'a>>,
    value64: Option<Text<'a>>,
    value_bytes: Option<usize>,
    if_mod_revision: Option<u64>,
    user: Option<UserRef>,
    request_id: Option<Text<'a>>,
    issued_revision: Option<Revision>,
}

/// Text that is borrowed if it has no escapes. (A bare `Option<Cow<str>>` would always be copied.)
///
/// In a struct of such fields, one `#[serde(borrow)]` is enough: there it only ties the lifetime to the input.
#[derive(Deserialize)]
pub(crate) struct Text<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

/// Deserializes only the name of a command, ignoring its other fields.
#[derive(Deserialize)]
struct CommandName<'a> {
    #[serde(borrow)]
    command: Text<'a>,
}

/// A command without keys and values.
#[derive(Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "UPPERCASE", deny_unknown_fields)]
enum Plain {
    #[serde(rename = "FORGET")]
    CompactTombstones {
        revision: Revision,
    },
    Compact {
        revision: Revision,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    History {
        limit_bytes: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    Evict {
        revision: Revision,
    },
    Bump {
        revision: Revision,
    },
    Grant {
        lease: LeaseId,
        ttl_ms: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        label: Option<Label>,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    Revoke {
        lease: LeaseId,
        #[serde(skip_serializing_if = "Option::is_none")]
        granted: Option<LogIndex>,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
    Checkpoint(Checkpoint),
    Upgrade(StoredLevel),
    Publish(Publication),
    Access {
        change: AccessChange,
        #[serde(skip_serializing_if = "Option::is_none")]
        user: Option<UserRef>,
    },
}

impl Plain {
    /// Converts the parsed JSON into the command and its user.
    fn command(self) -> Result<(Command, Option<UserRef>), CommandError> {
        Ok(match self {
            Self::CompactTombstones { revision } => (Command::CompactTombstones { through: revision }, None),
            Self::Compact { revision, user } => (Command::Compact { revision }, user),
            Self::History { limit_bytes, user } => (Command::LimitHistory { limit_bytes }, user),
            Self::Evict { revision } => (Command::EvictHistory { through: revision }, None),
            Self::Bump { revision } => (Command::Bump { revision }, None),
            Self::Grant { lease, ttl_ms, label, user } => (Command::Grant { lease, ttl_ms, label }, user),
            Self::Revoke { lease, granted, user } => (Command::Revoke { lease, granted }, user),
            Self::Checkpoint(checkpoint) => (Command::Checkpoint(checkpoint), None),
            Self::Access { change, user } => (Command::Access(change), user),
            Self::Upgrade(level) => {
                let feature_level = level.supported().map_err(CommandError::NewerLevel)?;
                (Command::Upgrade { feature_level }, None)
            }
            Self::Publish(publication) => (Command::Publish(publication), None),
        })
    }
}

/// Decodes any command but SET and DELETE.
fn decode_other(name: &str, json: &[u8], rest: &mut &[u8]) -> Result<Command, CommandError> {
    if name == txn::TXN {
        return txn::decode(json, rest);
    }
    if !PLAIN.contains(&name) {
        return Err(unknown(name));
    }
    match serde_json::from_slice(json).map_err(|error| malformed(&error))? {
        Plain::Grant { lease: LeaseId::NONE, .. } => {
            Err(CommandError::Malformed { reason: "lease id must not be 0".to_owned() })
        }
        plain => {
            let (command, user_ref) = plain.command()?;
            with_user(command, user_ref)
        }
    }
}

fn known(name: &str) -> Option<&'static str> {
    [SET, DELETE].into_iter().find(|known| *known == name)
}

fn unknown(name: &str) -> CommandError {
    CommandError::Unknown { name: name.to_owned() }
}

fn malformed(error: &serde_json::Error) -> CommandError {
    CommandError::Malformed { reason: error.to_string() }
}

/// Extracts the name of a command whose other fields cannot be parsed.
fn command_name(json: &[u8]) -> Option<Text<'_>> {
    let named: CommandName<'_> = serde_json::from_slice(json).ok()?;
    Some(named.command)
}

/// Decodes a field from its text or base64 form. The allocation has no spare capacity, because the store keeps it.
fn decode_bytes(
    command: &'static str,
    field: &'static str,
    text: Option<Text<'_>>,
    base64: Option<Text<'_>>,
) -> Result<Option<Bytes>, CommandError> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(CommandError::Ambiguous { command, field }),
        (Some(Text(text)), None) => Ok(Some(Bytes::from(text.into_owned().into_bytes().into_boxed_slice()))),
        (None, Some(Text(base64))) => match BASE64.decode(base64.as_bytes()) {
            // The decoder allocates up to two bytes more, which puts a round size into the next size class.
            Ok(bytes) if bytes.len().is_multiple_of(256) => Ok(Some(Bytes::copy_from_slice(&bytes))),
            Ok(bytes) => Ok(Some(Bytes::from(bytes.into_boxed_slice()))),
            Err(error) => Err(CommandError::Base64 { field, reason: error.to_string() }),
        },
    }
}

#[cfg(test)]
mod tests;
