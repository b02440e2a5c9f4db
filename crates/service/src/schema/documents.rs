//! Finds the documents that a write changes, and says why one does not fit.
//!
//! A schema has one document for its prefix, and one for each folder of its overrides, laid over the prefix.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lograft_kv::{Command, KeyRange, Schema, Store};
use lograft_types::nested::Document;
use lograft_types::{LeaseId, MAX_APPLIED_KEYS, Reason, quote};

use super::validator::Validator;
use crate::Error;
use crate::node_client::view::View;

/// Why a document does not fit. Nothing in it quotes a value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// The key or folder, without the document's prefix.
    pub(super) name: Vec<u8>,
    /// The rule, in words that reveal nothing of the schema but its keyword.
    pub(super) rule: String,
    /// What the schema demands there; may be empty.
    pub(super) demand: String,
}

impl Violation {
    pub(super) fn new(name: &[u8], rule: impl Into<String>) -> Self {
        Self { name: name.to_vec(), rule: rule.into(), demand: String::new() }
    }
}

/// Keeps the schema that was last compiled.
#[derive(Default)]
pub(super) struct Validators(Option<(Arc<Schema>, Validator)>);

impl Validators {
    /// Checks the documents that differ between a view and the store `after` a command.
    pub(super) fn check(
        &mut self,
        view: &View,
        after: &Store,
        command: &Command,
        max_bytes: usize,
    ) -> Result<(), Error> {
        let set: Vec<_> =
            command.schemas().iter().filter_map(|schema| after.schemas().get(&schema.prefix)).collect();
        let written = after.schemas().written_by(command).into_iter().filter(|schema| !set.contains(schema));
        for schema in written.chain(set.iter().copied()) {
            let validator = self.compiled(schema)?;
            let is_changed = |folder: &[u8]| {
                set.contains(&schema) || !after.is_unchanged(&range(folder), view.keys.revision())
            };
            let own = schema.prefix.as_bytes();
            for folder in [Ok(own)].into_iter().chain(folders(after, schema.overrides.as_bytes())) {
                let (folder, checked) = match folder {
                    Ok(folder) if !is_changed(folder) => continue,
                    Ok(folder) => (folder, check_folder(after, own, folder, validator, max_bytes)),
                    Err(violation) => (schema.overrides.as_bytes(), Err(violation)),
                };
                checked.map_err(|violation| describe(view, after, schema, folder, violation))?;
            }
        }
        Ok(())
    }

    fn compiled(&mut self, schema: &Arc<Schema>) -> Result<&Validator, Error> {
        let compiled = match self.0.take().filter(|(known, _)| known == schema) {
            Some(compiled) => compiled,
            None => {
                let invalid =
                    |why| format!("not applied: cannot use the schema of {}: {why}", quote(&schema.prefix));
                let validator = Validator::new(&schema.json);
                (
                    Arc::clone(schema),
                    validator.map_err(|why| Error::rejected(Reason::InvalidSchema, invalid(why)))?,
                )
            }
        };
        Ok(&self.0.insert(compiled).1)
    }
}

fn range(prefix: &[u8]) -> KeyRange {
    KeyRange::prefix(&Bytes::copy_from_slice(prefix))
}

/// Returns the folders directly below `overrides`, which may be empty for none. A key beside them is a violation.
fn folders<'a>(store: &'a Store, overrides: &'a [u8]) -> impl Iterator<Item = Result<&'a [u8], Violation>> {
    let mut rest = (!overrides.is_empty()).then(|| range(overrides));
    std::iter::from_fn(move || {
        let unseen = rest.take()?;
        let (key, _) = store.range(&unseen).next()?;
        let name = &key[overrides.len()..];
        let Some(slash) = name.iter().position(|byte| *byte == b'/') else {
            return Some(Err(Violation::new(
                name,
                "an override must be in a folder, such as one for each instance",
            )));
        };
        let folder = &key[..=overrides.len() + slash];
        rest = range(folder).end.map(|start| KeyRange { start, ..unseen });
        Some(Ok(folder))
    })
}

/// Checks the document of `folder`, which is either the schema's `own` prefix, or laid over it.
fn check_folder(
    store: &Store,
    own: &[u8],
    folder: &[u8],
    validator: &Validator,
    max_bytes: usize,
) -> Result<(), Violation> {
    let usage = store.usage(&range(folder));
    if usage.keys > MAX_APPLIED_KEYS as u64 || usage.bytes > max_bytes as u64 {
        let rule = format!("it may hold {MAX_APPLIED_KEYS} keys and {max_bytes} bytes (--max-request-bytes)");
        return Err(Violation::new(b"", rule));
    }
    if usage.keys == 0 {
        return Ok(());
    }

    let mut values = BTreeMap::new();
    for layer in [own, folder].into_iter().skip(usize::from(own == folder)) {
        for (key, stored) in store.range(&range(layer)) {
            let name = &key[layer.len()..];
            if layer == own && stored.lease() != LeaseId::NONE {
                let rule =
                    "only an override may have a lease or a TTL; `cp` and `mv` drop a TTL with --permanent";
                return Err(Violation::new(name, rule));
            }
            values.insert(name, stored.value());
        }
    }
    let mut document = Document::default();
    for (&name, &value) in &values {
        let is_key = |at: &usize| name[*at] == b'/' && values.contains_key(&name[..*at]);
        document.add(name, value).map_err(|why| match (0..name.len()).find(is_key) {
            Some(at) => {
                let demand =
                    format!("delete {} in the same step, as an import with --prune does", quote(&name[..at]));
                Violation { demand, ..Violation::new(name, why) }
            }
            None => Violation::new(name, why),
        })?;
    }
    validator.check(&document)
}

/// A caller who may not read the whole document learns only about the keys that they write.
fn describe(view: &View, after: &Store, schema: &Schema, folder: &[u8], violation: Violation) -> Error {
    let Violation { name, rule, demand } = violation;
    let key = [folder, &name].concat();
    let prefix = quote(&schema.prefix);
    let may_read = view.may_read(schema.prefix.as_bytes()) && view.may_read(folder);
    let why = if may_read && !demand.is_empty() {
        format!("{} does not fit the schema of {prefix}: {demand} ({rule})", quote(&key))
    } else if may_read || after.last_changed(&key) > view.keys.revision() {
        format!("{} does not fit the schema of {prefix}: {rule}", quote(&key))
    } else {
        format!(
            "the result does not fit the schema of {prefix}; a user who may read that prefix gets the details"
        )
    };
    Error::rejected(Reason::SchemaViolation, format!("not applied: {why}"))
}
