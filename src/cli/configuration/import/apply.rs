//! Writes the changes of an import in transactions, each conditional on the revisions that were compared.

use std::collections::VecDeque;
use std::pin::Pin;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use lograft_client::v1::compare::{Operand, Result as Relation};
use lograft_client::v1::op::Op;
use lograft_client::{Client, Entry, Error, Outcome, Reason, v1};
use tokio::time::Instant;

use super::plan::{Action, Change, Plan};
use super::quote_key;
use crate::cli::exit::{Code, Failure};
use crate::cli::terminal::output;

/// The keys of a transaction. The result of more deletions would be too large for the cluster to keep for a retry.
pub(super) const BATCH_KEYS: usize = 96;

/// The size of a transaction's keys and values: half of the default `--max-request-bytes`.
const BATCH_BYTES: usize = 1 << 20;

/// The transactions in flight, and their size: enough to fill a distant link, and a small part of what a node admits.
const CONCURRENT_BATCHES: usize = 64;
const CONCURRENT_BYTES: usize = 8 << 20;

/// What an import has written.
#[derive(Debug, Default)]
pub(super) struct Applied {
    pub(super) written: Vec<Change>,
    /// The changes that were skipped because their key changed after it was compared.
    pub(super) conflicts: Vec<Change>,
    /// The changes that were left out because their deadline passed before their turn.
    pub(super) expired: Vec<Change>,
    /// The revisions of the transactions, in ascending order.
    pub(super) revisions: Vec<u64>,
    /// Why the import stopped early.
    pub(super) failure: Option<Failure>,
    /// Whether a transaction may have been applied that the other fields do not include.
    pub(super) is_uncertain: bool,
}

impl Applied {
    const fn processed(&self) -> usize {
        self.written.len() + self.conflicts.len() + self.expired.len()
    }
}

/// The result of one attempt to write a batch.
enum Attempt {
    Written {
        revision: u64,
    },
    /// Nothing was written. These are the current revisions of the batch's keys.
    Conflict {
        revisions: Vec<u64>,
    },
}

/// Writes the changes. After an error or `interrupt`, it still waits for the transactions in flight, so that the result
/// is exact. A conflict is an error unless the caller `skips_conflicts`.
pub(super) async fn apply(
    client: &Client,
    Plan { changes, guards, is_indivisible, .. }: &Plan,
    skips_conflicts: bool,
    mut interrupt: Pin<&mut impl Future<Output = Failure>>,
) -> Applied {
    let bar = output::progress_bar("write", changes.len() as u64, "{prefix} [{bar:40}] {pos}/{len} keys");
    let mut waiting = batches(changes);
    let mut in_flight = FuturesUnordered::new();
    let mut in_flight_bytes = 0;
    let mut writing_batches = 0;
    let mut applied = Applied::default();
    loop {
        while applied.failure.is_none()
            && in_flight.len() < CONCURRENT_BATCHES
            && in_flight_bytes < CONCURRENT_BYTES
            // Remove keys only after all others have been written.
            && let Some(mut batch) = waiting.pop_front_if(|batch| writing_batches == 0 || !has_removals(batch))
        {
            let guards = if batch.len() == changes.len() { &guards[..] } else { &[] };
            let now = Instant::now();
            applied
                .expired
                .extend(batch.extract_if(.., |change| change.expires.is_some_and(|end| end <= now)));
            if !batch.is_empty() {
                in_flight_bytes += batch.iter().map(size_bytes).sum::<usize>();
                writing_batches += usize::from(has_writes(&batch));
                in_flight.push(async move { (attempt(client, &batch, guards).await, batch) });
            }
        }
        let finished = tokio::select! {
            biased;
            failure = &mut interrupt, if applied.failure.is_none() && !in_flight.is_empty() => {
                applied.failure = Some(failure);
                continue;
            }
            finished = in_flight.next() => finished,
        };
        let Some((result, mut batch)) = finished else { break };
        in_flight_bytes -= batch.iter().map(size_bytes).sum::<usize>();
        writing_batches -= usize::from(has_writes(&batch));
        match result {
            Ok(Attempt::Written { revision }) => {
                applied.revisions.push(revision);
                applied.written.append(&mut batch);
            }
            Ok(Attempt::Conflict { .. }) if !skips_conflicts => {
                applied.failure.get_or_insert(Failure::new(
                    Code::ConditionFailed,
                    "a key has changed since the plan was made",
                ));
            }
            Ok(Attempt::Conflict { revisions }) => {
                let mut rest = Vec::new();
                for (change, revision) in batch.into_iter().zip(revisions) {
                    let list =
                        if revision == change.compared_revision { &mut rest } else { &mut applied.conflicts };
                    list.push(change);
                }
                if !rest.is_empty() {
                    waiting.push_front(rest);
                }
            }
            // The server has a lower limit than the default.
            Err(error)
                if error.reason() == Some(Reason::RequestTooLarge) && batch.len() > 1 && !is_indivisible =>
            {
                waiting.push_front(batch.split_off(batch.len() / 2));
                waiting.push_front(batch);
            }
            Err(error) => {
                applied.is_uncertain |= error.outcome() == Outcome::Unknown;
                applied.failure.get_or_insert(error.into());
            }
        }
        bar.set_position(applied.processed() as u64);
    }
    bar.finish_and_clear();
    applied.revisions.sort_unstable();
    applied.conflicts.sort_by(|a, b| a.key.cmp(&b.key));
    if applied.processed() == changes.len() {
        // The interrupt came too late to stop anything.
        applied.failure.take_if(|failure| failure.code == Code::Interrupted);
    }
    applied
}

/// Checks that the server accepts the longest TTL, before a plan of several transactions has written a part of its keys.
/// The server validates the operations of a branch that it does not execute too.
pub(super) async fn check_longest_ttl(client: &Client, changes: &[Change]) -> Result<(), Failure> {
    let longest =
        changes.iter().filter(|change| change.expires.is_some()).max_by_key(|change| change.expires);
    let Some(longest) = longest.filter(|_| batches(changes).len() > 1) else { return Ok(()) };
    let request = v1::TxnRequest { failure: vec![operation(longest)], ..Default::default() };
    client.raw().txn(request).await.map(drop).map_err(|error| {
        let Failure { code, message } = error.into();
        Failure::new(code, format!("nothing was changed: {}: {message}", quote_key(&longest.key)))
    })
}

fn has_removals(batch: &[Change]) -> bool {
    batch.last().is_some_and(|change| change.action == Action::Remove)
}

fn has_writes(batch: &[Change]) -> bool {
    batch.first().is_some_and(|change| change.action != Action::Remove)
}

/// The key occurs in the comparison and in the operation.
fn size_bytes(change: &Change) -> usize {
    change.writes().map(|write| 2 * write.key.len() + write.value.len()).sum()
}

/// Divides the changes into transactions.
pub(super) fn batches(changes: &[Change]) -> VecDeque<Vec<Change>> {
    let mut batches = VecDeque::<Vec<Change>>::new();
    let mut batch_keys = 0;
    let mut batch_bytes = 0;
    for change in changes {
        batch_keys += change.writes().count();
        batch_bytes += size_bytes(change);
        match batches.back_mut() {
            Some(batch) if batch_keys <= BATCH_KEYS && batch_bytes <= BATCH_BYTES => {
                batch.push(change.clone())
            }
            _ => {
                batches.push_back(vec![change.clone()]);
                batch_keys = change.writes().count();
                batch_bytes = size_bytes(change);
            }
        }
    }
    batches
}

async fn attempt(client: &Client, batch: &[Change], guards: &[v1::Compare]) -> Result<Attempt, Error> {
    let (mut compare, success): (Vec<_>, _) =
        batch.iter().flat_map(Change::writes).map(|change| (comparison(change), operation(change))).unzip();
    compare.extend_from_slice(guards);
    let response = client.raw().txn(v1::TxnRequest { compare, success, ..Default::default() }).await?;
    if response.succeeded {
        return Ok(Attempt::Written { revision: response.header.map_or(0, |header| header.revision) });
    }
    // Not in the transaction's failure branch: the values may exceed the size limit of its response.
    let current = try_join_all(batch.iter().map(|change| client.get(&change.key).into_future())).await?;
    let revisions = current.iter().map(|entry| entry.as_ref().map_or(0, Entry::revision)).collect();
    Ok(Attempt::Conflict { revisions })
}

fn comparison(change: &Change) -> v1::Compare {
    v1::Compare {
        key_bytes: change.key.clone(),
        result: Relation::Equal.into(),
        operand: Some(Operand::ModRevision(change.compared_revision)),
        ..Default::default()
    }
}

fn operation(change: &Change) -> v1::Op {
    let key_bytes = change.key.clone();
    let op = match change.action {
        Action::Add | Action::Change => {
            // A TTL of 0 is invalid, so round up.
            let ttl_ms = change
                .expires
                .map(|end| end.saturating_duration_since(Instant::now()).as_millis() as u64 + 1);
            Op::Set(v1::SetRequest {
                key_bytes,
                value_bytes: change.value.clone(),
                ttl_ms,
                ..Default::default()
            })
        }
        Action::Remove => Op::Delete(v1::DeleteRequest { key_bytes, ..Default::default() }),
    };
    v1::Op { op: Some(op) }
}
