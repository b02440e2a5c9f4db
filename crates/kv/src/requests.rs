//! The request deduplication table: the outcomes of recent requests that had an id, so that clients can retry safely.
//!
//! A client that loses the response to a write cannot tell whether the write was applied. It retries with the same id,
//! and gets the original response if it was. The table is part of the replicated state, so it is as durable as the
//! keys.
//!
//! Ids are scoped to their user, so one user cannot claim another's id by using it first.
//!
//! When the table is full, the oldest records expire, except those of users within their reservation
//! ([`Reservations`]). A request may carry the revision that its client had seen when it first sent the request. If
//! records from that time may have expired, the request is refused, so that it is never applied twice.
//!
//! A record also expires some time after the deadline in its id, if that has one: see [`deadlines`].

mod deadlines;
mod reservations;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use lograft_types::{LogIndex, Revision};
use reservations::Reservations;
use twox_hash::XxHash3_64;

use crate::Subject;
use crate::command::effect::{Effect, KeyValue, Outcome, Refusal};
use crate::command::json::{Parts, request_id_suffix};
use crate::command::{Command, RequestId, UserRef};
use crate::line::{ANY_USER, BorrowedLine, Line, NEVER, RequestRecord, Totals};
use crate::map::ordered_map::{MapValue, OrderedMap};

/// The maximum number of request records. Must never change: nodes with different limits would diverge.
///
/// 2^20: a cluster at full load takes more than half a minute to write that many.
pub const MAX_REQUESTS: usize = 1 << 20;

/// The maximum total size of the request records' snapshot lines, in bytes. Must never change.
pub const MAX_REQUESTS_BYTES: u64 = 256 << 20;

/// Request records expire in blocks of this many log entries. Must never change.
///
/// 32: large enough to keep the per-block overhead low, and small enough that a block of the largest responses is well
/// below [`MAX_REQUESTS_BYTES`].
const BLOCK_ENTRIES: u64 = 32;

impl RequestId {
    /// Returns the id under which the request is recorded: prefixed with the user and a NUL, which no user name
    /// contains.
    ///
    /// The table keeps a reservation and an expiry mark for each such prefix, for good. External users come and go
    /// without limit, so those of an issuer share the prefix `ISSUER:`, and the rest of the name is part of the id.
    pub(crate) fn scoped_id(&self, user: Option<&Subject<'_>>) -> Cow<'_, str> {
        match user {
            None => Cow::Borrowed(&*self.id),
            Some(Subject::Local(name)) => format!("{name}\0{}", self.id).into(),
            Some(Subject::External(user)) => {
                format!("{}\0{}", user.name.replacen(':', ":\0", 1), self.id).into()
            }
        }
    }

    /// Returns the XXH3-64 of the request. The issued revision, the user and the limit of the result are excluded,
    /// because they may differ between retries; a retry needs the same permissions anyway.
    pub(crate) fn digest(&self, user_ref: Option<&UserRef>, command: &Command, payload: &Parts<'_>) -> u64 {
        let Parts { json, raw, .. } = payload;
        let end = request_id_suffix(self.issued, user_ref, command);
        let digest = XxHash3_64::oneshot(json.strip_suffix(end.as_bytes()).unwrap_or(json));
        if raw.is_empty() { digest } else { XxHash3_64::oneshot_with_seed(digest, raw) }
    }
}

/// Identifies a request by its id, regardless of its content, to check whether it may have been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestMark {
    /// The id with and without the user's prefix: the first attempt may have been applied while auth was disabled.
    ids: [String; 2],
    issued: Option<Revision>,
}

impl RequestMark {
    /// Returns the mark for a command of this user; `None` if the command has no request id.
    pub fn for_command(user: &Subject<'_>, command: &Command) -> Option<Self> {
        let Command::Idempotent(request_id, _) = command.split_user().1 else { return None };
        let ids = [request_id.scoped_id(Some(user)).into_owned(), request_id.id.clone()];
        Some(Self { ids, issued: request_id.issued })
    }

    /// Returns the total size of the mark's ids, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.ids.iter().map(String::len).sum()
    }
}

/// The request id was already used for a different request.
pub(crate) struct OtherRequest;

/// The request deduplication table. Cloning is O(1).
///
/// # Invariants
/// - `totals` has the sums over the table's snapshot lines, and `len` is the number of records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    by_id: ById,
    /// The records in log order, in blocks of [`BLOCK_ENTRIES`] entries, keyed by big-endian block number.
    blocks: OrderedMap<Arc<[RequestRecord]>>,
    /// The blocks in `blocks` that have a record with a deadline: see [`deadlines::block_key`].
    by_deadline: OrderedMap<()>,
    /// The latest deadline of a record that has expired because of it; 0 if none has.
    expired_deadline_s: u64,
    /// The records of the newest block, which is not in `blocks` yet.
    newest: Arc<Vec<RequestRecord>>,
    reservations: Arc<Reservations>,
    /// By user hash: the revision up to which the user's records may have expired. The entry for [`ANY_USER`] applies
    /// to all users.
    expired_through: Arc<BTreeMap<u64, Revision>>,
    len: usize,
    totals: Totals,
}

/// The log index of each request, keyed by the XXH3-64s of its id and its user (0 without a user). On a hash collision,
/// which is very rare, the second request is refused as reusing an id.
///
/// `None`: the index must be rebuilt from the blocks. Clones start that way, because they rarely need it.
#[derive(Debug, Default)]
struct ById(Option<BTreeMap<IdHash, LogIndex>>);

impl Clone for ById {
    fn clone(&self) -> Self {
        Self(None)
    }
}

/// The hashes of a request's id and user; see [`ById`].
type IdHash = (u64, u64);

impl MapValue for [RequestRecord] {
    fn revised_at(&self) -> Revision {
        Revision::new(0)
    }
}

impl RequestRecord {
    pub(crate) const fn line(&self) -> BorrowedLine<'_> {
        Line::Request(Cow::Borrowed(self))
    }

    fn outcome(&self) -> Outcome {
        let effect = self.effect.as_deref().cloned().unwrap_or(Effect::Set { prev: None });
        Outcome { revision: self.revision, effect }
    }

    /// Returns the hash of the request's user; 0 if it has none.
    fn user(&self) -> u64 {
        id_hash(&self.id).1
    }

    const fn block(&self) -> u64 {
        self.index.get() / BLOCK_ENTRIES
    }
}

impl Requests {
    /// Returns the recorded outcome for this id, or an error if the id was used for a different request.
    pub(crate) fn get(&mut self, id: &str, digest: u64) -> Option<Result<Outcome, OtherRequest>> {
        let index = *self.by_id().get(&id_hash(id))?;
        let record =
            self.record_at(index).expect("a request id in the deduplication index should have a record");
        Some(if record.digest == digest { Ok(record.outcome()) } else { Err(OtherRequest) })
    }

    /// Returns the recorded outcome of this request under any user for whom `is_user` is true.
    pub(crate) fn get_for_any_user(
        &mut self,
        id: &str,
        digest: u64,
        is_user: impl Fn(&str) -> bool,
    ) -> Option<Outcome> {
        let hash = XxHash3_64::oneshot(id.as_bytes());
        let found: Vec<LogIndex> =
            self.by_id().range((hash, 1)..=(hash, u64::MAX)).map(|(_, index)| *index).collect();
        let record = found.into_iter().filter_map(|index| self.record_at(index));
        let record = record.filter(|record| record.digest == digest);
        let record = record.filter_map(|record| Some((record.id.split_once('\0')?.0, record)));
        let (_, first) = record.filter(|(user, _)| is_user(user)).min_by_key(|(user, _)| *user)?;
        Some(first.outcome())
    }

    /// Whether the request was applied, or may have been applied and its record has expired.
    pub(crate) fn may_have_applied(&self, mark: &RequestMark) -> bool {
        let is_done = |id: &String| {
            let found = match &self.by_id.0 {
                Some(by_id) => by_id.get(&id_hash(id)).and_then(|index| self.record_at(*index)),
                None => self.after(LogIndex::ZERO).find(|record| *record.id == **id),
            };
            found.is_some_and(|record| *record.id == **id)
        };
        mark.ids.iter().any(is_done)
            || self.is_too_late(&mark.ids[0])
            || mark.issued.is_some_and(|issued| issued <= self.expired_through_for(&mark.ids[0]))
    }

    /// Returns the revision up to which a record with this id may have expired.
    pub(crate) fn expired_through_for(&self, id: &str) -> Revision {
        let latest = match id_hash(id).1 {
            // A request without a user may have been sent by any user before.
            ANY_USER => self.expired_through.values().max(),
            user => self.expired_through.get(&user).max(self.expired_through.get(&ANY_USER)),
        };
        latest.copied().unwrap_or(NEVER)
    }

    /// Returns the revision up to which each user's records may have expired, ordered by user hash.
    pub(crate) fn expired_through(&self) -> impl Iterator<Item = (u64, Revision)> {
        self.expired_through.iter().map(|(user, revision)| (*user, *revision))
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }

    /// The requests after an index, in order.
    pub(crate) fn after(&self, index: LogIndex) -> impl Iterator<Item = &RequestRecord> {
        let first = (index.get() / BLOCK_ENTRIES).to_be_bytes();
        let blocks = self.blocks.range_from(Bound::Included(&first)).flat_map(|(_, block)| &**block);
        blocks.chain(&*self.newest).skip_while(move |record| record.index <= index)
    }

    /// The record at `index`, which must come from the index of the ids.
    fn record_at(&self, index: LogIndex) -> Option<&RequestRecord> {
        self.after(LogIndex::new(index.get() - 1)).next()
    }

    /// Returns the table's snapshot lines.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn lines(&self) -> impl Iterator<Item = Vec<u8>> {
        let expired_through =
            self.expired_through().map(|(user, revision)| Line::ExpiredRequests(user, revision));
        let requests = self.after(LogIndex::ZERO).map(RequestRecord::line);
        let deadline =
            [Line::ExpiredDeadline(self.expired_deadline_s)].into_iter().filter(|line| !line.is_omitted());
        deadline.chain(expired_through).chain(requests).map(|line| {
            let mut bytes = Vec::new();
            line.append_to(&mut bytes);
            bytes
        })
    }

    /// Records the outcome of an applied request, and expires old records if the table is full.
    pub(crate) fn record_outcome(&mut self, id: &str, index: LogIndex, digest: u64, outcome: &Outcome) {
        let effect = match &outcome.effect {
            // Most requests are Sets, so their effect is implied and not stored.
            Effect::Set { .. } => None,
            effect => Some(Box::new(effect.clone().without_prev_value())),
        };
        self.add(RequestRecord { id: id.into(), index, digest, revision: outcome.revision, effect });
        self.trim();
    }

    /// The estimated memory. It is part of the state machine's rules.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        self.totals.size_bytes / 2 * 3
    }

    /// Sets a limit on [`Self::memory_bytes`], and expires the records beyond it.
    pub(crate) fn limit_memory(&mut self, max_bytes: Option<u64>) {
        Arc::make_mut(&mut self.reservations).limit_bytes = max_bytes.map(|bytes| bytes / 3 * 2);
        self.trim();
    }

    fn trim(&mut self) {
        let max_bytes = self.reservations.max_bytes();
        while (self.len > MAX_REQUESTS || self.totals.size_bytes > max_bytes) && self.expire_oldest() {}
    }

    /// Drops the responses up to a revision that return a value for which `is_old` is true. Their records stay, so a
    /// retry is refused and not applied again.
    pub(crate) fn purge(&mut self, through: Revision, is_old: impl Fn(&KeyValue) -> bool) {
        let is_purged = |record: &RequestRecord| {
            record.revision <= through
                && record.effect.as_ref().is_some_and(|effect| effect.returns_value(&is_old))
        };
        let blocks = self.blocks.range_from(Bound::Unbounded).map(|(_, block)| block);
        let blocks = blocks.take_while(|block| block[0].revision <= through);
        let blocks: Vec<_> = blocks.filter(|block| block.iter().any(is_purged)).cloned().collect();
        for block in blocks {
            let records = self.without_responses(&block, is_purged);
            self.blocks.insert(&block[0].block().to_be_bytes(), records.into());
        }
        let newest = Arc::clone(&self.newest);
        self.newest = self.without_responses(&newest, is_purged).into();
    }

    /// Returns a block in which the purged records have a refusal as their effect, and updates the totals for it.
    fn without_responses(
        &mut self,
        block: &[RequestRecord],
        is_purged: impl Fn(&RequestRecord) -> bool,
    ) -> Vec<RequestRecord> {
        let mut records = block.to_vec();
        for record in records.iter_mut().filter(|record| is_purged(record)) {
            let old = Totals::of(&record.line());
            record.effect =
                Some(Effect::Refused(Refusal::TooOld { expired_through: record.revision }).into());
            let new = Totals::of(&record.line());
            self.totals.subtract(old);
            self.totals.add(new);
            Arc::make_mut(&mut self.reservations).resize(record.user(), old.size_bytes, new.size_bytes);
        }
        records
    }

    /// Appends a record, which must be newer than all others. Returns whether its id is new.
    pub(crate) fn add(&mut self, record: RequestRecord) -> bool {
        if let Some(first) = self.newest.first()
            && first.block() != record.block()
        {
            let full = std::mem::take(&mut self.newest);
            self.insert_block(Arc::unwrap_or_clone(full));
        }
        let hash = id_hash(&record.id);
        let line = Totals::of(&record.line());
        self.totals.add(line);
        Arc::make_mut(&mut self.reservations).add(hash.1, record.block(), line.size_bytes);
        self.len += 1;
        let is_new = self.by_id().insert(hash, record.index).is_none();
        Arc::make_mut(&mut self.newest).push(record);
        is_new
    }

    /// Adds a record to the totals without storing it, for snapshot verification. Returns whether its id is new.
    pub(crate) fn tally(&mut self, record: &RequestRecord) -> bool {
        self.totals.add(Totals::of(&record.line()));
        self.len += 1;
        self.by_id.0.get_or_insert_default().insert(id_hash(&record.id), record.index).is_none()
    }

    pub(crate) fn index(&mut self) {
        self.by_id();
    }

    fn by_id(&mut self) -> &mut BTreeMap<IdHash, LogIndex> {
        let Self { by_id, blocks, newest, .. } = self;
        by_id.0.get_or_insert_with(|| {
            let blocks = blocks.range_from(Bound::Unbounded).flat_map(|(_, block)| &**block);
            blocks.chain(&**newest).map(|record| (id_hash(&record.id), record.index)).collect()
        })
    }

    /// Expires the oldest block's records of users who exceed their reservation. Returns `false` if there are none
    /// outside the newest block.
    fn expire_oldest(&mut self) -> bool {
        let Some(block) = self.reservations.oldest_beyond() else { return false };
        let Some(oldest) = self.remove_block(block) else { return false };
        let (spared, expired): (Vec<_>, Vec<_>) =
            oldest.iter().partition(|record| self.reservations.is_within(record.user()));
        self.forget(&expired);
        self.insert_block(spared.into_iter().cloned().collect());
        let newest: BTreeMap<_, _> = expired.iter().map(|record| (record.user(), record.revision)).collect();
        for (user, through) in newest {
            self.set_expired_through(user, through);
        }
        true
    }

    /// Adds the records of one block to the indexes of blocks, unless there are none.
    fn insert_block(&mut self, records: Vec<RequestRecord>) {
        let Some(first) = records.first() else { return };
        if let Some(key) = deadlines::block_key(&records) {
            self.by_deadline.insert(&key, ());
        }
        self.blocks.insert(&first.block().to_be_bytes(), records.into());
    }

    /// Reverts [`Self::insert_block`].
    fn remove_block(&mut self, block: u64) -> Option<Arc<[RequestRecord]>> {
        // A clone must index its ids while it still has those that will return.
        self.index();
        let records = self.blocks.remove(&block.to_be_bytes())?;
        if let Some(key) = deadlines::block_key(&records) {
            self.by_deadline.remove(&key);
        }
        Some(records)
    }

    /// Takes the records of a removed block out of the totals, the reservations and the index of ids.
    fn forget(&mut self, records: &[&RequestRecord]) {
        self.len -= records.len();
        for record in records {
            let hash = id_hash(&record.id);
            let line = Totals::of(&record.line());
            self.totals.subtract(line);
            Arc::make_mut(&mut self.reservations).remove(hash.1, record.block(), line.size_bytes);
            self.by_id().remove(&hash);
        }
    }

    /// Raises the revision up to which this user's records may have expired to at least `through`.
    pub(crate) fn set_expired_through(&mut self, user: u64, through: Revision) {
        let before = self.expired_through.get(&user).copied().unwrap_or(NEVER);
        let through = before.max(through);
        self.totals.subtract(Totals::of(&Line::ExpiredRequests(user, before)));
        self.totals.add(Totals::of(&Line::ExpiredRequests(user, through)));
        Arc::make_mut(&mut self.expired_through).insert(user, through);
    }
}

/// Hashes the id and the user of a scoped id; see [`RequestId::scoped_id`].
fn id_hash(id: &str) -> IdHash {
    let hash = |text: &str| XxHash3_64::oneshot(text.as_bytes());
    id.split_once('\0').map_or_else(|| (hash(id), 0), |(user, id)| (hash(id), hash(user)))
}

#[cfg(test)]
mod tests;
