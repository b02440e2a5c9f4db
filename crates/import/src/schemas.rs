//! The schemas that a job reads, sets and takes along.

use bytes::Bytes;
use lograft_proto::v1;
use lograft_types::Reason;

use crate::file::Contents;
use crate::{Cluster, Notices, Operation, Store, StoreError, quote_key};

/// A schema that a job sets.
#[derive(Clone, Debug)]
pub struct SchemaChange {
    /// The new schema.
    pub schema: v1::Schema,
    /// For a move: the prefix that loses this schema, in the same transaction.
    pub source: Option<String>,
    /// The `if_schemas` of the request, so that a schema that is set after the plan is not lost.
    pub(crate) expected: Vec<v1::Schema>,
}

impl SchemaChange {
    /// The size of the JSON in its request.
    pub(crate) fn size_bytes(&self) -> usize {
        self.expected.iter().chain([&self.schema]).map(|schema| schema.json.len()).sum()
    }
}

/// Lists the schemas that apply to any key with a prefix. A node of 0.6 has none.
///
/// # Errors
/// Fails if the store does.
pub async fn applying_to<S: Store>(store: &S, prefix: &[u8]) -> Result<Vec<v1::Schema>, S::Error> {
    let mut request =
        v1::SchemasRequest { prefix_bytes: Bytes::copy_from_slice(prefix), ..Default::default() };
    let mut all = Vec::new();
    loop {
        let page = match store.schemas(request.clone()).await {
            Err(error) if error.reason() == Some(Reason::UpgradeRequired) => return Ok(all),
            page => page?,
        };
        all.extend(page.schemas);
        let Some(last) = all.last().filter(|_| page.more) else { return Ok(all) };
        request.start_after.clone_from(&last.prefix);
    }
}

/// Returns the new schema of a prefix. It keeps the overrides, so that a forgotten flag leaves no canary unchecked.
pub fn replacement(stored: &[v1::Schema], prefix: &str, json: String, overrides: Option<&str>) -> v1::Schema {
    let old = stored.iter().find(|schema| schema.prefix == prefix).map(|schema| &*schema.overrides);
    v1::Schema {
        prefix: prefix.to_owned(),
        json,
        overrides: overrides.or(old).unwrap_or_default().to_owned(),
    }
}

/// Whether a key lies under a schema, or among its overrides.
pub fn has_key(schema: &v1::Schema, key: &[u8]) -> bool {
    folders(schema).any(|prefix| key.starts_with(prefix.as_bytes()))
}

fn folders(schema: &v1::Schema) -> impl Iterator<Item = &String> {
    [&schema.prefix, &schema.overrides].into_iter().filter(|prefix| !prefix.is_empty())
}

fn overlap(one: &v1::Schema, other: &v1::Schema) -> bool {
    folders(one).any(|one| folders(other).any(|other| one.starts_with(other) || other.starts_with(one)))
}

/// Decides which schemas of the source go along with `contents`: those whose whole prefix it takes, unless the target
/// has one. The source of an import is a backup.
pub(crate) fn take_along(
    operation: Operation,
    sources: &[v1::Schema],
    contents: &Contents,
    target: &Cluster,
    notices: &mut Notices,
) -> Vec<SchemaChange> {
    let from = if operation == Operation::Import { &contents.prefix } else { &contents.source_prefix };
    let rename = |name: &str| {
        let rest = name.as_bytes().strip_prefix(&from[..])?;
        String::from_utf8([&contents.prefix, rest].concat()).ok().filter(|name| name.ends_with('/'))
    };

    let mut changes = Vec::new();
    for source in sources {
        let name = quote_key(source.prefix.as_bytes());
        let Some(prefix) = rename(&source.prefix) else {
            let is_checked = target.schemas.iter().any(|schema| has_key(schema, &contents.prefix));
            if operation == Operation::Move && from.starts_with(source.prefix.as_bytes()) && !is_checked {
                notices.warn(format!("the keys leave the schema of {name}, and their target has none"));
            }
            continue;
        };
        let overrides = match operation {
            Operation::Import => source.overrides.clone(),
            Operation::Move => rename(&source.overrides).unwrap_or_else(|| source.overrides.clone()),
            Operation::Copy => String::new(),
        };
        let schema = v1::Schema { prefix, overrides, json: source.json.clone() };

        let is_moved = |other: &v1::Schema| operation == Operation::Move && other.prefix == source.prefix;
        let own = target.schemas.iter().find(|other| overlap(other, &schema) && !is_moved(other));
        let mut left_out = contents.excluded.iter().chain(contents.omitted.keys());
        let obstacle = match own {
            Some(own)
                if operation != Operation::Move && own.prefix == schema.prefix && own.json == schema.json =>
            {
                continue;
            }
            Some(own) => Some(format!("{} keeps its own", quote_key(own.prefix.as_bytes()))),
            None if left_out.any(|key| key.starts_with(schema.prefix.as_bytes()))
                || contents.excludes(schema.prefix.as_bytes()) =>
            {
                Some("some of its keys are left out".to_owned())
            }
            None if !target.has_types => Some("that needs a finalized upgrade to 0.8".to_owned()),
            None => None,
        };
        if let Some(why) = obstacle {
            notices.warn(format!("the {} does not take the schema of {name} along: {why}", operation.name()));
            continue;
        }

        if operation == Operation::Copy && !source.overrides.is_empty() {
            notices.note(format!(
                "the copy of the schema of {name} leaves out its overrides in {}: `lograft schema set --overrides` \
                 adds others",
                quote_key(source.overrides.as_bytes())
            ));
        }
        let removed = (operation == Operation::Move).then_some(source);
        let mut expected = vec![v1::Schema { prefix: schema.prefix.clone(), ..Default::default() }];
        expected.extend(removed.cloned());
        changes.push(SchemaChange { schema, source: removed.map(|source| source.prefix.clone()), expected });
    }
    changes
}
