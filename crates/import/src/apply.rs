//! Writes the changes of an import in transactions, each conditional on the revisions that were compared.

use std::collections::VecDeque;
use std::pin::pin;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use lograft_proto::v1;
use lograft_proto::v1::compare::{Operand, Result as Relation};
use lograft_proto::v1::op::Op;
use lograft_types::{MAX_APPLIED_KEYS, Reason};
use tokio::time::Instant;

use crate::batches::{self, Batch};
use crate::store::{self, invalid};
use crate::{Action, Change, Notices, Operation, Plan, Store, StoreError, quote_key};

/// The transactions in flight, and their size: enough to fill a distant link, and a small part of what a node admits.
const CONCURRENT_BATCHES: usize = 64;
const CONCURRENT_BYTES: usize = 8 << 20;

/// What a write adds to that size, besides its key and value.
const WRITE_BYTES: usize = 512;

/// What an import has written.
#[derive(Debug)]
pub struct Applied<E> {
    /// The changes that were written.
    pub written: Vec<Change>,
    /// The changes that were skipped because their key changed after it was compared.
    pub conflicts: Vec<Change>,
    /// The changes that were left out because their deadline passed before their turn.
    pub expired: Vec<Change>,
    /// The revisions of the transactions, in ascending order.
    pub revisions: Vec<u64>,
    /// The error that has stopped the import early.
    pub failure: Option<E>,
    /// Whether the interrupt has stopped it early.
    pub is_interrupted: bool,
    /// Whether a transaction may have been applied that the other fields do not include.
    pub is_uncertain: bool,
}

impl<E> Applied<E> {
    /// Whether every batch had its turn.
    pub const fn is_complete(&self) -> bool {
        self.failure.is_none() && !self.is_interrupted
    }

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

impl Plan {
    /// Writes the changes, and passes the number of those that are done to `progress`. After an error or `interrupt`, it
    /// still waits for the transactions in flight, so that the result is exact. A conflict is an error, unless an import
    /// takes several transactions.
    pub async fn apply<S: Store>(
        &self,
        store: &S,
        interrupt: impl Future<Output = ()>,
        progress: &(dyn Fn(usize) + Sync),
        notices: &mut Notices,
    ) -> Applied<S::Error> {
        let mut interrupt = pin!(interrupt);
        let mut waiting = VecDeque::from(self.batches.clone());
        let mut in_flight = FuturesUnordered::new();
        let mut in_flight_bytes = 0;
        let mut writing_batches = 0;
        let mut applied = Applied {
            written: Vec::new(),
            conflicts: Vec::new(),
            expired: Vec::new(),
            revisions: Vec::new(),
            failure: None,
            is_interrupted: false,
            is_uncertain: false,
        };
        loop {
            while applied.is_complete()
                && in_flight.len() < CONCURRENT_BATCHES
                && in_flight_bytes < CONCURRENT_BYTES
                // Remove keys only after all others have been written.
                && let Some(mut batch) = waiting.pop_front_if(|batch| writing_batches == 0 || !has_removals(&batch.changes))
            {
                let is_whole =
                    batch.changes.len() == self.changes.len() && batch.schemas.len() == self.schemas.len();
                let guards = if is_whole { &self.guards[..] } else { &[] };
                let now = Instant::now();
                let has_expired = |change: &mut Change| change.expires.is_some_and(|end| end <= now);
                applied.expired.extend(batch.changes.extract_if(.., has_expired));
                if !batch.changes.is_empty() || !batch.schemas.is_empty() {
                    in_flight_bytes += weight_bytes(&batch.changes);
                    writing_batches += usize::from(has_writes(&batch.changes));
                    in_flight.push(async move { (attempt(store, &batch, guards).await, batch, is_whole) });
                }
            }
            let finished = tokio::select! {
                biased;
                () = &mut interrupt, if applied.is_complete() && !in_flight.is_empty() => {
                    applied.is_interrupted = true;
                    continue;
                }
                finished = in_flight.next() => finished,
            };
            let Some((result, batch, is_whole)) = finished else { break };
            in_flight_bytes -= weight_bytes(&batch.changes);
            writing_batches -= usize::from(has_writes(&batch.changes));
            for retry in self.record(result, batch, is_whole, &mut applied, notices).into_iter().rev() {
                waiting.push_front(retry);
            }
            progress(applied.processed());
        }
        applied.revisions.sort_unstable();
        applied.conflicts.sort_by(|a, b| a.key.cmp(&b.key));
        if applied.processed() == self.changes.len() && waiting.is_empty() {
            // The interrupt came too late to stop anything.
            applied.is_interrupted = false;
        }
        applied
    }

    /// Adds the result of an attempt to `applied`, and returns the batches to try instead.
    fn record<E: StoreError>(
        &self,
        result: Result<Attempt, E>,
        mut batch: Batch,
        is_whole: bool,
        applied: &mut Applied<E>,
        notices: &mut Notices,
    ) -> Vec<Batch> {
        let mut retries = Vec::new();
        match result {
            Ok(Attempt::Written { revision }) => {
                if !batch.changes.is_empty() || self.reverts_schemas {
                    applied.revisions.push(revision);
                }
                applied.written.append(&mut batch.changes);
            }
            Ok(Attempt::Conflict { revisions }) => {
                let skips_conflicts = self.operation == Operation::Import;
                let mut now = revisions.into_iter();
                let changed: Vec<_> = batch
                    .changes
                    .extract_if(.., |change| now.next() != Some(change.compared_revision))
                    .collect();
                if is_whole || !skips_conflicts {
                    let key =
                        changed.first().map_or_else(|| "a key".to_owned(), |change| quote_key(&change.key));
                    let outcome = if is_whole { ", so nothing was written" } else { "" };
                    let why = format!("{key} has changed since the plan was made{outcome}");
                    applied.failure.get_or_insert(E::with_reason(Reason::ConditionFailed, why));
                } else if !batch.changes.is_empty() || !batch.schemas.is_empty() {
                    retries.push(batch);
                }
                if skips_conflicts {
                    applied.conflicts.extend(changed);
                }
            }
            Err(error) if can_split(self, &batch.changes, &error) => {
                if is_whole {
                    notices
                        .note(format!("this takes several transactions, because one was refused: {error}"));
                }
                retries = batches::split(batch.changes);
            }
            Err(error) => {
                applied.is_uncertain |= error.is_uncertain();
                applied.failure.get_or_insert(error);
            }
        }
        retries
    }

    /// Checks that the server accepts the longest TTL, before a plan of several transactions has written a part of its
    /// keys. The server validates the operations of a branch that it does not execute too.
    ///
    /// # Errors
    /// Fails if it does not, or the store fails.
    pub async fn check_longest_ttl<S: Store>(&self, store: &S) -> Result<(), S::Error> {
        let longest =
            self.changes.iter().filter(|change| change.expires.is_some()).max_by_key(|change| change.expires);
        let Some(longest) = longest.filter(|_| !batches::is_small(&self.changes)) else { return Ok(()) };
        match store.txn(v1::TxnRequest { failure: vec![operation(longest)], ..Default::default() }).await {
            Err(error) if error.reason() == Some(Reason::InvalidRequest) => {
                Err(invalid(format!("nothing was changed: {}: {error}", quote_key(&longest.key))))
            }
            result => result.map(drop),
        }
    }

    /// Checks the batches that a schema may apply to, and splits the plan as [`Self::apply`] would.
    ///
    /// # Errors
    /// Fails if the keys would not fit a schema, or the store fails.
    pub async fn rehearse<S: Store>(&mut self, store: &S) -> Result<(), S::Error> {
        if self.batches.len() > 1 && !self.is_indivisible {
            return Ok(());
        }
        for batch in self.batches.clone() {
            match store.apply(v1::ApplyRequest { dry_run: true, ..apply_request(&batch, &[]) }).await {
                Ok(_) => {}
                Err(error) if can_split(self, &batch.changes, &error) => {
                    self.batches = batches::split(batch.changes)
                }
                // Such a cluster has no schemas.
                Err(error) if lacks_apply(&batch, &error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn weight_bytes(batch: &[Change]) -> usize {
    batches::size_bytes(batch) + batches::writes(batch) * WRITE_BYTES
}

fn has_removals(batch: &[Change]) -> bool {
    batch.last().is_some_and(|change| change.action == Action::Remove)
}

fn has_writes(batch: &[Change]) -> bool {
    batch.first().is_some_and(|change| change.action != Action::Remove)
}

/// Whether smaller batches may succeed: the server has a lower limit than the default, has too little memory for a
/// very large one, or is not upgraded yet.
fn can_split(plan: &Plan, batch: &[Change], error: &impl StoreError) -> bool {
    let is_too_large = match error.reason() {
        Some(Reason::RequestTooLarge) => true,
        // A passing overload must not cost an ordinary import its atomicity.
        Some(Reason::Overloaded) if plan.batches.len() == 1 => batch.len() > MAX_APPLIED_KEYS / 2,
        Some(Reason::Overloaded | Reason::UpgradeRequired) => !batches::is_small(batch),
        Some(_) | None => false,
    };
    is_too_large && !error.is_uncertain() && batch.len() > 1 && !plan.is_indivisible
}

/// Whether the cluster is not upgraded yet, and a plain transaction can write the batch instead.
fn lacks_apply(batch: &Batch, error: &impl StoreError) -> bool {
    error.reason() == Some(Reason::UpgradeRequired)
        && batch.schemas.is_empty()
        && batches::is_small(&batch.changes)
}

fn apply_request(batch: &Batch, guards: &[v1::Compare]) -> v1::ApplyRequest {
    let changes = batch.changes.iter().flat_map(Change::writes).map(|change| v1::KeyChange {
        key_bytes: change.key.clone(),
        value_bytes: change.value.clone(),
        r#type: change.value_type.to_field(),
        delete: change.action == Action::Remove,
        ttl_ms: ttl_ms(change),
        if_mod_revision: Some(change.compared_revision),
        ..Default::default()
    });
    let mut schemas = batch.schemas.iter().map(|change| change.schema.clone());
    v1::ApplyRequest {
        changes: changes.collect(),
        compare: guards.to_vec(),
        // A node of 0.7 knows only this field, and gets no more than one schema.
        set_schema: schemas.next(),
        set_schemas: schemas.collect(),
        delete_schemas: batch.schemas.iter().filter_map(|change| change.source.clone()).collect(),
        if_schemas: batch.schemas.iter().flat_map(|change| change.expected.clone()).collect(),
        ..Default::default()
    }
}

async fn attempt<S: Store>(store: &S, batch: &Batch, guards: &[v1::Compare]) -> Result<Attempt, S::Error> {
    // The history keeps what Apply replaces for a day. Only a cluster below feature level 6 lacks that method.
    let written = match store.apply(apply_request(batch, guards)).await {
        Err(error) if lacks_apply(batch, &error) => {
            let writes = batch.changes.iter().flat_map(Change::writes);
            let (mut compare, success): (Vec<_>, _) =
                writes.map(|change| (comparison(change), operation(change))).unzip();
            compare.extend_from_slice(guards);
            let response = store.txn(v1::TxnRequest { compare, success, ..Default::default() }).await?;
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
    let mut reads =
        store::get_each(store, batch.changes.iter().map(|change| change.key.clone()).collect(), 0);
    let mut revisions = Vec::new();
    while let Some(stored) = reads.try_next().await? {
        revisions.push(stored.map_or(0, |stored| stored.revision));
    }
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
