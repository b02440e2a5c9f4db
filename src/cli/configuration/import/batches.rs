//! Divides the changes of an import into requests, each of which is atomic.

use lograft_client::{Client, Error, v1};
use lograft_types::MAX_APPLIED_KEYS;

use super::super::schema;
use super::plan::{Change, Plan};

/// The most writes and bytes of a request.
#[derive(Clone, Copy)]
struct Size {
    writes: usize,
    bytes: usize,
}

/// What one Apply can carry under the default `--max-request-bytes`.
const WHOLE: Size = Size { writes: MAX_APPLIED_KEYS, bytes: 2 << 20 };

/// A transaction, which every release accepts. The result of more deletions would be too large to keep for a retry.
const SMALL: Size = Size { writes: 96, bytes: 1 << 20 };

/// Whether a key lies under a schema, or among its overrides.
pub(super) fn has_key(schema: &v1::Schema, key: &[u8]) -> bool {
    [&schema.prefix, &schema.overrides]
        .iter()
        .any(|prefix| !prefix.is_empty() && key.starts_with(prefix.as_bytes()))
}

/// The key occurs in the comparison and in the operation.
pub(super) fn size_bytes(changes: &[Change]) -> usize {
    changes.iter().flat_map(Change::writes).map(|write| 2 * write.key.len() + write.value.len()).sum()
}

fn fits(changes: &[Change], size: Size) -> bool {
    changes.iter().flat_map(Change::writes).count() <= size.writes && size_bytes(changes) <= size.bytes
}

/// Whether changes fit a transaction.
pub(super) fn is_small(changes: &[Change]) -> bool {
    changes.len() == 1 || fits(changes, SMALL)
}

/// Fills in the batches of a plan: one if possible. Otherwise the changes under each schema stay together, because a
/// part of them may not fit it.
pub(super) async fn divide(client: &Client, plan: &mut Plan) -> Result<(), Error> {
    let mut rest = plan.changes.clone();
    if plan.schema.is_some() || !rest.is_empty() && fits(&rest, WHOLE) {
        plan.is_indivisible = plan.schema.is_some();
        plan.batches.push(rest);
    } else if !rest.is_empty() {
        for schema in schema::applying_to(client, b"").await? {
            let is_under = |change: &mut Change| change.writes().any(|write| has_key(&schema, &write.key));
            plan.batches.push(rest.extract_if(.., is_under).collect());
        }
        plan.batches.retain(|batch| !batch.is_empty());
        plan.is_indivisible = !plan.batches.is_empty();
        plan.batches.extend(small(rest));
    }
    Ok(())
}

/// Splits a batch that the cluster has refused for its size.
pub(super) fn split(mut batch: Vec<Change>) -> Vec<Vec<Change>> {
    if !is_small(&batch) {
        return small(batch);
    }
    let half = batch.split_off(batch.len() / 2);
    vec![batch, half]
}

fn small(changes: Vec<Change>) -> Vec<Vec<Change>> {
    let mut batches = Vec::<Vec<Change>>::new();
    let mut used = Size { writes: 0, bytes: 0 };
    for change in changes {
        let own = Size { writes: change.writes().count(), bytes: size_bytes(std::slice::from_ref(&change)) };
        used = Size { writes: used.writes + own.writes, bytes: used.bytes + own.bytes };
        match batches.last_mut() {
            Some(batch) if used.writes <= SMALL.writes && used.bytes <= SMALL.bytes => batch.push(change),
            Some(_) | None => {
                batches.push(vec![change]);
                used = own;
            }
        }
    }
    batches
}
