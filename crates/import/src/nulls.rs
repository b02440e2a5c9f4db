//! Decides what the nulls of a job become: a stored null, an empty value, or no key.

use std::sync::Arc;

use lograft_document::{NullRule, Schema};
use lograft_proto::v1;
use lograft_types::ValueType;

use crate::file::{Absent, Contents, Record};
use crate::parents::is_in;
use crate::schemas::has_key;
use crate::{Cluster, Notices, quote_key};

/// A null in a file.
#[derive(Debug)]
pub(crate) struct Null {
    /// Its record's type, which is none in flat JSON.
    pub(crate) value_type: ValueType,
    /// Its line and key, for a message.
    pub(crate) place: String,
    /// Whether it is a name without any value, as `db:` in YAML.
    pub(crate) is_bare: bool,
}

impl Null {
    /// The error for a bare name in the place of a mapping of `owner`.
    pub(crate) fn bare_refusal(&self, owner: &str) -> String {
        format!(
            "nothing was imported: {} has no value, and would remove a mapping of {owner}: write null to remove it, \
             or {{}} to keep it",
            self.place
        )
    }
}

/// The schemas that apply to the nulls of a job.
pub(crate) struct Rules<'a> {
    schemas: Vec<&'a v1::Schema>,
    /// Those of them that can be parsed.
    pub(crate) parsed: Vec<Arc<Schema>>,
}

impl<'a> Rules<'a> {
    pub(crate) fn new(mut schemas: Vec<&'a v1::Schema>, layers: &[Contents]) -> Self {
        schemas.retain(|schema| {
            layers.iter().flat_map(|layer| layer.nulls.keys()).any(|key| has_key(schema, key))
        });
        // The server explains what is wrong with a schema.
        let parse = |schema: &&v1::Schema| Schema::new(&schema.prefix, &schema.overrides, &schema.json).ok();
        Self { parsed: schemas.iter().filter_map(parse).map(Arc::new).collect(), schemas }
    }

    /// Removes the records of the nulls that mean no key, and notes the folders that must not exist beside a null.
    pub(crate) fn apply(
        &self,
        contents: &mut Contents,
        cluster: &Cluster,
        notices: &mut Notices,
    ) -> Result<(), String> {
        let mut dropped = Vec::new();
        let mut emptied = Vec::new();
        for (key, null) in std::mem::take(&mut contents.nulls) {
            if contents.excludes(&key) {
                continue;
            }
            let keeps_type = cluster.has_types && !null.value_type.is_none();
            // The merge has then removed the null together with an earlier mapping.
            let has_removed = !contents.records.contains_key(&key);
            let schema = self.schemas.iter().find(|schema| has_key(schema, &key));
            let is_stored = match schema {
                None => !(keeps_type && has_removed),
                Some(_) if !keeps_type => false,
                Some(schema) => {
                    let is_override = !key.starts_with(schema.prefix.as_bytes());
                    match self.rule(schema, &key, null.value_type) {
                        NullRule::Named => true,
                        NullRule::Allowed => is_override || !has_removed,
                        NullRule::Refused { is_mapping: true } if is_override && null.is_bare => {
                            return Err(null.bare_refusal(&quote_key(schema.prefix.as_bytes())));
                        }
                        NullRule::Refused { is_mapping } => is_override && is_mapping,
                    }
                }
            };

            if is_stored {
                let record = Record { value_type: null.value_type, ..Record::default() };
                contents.records.entry(key.clone()).or_insert(record);
                if has_removed {
                    // The merge may have left an empty mapping in the place of its parent.
                    let mut parents =
                        (0..key.len()).rev().filter(|at| is_in(&key, null.value_type, &key[..*at]));
                    if let Some(at) = parents.next() {
                        contents.records.remove(&key[..at]);
                    }
                }
                if !keeps_type {
                    emptied.push(format!("{}: null is stored as an empty value", null.place));
                }
            } else if contents.records.remove(&key).is_some() {
                dropped.push(format!("{}: under its schema, null means no key", quote_key(&key)));
            }
            if schema.is_some() {
                contents.absent.insert(key, Absent::AllKeys);
            } else if !is_stored {
                contents.absent.insert(key, Absent::ImportedKeys);
            }
        }
        notices.note_first(dropped);
        notices.warn_first(emptied);
        Ok(())
    }

    fn rule(&self, schema: &v1::Schema, key: &[u8], value_type: ValueType) -> NullRule {
        let parsed = self.parsed.iter().find(|parsed| parsed.prefix() == schema.prefix);
        parsed.map_or(NullRule::Refused { is_mapping: false }, |parsed| parsed.null_at(key, value_type))
    }
}
