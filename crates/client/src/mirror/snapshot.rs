//! One state of a mirror, and the document that its keys form.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use immutable_chunkmap::map::Map;
use lograft_document::{Document, Kind, NullRule, Schema, Typed, Unreadable, ValueType, read, read_indexed};
use lograft_types::mismatch::Mismatch;
use serde::de::DeserializeOwned;

use super::origin::Origin;
use super::schemas::Schemas;
use crate::{Change, Entry, Error};

/// A change copies up to this many entries, if an earlier state is still in use.
const CHUNK_KEYS: usize = 64;

/// The keys of a [`Mirror`](crate::Mirror) at one revision. It never changes, and cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub(super) prefix: Bytes,
    pub(super) origin: Arc<Origin>,
    pub(super) schemas: Arc<Schemas>,
    pub(super) revision: u64,
    pub(super) entries: Map<Bytes, Entry, CHUNK_KEYS>,
    pub(super) stored: Option<Arc<Snapshot>>,
}

impl Snapshot {
    /// Applies the latest change of some keys. With `is_reset`, there are no others.
    pub(super) fn apply(&mut self, is_reset: bool, changes: BTreeMap<Bytes, Change>) {
        if is_reset {
            self.entries = Map::default();
        }
        self.entries = self.entries.update_many(changes, |key, change, _| match change {
            Change::Set(entry) => Some((key, entry)),
            Change::Delete { .. } | Change::Reset => None,
        });
    }

    /// The revision at which the keys had this state.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the entry of a key, which includes the mirror's prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Entry> {
        self.entries.get(key.as_ref())
    }

    /// Returns all entries, in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Entry> + ExactSizeIterator {
        Entries { pairs: self.entries.into_iter(), left: self.len() }
    }

    /// Returns the entry of a key, and those in the folder of that name.
    pub(super) fn subtree(&self, key: &[u8]) -> impl Iterator<Item = &Entry> {
        // `0` is the byte after the slash.
        let [start, end] = [b"/", b"0"].map(|last| Bytes::from([key, last].concat()));
        self.get(key).into_iter().chain(self.entries.range(start..end).map(|(_, entry)| entry))
    }

    /// Returns the entries of the prefix and its overrides as they are stored, if the request has
    /// [kept](crate::MirrorRequest::keep_stored) them. A state from a mirror's file does not have them.
    pub fn stored(&self) -> Option<impl Iterator<Item = &Entry>> {
        self.stored.as_deref().map(Self::iter)
    }

    /// The schemas by which the keys are read, in the form that [`nested::read`](crate::nested::read) takes.
    pub fn schemas(&self) -> &[Arc<Schema>] {
        self.schemas.parsed()
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Deserializes the [document](Self::document). In a mirror of `app/`, the key `app/db/port` becomes the field
    /// `db.port`. A field that asks for a string gets the text of any value, and one that asks for a number parses text.
    ///
    /// # Errors
    /// As for [`Self::document`], and [`Error::Decode`] if the keys do not form a `T`.
    pub fn nested<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.deserialize(&self.document()?).map_err(|error| {
            Error::Decode(format!(
                "the keys below \"{}\" have another shape: {error}",
                self.prefix.escape_ascii()
            ))
        })
    }

    /// serde's `flatten` and tagged enums take each value as it comes, so a model with those may fit only the text.
    pub(super) fn deserialize<T: DeserializeOwned>(
        &self,
        document: &Document,
    ) -> Result<T, serde_path_to_error::Error<Mismatch>> {
        serde_path_to_error::deserialize(document).or_else(|error| {
            let untyped = self.without_types().and_then(|keys| keys.document().ok());
            untyped.and_then(|untyped| T::deserialize(&untyped).ok()).ok_or(error)
        })
    }

    /// Returns the document that `lograft import` has flattened, without the mirror's prefix. Keys without a type are
    /// read by their schema, as the server reads them; see [`nested::read`](crate::nested::read).
    ///
    /// # Errors
    /// [`Error::Decode`] if the prefix does not end with a slash, a key is also a folder, or a key or value is not UTF-8.
    pub fn document(&self) -> Result<Document, Error> {
        read(self.folder()?, self.iter().map(parts), self.schemas.parsed()).map_err(unreadable)
    }

    /// Like [`Self::document`], but untyped keys `NAME/0`, `NAME/1` and so on form a list even without a schema.
    ///
    /// # Errors
    /// As for [`Self::document`].
    pub fn indexed_document(&self) -> Result<Document, Error> {
        read_indexed(self.folder()?, self.iter().map(parts), self.schemas.parsed()).map_err(unreadable)
    }

    /// Returns the keys as plain text, without types and schemas; `None` if they have neither. The readers of a schema
    /// would not accept empty text for a null, so that stays null where the schema names it, and is left out elsewhere.
    pub fn without_types(&self) -> Option<Self> {
        if self.schemas.is_empty() && self.iter().all(|entry| entry.value_type().is_none()) {
            return None;
        }
        let untyped = self.iter().cloned().filter_map(|mut entry| {
            let value_type = entry.value_type();
            let is_null = value_type.kind() == Some(Kind::Null) && entry.value().is_empty();
            if !(is_null && self.schemas.cover(entry.key())) {
                entry.set_value_type(ValueType::NONE);
            } else if !self
                .schemas
                .parsed()
                .iter()
                .any(|schema| schema.null_at(entry.key(), value_type) == NullRule::Named)
            {
                return None;
            }
            Some((entry.key.clone(), entry))
        });
        Some(Self { schemas: Arc::default(), entries: untyped.collect(), ..self.clone() })
    }

    fn folder(&self) -> Result<&[u8], Error> {
        if !self.prefix.is_empty() && !self.prefix.ends_with(b"/") {
            return Err(Error::Decode("the prefix of nested keys must end with a slash".to_owned()));
        }
        Ok(&self.prefix)
    }
}

fn parts(entry: &Entry) -> (&[u8], &[u8], ValueType) {
    (entry.key(), entry.value(), entry.value_type())
}

fn unreadable(Unreadable { key, why }: Unreadable) -> Error {
    Error::Decode(format!("key \"{}\" cannot be nested: {why}", key.escape_ascii()))
}

/// Adds the exact size to the map's iterator.
struct Entries<I> {
    pairs: I,
    left: usize,
}

impl<'a, I: Iterator<Item = (&'a Bytes, &'a Entry)>> Iterator for Entries<I> {
    type Item = &'a Entry;

    fn next(&mut self) -> Option<&'a Entry> {
        self.left = self.left.checked_sub(1)?;
        self.pairs.next().map(|(_, entry)| entry)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl<'a, I: DoubleEndedIterator<Item = (&'a Bytes, &'a Entry)>> DoubleEndedIterator for Entries<I> {
    fn next_back(&mut self) -> Option<&'a Entry> {
        self.left = self.left.checked_sub(1)?;
        self.pairs.next_back().map(|(_, entry)| entry)
    }
}

impl<'a, I: Iterator<Item = (&'a Bytes, &'a Entry)>> ExactSizeIterator for Entries<I> {}
