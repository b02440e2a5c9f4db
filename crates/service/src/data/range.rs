//! Reads of any size: ranges without a page limit, alone or in a read-only transaction.
//!
//! A read works on one view of the store. Small results are returned at once. A large one is measured first,
//! and then sent in chunks as the client receives it. The first chunks are kept from the measurement, if
//! memory can be reserved for them. The others are read again, so that a result takes bounded memory however
//! large it is. Only the keys of a sorted range are collected as a whole.
//!
//! While the client does not read, a large result holds neither the view, nor kept chunks, nor a permit for
//! work. It continues from the history, and fails if that no longer has the revision.

pub(crate) mod counts;

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_kv::{
    Compacted, Compare, KeyRange, KeyValue, Op, OpEffect, Operand, Page, Selection, Sort, Txn, TxnEffect,
    Usage,
};
use lograft_node::Consistency;
use lograft_node::config::limits::{KIB, LARGEST_KEY_BYTES, MIB};
use lograft_types::{Reason, Revision};

use crate::access::authorizer::Permission;
use crate::data::keys::PAIR_OVERHEAD_BYTES;
use crate::node_client::view::keys::Keys;
use crate::offload::{offload, search};
use crate::stream::StreamPermission;
use crate::stream::parked::Parked;
use crate::{Error, Reply, RequestContext, Reservation, ResponsePermit, Service, validate};
use counts::RecentCounts;

/// The size of the keys and values in a chunk, and in all results that are returned at once. A single larger pair is a
/// chunk of its own.
const CHUNK_BYTES: usize = 256 * KIB;

/// The most pairs in a chunk.
const CHUNK_KEYS: u32 = 2048;

/// The most that a transaction keeps of the chunks that it has measured: enough for 500 objects of 8 KB.
const MAX_KEPT_BYTES: usize = 4 * MIB;

/// A transaction fails once its sorted results hold this much memory. It can reserve that memory only at the end.
const MAX_HELD_BYTES: usize = 64 * MIB;

/// The cost of visiting a key and copying a small value, as a number of bytes to process.
const VISIT_BYTES: u64 = 256;

/// Comparing this many bytes of values counts as visiting one key.
const COMPARED_BYTES: u64 = 1024;

/// Returns the size of a pair in the caller's wire format.
pub type Measure = fn(&KeyValue) -> usize;

/// The result of [`Service::read`].
pub struct Read {
    /// The results. Every read is an [`OpEffect::Listed`] with an exact count.
    pub effect: TxnEffect,
    /// For each of these pages, in depth-first order: its pairs, if they are too large to be in the page.
    pub scans: Vec<Option<Scan>>,
}

impl fmt::Debug for Read {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Read").field("effect", &self.effect).finish_non_exhaustive()
    }
}

/// The pairs of a large result.
pub struct Scan {
    /// The total size of the pairs, by the caller's [`Measure`].
    pub encoded_bytes: usize,
    /// The pairs, each chunk with memory reserved for its encoding. The stream ends with an error if the revision is
    /// compacted while the client pauses, the caller loses the permission, or the node stops.
    pub chunks: BoxStream<'static, Result<Vec<KeyValue>, Error>>,
}

/// The position of a read in its result.
#[derive(Clone, Debug)]
struct Cursor {
    /// In key order, it shrinks with each chunk.
    selection: Selection,
    revision: Revision,
    /// Unless the result is in key order: its pairs without their values, and how many of them were read.
    sorted: Option<(Arc<[KeyValue]>, usize)>,
    /// Whether pairs follow the last chunk in key order, or the last of the sorted pairs.
    more: bool,
}

impl Cursor {
    fn new(store: &Keys, selection: Selection, revision: Revision) -> Result<Self, Compacted> {
        if selection.sort == Sort::Key {
            return Ok(Self { selection, revision, sorted: None, more: true });
        }
        let Page { items, more, .. } =
            store.page_at(&Selection { keys_only: true, ..selection.clone() }, revision)?;
        Ok(Self { selection, revision, sorted: Some((items.into(), 0)), more })
    }

    /// Returns the next chunk; an empty one at the end.
    fn next(&mut self, store: &Keys) -> Result<Vec<KeyValue>, Compacted> {
        if self.is_done() {
            return Ok(Vec::new());
        }
        let Self { selection, revision, sorted, more } = self;
        if let Some((pairs, read)) = sorted {
            let mut chunk = Vec::new();
            let mut bytes = 0;
            for mut pair in pairs[*read..].iter().take(CHUNK_KEYS as usize).cloned() {
                if !selection.keys_only {
                    let stored = if *revision == store.revision() {
                        store.get(&pair.key).cloned()
                    } else {
                        store.get_at(&pair.key, *revision)?
                    };
                    pair.stored = stored.ok_or(Compacted)?.to_versioned();
                }
                bytes += pair.size_bytes();
                if bytes > CHUNK_BYTES && !chunk.is_empty() {
                    break;
                }
                chunk.push(pair);
            }
            *read += chunk.len();
            return Ok(chunk);
        }
        let limit = selection.limit.min(CHUNK_KEYS);
        let page =
            store.page_at(&Selection { limit, max_bytes: CHUNK_BYTES, ..selection.clone() }, *revision)?;
        if let Some(last) = page.items.last() {
            // Copy the key: a slice would keep the whole chunk in memory.
            let key = Bytes::copy_from_slice(&last.key);
            selection.range = selection.range.and(&match selection.reverse {
                true => KeyRange { end: Some(key), ..KeyRange::default() },
                false => KeyRange::after(&Bytes::new(), &key),
            });
        }
        selection.limit -= page.items.len() as u32;
        *more = page.more;
        Ok(page.items)
    }

    fn is_done(&self) -> bool {
        self.sorted
            .as_ref()
            .map_or(self.selection.limit == 0 || !self.more, |(pairs, read)| *read == pairs.len())
    }

    /// The cost of the next chunk. With a filter or in the past, it may visit any number of keys that it omits.
    fn cost_bytes(&self, store: &Keys) -> usize {
        if self.selection.has_bounds() || self.revision < store.revision() { usize::MAX } else { 0 }
    }

    /// The memory that the cursor holds.
    fn held_bytes(&self) -> usize {
        self.sorted.as_ref().map_or(0, |(pairs, _)| response_bytes(pairs))
    }
}

/// A chunk that was built to measure its result, and is ready to be sent.
struct KeptChunk {
    pairs: Vec<KeyValue>,
    permit: ResponsePermit,
    after: Cursor,
}

/// A result that is sent in chunks.
struct LargeResult {
    start: Cursor,
    encoded_bytes: usize,
    /// Its first chunks.
    kept: VecDeque<KeptChunk>,
}

/// Reads the chunks of a [`Scan`].
struct Scanner {
    service: Service,
    context: RequestContext,
    /// The whole range of the result.
    range: KeyRange,
    cursor: Cursor,
    /// The chunks that follow the cursor.
    kept: Parked<VecDeque<KeptChunk>>,
    /// Shared by the scans of one transaction.
    view: Parked<Keys>,
}

impl Scanner {
    /// Returns the next chunk; `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        // Let other requests run between the chunks for a fast client.
        tokio::task::yield_now().await;
        if let Some(KeptChunk { pairs, permit, after }) = self.take_kept() {
            self.context.reservation.attach(permit);
            self.cursor = after;
            return Ok(Some(pairs));
        }

        let mut bytes = CHUNK_BYTES + PAIR_OVERHEAD_BYTES * CHUNK_KEYS as usize;
        while !self.cursor.is_done() {
            // Reserve first, so that no chunk is in memory during a wait.
            let permit = self.context.await_response_permit(bytes).await;
            let (pairs, cursor) = self.read().await?;
            bytes = response_bytes(&pairs);
            if let Some(permit) = self.context.reservation.grow(permit, bytes) {
                self.context.reservation.attach(permit);
                self.cursor = cursor;
                return Ok(Some(pairs).filter(|pairs| !pairs.is_empty()));
            }
        }
        Ok(None)
    }

    /// Returns the next chunk if it was kept, and restarts the timeouts of the others and of the view.
    fn take_kept(&self) -> Option<KeptChunk> {
        let mut kept = self.kept.take()?;
        let chunk = kept.pop_front()?;
        if !kept.is_empty() {
            self.kept.put(kept);
        }
        if let Some(store) = self.view.take() {
            self.park(store);
        }
        Some(chunk)
    }

    fn park(&self, store: Keys) {
        // A view keeps replaced values alive.
        if !self.service.lacks_memory() {
            self.view.put(store);
        }
    }

    /// Returns the next chunk, and the cursor after it.
    async fn read(&self) -> Result<(Vec<KeyValue>, Cursor), Error> {
        // After a pause, another scan of the transaction may have parked a view of its own range.
        let store = match self.view.take().filter(|store| store.covers(&self.range)) {
            Some(store) => store,
            None => self.service.await_view(&self.context, std::slice::from_ref(&self.range)).await?,
        };
        let cost_bytes = self.cursor.cost_bytes(&store);
        let mut cursor = self.cursor.clone();
        let read = move || (cursor.next(&store), cursor, store);
        let (pairs, cursor, store) = offload(&self.context, cost_bytes, read).await;
        self.park(store);
        let compacted = |Compacted| {
            let revision = cursor.revision;
            let message =
                format!("revision {revision} was compacted while the client paused: read the range again");
            Error::new(Reason::Compacted, message)
        };
        Ok((pairs.map_err(compacted)?, cursor))
    }
}

fn response_bytes(pairs: &[KeyValue]) -> usize {
    pairs.iter().map(|pair| PAIR_OVERHEAD_BYTES + pair.size_bytes()).sum()
}

/// Executes the operations of a read-only transaction on one view.
struct Reader {
    store: Keys,
    counts: RecentCounts,
    measure: Measure,
    /// Dangles once the request has been dropped.
    request: Weak<()>,
    /// The size of the pairs that are returned at once.
    inline_bytes: usize,
    /// The memory that the sorted results so far hold.
    held_bytes: usize,
    /// What the memory budget allows them to hold, including the last one.
    share_bytes: usize,
    /// Each result, if it is large.
    large: Vec<Option<LargeResult>>,
    /// What kept chunks are charged to; `None` once no more are kept.
    reservation: Option<Reservation>,
    /// The size of the kept chunks.
    kept_bytes: usize,
}

/// The reason why a range cannot be read.
enum Unreadable {
    Compacted(KeyRange, Revision),
    Future,
    /// The sorted results hold too much memory.
    TooLarge,
    /// The client has disconnected.
    Abandoned,
}

impl Reader {
    fn txn(&mut self, txn: Txn) -> Result<TxnEffect, Unreadable> {
        let succeeded = self.store.compare(&txn.compare);
        let effects =
            if succeeded { txn.success } else { txn.failure }.into_iter().map(|operation| match operation {
                Op::Txn(inner) => self.txn(inner).map(OpEffect::Txn),
                Op::List(selection) => self.list(selection).map(OpEffect::Listed),
                Op::Get { key } => self.list(Selection::all(KeyRange::only(&key))).map(OpEffect::Listed),
                Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => {
                    unreachable!("the transaction should be read-only")
                }
            });
        Ok(TxnEffect { succeeded, effects: effects.collect::<Result<_, _>>()? })
    }

    fn list(&mut self, mut selection: Selection) -> Result<Page, Unreadable> {
        let range = selection.range.clone();
        let revision = selection.revision.unwrap_or(self.store.revision());
        if revision > self.store.revision() {
            return Err(Unreadable::Future);
        }
        if self.request.strong_count() == 0 {
            return Err(Unreadable::Abandoned);
        }
        if self.held_bytes > MAX_HELD_BYTES {
            return Err(Unreadable::TooLarge);
        }

        if selection.sort != Sort::Key {
            // A result with this many keys or bytes fails below, so no more need to be collected.
            let too_many = u32::try_from(self.share_bytes / PAIR_OVERHEAD_BYTES + 1).unwrap_or(u32::MAX);
            selection.limit = selection.limit.min(too_many);
            selection.max_bytes = selection.max_bytes.min(self.share_bytes.saturating_add(LARGEST_KEY_BYTES));
        }
        let page =
            self.page(selection, revision).map_err(|Compacted| Unreadable::Compacted(range, revision))?;
        if self.held_bytes > self.share_bytes {
            return Err(Unreadable::TooLarge);
        }
        Ok(page)
    }

    fn page(&mut self, selection: Selection, revision: Revision) -> Result<Page, Compacted> {
        let count = Some(self.counts.count(&self.store, &selection, revision)?);
        if selection.count_only {
            self.large.push(None);
            return Ok(Page { count, ..Page::default() });
        }
        let start = Cursor::new(&self.store, Selection { is_complete: false, ..selection }, revision)?;
        let mut cursor = start.clone();
        let mut pairs = cursor.next(&self.store)?;
        let is_one_chunk = cursor.is_done();
        if pairs.is_empty() || is_one_chunk && self.inline_bytes <= CHUNK_BYTES {
            self.inline_bytes += response_bytes(&pairs);
            self.large.push(None);
            return Ok(Page { items: pairs, more: cursor.more, count });
        }

        self.held_bytes += start.held_bytes();
        let mut result = LargeResult { start, encoded_bytes: 0, kept: VecDeque::new() };
        while !pairs.is_empty() {
            result.encoded_bytes += pairs.iter().map(self.measure).sum::<usize>();
            // Small responses are not charged, so many small results would add up to unreserved memory.
            if !is_one_chunk && let Some(permit) = self.reserve_kept(&pairs) {
                result.kept.push_back(KeptChunk { pairs, permit, after: cursor.clone() });
            }
            pairs = cursor.next(&self.store)?;
        }
        self.large.push(Some(result));
        Ok(Page { items: Vec::new(), more: cursor.more, count })
    }

    /// Reserves memory to keep a chunk, without waiting. After one failure it always fails, so that the kept
    /// chunks have no gap.
    fn reserve_kept(&mut self, pairs: &[KeyValue]) -> Option<ResponsePermit> {
        let reservation = self.reservation.take()?;
        let bytes = response_bytes(pairs);
        if self.kept_bytes + bytes > MAX_KEPT_BYTES {
            return None;
        }
        let permit = reservation.try_reserve_response(bytes)?;
        self.kept_bytes += bytes;
        self.reservation = Some(reservation);
        Some(permit)
    }
}

/// An upper bound on the keys that a transaction visits.
fn visited_keys(store: &Keys, txn: &Txn) -> u64 {
    let visits = |Usage { keys, bytes }, compares_values: bool| {
        keys + if compares_values { bytes / COMPARED_BYTES } else { 0 }
    };
    let scan = |range: &KeyRange, compares_values| visits(store.usage(range), compares_values);
    let compare =
        |compare: &Compare| visits(store.compared(compare), matches!(compare.operand, Operand::Value(_)));
    let read = |operation: &Op| match operation {
        Op::List(list) if list.revision.is_some_and(|revision| revision < store.revision()) => {
            scan(&list.range, list.sort == Sort::Value) + store.tombstones_in(&list.range)
        }
        Op::List(list) if list.is_plain_count() => 1,
        Op::List(list) if list.sort == Sort::Key && !list.has_bounds() => {
            scan(&list.range, false).min(list.limit.into())
        }
        Op::List(list) => scan(&list.range, list.sort == Sort::Value),
        Op::Txn(inner) => visited_keys(store, inner),
        Op::Get { .. } | Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => 1,
    };

    let branch = |operations: &[Op]| operations.iter().map(read).sum::<u64>();
    txn.compare.iter().map(compare).sum::<u64>() + branch(&txn.success).max(branch(&txn.failure))
}

impl Service {
    /// Executes a read-only transaction whose Lists are [complete](Selection::is_complete). No result is cut short.
    ///
    /// # Errors
    /// Fails if the transaction is invalid, permission for any branch is denied, a
    /// revision was compacted or does not exist yet, or no leader responds in time.
    ///
    /// # Panics
    /// If the transaction may change something.
    pub async fn read(
        &self,
        context: &RequestContext,
        mut txn: Txn,
        consistency: Consistency,
        measure: Measure,
    ) -> Result<Reply<Read>, Error> {
        let memory_bytes = validate::txn(&mut txn, self.limits())?;
        context.reservation.cover_body(memory_bytes)?;
        let mut view = self.scan(context, Permission::Txn(&txn), consistency).await?;
        let cost_bytes = usize::try_from(visited_keys(&view.keys, &txn) * VISIT_BYTES).unwrap_or(usize::MAX);
        let alive = Arc::new(());
        let request = Arc::downgrade(&alive);
        let share_bytes = self.0.buffer_sizes.sort_bytes;
        let mut reader = Reader {
            store: view.keys.clone(),
            counts: self.0.counts.clone(),
            measure,
            request,
            inline_bytes: 0,
            held_bytes: 0,
            share_bytes,
            large: Vec::new(),
            reservation: if self.lacks_memory() { None } else { Some(context.reservation.clone()) },
            kept_bytes: 0,
        };
        let (effect, reader) = search(context, cost_bytes, move || (reader.txn(txn), reader)).await?;
        let Reader { store, inline_bytes, held_bytes, large, .. } = reader;
        let effect = match effect {
            Ok(effect) => effect,
            Err(Unreadable::Future) => return Err(Error::future_revision(store.revision())),
            Err(Unreadable::Abandoned) => unreachable!("the request should be alive"),
            Err(Unreadable::TooLarge) => {
                return Err(Error::overloaded(
                    "the memory limit for sorted ranges",
                    MAX_HELD_BYTES.min(share_bytes),
                ));
            }
            Err(Unreadable::Compacted(range, revision)) => {
                let problem = format!("revision {revision} has been compacted");
                view.range = range;
                return Err(view.compacted(context, revision, &problem).await);
            }
        };
        let parked = large.iter().any(Option::is_some).then(|| Parked::new(store));
        context.reservation.cover_body(memory_bytes + held_bytes)?;
        let scan = |(result, view): (LargeResult, _)| {
            let LargeResult { start: cursor, encoded_bytes, kept } = result;
            let kept = if kept.is_empty() { Parked::empty() } else { Parked::new(kept) };
            let range = cursor.selection.range.clone();
            let permission = StreamPermission::Read(range.clone());
            let scanner =
                Scanner { service: self.clone(), context: context.next_step(), range, cursor, kept, view };
            let chunks = stream::try_unfold(scanner, |mut scanner| async {
                Ok(scanner.next().await?.map(|pairs| (pairs, scanner)))
            });
            Scan { encoded_bytes, chunks: self.while_authorized(context, permission, chunks.boxed()) }
        };
        let scans = large.into_iter().map(|large| large.zip(parked.clone()).map(scan)).collect();
        // The kept chunks are parked by now, so a long wait releases their permits.
        view.reply(context, inline_bytes, Read { effect, scans }).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_stops_once_its_request_is_dropped() {
        let read = |request| {
            let store = Keys::all(&lograft_kv::Store::new());
            let measure = KeyValue::size_bytes;
            let mut reader = Reader {
                store,
                counts: RecentCounts::default(),
                measure,
                request,
                inline_bytes: 0,
                held_bytes: 0,
                share_bytes: MAX_HELD_BYTES,
                large: Vec::new(),
                reservation: None,
                kept_bytes: 0,
            };
            reader.txn(Txn { success: vec![Op::Get { key: "k".into() }], ..Txn::default() })
        };
        let alive = Arc::new(());
        assert!(read(Arc::downgrade(&alive)).is_ok());
        assert!(matches!(read(Weak::new()), Err(Unreadable::Abandoned)));
    }
}
