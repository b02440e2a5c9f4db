//! Conversion between the messages of `lograft.v1` and the service's domain types, as methods of
//! [`Call`](crate::call::Call).
//!
//! On the wire, each key or value has both a text field and a bytes field. A request may use either, and a response
//! uses the text field if the data is valid UTF-8.

mod auth;
mod browse;
mod cluster;
mod federation;
mod history;
mod import;
mod kv;
mod lease;
mod samples;
mod schema;
mod settings;
mod top;
mod txn;
mod watch;

use bytes::Bytes;
use lograft_kv::{DeleteCause, KeyRange, RequestId, VersionedValue};
use lograft_node::{Consistency, Header, Limits};
use lograft_proto::v1;
use lograft_service::{Error, validate};
use lograft_types::Revision;

pub use cluster::status_response;
pub use samples::node_samples;
pub use top::{rate_limit_rows, top_rows};
pub(crate) use watch::watch_response;

/// The text and bytes variants of a field, such as `key` and `key_bytes`.
type TextOrBytes = (String, Bytes);

fn either(field: &str, (text, bytes): TextOrBytes) -> Result<Bytes, Error> {
    match (text.is_empty(), bytes.is_empty()) {
        (false, false) => {
            Err(Error::invalid(format!("{field} and {field}_bytes are both given: give one of them")))
        }
        (false, true) => Ok(text.into()),
        (true, _) => Ok(bytes),
    }
}

fn text_or_bytes(bytes: &Bytes) -> TextOrBytes {
    str::from_utf8(bytes)
        .map_or_else(|_| (String::new(), bytes.clone()), |text| (text.to_owned(), Bytes::new()))
}

/// Like [`text_or_bytes`], for a key that is not held in a shared buffer.
fn key_text_or_bytes(key: &[u8]) -> TextOrBytes {
    str::from_utf8(key)
        .map_or_else(|_| (String::new(), Bytes::copy_from_slice(key)), |text| (text.to_owned(), Bytes::new()))
}

/// Validates a prefix or range bound, which may be empty.
fn bound(field: &str, given: TextOrBytes, limits: &Limits) -> Result<Bytes, Error> {
    let bytes = either(field, given)?;
    validate::bound(field, &bytes, limits)?;
    Ok(bytes)
}

/// Returns the range of the keys that begin with `prefix` and lie between `start` (inclusive) and `end` (exclusive). An
/// empty argument does not restrict the range.
fn key_range(
    prefix: TextOrBytes,
    start: TextOrBytes,
    end: TextOrBytes,
    limits: &Limits,
) -> Result<KeyRange, Error> {
    let prefix = bound("prefix", prefix, limits)?;
    let start = bound("start", start, limits)?;
    let end = Some(bound("end", end, limits)?).filter(|end| !end.is_empty());
    Ok(KeyRange::prefix(&prefix).and(&KeyRange { start, end }))
}

/// Returns the range of a request that selects either a single `key` or `range`.
fn key_or_range(key: TextOrBytes, range: KeyRange, limits: &Limits) -> Result<KeyRange, Error> {
    match bound("key", key, limits)? {
        key if key.is_empty() => Ok(range),
        key if range == KeyRange::default() => Ok(KeyRange::only(&key)),
        _ => Err(Error::invalid("a request has either a key or a range: give one of them")),
    }
}

/// Converts a revision field in which 0 means "not set".
fn optional_revision(revision: u64) -> Option<Revision> {
    (revision != 0).then(|| Revision::new(revision))
}

fn request_id(id: String, issued_revision: u64) -> Option<RequestId> {
    let issued = optional_revision(issued_revision);
    (!id.is_empty() || issued.is_some()).then_some(RequestId { id, issued })
}

/// The consistency that a request asks for with its field `serializable`.
pub const fn consistency(serializable: bool) -> Consistency {
    if serializable { Consistency::Serializable } else { Consistency::Linearizable }
}

fn header(header: Header) -> Option<v1::Header> {
    Some(v1::Header {
        cluster_id: header.cluster.get(),
        node_id: header.node.get(),
        term: header.term.get(),
        revision: header.revision.get(),
    })
}

fn key_value(kv: &lograft_kv::KeyValue) -> v1::KeyValue {
    stored_value(&kv.key, &kv.stored)
}

fn stored_value(key: &[u8], stored: &VersionedValue) -> v1::KeyValue {
    let (key, key_bytes) = key_text_or_bytes(key);
    let (value, value_bytes) = text_or_bytes(&stored.value);
    v1::KeyValue {
        key,
        value,
        create_revision: stored.create_revision.get(),
        mod_revision: stored.mod_revision.get(),
        version: stored.version,
        lease: stored.lease.get(),
        key_bytes,
        value_bytes,
        r#type: stored.value_type.to_field(),
    }
}

fn delete_cause(cause: Option<DeleteCause>) -> i32 {
    let cause = match cause {
        None => v1::DeleteCause::CauseUnknown,
        Some(DeleteCause::Deleted) => v1::DeleteCause::Deleted,
        Some(DeleteCause::Expired) => v1::DeleteCause::Expired,
        Some(DeleteCause::Revoked) => v1::DeleteCause::Revoked,
    };
    cause.into()
}
