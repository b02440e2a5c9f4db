//! Writes the changes of an import in transactions, each conditional on the revisions that were compared.

use std::collections::VecDeque;
use std::pin::Pin;

use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use lograft_client::v1::compare::{Operand, Result as Relation};
use lograft_client::v1::op::Op;
use lograft_client::{Client, Entry, Error, Outcome, Reason, v1};
use lograft_types::MAX_APPLIED_KEYS;
use tokio::time::Instant;

use super::batches::{self, size_bytes};
use super::plan::{Action, CONCURRENT_READS, Change, Plan};
use super::quote_key;
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::terminal::output;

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
    /// Whether running the import again would fail in the same way.
    pub(super) is_refused: bool,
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
/// is exact. A conflict is an error, unless the caller `skips_conflicts` and there are several transactions.
pub(super) async fn apply(
    client: &Client,
    plan: &Plan,
    skips_conflicts: bool,
    mut interrupt: Pin<&mut impl Future<Output = Failure>>,
) -> Applied {
    let changes = &plan.changes;
    let bar = output::progress_bar("write", changes.len() as u64, "{prefix} [{bar:40}] {pos}/{len} keys");
    let mut waiting = VecDeque::from(plan.batches.clone());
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
            let is_whole = batch.len() == changes.len();
            let guards = if is_whole { &plan.guards[..] } else { &[] };
            let now = Instant::now();
            applied
                .expired
                .extend(batch.extract_if(.., |change| change.expires.is_some_and(|end| end <= now)));
            if !batch.is_empty() || plan.schema.is_some() {
                in_flight_bytes += size_bytes(&batch);
                writing_batches += usize::from(has_writes(&batch));
                in_flight.push(async move { (attempt(client, plan, &batch, guards).await, batch, is_whole) });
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
        let Some((result, mut batch, is_whole)) = finished else { break };
        in_flight_bytes -= size_bytes(&batch);
        writing_batches -= usize::from(has_writes(&batch));
        match result {
            Ok(Attempt::Written { revision }) => {
                // A schema alone takes no revision.
                if !batch.is_empty() {
                    applied.revisions.push(revision);
                }
                applied.written.append(&mut batch);
            }
            Ok(Attempt::Conflict { revisions }) => {
                let mut now = revisions.into_iter();
                let changed: Vec<_> =
                    batch.extract_if(.., |change| now.next() != Some(change.compared_revision)).collect();
                if is_whole || !skips_conflicts {
                    let key =
                        changed.first().map_or_else(|| "a key".to_owned(), |change| quote_key(&change.key));
                    let outcome = if is_whole { ", so nothing was written" } else { "" };
                    let why = format!("{key} has changed since the plan was made{outcome}");
                    applied.failure.get_or_insert(Failure::new(Code::ConditionFailed, why));
                } else if !batch.is_empty() {
                    waiting.push_front(batch);
                }
                if skips_conflicts {
                    applied.conflicts.extend(changed);
                }
            }
            Err(error) if can_split(plan, &batch, &error) => {
                if is_whole {
                    print_stderr(&format!(
                        "this takes several transactions, because one was refused: {error}"
                    ));
                }
                batches::split(batch).into_iter().rev().for_each(|part| waiting.push_front(part));
            }
            Err(error) => {
                applied.is_refused |=
                    matches!(error, Error::Invalid(_) | Error::Denied(_) | Error::Rejected(_))
                        || error.reason() == Some(Reason::UpgradeRequired);
                applied.is_uncertain |= error.outcome() == Outcome::Unknown;
                applied.failure.get_or_insert(error.into());
            }
        }
        bar.set_position(applied.processed() as u64);
    }
    bar.finish_and_clear();
    applied.revisions.sort_unstable();
    applied.conflicts.sort_by(|a, b| a.key.cmp(&b.key));
    if applied.processed() == changes.len() && waiting.is_empty() {
        // The interrupt came too late to stop anything.
        applied.failure.take_if(|failure| failure.code == Code::Interrupted);
    }
    applied
}

/// Checks that the server accepts the longest TTL, before a plan of several transactions has written a part of its keys.
/// The server validates the operations of a branch that it does not execute too.
pub(super) async fn check_longest_ttl(client: &Client, plan: &Plan) -> Result<(), Failure> {
    let longest =
        plan.changes.iter().filter(|change| change.expires.is_some()).max_by_key(|change| change.expires);
    let Some(longest) = longest.filter(|_| !batches::is_small(&plan.changes)) else { return Ok(()) };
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

/// Whether smaller batches may succeed: the server has a lower limit than the default, has too little memory for a
/// very large one, or is not upgraded yet.
fn can_split(plan: &Plan, batch: &[Change], error: &Error) -> bool {
    let is_too_large = match error.reason() {
        Some(Reason::RequestTooLarge) => true,
        Some(Reason::Overloaded) => batch.len() > MAX_APPLIED_KEYS / 2,
        Some(Reason::UpgradeRequired) => !batches::is_small(batch),
        Some(_) | None => false,
    };
    is_too_large && error.outcome() != Outcome::Unknown && batch.len() > 1 && !plan.is_indivisible
}

/// Whether the cluster is not upgraded yet, and a plain transaction can write the batch instead.
fn lacks_apply(plan: &Plan, batch: &[Change], error: &Error) -> bool {
    error.reason() == Some(Reason::UpgradeRequired) && plan.schema.is_none() && batches::is_small(batch)
}

/// Checks the batches that a schema may apply to, and splits the plan as [`apply`] would.
pub(super) async fn rehearse(client: &Client, plan: &mut Plan) -> Result<(), Error> {
    if plan.batches.len() > 1 && !plan.is_indivisible {
        return Ok(());
    }
    for batch in plan.batches.clone() {
        let request = v1::ApplyRequest { dry_run: true, ..apply_request(plan, &batch, &[]) };
        match client.raw().apply(request).await {
            Ok(_) => {}
            Err(error) if can_split(plan, &batch, &error) => plan.batches = batches::split(batch),
            // Such a cluster has no schemas.
            Err(error) if lacks_apply(plan, &batch, &error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn apply_request(plan: &Plan, batch: &[Change], guards: &[v1::Compare]) -> v1::ApplyRequest {
    let changes = batch.iter().flat_map(Change::writes).map(|change| v1::KeyChange {
        key_bytes: change.key.clone(),
        value_bytes: change.value.clone(),
        delete: change.action == Action::Remove,
        ttl_ms: ttl_ms(change),
        if_mod_revision: Some(change.compared_revision),
        ..Default::default()
    });
    v1::ApplyRequest {
        changes: changes.collect(),
        compare: guards.to_vec(),
        set_schema: plan.schema.clone(),
        ..Default::default()
    }
}

async fn attempt(
    client: &Client,
    plan: &Plan,
    batch: &[Change],
    guards: &[v1::Compare],
) -> Result<Attempt, Error> {
    // The history keeps what Apply replaces for a day. Only a cluster below feature level 6 lacks that method.
    let written = match client.raw().apply(apply_request(plan, batch, guards)).await {
        Err(error) if lacks_apply(plan, batch, &error) => {
            let (mut compare, success): (Vec<_>, _) = batch
                .iter()
                .flat_map(Change::writes)
                .map(|change| (comparison(change), operation(change)))
                .unzip();
            compare.extend_from_slice(guards);
            let response =
                client.raw().txn(v1::TxnRequest { compare, success, ..Default::default() }).await?;
            response.succeeded.then_some(response.header)
        }
        response => {
            let response = response?;
            response.succeeded.then_some(response.header)
        }
    };
    if let Some(header) = written {
        return Ok(Attempt::Written { revision: header.map_or(0, |header| header.revision) });
    }
    // Not in the transaction's failure branch: the values may exceed the size limit of its response.
    let reads =
        stream::iter(batch).map(|change| client.get(&change.key).into_future()).buffered(CONCURRENT_READS);
    let revisions = reads.map_ok(|entry| entry.as_ref().map_or(0, Entry::revision)).try_collect().await?;
    Ok(Attempt::Conflict { revisions })
}

/// A TTL of 0 is invalid, so this rounds up.
fn ttl_ms(change: &Change) -> Option<u64> {
    change.expires.map(|end| end.saturating_duration_since(Instant::now()).as_millis() as u64 + 1)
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
        Action::Add | Action::Change => Op::Set(v1::SetRequest {
            key_bytes,
            value_bytes: change.value.clone(),
            ttl_ms: ttl_ms(change),
            ..Default::default()
        }),
        Action::Remove => Op::Delete(v1::DeleteRequest { key_bytes, ..Default::default() }),
    };
    v1::Op { op: Some(op) }
}
