//! The snapshot lines of the history.
//!
//! ```text
//! {"history_limit_bytes":0,"compacted":0,"restored":0,"archived":0,"time_ms":1798761600500,"floor_time_ms":0}
//! {"change":2,"time_ms":1798761600000,"key":"a","absent_since":0}
//! {"change":3,"time_ms":1798761600200,"user":"ann","key":"a","value":"old","create_revision":2,"mod_revision":2,…}
//! {"change":3,"op":1,"delete":true,"cause":"deleted","key":"b","size":90000,"create_revision":2,…}
//! {"change":3,"op":2,"schema":{"before":{"schema_of":"app/","json":"{}"}}}
//! ```
//!
//! A change's line describes the state that the change replaced. Only the first change of a revision has the time, the
//! user and the message; the others have their position. The changes of schemas come last, and have both states.

use std::borrow::Cow;
use std::sync::Arc;

use lograft_types::{LeaseId, LogIndex, Revision, is_default};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use super::field::Field;
use super::{Totals, append_json, append_metadata, append_pair, digits, metadata_bytes};
use crate::history::changeset::{Author, Before, Changeset, DeleteCause, Record};
use crate::history::retention::RevisionAges;
use crate::schemas::SchemaChange;
use crate::store::state_hash::with_number;

/// The replicated settings and clock of the history. The line is omitted if all fields are 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HistoryLine {
    /// The limit of the history in bytes; 0: the default.
    #[serde(rename = "history_limit_bytes")]
    pub(crate) limit_bytes: u64,
    /// The revision of the last explicit compaction.
    pub(crate) compacted: Revision,
    /// The revision at which the cluster was last restored.
    pub(crate) restored: Revision,
    /// The last revision that was moved to the archive. Changesets up to this revision may have gaps between them.
    pub(crate) archived: Revision,
    /// The latest time that a leader has written into the log, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
    /// The time of the last revision that has left the log.
    pub(crate) floor_time_ms: u64,
    /// Which revisions are recent. Omitted if all its fields are 0 or empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) retention: RevisionAges,
    /// The last compaction that purges the members' files. Omitted if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) purge: Option<Purge>,
}

/// A compaction whose discarded values must also leave every member's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Purge {
    /// The compaction's revision.
    pub revision: Revision,
    /// The index of its entry. Snapshots before it, and entries up to it, may hold such values.
    pub index: LogIndex,
}

impl HistoryLine {
    /// Returns the line's numbers in order; `None` if the line is omitted.
    fn numbers(&self) -> Option<impl Iterator<Item = u64>> {
        let Self { limit_bytes, compacted, restored, archived, time_ms, floor_time_ms, retention, purge } =
            self;
        let fixed = [*limit_bytes, compacted.get(), restored.get(), archived.get(), *time_ms, *floor_time_ms];
        let retention = retention.numbers().take(if is_default(retention) { 0 } else { usize::MAX });
        let purge = purge.iter().flat_map(|purge| [purge.revision.get(), purge.index.get()]);
        (*self != Self::default()).then(|| fixed.into_iter().chain(retention).chain(purge))
    }

    pub(crate) fn hash(&self) -> u128 {
        let bytes = self.numbers().map(|numbers| numbers.flat_map(u64::to_le_bytes).collect::<Vec<_>>());
        bytes.map_or(0, |bytes| XxHash3_128::oneshot(&bytes))
    }

    pub(crate) fn line_bytes(&self) -> u64 {
        let mut names =
            r#"{"history_limit_bytes":,"compacted":,"restored":,"archived":,"time_ms":,"floor_time_ms":}"#
                .len()
                + "\n".len();
        if !is_default(&self.retention) {
            names += r#","retention":"#.len() + self.retention.syntax_bytes();
        }
        if self.purge.is_some() {
            names += r#","purge":{"revision":,"index":}"#.len();
        }
        self.numbers().map_or(0, |numbers| names as u64 + numbers.map(digits).sum::<u64>())
    }
}

/// One record of the history.
#[derive(Clone, Debug)]
pub(crate) struct ChangeLine<'a> {
    pub(crate) revision: Revision,
    /// The record's position in its revision.
    pub(crate) op: u32,
    /// Present if `op` is 0.
    pub(crate) author: Option<Cow<'a, Author>>,
    /// Absent unless `op` is 0.
    pub(crate) message: Option<Arc<str>>,
    /// False unless `op` is 0.
    pub(crate) is_import: bool,
    pub(crate) changed: Changed<'a>,
}

/// What a [`ChangeLine`] is about.
#[derive(Clone, Debug)]
pub(crate) enum Changed<'a> {
    Key(Cow<'a, Record>),
    Schema(Cow<'a, SchemaChange>),
}

impl<'a> ChangeLine<'a> {
    /// Returns the lines of a changeset.
    pub(crate) fn all(revision: Revision, changeset: &'a Changeset) -> impl Iterator<Item = Self> {
        Self::from_op(revision, changeset, 0)
    }

    /// Returns the lines of a changeset from position `first` on.
    pub(crate) fn from_op(
        revision: Revision,
        changeset: &'a Changeset,
        first: u32,
    ) -> impl Iterator<Item = Self> {
        let keys = changeset.records();
        let changed = move |op: usize| match keys.get(op) {
            Some(record) => Changed::Key(Cow::Borrowed(record)),
            None => Changed::Schema(Cow::Borrowed(&changeset.schemas()[op - keys.len()])),
        };
        (first..changeset.len() as u32).map(move |op| Self {
            revision,
            op,
            author: (op == 0).then_some(Cow::Borrowed(&changeset.author)),
            message: changeset.message().filter(|_| op == 0).cloned(),
            is_import: op == 0 && changeset.is_import(),
            changed: changed(op as usize),
        })
    }

    fn user(&self) -> Option<&str> {
        self.author.as_ref()?.user.as_deref()
    }

    /// Returns the fields for the user and the message.
    fn texts(&self) -> impl Iterator<Item = Field<'_>> {
        let named = [("user", self.user()), ("message", self.message.as_deref())];
        named.into_iter().filter_map(|(name, text)| Some(Field::new(name, text?.as_bytes())))
    }

    /// Returns the line's hash; see [`crate::store::state_hash`].
    pub(crate) fn hash(&self) -> u128 {
        let Changed::Key(record) = &self.changed else { return XxHash3_128::oneshot(&self.text()) };
        let Record { key, is_delete, cause, before } = &**record;
        let (size_and_type, create_revision, version, lease) =
            before.metadata().map_or((0, 0, 0, LeaseId::NONE), |old| {
                let size_and_type = u64::from(old.size_bytes) + (u64::from(old.value_type.bits()) << 32);
                (size_and_type, old.create_revision.get(), old.version, old.lease)
            });
        let numbers = [
            self.revision.get(),
            self.op.into(),
            self.author.as_ref().map_or(0, |author| author.time_ms),
            u64::from(*is_delete) + cause.map_or(0, |cause| cause as u64) + (u64::from(self.is_import) << 32),
            before.since().get(),
            size_and_type,
            create_revision,
            version,
            lease.get(),
        ];
        let mut bytes = [0; 104];
        bytes[..16].copy_from_slice(&XxHash3_128::oneshot(key).to_le_bytes());
        if let Some(user) = self.user() {
            bytes[16..32].copy_from_slice(&XxHash3_128::oneshot(user.as_bytes()).to_le_bytes());
        }
        bytes[32..].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        let message_hash =
            |message: &Arc<str>| XxHash3_128::oneshot_with_seed(self.revision.get(), message.as_bytes());
        XxHash3_128::oneshot(&bytes)
            .wrapping_add(value_hash(self.revision, before))
            .wrapping_add(self.message.as_ref().map_or(0, message_hash))
    }

    /// Returns the parts of the hash and length of a changeset's lines that change when its values are dropped.
    pub(crate) fn value_totals(revision: Revision, changeset: &'a Changeset) -> Totals {
        let mut totals = Totals::default();
        for record in changeset.records() {
            totals.add(Totals {
                hash_sum: value_hash(revision, &record.before),
                size_bytes: state_bytes(record),
            });
        }
        for line in Self::from_op(revision, changeset, changeset.records().len() as u32) {
            totals.add(Totals { hash_sum: line.hash(), size_bytes: line.line_bytes() });
        }
        totals
    }

    /// Returns the line with its newline.
    fn text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        self.append_to(&mut text);
        text.push(b'\n');
        text
    }

    /// Returns the length of the line in bytes, including the newline.
    pub(crate) fn line_bytes(&self) -> u64 {
        let Changed::Key(record) = &self.changed else { return self.text().len() as u64 };
        let named = |name: &str, number| name.len() as u64 + digits(number);
        let position = match &self.author {
            Some(author) => named(",\"time_ms\":", author.time_ms),
            None => named(",\"op\":", self.op.into()),
        };
        let texts: usize = self.texts().map(|field| 1 + field.encoded_len()).sum();
        let delete = if record.is_delete { DELETE.len() + cause_field(record.cause).len() } else { 0 };
        let import = if self.is_import { IMPORT.len() } else { 0 };
        named("{\"change\":", self.revision.get())
            + position
            + (texts + import + delete) as u64
            + state_bytes(record)
    }

    /// Appends the line without its newline.
    pub(super) fn append_to(&self, out: &mut Vec<u8>) {
        append_json("{\"change\":", self.revision.get(), out);
        match &self.author {
            Some(author) => append_json(",\"time_ms\":", author.time_ms, out),
            None => append_json(",\"op\":", self.op, out),
        }
        for field in self.texts() {
            out.push(b',');
            field.append_to(out);
        }
        if self.is_import {
            out.extend_from_slice(IMPORT);
        }
        match &self.changed {
            Changed::Key(record) => append_record(record, out),
            Changed::Schema(change) => append_json(SCHEMA, change, out),
        }
        out.push(b'}');
    }
}

fn append_record(Record { key, is_delete, cause, before }: &Record, out: &mut Vec<u8>) {
    if *is_delete {
        out.extend_from_slice(DELETE);
        out.extend_from_slice(cause_field(*cause));
    }
    out.push(b',');
    match before {
        Before::Retained { stored, .. } => append_pair(key, stored, out),
        Before::Absent { since } => {
            Field::new("key", key).append_to(out);
            append_json(",\"absent_since\":", since.get(), out);
        }
        Before::Dropped(metadata) => {
            Field::new("key", key).append_to(out);
            append_json(",\"size\":", metadata.size_bytes, out);
            append_metadata(*metadata, out);
        }
    }
}

/// The name of the field that has the change of a schema.
pub(super) const SCHEMA: &str = ",\"schema\":";

/// The field that marks the first change of an import.
pub(super) const IMPORT: &[u8] = b",\"import\":true";

/// The field that marks a deletion.
pub(super) const DELETE: &[u8] = b",\"delete\":true";

/// Returns the field that follows [`DELETE`].
pub(super) const fn cause_field(cause: Option<DeleteCause>) -> &'static [u8] {
    match cause {
        None => b"",
        Some(DeleteCause::Deleted) => br#","cause":"deleted""#,
        Some(DeleteCause::Expired) => br#","cause":"expired""#,
        Some(DeleteCause::Revoked) => br#","cause":"revoked""#,
    }
}

fn value_hash(revision: Revision, before: &Before) -> u128 {
    match before {
        Before::Retained { hash, .. } => with_number(u128::from_le_bytes(*hash), revision.get()),
        Before::Absent { .. } | Before::Dropped(_) => 0,
    }
}

/// Returns the length of a record's line from the comma before its key to the newline.
fn state_bytes(Record { key, before, .. }: &Record) -> u64 {
    let with_key = |name: &str| (",}\n".len() + Field::new("key", key).encoded_len() + name.len()) as u64;
    match before {
        // The comma takes the place of the opening brace of the pair's line.
        Before::Retained { line_bytes, .. } => (*line_bytes).into(),
        Before::Absent { since } => with_key(",\"absent_since\":") + digits(since.get()),
        Before::Dropped(metadata) => {
            with_key(",\"size\":") + digits(metadata.size_bytes.into()) + metadata_bytes(*metadata)
        }
    }
}
