//! Says what the schemas know about keys.
//!
//! Every reader of a key learns whether it is a secret, even from a schema that they may not list. Otherwise the history
//! of one canary, or of one folder of the settings, would show their passwords.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lograft_document::{Names, Schema as Reader};
use lograft_kv::{ChangePosition, KeyRange, Schema, Store};
use lograft_node::Consistency;
use lograft_node::config::limits::{KIB, MIB};
use lograft_types::{MAX_APPLIED_KEYS, Revision, ValueType};
use serde_json::Value;

use super::ForValidation;
use super::effort::Effort;
use crate::access::authorizer::Permission;
use crate::node_client::view::View;
use crate::{Error, Reply, RequestContext, Service, validate};

/// With the sizes below, this keeps a response within the 4 MiB that gRPC clients accept.
const MAX_DESCRIBED_KEYS: usize = 100;
const MAX_TEXT_BYTES: usize = 2 * KIB;
const MAX_CHOICES_BYTES: usize = 8 * KIB;
const MAX_NAMES_BYTES: usize = MIB;

/// The overhead of a description, a choice or a name in a response.
const ITEM_BYTES: usize = 8;

/// The memory of a parsed schema, for each byte of its text.
const PARSED_BYTES: usize = 16;

/// A request to describe keys.
#[derive(Clone, Debug, Default)]
pub struct Describe {
    /// The keys, which need not exist.
    pub keys: Vec<DescribedKey>,
    /// Whether to leave out all but [`Description::is_secret`].
    pub secrets_only: bool,
    /// The folder whose settings to name; empty for none.
    pub prefix: Bytes,
}

/// One key of a [`Describe`].
#[derive(Clone, Debug)]
pub struct DescribedKey {
    /// The key.
    pub key: Bytes,
    /// The type of its value.
    pub value_type: ValueType,
    /// For a past value, a revision that had it.
    pub revision: Option<Revision>,
}

/// What the schemas say about one key.
#[derive(Clone, Debug, Default)]
pub struct Description {
    /// Whether people should see its value only if they ask.
    pub is_secret: bool,
    /// What it means.
    pub text: String,
    /// The names of its types.
    pub types: Vec<&'static str>,
    /// Its allowed values as JSON, if those are few.
    pub choices: Vec<String>,
    /// Its default as JSON, or nothing.
    pub default: String,
}

/// The result of a [`Describe`].
#[derive(Debug, Default)]
pub struct Descriptions {
    /// One for each key.
    pub keys: Vec<Description>,
    /// The settings of the folder.
    pub names: Names,
}

impl Service {
    /// Describes keys that the caller may read.
    ///
    /// # Errors
    /// Fails if the request is invalid, permission is denied, or no leader responds in time.
    pub async fn describe(
        &self,
        context: &RequestContext,
        request: Describe,
        consistency: Consistency,
    ) -> Result<Reply<Descriptions>, Error> {
        if request.keys.len() > if request.secrets_only { MAX_APPLIED_KEYS } else { MAX_DESCRIBED_KEYS } {
            return Err(Error::invalid(format!(
                "a request may describe {MAX_DESCRIBED_KEYS} keys, or {MAX_APPLIED_KEYS} with secrets_only"
            )));
        }
        request.keys.iter().try_for_each(|described| validate::key(&described.key, self.limits()))?;
        validate::bound("prefix", &request.prefix, self.limits())?;
        let mut ranges: Vec<_> =
            request.keys.iter().map(|described| KeyRange::only(&described.key)).collect();
        if request.prefix.ends_with(b"/") {
            ranges.push(KeyRange::prefix(&request.prefix));
        } else if !request.prefix.is_empty() || ranges.is_empty() {
            return Err(Error::invalid("give keys to describe, or a prefix that ends with a slash"));
        }

        let view = self.scan(context, Permission::ReadEach(&ranges), consistency).await?;
        let checks = &self.0.checks;
        let (effort, _interest) = Effort::new(&checks.memory, &checks.pool, context.reservation.tenant());
        let read = move |view: &View| describe(view, &request, &effort);
        let size_bytes =
            |result: &Result<Descriptions, _>| result.as_ref().map_or(0, Descriptions::size_bytes);
        let Reply { header, value } = view.answer(context, usize::MAX, read, size_bytes).await?;
        Ok(Reply { header, value: value? })
    }
}

impl Descriptions {
    fn size_bytes(&self) -> usize {
        let texts = self.keys.iter().flat_map(|key| key.choices.iter().chain([&key.text, &key.default]));
        texts.chain(&self.names.keys).map(|text| text.len() + ITEM_BYTES).sum()
    }
}

fn describe(view: &View, request: &Describe, effort: &Effort) -> Result<Descriptions, Error> {
    let store = view.store(ForValidation(()));
    let mut found =
        Descriptions { keys: vec![Description::default(); request.keys.len()], ..Descriptions::default() };

    // Each schema is parsed once, and only one is in memory at a time.
    let mut by_schema: BTreeMap<&str, (&Arc<Schema>, Vec<usize>)> = BTreeMap::new();
    let keys = request.keys.iter().enumerate().map(|(at, described)| (&described.key, Some(at)));
    for (key, at) in keys.chain([(&request.prefix, None)]) {
        if let Some(schema) = store.schemas().of_key(key) {
            by_schema.entry(&schema.prefix).or_insert((schema, Vec::new())).1.extend(at);
        }
    }
    for (schema, positions) in by_schema.into_values() {
        let _memory = effort.reserve(PARSED_BYTES * schema.json.len())?;
        let reader = parse(schema);
        let readable = reader.as_ref().filter(|_| view.may_read(schema.prefix.as_bytes()));
        for at in positions {
            effort.proceed()?;
            let described = &request.keys[at];
            let is_secret = is_secret(reader.as_ref(), described);
            found.keys[at] = match readable {
                Some(reader) if !request.secrets_only => in_full(reader, described, is_secret),
                Some(_) | None => Description { is_secret, ..Description::default() },
            };
        }
        if let Some(reader) = readable
            && has_key(schema, &request.prefix)
        {
            found.names = reader.names(&request.prefix, MAX_APPLIED_KEYS, MAX_NAMES_BYTES);
        }
    }
    mark_past_secrets(store, &request.keys, &mut found.keys, effort)?;
    Ok(found)
}

/// A password stays a secret in the history after its setting has left the schema.
fn mark_past_secrets(
    store: &Store,
    keys: &[DescribedKey],
    descriptions: &mut [Description],
    effort: &Effort,
) -> Result<(), Error> {
    let Some(oldest) = keys.iter().filter_map(|described| described.revision).min() else { return Ok(()) };
    let end = ChangePosition { revision: store.revision(), op: u32::MAX };
    for past in store.schema_changes(&KeyRange::default(), oldest.min(end.revision), end) {
        let Some(schema) = &past.change.before else { continue };
        effort.proceed()?;
        let applies = |described: &DescribedKey| {
            described.revision.is_some_and(|revision| revision < past.position.revision)
                && has_key(schema, &described.key)
        };
        if !keys.iter().any(applies) {
            continue;
        }

        let _memory = effort.reserve(PARSED_BYTES * schema.json.len())?;
        let reader = parse(schema);
        for (described, description) in keys.iter().zip(&mut *descriptions) {
            effort.proceed()?;
            if applies(described) && is_secret(reader.as_ref(), described) {
                description.is_secret = true;
            }
        }
    }
    Ok(())
}

fn has_key(schema: &Schema, key: &[u8]) -> bool {
    schema.prefixes().any(|prefix| key.starts_with(prefix))
}

/// Returns `None` if the history has dropped the JSON, or only another release understands it.
fn parse(schema: &Schema) -> Option<Reader> {
    Reader::new(&schema.prefix, &schema.overrides, &schema.json).ok()
}

/// A schema that cannot be read may mark any of its keys.
fn is_secret(reader: Option<&Reader>, described: &DescribedKey) -> bool {
    reader.is_none_or(|reader| reader.is_secret(&described.key, described.value_type))
}

fn in_full(reader: &Reader, described: &DescribedKey, is_secret: bool) -> Description {
    let found = reader.describe(&described.key, described.value_type);
    let text = found.text.unwrap_or_default();
    let text = text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
    let mut description = Description { is_secret, text, types: found.types, ..Description::default() };
    // pydantic writes a mask as the default of a secret, which must not be offered as a value.
    if is_secret {
        return description;
    }

    let choices: Vec<_> = found.choices.into_iter().map(Value::to_string).collect();
    if choices.iter().map(String::len).sum::<usize>() <= MAX_CHOICES_BYTES {
        description.choices = choices;
    }
    let default = found.default.map(Value::to_string);
    description.default = default.filter(|json| json.len() <= MAX_TEXT_BYTES).unwrap_or_default();
    description
}
