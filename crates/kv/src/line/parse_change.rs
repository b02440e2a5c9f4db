//! The parser for the history's change lines. They can outnumber all other lines, so they are parsed by hand.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::Revision;
use lograft_types::mismatch::Mismatch;
use serde::de::IgnoredAny;

use super::change::{ChangeLine, Changed, DELETE, IMPORT, SCHEMA, cause_field};
use super::field::Field;
use super::parse::{take_metadata, take_number};
use crate::command::effect::VersionedValue;
use crate::history::changeset::{Author, Before, DeleteCause, Metadata, Record};
use crate::map::key::Key;
use crate::map::stored_value::StoredValue;
use crate::schemas::SchemaChange;
use crate::store::state_hash::pair_hash;
use crate::text::skip;

/// Consumes a change line in its canonical encoding; `None` if the input starts with anything else.
pub(super) fn take_change(rest: &mut &[u8]) -> Option<ChangeLine<'static>> {
    skip(rest, b"{\"change\":")?;
    let revision = Revision::new(take_number(rest)?);
    let (op, author) = match skip(rest, b",\"op\":") {
        Some(()) => (u32::try_from(take_number(rest)?).ok().filter(|op| *op > 0)?, None),
        None => (0, Some(Cow::Owned(take_author(rest)?))),
    };
    let message =
        if op == 0 && rest.starts_with(b",\"message") { Some(take_name(rest, "message")?) } else { None };
    let is_import = op == 0 && skip(rest, IMPORT).is_some();
    let changed = match skip(rest, SCHEMA.as_bytes()) {
        Some(()) => Changed::Schema(Cow::Owned(take_schema_change(rest)?)),
        None => Changed::Key(Cow::Owned(take_record(rest, revision)?)),
    };
    skip(rest, b"}\n")?;
    (revision > Revision::EMPTY_STORE).then_some(ChangeLine {
        revision,
        op,
        author,
        message,
        is_import,
        changed,
    })
}

fn take_record(rest: &mut &[u8], revision: Revision) -> Option<Record> {
    let is_delete = skip(rest, DELETE).is_some();
    let cause = if is_delete { take_cause(rest) } else { None };
    let state_start = rest.len();
    let key = Key::from(&*take_field(rest, "key").filter(|key| !key.is_empty())?);
    let before = if skip(rest, b",\"absent_since\":").is_some() {
        Before::Absent { since: Revision::new(take_number(rest)?) }
    } else if skip(rest, b",\"size\":").is_some() {
        let size_bytes = u32::try_from(take_number(rest)?).ok()?;
        Before::Dropped(Metadata { size_bytes, ..Metadata::new(&take_metadata(rest)?) })
    } else {
        let value = Bytes::copy_from_slice(&take_field(rest, "value")?);
        let versioned = VersionedValue { value, ..take_metadata(rest)? };
        let line_bytes = u32::try_from(state_start - rest.len() + "}\n".len()).ok()?;
        let stored = StoredValue::with_line(&key, versioned, line_bytes.into());
        Before::Retained { hash: pair_hash(&key, &stored).to_le_bytes(), line_bytes, stored }
    };
    // Reads follow `since` from record to record, which ends only if it always decreases.
    (before.since() < revision).then_some(Record { key, is_delete, cause, before })
}

fn take_schema_change(rest: &mut &[u8]) -> Option<SchemaChange> {
    let change: SchemaChange = serde_json::Deserializer::from_slice(rest).into_iter().next()?.ok()?;
    skip(rest, &serde_json::to_vec(&change).ok()?)?;
    let prefix = change.prefix();
    let is_possible = !prefix.is_empty() && change.sides().all(|schema| schema.prefix == prefix);
    is_possible.then_some(change)
}

/// Describes a line that [`take_change`] rejected.
pub(super) fn change_error(line: &[u8]) -> Mismatch {
    const FIELDS: &str = "change time_ms op user user64 message message64 import delete cause key key64 \
                          absent_since size value value64 create_revision mod_revision version lease type schema";
    let fields: BTreeMap<String, IgnoredAny> = serde_json::from_slice(line).unwrap_or_default();
    match fields.keys().find(|name| !FIELDS.split(' ').any(|known| known == *name)) {
        Some(name) => Mismatch::UnknownField(name.clone()),
        None => Mismatch::Other(
            "invalid change: not in the canonical encoding, or with impossible revisions".to_owned(),
        ),
    }
}

fn take_cause(rest: &mut &[u8]) -> Option<DeleteCause> {
    let causes = [DeleteCause::Deleted, DeleteCause::Expired, DeleteCause::Revoked];
    causes.into_iter().find(|cause| skip(rest, cause_field(Some(*cause))).is_some())
}

fn take_author(rest: &mut &[u8]) -> Option<Author> {
    skip(rest, b",\"time_ms\":")?;
    let time_ms = take_number(rest)?;
    if !rest.starts_with(b",\"user") {
        return Some(Author { time_ms, user: None });
    }
    Some(Author { time_ms, user: Some(take_name(rest, "user")?) })
}

/// Consumes a comma and a field of text that is not empty.
fn take_name(rest: &mut &[u8], name: &'static str) -> Option<Arc<str>> {
    let text = take_field(rest, name).filter(|text| !text.is_empty())?;
    Some(str::from_utf8(&text).ok()?.into())
}

/// Consumes a comma and a field of bytes.
pub(super) fn take_field<'a>(rest: &mut &'a [u8], name: &'static str) -> Option<Cow<'a, [u8]>> {
    skip(rest, b",")?;
    Field::take(rest, name)
}
