//! Locks and elections that the node waits for on behalf of a client.
//!
//! The keys are those of etcd's `concurrency` package, so that these candidates share a queue with clients that run the
//! recipe themselves. Every key under `NAME/` is a candidate, and the oldest one leads. A candidate's key ends in its
//! lease id, and is attached to that lease. Everything here is built from ordinary reads, writes and watches with the
//! caller's permissions.
//!
//! Caveat: a waiter whose token is revoked, or whose node crashes or has no leader, cannot delete its key. The key then
//! stays in the queue until its lease ends, or until a client deletes it.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use lograft_kv::{
    Attachment, Change, Compare, CompareTarget, EventFilter, KeyRange, KeyValue, Op, OpEffect, Operand,
    Ordering, RequestId, Revisions, Selection, Sort, Txn, TxnEffect,
};
use lograft_node::{Consistency, Header};
use lograft_runtime::tasks::spawn;
use lograft_types::{LeaseId, Reason, Revision, lock_key, request_id};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::access::authorizer::{Freshness, Permission};
use crate::stream::StreamPermission;
use crate::{Error, Reply, RequestContext, Service, WatchBatch, WatchOptions, WatchStart, WriteOutcome};

/// How long a step is retried after its first transient failure: enough for several leader elections. A key that cannot
/// be removed in this time ends with its lease.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How long a node delays its shutdown, at most, to remove the keys of its waiters.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// A position in the queue of a lock or an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The candidate's key.
    pub key: Bytes,
    /// The revision that created the key.
    pub created: Revision,
    /// The revision at which this request wrote the key. Later than `created` if an earlier request had joined already.
    joined: Revision,
}

type Batches = BoxStream<'static, Result<WatchBatch, Error>>;

impl Service {
    /// Joins the queue of `name`, and waits until all earlier candidates have left. Returns `None` if the candidate's
    /// key was deleted first, usually because its lease ended.
    ///
    /// Only the client's own deadline limits the wait. If the wait fails or the future is dropped, the key is removed.
    /// A repeated request with the same lease keeps its position, and never releases a lock that the lease holds.
    /// If it is abandoned and removes the key, an earlier request that still waits joins again at the end.
    ///
    /// # Errors
    /// Fails if the lease does not exist, the caller may not write its key and read the others, the node is lagging,
    /// or a read or write fails.
    pub async fn campaign(
        &self,
        context: &RequestContext,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Option<Reply<Candidate>>, Error> {
        let service = self.clone();
        let context = context.clone();
        let queue = queue(name);
        let mut end = self.0.campaigns_end.subscribe();
        if *end.borrow() {
            return Err(shutting_down().not_applied());
        }
        self.check_current().map_err(Error::not_applied)?;
        let (mut sender, result) = oneshot::channel();
        // A separate task, because the key must be removed even if the client hangs up while it is being written.
        spawn(async move {
            let mut joined = service.join(&context, &queue, lease, value.clone()).await;
            let (candidate, waited) = loop {
                let candidate = match joined {
                    Ok(candidate) => candidate,
                    Err(error) => return drop(sender.send(Err(error))),
                };
                let waited = tokio::select! {
                    // A client that gave up during the join must not acquire the lock.
                    biased;
                    () = sender.closed() => return service.withdraw(&context, &queue, &candidate).await,
                    Some(()) = OptionFuture::from(context.client_deadline.map(sleep_until)) => {
                        Err(Error::new(Reason::RequestTimeout, "the deadline passed while waiting for earlier candidates"))
                    }
                    _ = end.changed() => Err(shutting_down()),
                    // Respond first, because a lagging node may take long to withdraw.
                    error = service.fallen_behind() => {
                        drop(sender.send(Err(error)));
                        return service.withdraw(&context, &queue, &candidate).await;
                    }
                    waited = service.await_turn(&context, &queue, &candidate) => waited,
                };
                if !matches!(waited, Ok(None)) || !service.was_withdrawn(&context, &queue, &candidate).await {
                    break (candidate, waited);
                }
                joined = service.join(&next_step(&context), &queue, lease, value.clone()).await;
                if joined.as_ref().is_err_and(|error| error.reason == Reason::LeaseExpired) {
                    break (candidate, waited);
                }
            };
            if waited.is_err() {
                service.withdraw(&context, &queue, &candidate).await;
            }
            let elected = |header| Reply { header, value: candidate.clone() };
            if let Err(Ok(Some(_))) = sender.send(waited.map(|header| header.map(elected))) {
                service.withdraw(&context, &queue, &candidate).await;
            }
        });
        result.await.unwrap_or_else(|_| Err(shutting_down()))
    }

    /// Fails all waiting and future campaigns, and waits briefly until their keys are removed. Call this before the
    /// node stops, while it still accepts writes.
    pub async fn end_campaigns(&self) {
        self.0.campaigns_end.send_replace(true);
        // After a timeout, the remaining keys end with their leases.
        let _ = timeout(WITHDRAW_TIMEOUT, self.0.campaigns_end.closed()).await;
    }

    /// Puts a new lease into the queue of `name`, without waiting for its turn. Returns whether the queue has no other
    /// key.
    ///
    /// # Errors
    /// Fails like [`Self::txn`].
    pub async fn join_queue(
        &self,
        context: &RequestContext,
        name: &str,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Reply<bool>, Error> {
        let key = lograft_types::lock_key::candidate(name, lease).into();
        let set = Op::Set {
            key,
            value: Some(value),
            lease: Attachment::To(lease),
            value_type: None,
            prev_kv: false,
        };
        let others = Op::List(first_key(queue(name.as_bytes())));
        let txn = Txn { success: vec![others, set], ..Txn::default() };
        let Reply { header, value } = self.txn(context, txn, None, Consistency::Linearizable).await?;
        let is_alone = matches!(value.effects.first(), Some(OpEffect::Listed(page)) if page.items.is_empty());
        Ok(Reply { header, value: is_alone })
    }

    /// Returns the key and value of the oldest candidate of `name`, if there is one.
    ///
    /// # Errors
    /// Fails like [`Self::list`].
    pub async fn leader(
        &self,
        context: &RequestContext,
        name: &[u8],
    ) -> Result<Reply<Option<KeyValue>>, Error> {
        let oldest =
            Selection { range: queue(name), sort: Sort::CreateRevision, limit: 1, ..Selection::default() };
        let Reply { header, value: mut page } = self.list(context, oldest, Consistency::Linearizable).await?;
        Ok(Reply { header, value: page.items.pop() })
    }

    /// Yields the leader of `name`, and then each new leader and each value that a leader sets. Leaders that come and
    /// go while the client is behind may be skipped. The stream ends with its first error.
    pub fn observe(
        &self,
        context: &RequestContext,
        name: Bytes,
    ) -> BoxStream<'static, Result<Reply<KeyValue>, Error>> {
        let permission = StreamPermission::Read(queue(&name));
        let observer = Observer {
            service: self.clone(),
            context: context.clone(),
            name,
            leader: None,
            changes: None,
            unsent: VecDeque::new(),
        };
        let leaders = stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        });
        self.while_current(context, permission, leaders.boxed())
    }

    /// Writes the candidate's key even if it exists. The new mod_revision keeps an abandoned earlier request, possibly
    /// on another node, from removing the key after this one has acquired the lock.
    ///
    /// A write with an unknown outcome is repeated, even past the client's deadline: only its result tells which
    /// revision to withdraw.
    async fn join(
        &self,
        context: &RequestContext,
        queue: &KeyRange,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Candidate, Error> {
        // Otherwise a caller who may only write would be denied after the key was written.
        let may_wait =
            self.0.authorizer.authorize(context, Permission::Read(queue), Freshness::ConfirmDenial);
        may_wait.await.map_err(Error::not_applied)?;
        let key = Bytes::from([&queue.start, lock_key::etcd_suffix(lease).as_bytes()].concat());
        let set = Op::Set {
            key: key.clone(),
            value: Some(value),
            lease: Attachment::To(lease),
            value_type: None,
            prev_kv: false,
        };
        let txn = Txn { success: vec![set, Op::List(first_key(KeyRange::only(&key)))], ..Txn::default() };
        let deadline_s = lograft_os::clock::now_s() + RETRY_PERIOD.as_secs();
        let mut request_id =
            RequestId { id: request_id::with_deadline(deadline_s, rand::random()), issued: None };
        let joined =
            match self.txn(context, txn.clone(), Some(request_id.clone()), Consistency::Linearizable).await {
                Err(unknown) if unknown.outcome == Some(WriteOutcome::Unknown) => {
                    // Then the only attempt was refused, because this node's clock is behind the leader's.
                    if unknown.reason == Reason::RequestTooLate {
                        request_id.id = request_id::without_deadline(rand::random());
                    }
                    let repeated = self.txn_with_retries(context, &txn, Some(request_id)).await;
                    // That a repetition was not applied says nothing about the first attempt.
                    repeated
                        .map_err(|error| if error.reason == Reason::LeaseExpired { error } else { unknown })
                }
                joined => joined,
            };
        let mut effect = joined?.value;
        let stored = pop_listed(&mut effect).ok_or_else(Error::unexpected_response)?.stored;
        Ok(Candidate { key, created: stored.create_revision, joined: stored.mod_revision })
    }

    /// Returns the header of a read at which the candidate was the oldest; `None` once its key is deleted.
    async fn await_turn(
        &self,
        context: &RequestContext,
        queue: &KeyRange,
        candidate: &Candidate,
    ) -> Result<Option<Header>, Error> {
        let own = KeyRange::only(&candidate.key);
        let predecessor = predecessor(queue, candidate);
        let read =
            Txn { success: vec![Op::List(predecessor), Op::List(first_key(own.clone()))], ..Txn::default() };
        loop {
            let Reply { header, value: mut effect } = self.txn_with_retries(context, &read, None).await?;
            if pop_listed(&mut effect).is_none_or(|own| own.stored.create_revision != candidate.created) {
                return Ok(None);
            }
            let Some(predecessor) = pop_listed(&mut effect) else { return Ok(Some(header)) };
            // Each candidate watches only its predecessor, so that a release wakes one waiter.
            let step = next_step(context);
            let deletions = |range| self.changes_after(&step, range, header.revision, false);
            let mut deletions =
                stream::select(deletions(KeyRange::only(&predecessor.key)), deletions(own.clone()));
            match next_batch(&mut deletions).await {
                Ok(_) => {}
                Err(error) if is_transient(&error) => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether a later request, which cannot know that this one still waits, may have withdrawn the candidate's key: it
    /// wrote the key, and an older candidate at the deletion proves that it did not acquire and release the lock.
    async fn was_withdrawn(&self, context: &RequestContext, queue: &KeyRange, candidate: &Candidate) -> bool {
        let own = KeyRange::only(&candidate.key);
        let mut batches = self.changes_after(&next_step(context), own, candidate.joined, true);
        let mut changes = Vec::new();
        while let Ok(Some(batch)) = next_batch(&mut batches).await {
            changes.extend(batch.changes.changes);
            let Some(deletion) = changes.iter().position(|change| change.stored.is_none()) else { continue };
            let older =
                Selection { revision: Some(changes[deletion].revision), ..predecessor(queue, candidate) };
            let read = Txn { success: vec![Op::List(older)], ..Txn::default() };
            let older = self.txn_with_retries(context, &read, None).await;
            return deletion > 0 && older.is_ok_and(|mut older| pop_listed(&mut older.value).is_some());
        }
        false
    }

    /// Deletes the candidate's key, unless another request with the same lease may have acquired the lock.
    ///
    /// Every request writes the key before it acquires the lock, so a later request has changed the mod_revision. An
    /// earlier request exists only if this one did not create the key, and cannot hold the lock while an older
    /// candidate exists. Without one, the key stays until it is unlocked or its lease ends.
    async fn withdraw(&self, context: &RequestContext, queue: &KeyRange, candidate: &Candidate) {
        let mut delete = Op::Delete { key: candidate.key.clone(), prev_kv: false };
        if candidate.joined != candidate.created {
            let is_oldest = Compare {
                keys: CompareTarget::Range(queue.clone()),
                result: Ordering::Greater,
                operand: Operand::CreateRevision(Revision::new(candidate.created.get() - 1)),
            };
            delete = Op::Txn(Txn { compare: vec![is_oldest], failure: vec![delete], ..Txn::default() });
        }
        let is_unchanged = Compare {
            keys: CompareTarget::Key(candidate.key.clone()),
            result: Ordering::Equal,
            operand: Operand::ModRevision(candidate.joined),
        };
        let txn = Txn { compare: vec![is_unchanged], success: vec![delete], ..Txn::default() };
        // After a failure, the key ends with its lease.
        let _ = self.txn_with_retries(context, &txn, None).await;
    }

    /// Executes a transaction that is safe to repeat, and retries transient failures for [`RETRY_PERIOD`].
    async fn txn_with_retries(
        &self,
        context: &RequestContext,
        txn: &Txn,
        request_id: Option<RequestId>,
    ) -> Result<Reply<TxnEffect>, Error> {
        let mut retry_until = None;
        loop {
            let step = next_step(context);
            let result = self.txn(&step, txn.clone(), request_id.clone(), Consistency::Linearizable).await;
            let now = Instant::now();
            if !result.as_ref().is_err_and(is_transient)
                || now >= *retry_until.get_or_insert(now + RETRY_PERIOD)
            {
                return result;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Watches the deletions of a range after a revision, and with `sets` all its changes.
    fn changes_after(
        &self,
        context: &RequestContext,
        range: KeyRange,
        known: Revision,
        sets: bool,
    ) -> Batches {
        let service = self.clone();
        let context = context.clone();
        // With progress, the watch fails if this node loses contact with the cluster.
        let filter = EventFilter { sets, deletes: true, prev_kv: false, authors: false };
        let options = WatchOptions { filter, progress: true, coalesce: false };
        let watch = async move {
            service.watch(&context, &[range], WatchStart::Revision(known.next()), options).await
        };
        stream::once(watch).try_flatten().boxed()
    }
}

struct Observer {
    service: Service,
    context: RequestContext,
    name: Bytes,
    /// The key and mod_revision of the leader that was last reported; `None` while there is no leader.
    leader: Option<(Bytes, Revision)>,
    /// The changes of the leader's key, or of the whole queue while it is empty. `None` if the queue must be read
    /// again.
    changes: Option<Batches>,
    unsent: VecDeque<Reply<KeyValue>>,
}

impl Observer {
    async fn next(&mut self) -> Result<Reply<KeyValue>, Error> {
        loop {
            if let Some(reply) = self.unsent.pop_front() {
                return Ok(reply);
            }
            let Some(changes) = &mut self.changes else {
                self.read().await?;
                continue;
            };
            match next_batch(changes).await? {
                Some(batch) => {
                    batch.changes.changes.iter().for_each(|change| self.apply(batch.header, change))
                }
                None => self.changes = None,
            }
        }
    }

    async fn read(&mut self) -> Result<(), Error> {
        self.service.check_current()?;
        let Reply { header, value } = self.service.leader(&next_step(&self.context), &self.name).await?;
        match value {
            Some(leader) => self.report(header, leader),
            None => self.leader = None,
        }
        self.watch(header.revision);
        Ok(())
    }

    fn apply(&mut self, header: Header, change: &Change) {
        let is_relevant = self.leader.as_ref().is_none_or(|(key, _)| **key == *change.key);
        if self.changes.is_none() || !is_relevant {
            return;
        }
        let Some(stored) = &change.stored else { return self.changes = None };
        let is_first = self.leader.is_none();
        let leader = stored.to_versioned().with_key(&Bytes::copy_from_slice(&change.key));
        self.report(Header { revision: change.revision, ..header }, leader);
        if is_first {
            self.watch(change.revision);
        }
    }

    /// Queues a response, unless this or a later version of the key was reported already.
    fn report(&mut self, header: Header, leader: KeyValue) {
        let revision = leader.stored.mod_revision;
        if self.leader.as_ref().is_none_or(|(key, reported)| *key != leader.key || *reported < revision) {
            self.leader = Some((leader.key.clone(), revision));
            self.unsent.push_back(Reply { header, value: leader });
        }
    }

    fn watch(&mut self, known: Revision) {
        let range = self.leader.as_ref().map_or_else(|| queue(&self.name), |(key, _)| KeyRange::only(key));
        self.changes = Some(self.service.changes_after(&self.context.next_step(), range, known, true));
    }
}

/// Waits for a batch that has changes. Returns `None` if changes may have been missed, so that the caller reads again.
async fn next_batch(
    batches: &mut (impl stream::Stream<Item = Result<WatchBatch, Error>> + Unpin),
) -> Result<Option<WatchBatch>, Error> {
    loop {
        match batches.try_next().await {
            Ok(Some(batch)) if batch.changes.changes.is_empty() => {}
            Err(error) if matches!(error.reason, Reason::Compacted | Reason::NodeLagging) => return Ok(None),
            result => return result,
        }
    }
}

/// Selects the newest candidate that is older than this one.
fn predecessor(queue: &KeyRange, candidate: &Candidate) -> Selection {
    let created = Revisions { min: None, max: Some(Revision::new(candidate.created.get() - 1)) };
    Selection { created, sort: Sort::CreateRevision, reverse: true, ..first_key(queue.clone()) }
}

fn shutting_down() -> Error {
    Error::new(Reason::ShuttingDown, "the node is shutting down")
}

fn is_transient(error: &Error) -> bool {
    matches!(
        error.reason,
        Reason::Overloaded
            | Reason::NoLeader
            | Reason::LeaderChanged
            | Reason::NodeLagging
            | Reason::OutcomeUnknown
    )
}

/// Starts the next read or write. Releases the response memory of the previous one, whose result is never sent.
fn next_step(context: &RequestContext) -> RequestContext {
    drop(context.reservation.take_response_permit(0));
    context.next_step()
}

fn queue(name: &[u8]) -> KeyRange {
    KeyRange::prefix(&[name, b"/"].concat().into())
}

fn first_key(range: KeyRange) -> Selection {
    Selection { range, limit: 1, keys_only: true, ..Selection::default() }
}

/// Removes the last result of a transaction, and returns the key that it listed.
fn pop_listed(effect: &mut TxnEffect) -> Option<KeyValue> {
    let OpEffect::Listed(mut page) = effect.effects.pop()? else { return None };
    page.items.pop()
}
