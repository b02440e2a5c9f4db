//! Divides the changes of an import into requests, each of which is atomic.

use lograft_proto::v1;
use lograft_types::MAX_APPLIED_KEYS;

use crate::schemas::{self, SchemaChange, has_key};
use crate::{Change, Plan, Store};

/// One request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) changes: Vec<Change>,
    pub(crate) schemas: Vec<SchemaChange>,
}

impl From<Vec<Change>> for Batch {
    fn from(changes: Vec<Change>) -> Self {
        Self { changes, schemas: Vec::new() }
    }
}

/// The most writes and bytes of a request.
#[derive(Clone, Copy)]
struct Size {
    writes: usize,
    bytes: usize,
}

/// What one Apply can carry under the default `--max-request-bytes`.
const WHOLE: Size = Size { writes: MAX_APPLIED_KEYS, bytes: 2 << 20 };

/// One of several requests. Smaller ones would take more round trips and flushes, and larger ones delay other clients.
const PART: Size = Size { writes: 512, bytes: 1 << 20 };

/// A transaction, which every release accepts. The result of more deletions would be too large to keep for a retry.
const SMALL: Size = Size { writes: 96, bytes: 1 << 20 };

pub(crate) fn writes(changes: &[Change]) -> usize {
    changes.iter().flat_map(Change::writes).count()
}

/// The key occurs in the comparison and in the operation.
pub(crate) fn size_bytes(changes: &[Change]) -> usize {
    changes.iter().flat_map(Change::writes).map(|write| 2 * write.key.len() + write.value.len()).sum()
}

fn fits(changes: &[Change], size: Size) -> bool {
    writes(changes) <= size.writes && size_bytes(changes) <= size.bytes
}

/// Whether changes fit a transaction.
pub(crate) fn is_small(changes: &[Change]) -> bool {
    changes.len() == 1 || fits(changes, SMALL)
}

/// Fills in the batches of a plan: one if possible. Otherwise the changes under each schema stay together, because a
/// part of them may not fit it.
pub(crate) async fn divide<S: Store>(store: &S, plan: &mut Plan) -> Result<(), S::Error> {
    let mut rest = plan.changes.clone();
    let schemas_bytes: usize = plan.schemas.iter().map(SchemaChange::size_bytes).sum();
    if rest.is_empty() && plan.schemas.is_empty() {
        return Ok(());
    }
    if schemas_bytes <= WHOLE.bytes && fits(&rest, Size { bytes: WHOLE.bytes - schemas_bytes, ..WHOLE }) {
        plan.is_indivisible = !plan.schemas.is_empty();
        plan.batches.push(Batch { changes: rest, schemas: plan.schemas.clone() });
        return Ok(());
    }

    let take = |rest: &mut Vec<Change>, schema: &v1::Schema| -> Vec<Change> {
        rest.extract_if(.., |change| change.writes().any(|write| has_key(schema, &write.key))).collect()
    };
    for change in &plan.schemas {
        plan.batches.push(Batch { changes: take(&mut rest, &change.schema), schemas: vec![change.clone()] });
    }
    if !rest.is_empty() {
        for schema in schemas::applying_to(store, b"").await? {
            plan.batches.push(take(&mut rest, &schema).into());
        }
    }
    plan.batches.retain(|batch| !batch.changes.is_empty() || !batch.schemas.is_empty());
    plan.is_indivisible = !plan.batches.is_empty();
    plan.batches.extend(fill(rest, PART));
    Ok(())
}

/// Splits a batch that the cluster has refused for its size.
pub(crate) fn split(mut batch: Vec<Change>) -> Vec<Batch> {
    if !is_small(&batch) {
        return fill(batch, SMALL);
    }
    let half = batch.split_off(batch.len() / 2);
    vec![batch.into(), half.into()]
}

fn fill(changes: Vec<Change>, size: Size) -> Vec<Batch> {
    let mut batches = Vec::<Vec<Change>>::new();
    let mut used = Size { writes: 0, bytes: 0 };
    for change in changes {
        let own = Size { writes: change.writes().count(), bytes: size_bytes(std::slice::from_ref(&change)) };
        used = Size { writes: used.writes + own.writes, bytes: used.bytes + own.bytes };
        match batches.last_mut() {
            Some(batch) if used.writes <= size.writes && used.bytes <= size.bytes => batch.push(change),
            Some(_) | None => {
                batches.push(vec![change]);
                used = own;
            }
        }
    }
    batches.into_iter().map(Batch::from).collect()
}
