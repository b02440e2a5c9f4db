//! The JSON form of the [`v1`] messages, used by the HTTP API and by `-w json`.
//!
//! `build.rs` derives `Serialize` for the responses and `Deserialize` for the bodies of requests, by these rules:
//! - A message is an object. Its fields have the names of the proto, and are written in the order of their numbers.
//! - Bytes are base64: `key_bytes` is `key64`. A response has exactly one of `key` and `key64`.
//! - An id is a decimal number as text, because JavaScript would round it. A request may also give a number. A `uint64`
//!   is an id if the last word of its name is `id`, `lease` or `incarnation`. Other numbers are plain numbers.
//! - An enum is the name of its value. The field of a `oneof` is a field of its message.
//! - A response has every field, except absent messages and absent `optional` fields.
//! - A request may leave out any field. An unknown or repeated field, `null`, an array in place of an object, and an
//!   empty `start` or `end` are errors.
//!
//! Caveats: `build.rs` lists the exceptions to the last two rules. This is not protobuf's canonical JSON mapping;
//! `docs/decisions/json.md` says why.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::{Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::v1;

#[allow(unused_variables, clippy::all, reason = "generated")]
mod generated {
    use super::*;
    include!(concat!(env!("OUT_DIR"), "/json.rs"));
}

#[cfg(test)]
mod tests;

pub use generated::FIELDS;

/// How a proto field appears in JSON. The OpenAPI description is generated from this.
#[derive(Debug)]
pub struct Field {
    /// The name in the proto, such as `lograft.v1.KeyValue.key_bytes`.
    pub full_name: &'static str,
    /// The field's number in the proto.
    pub number: u32,
    /// The type in the proto, such as `uint64`, or the full name of a message or an enum.
    pub proto_type: &'static str,
    /// The name in JSON, such as `key64`.
    pub name: &'static str,
    /// Whether the field is an id, which is written as text.
    pub is_id: bool,
    /// Whether every response has the field.
    pub is_always_written: bool,
    /// Whether a request must have the field.
    pub is_required: bool,
    /// Whether a request must not have the field.
    pub is_refused: bool,
    /// Whether a request may give `null`, which means "absent".
    pub is_nullable: bool,
}

/// Formats an id as a decimal string, its JSON representation.
pub fn id_text(id: u64) -> String {
    id.to_string()
}

/// Serializes a keys-only List response without values. The message cannot distinguish omitted from empty values.
pub fn keys_only(list: &v1::ListResponse) -> impl Serialize {
    Object(list, Values::Omitted)
}

/// Serializes a Changes response for which no values were requested.
pub fn changes_without_values(changes: &v1::ChangesResponse) -> impl Serialize {
    Object(changes, Values::Omitted)
}

/// Serializes a keys-only Diff response without values.
pub fn diff_without_values(diff: &v1::DiffResponse) -> impl Serialize {
    Object(diff, Values::Omitted)
}

/// Parses a transaction from JSON.
///
/// # Errors
/// Fails if `json` is not a valid transaction. The message includes the parse error and an example.
pub fn parse_txn(json: &str) -> Result<v1::TxnRequest, String> {
    serde_json::from_str(json).map_err(|why| {
        let example = r#"{"compare":[{"key":"a","version":0}],"success":[{"set":{"key":"a","value":"b"}}]}"#;
        format!("this is not a transaction ({why}); example: {example}")
    })
}

/// A response, or a message nested in a response.
trait Response {
    /// Serializes the message's fields into `object`.
    fn write<O: SerializeMap>(&self, object: &mut O, values: Values) -> Result<(), O::Error>;
}

/// Whether keys are written with their values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Values {
    Shown,
    Omitted,
}

/// Serializes a message as a JSON object.
struct Object<'a, T>(&'a T, Values);

impl<T: Response> Serialize for Object<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        self.0.write(&mut object, self.1)?;
        object.end()
    }
}

/// Serializes messages as a JSON array.
struct Objects<'a, T>(&'a [T], Values);

impl<T: Response> Serialize for Objects<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|message| Object(message, self.1)))
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Writes the bytes if there are any, and otherwise the text, even if it is empty.
fn write_text_or_bytes<O: SerializeMap>(
    object: &mut O,
    (name, text): (&str, &String),
    (name64, bytes): (&str, &Bytes),
) -> Result<(), O::Error> {
    if bytes.is_empty() {
        object.serialize_entry(name, text)
    } else {
        object.serialize_entry(name64, &Base64(bytes.clone()))
    }
}

/// Serializes an event's key-value pair, omitting the value for a deletion.
fn write_event_kv<O: SerializeMap>(event: &v1::Event, object: &mut O) -> Result<(), O::Error> {
    let values = match event.r#type() {
        v1::event::Type::Set => Values::Shown,
        v1::event::Type::Delete => Values::Omitted,
    };
    event.kv.as_ref().map_or(Ok(()), |kv| object.serialize_entry("kv", &Object(kv, values)))
}

/// Serializes a lease's keys without their values. An empty list is omitted.
fn write_time_to_live_response_kvs<O: SerializeMap>(
    lease: &v1::TimeToLiveResponse,
    object: &mut O,
) -> Result<(), O::Error> {
    if lease.kvs.is_empty() {
        return Ok(());
    }
    object.serialize_entry("kvs", &Objects(&lease.kvs, Values::Omitted))
}

/// Serializes the latencies as one object, `p99_us`, with a field per stage.
fn write_status_response_latencies<O: SerializeMap>(
    status: &v1::StatusResponse,
    object: &mut O,
) -> Result<(), O::Error> {
    let by_stage: BTreeMap<_, _> =
        status.latencies.iter().map(|v1::StageLatency { stage, p99_us }| (stage, p99_us)).collect();
    object.serialize_entry("p99_us", &by_stage)
}

/// A request body, or a message nested in a request body.
trait Request {
    /// The names of the allowed fields.
    const FIELDS: &[&str];
    /// The names of the required fields.
    const REQUIRED: &[&str];
    /// Whether the message consists only of a `oneof`, and so must have exactly one field.
    const IS_CHOICE: bool;

    /// Reads the value of one of [`Self::FIELDS`]. Returns `false` for a `null` that means "absent".
    fn read<'de, O: MapAccess<'de>>(&mut self, name: &str, object: &mut O) -> Result<bool, O::Error>;

    /// Validates the parsed message. `given` lists the fields that were present.
    fn check(&self, given: &[&str]) -> Result<(), &'static str>;
}

/// A serde visitor that deserializes a JSON object into a message.
struct Reader<T>(T);

impl<'de, T: Request> Visitor<'de> for Reader<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<O: MapAccess<'de>>(mut self, mut object: O) -> Result<T, O::Error> {
        let mut seen = Vec::new();
        let mut given = Vec::new();
        while let Some(name) = object.next_key::<String>()? {
            let Some(&name) = T::FIELDS.iter().find(|known| **known == name) else {
                let unknown = if T::IS_CHOICE { O::Error::unknown_variant } else { O::Error::unknown_field };
                return Err(unknown(&name, T::FIELDS));
            };
            if seen.contains(&name) {
                return Err(O::Error::duplicate_field(name));
            }
            seen.push(name);
            if self.0.read(name, &mut object)? {
                given.push(name);
            }
        }
        if let Some(name) = T::REQUIRED.iter().find(|name| !given.contains(name)) {
            return Err(O::Error::missing_field(name));
        }
        if T::IS_CHOICE && given.is_empty() {
            return Err(O::Error::custom(format!("expected one of `{}`", T::FIELDS.join("`, `"))));
        }
        self.0.check(&given).map_err(O::Error::custom)?;
        Ok(self.0)
    }
}

/// Sets the `oneof` called `name`. Fails if it is already set.
fn choose<T, E: Error>(name: &str, oneof: &mut Option<T>, value: T) -> Result<(), E> {
    oneof.replace(value).map_or(Ok(()), |_| Err(E::custom(format!("more than one {name} is given"))))
}

/// Looks up an enum value by its name in the proto.
fn named<T, E: Error>(name: String, value_of: fn(&str) -> Option<T>) -> Result<T, E> {
    value_of(&name).ok_or_else(|| E::custom(format!("unknown enum value {name:?}")))
}

/// Rejects an empty range bound. It would mean "unbounded", so an unset shell variable could delete every key.
fn check_bound<E: Error>(bound: &[u8]) -> Result<(), E> {
    if bound.is_empty() {
        return Err(E::custom("range start or end is empty: omit it for an unbounded range"));
    }
    Ok(())
}

/// Rejects a Set without a value, so that an accidentally omitted value is not stored as an empty one.
fn check_set_request(set: &v1::SetRequest, given: &[&str]) -> Result<(), &'static str> {
    let has_value = given.contains(&"value") || given.contains(&"value64");
    if has_value || set.keep_value { Ok(()) } else { Err("set requires a value") }
}

/// Like [`check_set_request`].
fn check_key_change(change: &v1::KeyChange, given: &[&str]) -> Result<(), &'static str> {
    let has_value = given.contains(&"value") || given.contains(&"value64");
    if has_value || change.delete { Ok(()) } else { Err("a change requires a value, or delete") }
}

/// Checks the `Token` fields that apply to only one of `add_token` and `remove_token`.
fn check_change_auth_request(request: &v1::ChangeAuthRequest, _: &[&str]) -> Result<(), &'static str> {
    use v1::change_auth_request::Change;
    match &request.change {
        Some(Change::AddToken(token)) if token.user.is_empty() => Err("missing field `user`"),
        Some(Change::RemoveToken(token)) if token.expires_in_s != 0 => Err("unknown field `expires_in_s`"),
        _ => Ok(()),
    }
}

/// Bytes that are represented as a base64 string.
struct Base64(Bytes);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        bytes
            .map(|bytes| Self(bytes.into()))
            .map_err(|error| D::Error::custom(format!("not base64: {error}")))
    }
}

/// An id in a request, given as a JSON number or a decimal string.
struct Id(u64);

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "an id: a number or a decimal string")]
        enum Either {
            Number(u64),
            Text(String),
        }
        match Either::deserialize(deserializer)? {
            Either::Number(id) => Ok(Self(id)),
            Either::Text(text) => {
                text.parse().map(Self).map_err(|_| D::Error::custom(format!("{text:?} is not a valid id")))
            }
        }
    }
}
