//! What a JSON Schema says about the types of a document's values.
//!
//! A schema becomes a graph of [`Part`]s, in which references are resolved, and which has only the keywords that tell
//! types apart or are meant for people. [`place`] follows that graph along a document, and [`describe`] to one key.

pub(crate) mod describe;
mod part;
pub(crate) mod place;

use lograft_types::{Slash, ValueType};
use serde_json::Value;

use crate::path::separators;
use crate::read::Folder;
use part::Part;
use place::Place;

/// The JSON Schema of a prefix, as far as a reader needs it.
#[derive(Debug)]
pub struct Schema {
    prefix: String,
    /// The prefix whose folders are each laid over `prefix`; empty if there is none.
    overrides: String,
    /// The root comes first.
    parts: Vec<Part>,
}

/// What a schema says about null in one place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NullRule {
    /// It is one of the listed types or values.
    Named,
    /// The schema does not rule it out.
    Allowed,
    /// No valid document has it there.
    Refused {
        /// Whether the schema has a mapping there.
        is_mapping: bool,
    },
}

impl Schema {
    /// Parses the schema of a prefix. It never loads a reference.
    ///
    /// # Errors
    /// Says why, if the text is not JSON or a reference leads outside the schema.
    pub fn new(prefix: &str, overrides: &str, json: &str) -> Result<Self, String> {
        let root: Value = serde_json::from_str(json).map_err(|error| format!("it is not JSON: {error}"))?;
        let parts = part::parse(root).map_err(|error| error.to_string())?;
        Ok(Self { prefix: prefix.to_owned(), overrides: overrides.to_owned(), parts })
    }

    /// The prefix.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Says whether a key may be null, whatever the other keys are. An item of a list, which cannot be left out, and a
    /// key to which the schema does not apply are [`NullRule::Allowed`].
    pub fn null_at(&self, key: &[u8], value_type: ValueType) -> NullRule {
        let is_item = separators(key, value_type).last().is_some_and(|(_, slash)| slash == Slash::List);
        match self.root_bytes(key) {
            Some(start) if !is_item => self.place(&key[start..], value_type, None).null_rule(),
            Some(_) | None => NullRule::Allowed,
        }
    }

    /// Returns the place of the folder with this prefix; `None` if the schema does not apply to it.
    pub(crate) fn place_of_folder(&self, prefix: &[u8], folder: &Folder<'_>) -> Option<Place<'_>> {
        Some(match prefix[self.root_bytes(prefix)?..].strip_suffix(b"/") {
            Some(path) => self.place(path, ValueType::NONE, Some(folder)),
            None => Place::root(&self.parts, Some(folder)),
        })
    }

    /// Returns the length of the prefix of the document that has a key.
    fn root_bytes(&self, key: &[u8]) -> Option<usize> {
        if key.starts_with(self.prefix.as_bytes()) {
            return Some(self.prefix.len());
        }
        let rest = key.strip_prefix(self.overrides.as_bytes()).filter(|_| !self.overrides.is_empty())?;
        Some(self.overrides.len() + rest.iter().position(|byte| *byte == b'/')? + 1)
    }

    /// Follows a path from the root. `folder` is what lies at its end, if that is known.
    fn place(&self, path: &[u8], value_type: ValueType, folder: Option<&Folder<'_>>) -> Place<'_> {
        let mut place = Place::root(&self.parts, None);
        let mut start = 0;
        let mut is_item = false;
        for (end, slash) in separators(path, value_type).chain([(path.len(), Slash::Folder)]) {
            let name = String::from_utf8_lossy(&path[start..end]);
            is_item |= value_type.is_none() && place.wants_list() == Some(true);
            place = place.inner(&name, is_item, folder.filter(|_| end == path.len()));
            start = end + 1;
            is_item = slash == Slash::List;
        }
        place
    }
}
