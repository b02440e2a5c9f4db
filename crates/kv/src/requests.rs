//! What the latest requests did that had an id, so that a client can send them again.
//!
//! A client that loses the response to a write does not know whether it was applied. With an id, it sends the same request
//! again: if it was applied, it gets the response that was lost. This memory is a part of the replicated state, so it
//! survives whatever the map survives.
//!
//! An id belongs to the user who has sent it: nobody takes it from them by using it first.
//!
//! The oldest are forgotten when there are too many, except those of users who have no more than their share ([`Reservations`]).
//! A request that may be older than the memory can say so with the
//! revision that its client knew when it was first sent. It is refused if the memory does not reach back: a request is
//! never applied twice.

mod reservations;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use lograft_types::{LogIndex, Revision};
use reservations::Reservations;
use twox_hash::{XxHash3_64, XxHash3_128};

use crate::command::{Command, RequestId, UserRef};
use crate::effect::{Effect, Outcome};
use crate::json::request_id_suffix;
use crate::line::{ANY_USER, BorrowedLine, Line, NEVER, RequestRecord};
use crate::ordered_map::{MapValue, OrderedMap};

/// How many requests a store remembers. The same on every node, for ever: nodes that disagreed would diverge.
///
/// 2^20: a cluster that is as busy as it can be takes more than half a minute to write as much.
pub const MAX_REQUESTS: usize = 1 << 20;

/// The most bytes of their lines in a database file, whatever their number. The same on every node, for ever.
pub const MAX_REQUESTS_BYTES: u64 = 256 << 20;

/// The requests of this many entries are forgotten together. The same on every node, for ever.
///
/// 32: enough that a block costs little beside its requests. The largest responses of so many are well below
/// [`MAX_REQUESTS_BYTES`].
const BLOCK_ENTRIES: u64 = 32;

impl RequestId {
    /// Under which id the request is remembered. No name of a user has a NUL in it.
    pub(crate) fn scoped_id(&self, user: Option<&str>) -> Cow<'_, str> {
        user.map_or(Cow::Borrowed(&*self.id), |user| Cow::Owned(format!("{user}\0{}", self.id)))
    }

    /// XXH3-64 of the request. When it comes again it has the same, whatever it says about its age then, and whoever its
    /// user is: they need the same rights.
    pub(crate) fn digest(&self, user_ref: Option<&UserRef>, payload: &[u8]) -> u64 {
        let end = request_id_suffix(self.issued, user_ref);
        XxHash3_64::oneshot(payload.strip_suffix(end.as_bytes()).unwrap_or(payload))
    }
}

/// What a request with an id is remembered by, to ask whether it was carried out, in these words or in others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestMark {
    /// It may have come with its user, or while rights were not checked.
    ids: [String; 2],
    issued: Option<Revision>,
}

impl RequestMark {
    /// Of a command of this user; `None`: it has no id.
    pub fn for_command(user: &str, command: &Command) -> Option<Self> {
        let Command::Idempotent(request_id, _) = command.split_user().1 else { return None };
        let ids = [request_id.scoped_id(Some(user)).into_owned(), request_id.id.clone()];
        Some(Self { ids, issued: request_id.issued })
    }

    /// The bytes of its ids.
    pub fn size_bytes(&self) -> usize {
        self.ids.iter().map(String::len).sum()
    }
}

/// Another request has the id already.
pub(crate) struct OtherRequest;

/// The remembered requests. Cloning is O(1).
///
/// # Invariants
/// - `hash_sum` and `size_bytes` are the sums over the lines that the store writes for this, and `len` is how many of
///   them are requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    by_id: ById,
    /// The requests in the order of the log, in blocks of [`BLOCK_ENTRIES`] entries: each under its number, in big-endian
    /// bytes.
    blocks: OrderedMap<Arc<[RequestRecord]>>,
    /// Those of the newest block, which is not among the others yet.
    newest: Arc<Vec<RequestRecord>>,
    reservations: Arc<Reservations>,
    /// By user: all of their requests that were carried out after this revision are remembered, unless that of [`ANY_USER`] is
    /// later.
    expired_through: Arc<BTreeMap<u64, Revision>>,
    len: usize,
    hash_sum: u128,
    size_bytes: u64,
}

/// The entry of each request, by the XXH3-64s of its id and of its user, or 0 if it has none. If two requests have the same
/// ones, which hardly ever happens, the second is refused as another one with the same id.
///
/// `None`: it has to be put together from the blocks. So it is in a clone, which hardly ever needs it.
#[derive(Debug, Default)]
struct ById(Option<BTreeMap<IdHash, LogIndex>>);

impl Clone for ById {
    fn clone(&self) -> Self {
        Self(None)
    }
}

/// See [`ById`].
type IdHash = (u64, u64);

impl MapValue for [RequestRecord] {
    fn revised_at(&self) -> Revision {
        Revision::new(0)
    }
}

impl RequestRecord {
    fn outcome(&self) -> Outcome {
        let effect = self.effect.as_deref().cloned().unwrap_or(Effect::Set { prev: None });
        Outcome { revision: self.revision, effect }
    }

    /// See [`ById`].
    fn user(&self) -> u64 {
        id_hash(&self.id).1
    }

    const fn block(&self) -> u64 {
        self.index.get() / BLOCK_ENTRIES
    }
}

impl Requests {
    /// What the request with this id did: an error if it was another one.
    pub(crate) fn get(&mut self, id: &str, digest: u64) -> Option<Result<Outcome, OtherRequest>> {
        let index = *self.by_id().get(&id_hash(id))?;
        let record = self.after(LogIndex::new(index.get() - 1)).next().expect("a block has it");
        Some(if record.digest == digest { Ok(record.outcome()) } else { Err(OtherRequest) })
    }

    /// What the request with this id did, if any of these users has sent it. `is_user`: whether there is such a user.
    pub(crate) fn get_for_any_user(
        &mut self,
        id: &str,
        digest: u64,
        is_user: impl Fn(&str) -> bool,
    ) -> Option<Outcome> {
        let hash = XxHash3_64::oneshot(id.as_bytes());
        let found: Vec<LogIndex> =
            self.by_id().range((hash, 1)..=(hash, u64::MAX)).map(|(_, index)| *index).collect();
        let record = found.into_iter().filter_map(|index| self.after(LogIndex::new(index.get() - 1)).next());
        let record = record.filter(|record| record.digest == digest);
        let record = record.filter_map(|record| Some((record.id.split_once('\0')?.0, record)));
        let (_, first) = record.filter(|(user, _)| is_user(user)).min_by_key(|(user, _)| *user)?;
        Some(first.outcome())
    }

    /// Whether a request was carried out, or may have been and is forgotten.
    pub(crate) fn may_have_applied(&self, mark: &RequestMark) -> bool {
        let is_done = |id: &String| {
            let found = match &self.by_id.0 {
                Some(by_id) => by_id
                    .get(&id_hash(id))
                    .and_then(|index| self.after(LogIndex::new(index.get() - 1)).next()),
                None => self.after(LogIndex::ZERO).find(|record| *record.id == **id),
            };
            found.is_some_and(|record| *record.id == **id)
        };
        mark.ids.iter().any(is_done)
            || mark.issued.is_some_and(|issued| issued <= self.expired_through_for(&mark.ids[0]))
    }

    /// If a request with this id was carried out up to this revision, it may be forgotten.
    pub(crate) fn expired_through_for(&self, id: &str) -> Revision {
        let latest = match id_hash(id).1 {
            // It may have come with any user before.
            ANY_USER => self.expired_through.values().max(),
            user => self.expired_through.get(&user).max(self.expired_through.get(&ANY_USER)),
        };
        latest.copied().unwrap_or(NEVER)
    }

    /// Up to which revision the requests of each user may be forgotten, in the order of the users' hashes.
    pub(crate) fn expired_through(&self) -> impl Iterator<Item = (u64, Revision)> {
        self.expired_through.iter().map(|(user, revision)| (*user, *revision))
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn hash_sum(&self) -> u128 {
        self.hash_sum
    }

    pub(crate) const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The requests after an index, in order.
    pub(crate) fn after(&self, index: LogIndex) -> impl Iterator<Item = &RequestRecord> {
        let first = (index.get() / BLOCK_ENTRIES).to_be_bytes();
        let blocks = self.blocks.range_from(Bound::Included(&first)).flat_map(|(_, block)| &**block);
        blocks.chain(&*self.newest).skip_while(move |record| record.index <= index)
    }

    /// Its lines in a database file.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn lines(&self) -> impl Iterator<Item = Vec<u8>> {
        let expired_through =
            self.expired_through().map(|(user, revision)| Line::ExpiredRequests(user, revision));
        let requests = self.after(LogIndex::ZERO).map(Line::Request);
        expired_through.chain(requests).map(|line| {
            let mut bytes = Vec::new();
            line.append_to(&mut bytes);
            bytes
        })
    }

    /// A request was carried out that may come again.
    pub(crate) fn record_outcome(&mut self, id: &str, index: LogIndex, digest: u64, outcome: &Outcome) {
        let effect = match &outcome.effect {
            // Most requests are of this kind, and take no memory for it.
            Effect::Set { .. } => None,
            effect => Some(effect.clone().without_prev_value()),
        };
        self.add(RequestRecord {
            id: id.into(),
            index,
            digest,
            revision: outcome.revision,
            effect: effect.map(Box::new),
        });
        while (self.len > MAX_REQUESTS || self.size_bytes > MAX_REQUESTS_BYTES) && self.expire_oldest() {}
    }

    /// Adds what a line says, or what was just done: it is newer than all others. Returns whether its id is new.
    pub(crate) fn add(&mut self, record: RequestRecord) -> bool {
        if let Some(first) = self.newest.first()
            && first.block() != record.block()
        {
            let number = first.block().to_be_bytes();
            let full = std::mem::take(&mut self.newest);
            self.blocks.insert(&number, Arc::from(Arc::unwrap_or_clone(full)));
        }
        let (hash, bytes) = (id_hash(&record.id), self.count(&Line::Request(&record), true));
        Arc::make_mut(&mut self.reservations).add(hash.1, record.block(), bytes);
        self.len += 1;
        let is_new = self.by_id().insert(hash, record.index).is_none();
        Arc::make_mut(&mut self.newest).push(record);
        is_new
    }

    /// Counts what a line says without keeping it, for a check that needs only the sums. Returns whether its id is new.
    pub(crate) fn tally(&mut self, record: &RequestRecord) -> bool {
        self.count(&Line::Request(record), true);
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

    /// Forgets what is not spared of the oldest block that has such requests, unless that is the newest block.
    fn expire_oldest(&mut self) -> bool {
        let Some(block) = self.reservations.oldest_beyond() else { return false };
        let Some(oldest) = self.blocks.remove(&block.to_be_bytes()) else { return false };
        let (spared, expired): (Vec<_>, Vec<_>) =
            oldest.iter().partition(|record| self.reservations.is_within(record.user()));
        if !spared.is_empty() {
            self.blocks.insert(&block.to_be_bytes(), spared.into_iter().cloned().collect());
        }
        self.len -= expired.len();
        for record in &expired {
            let (hash, bytes) = (id_hash(&record.id), self.count(&Line::Request(record), false));
            Arc::make_mut(&mut self.reservations).remove(hash.1, block, bytes);
            self.by_id().remove(&hash);
        }
        let newest: BTreeMap<_, _> = expired.iter().map(|record| (record.user(), record.revision)).collect();
        for (user, through) in newest {
            self.set_expired_through(user, through);
        }
        true
    }

    /// The requests of this user may be forgotten up to this revision, at least.
    pub(crate) fn set_expired_through(&mut self, user: u64, through: Revision) {
        let before = self.expired_through.get(&user).copied();
        if let Some(before) = before {
            self.count(&Line::ExpiredRequests(user, before), false);
        }
        let through = before.map_or(through, |before| before.max(through));
        self.count(&Line::ExpiredRequests(user, through), true);
        Arc::make_mut(&mut self.expired_through).insert(user, through);
    }

    /// Adds a line to the sums, or takes it out of them. Returns its length.
    fn count(&mut self, line: &BorrowedLine<'_>, is_there: bool) -> u64 {
        let mut bytes = Vec::with_capacity(256);
        line.append_to(&mut bytes);
        let hash = XxHash3_128::oneshot(&bytes);
        if is_there {
            self.hash_sum = self.hash_sum.wrapping_add(hash);
            self.size_bytes += bytes.len() as u64;
        } else {
            self.hash_sum = self.hash_sum.wrapping_sub(hash);
            self.size_bytes -= bytes.len() as u64;
        }
        bytes.len() as u64
    }
}

/// `id`: with its user, if it has one: see [`RequestId::scoped_id`].
fn id_hash(id: &str) -> IdHash {
    let hash = |text: &str| XxHash3_64::oneshot(text.as_bytes());
    id.split_once('\0').map_or_else(|| (hash(id), 0), |(user, id)| (hash(id), hash(user)))
}

#[cfg(test)]
mod tests;
