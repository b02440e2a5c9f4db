//! The message for a write that does not fit a schema.
//!
//! A caller who may not read the whole document learns only about the keys that they write, and only the rule's name.

use lograft_kv::Schema;
use lograft_types::{Reason, quote};

use super::Write;
use super::violations::Violation;
use crate::Error;

/// The violations that one refusal lists.
const MAX_LISTED: usize = 10;

/// Their text. The rest of an error's 1,024 bytes is for the last sentence.
const MAX_LISTED_BYTES: usize = 900;

pub(super) struct Refusal<'a> {
    write: &'a Write<'a>,
    schema: &'a Schema,
    listed: Vec<String>,
    has_unlisted: bool,
    has_hidden: bool,
    /// Whether a document has violations that were not found.
    pub(super) is_partial: bool,
}

impl<'a> Refusal<'a> {
    pub(super) const fn new(write: &'a Write<'a>, schema: &'a Schema) -> Self {
        Self { write, schema, listed: Vec::new(), has_unlisted: false, has_hidden: false, is_partial: false }
    }

    /// Whether further violations would not change the message.
    pub(super) const fn is_full(&self) -> bool {
        self.has_unlisted
    }

    /// Adds a violation in the document of `folder`.
    pub(super) fn add(&mut self, folder: &[u8], violation: Violation) {
        if self.is_full() {
            return;
        }
        let Write { may_read, before, after, .. } = self.write;
        let Violation { name, rule, demand, .. } = violation;
        let key = [folder, &name].concat();
        let may_read = may_read(self.schema.prefix.as_bytes()) && may_read(folder);
        if !may_read && after.last_changed(&key) <= before.revision() {
            self.has_hidden = true;
            return;
        }

        let why = if may_read && !demand.is_empty() { format!("{demand} ({rule})") } else { rule };
        let text = if self.listed.is_empty() {
            format!("{} does not fit the schema of {}: {why}", quote(&key), quote(&self.schema.prefix))
        } else {
            format!("{}: {why}", quote(&key))
        };
        // Several parts of a schema can have the same rule.
        let is_repeated = |listed: &String| listed.starts_with(&quote(&key)) && listed.ends_with(&why);
        if self.listed.iter().any(is_repeated) {
            return;
        }
        let bytes: usize = self.listed.iter().chain([&text]).map(|text| text.len() + 2).sum();
        if self.listed.len() == MAX_LISTED || (bytes > MAX_LISTED_BYTES && !self.listed.is_empty()) {
            self.has_unlisted = true;
        } else {
            self.listed.push(text);
        }
    }

    pub(super) fn into_result(self) -> Result<(), Error> {
        const DETAILS: &str = "a user who may read that prefix gets the details";
        let listed = self.listed.join("; ");
        let why = if self.listed.is_empty() {
            if !self.has_hidden {
                return Ok(());
            }
            format!("the result does not fit the schema of {}; {DETAILS}", quote(&self.schema.prefix))
        } else if self.has_unlisted || self.is_partial {
            format!(
                "{listed}; and more: a refusal lists at most {MAX_LISTED} violations in {MAX_LISTED_BYTES} bytes"
            )
        } else {
            listed
        };
        Err(Error::rejected(Reason::SchemaViolation, format!("not applied: {why}")))
    }
}
