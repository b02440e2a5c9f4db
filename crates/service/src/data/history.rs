//! Reads of the history, and its settings.
//!
//! Every read works on a copy-on-write view of the store, and is authorized against that view: the history of a key is
//! readable for every user who may read the key now.

use std::fmt;

use bytes::Bytes;
use itertools::Itertools;
use lograft_kv::{
    Author, ChangePosition, Command, Compacted, HistoryStatus, KeyDiff, KeyRange, KeyValue, Page, PastChange,
    PastSchemaChange, Schema, Selection, Usage,
};
use lograft_node::config::limits::{MAX_LARGE_PAGE_CHANGES, MAX_LIST_BYTES, MIN_HISTORY_BYTES};
use lograft_node::{Consistency, Header, WriteBlocker};
use lograft_os::clock::unix_time_ms;
use lograft_types::Revision;
use lograft_types::lock_key::lock_name;
use tokio::time::timeout_at;

use crate::access::authorizer::{Freshness, Permission};
use crate::data::keys::{PAIR_OVERHEAD_BYTES, page_bytes};
use crate::data::page::PageLimit;
use crate::node_client::view::View;
use crate::node_client::view::keys::Keys;
use crate::offload::search;
use crate::{Error, Reply, RequestContext, Service, validate};

/// The overhead of a change or a diff in a response: two versions, the time, the user and JSON field names.
const DIFF_OVERHEAD_BYTES: usize = 4 * PAIR_OVERHEAD_BYTES;

/// The assumed size of a change or a diff in a large page, which has at least a key.
const SMALL_DIFF_BYTES: usize = DIFF_OVERHEAD_BYTES + 16;
const _: () = assert!(MAX_LIST_BYTES / SMALL_DIFF_BYTES <= MAX_LARGE_PAGE_CHANGES as usize);

/// The start of a period. The period contains the changes after this point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    /// A revision.
    Revision(Revision),
    /// So many milliseconds ago, by this node's clock.
    AgoMs(u64),
    /// Just before this time, in milliseconds since the Unix epoch.
    TimeMs(u64),
}

/// A request for the changes of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The keys.
    pub range: KeyRange,
    /// The start of the period; `None`: all retained changes.
    pub since: Option<Since>,
    /// The last revision of the period; `None`: the current one.
    pub to: Option<Revision>,
    /// The size of the page.
    pub limit: PageLimit,
    /// Whether the caller will send the values, which then count towards the size of the page.
    pub values: bool,
    /// Continue an earlier list. Overrides `since` and `to`.
    pub token: Option<ChangesToken>,
    /// List only the changes of this user.
    pub user: Option<String>,
    /// Omit the keys of locks and elections.
    pub no_locks: bool,
    /// Also list the changes of the schemas whose whole prefix lies in the range.
    pub schemas: bool,
}

/// One item in a list of changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListedChange {
    /// The change of a key.
    Key(PastChange),
    /// The change of a schema.
    Schema(PastSchemaChange),
}

/// The position at which a list of changes continues. Its text form is valid on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangesToken {
    /// The start of the period; 0 if it has none.
    from: Revision,
    /// The last change that was listed.
    end: ChangePosition,
}

/// One page of changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesPage {
    /// The changes, newest first.
    pub changes: Vec<ListedChange>,
    /// Where the next page starts, if more changes follow.
    pub next: Option<ChangesToken>,
    /// On the last page of a period without a start: the range may have had changes up to this revision that were
    /// evicted.
    pub compacted_through: Option<Revision>,
    /// An upper bound on the encoded size of the page, in bytes.
    pub size_bytes: usize,
}

/// A request for the keys of a range that differ between two revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diff {
    /// The keys.
    pub range: KeyRange,
    /// The earlier state.
    pub since: Since,
    /// The later state; `None`: the current one.
    pub to: Option<Revision>,
    /// The size of the page.
    pub limit: PageLimit,
    /// Whether the caller omits the values. Otherwise a dropped value fails the request.
    pub keys_only: bool,
}

/// One page of a diff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiffPage {
    /// The keys that differ, in key order.
    pub diffs: Vec<KeyDiff>,
    /// Whether more keys differ.
    pub more: bool,
    /// The revision of the earlier state.
    pub from: Revision,
    /// The revision of the later state.
    pub to: Revision,
    /// An upper bound on the encoded size of the page, in bytes.
    pub size_bytes: usize,
}

impl ListedChange {
    const fn position(&self) -> ChangePosition {
        match self {
            Self::Key(change) => change.position,
            Self::Schema(change) => change.position,
        }
    }

    fn size_bytes(&self, with_values: bool) -> usize {
        let schema_bytes =
            |schema: &Schema| schema.size_bytes() - if with_values { 0 } else { schema.json.len() };
        let (message, size_bytes) = match self {
            Self::Key(past) => (&past.message, diff_bytes(&past.diff, with_values)),
            Self::Schema(past) => (&past.message, past.change.sides().map(|side| schema_bytes(side)).sum()),
        };
        message.as_deref().map_or(0, str::len) + size_bytes
    }
}

fn diff_bytes(diff: &KeyDiff, with_values: bool) -> usize {
    if with_values { diff.size_bytes() } else { diff.key.len() }
}

impl ChangesToken {
    /// Parses the text form of a token; `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let (from, end) = text.split_once('-')?;
        let (revision, op) = end.split_once('.')?;
        let end = ChangePosition { revision: Revision::new(revision.parse().ok()?), op: op.parse().ok()? };
        Some(Self { from: Revision::new(from.parse().ok()?), end })
    }
}

impl fmt::Display for ChangesToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}.{}", self.from, self.end.revision, self.end.op)
    }
}

impl View {
    /// Returns the revision, or the current one for `None`.
    pub(crate) fn revision(&self, revision: Option<Revision>) -> Result<Revision, Error> {
        let present = self.keys.revision();
        Some(revision.unwrap_or(present))
            .filter(|revision| *revision <= present)
            .ok_or_else(|| Error::future_revision(present))
    }

    /// Resolves a period to the revision before its first change, and its last revision.
    pub(crate) async fn period(
        &self,
        context: &RequestContext,
        since: Since,
        to: Option<Revision>,
    ) -> Result<(Revision, Revision), Error> {
        let to = self.revision(to)?;
        if self.keys.is_skipped(to) {
            return Err(self
                .compacted(context, to, &format!("revision {to} was skipped by a restore"))
                .await);
        }
        let time_ms = match since {
            Since::Revision(from) if self.revision(Some(from))? > to => {
                return Err(Error::invalid(format!("from_revision {from} is later than to_revision {to}")));
            }
            Since::Revision(from) => return Ok((from.max(Revision::EMPTY_STORE), to)),
            Since::AgoMs(ago_ms) => unix_time_ms().saturating_sub(ago_ms),
            Since::TimeMs(time_ms) => time_ms,
        };
        match self.keys.revision_before(time_ms) {
            Ok(from) => Ok((from.min(to), to)),
            Err(Compacted) => {
                let problem = "the history does not reach back to the requested time";
                Err(self.compacted(context, Revision::new(0), problem).await)
            }
        }
    }

    /// If a period is one archived revision, narrows the range to that revision's keys. The history of other keys,
    /// which may have gaps, is then not needed.
    pub(crate) fn narrow(&mut self, from: Revision, to: Revision) {
        if from.next() == to
            && let Some(span) = self.keys.archived_span(&self.range, to)
        {
            self.range = span;
        }
    }

    /// Runs a read of the history that starts at `revision`. It runs on another thread if the range is large.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        context: &RequestContext,
        revision: Revision,
        cost_bytes: usize,
        read: impl FnOnce(&Keys, &KeyRange) -> Result<T, Compacted> + Send + 'static,
    ) -> Result<T, Error> {
        let store = self.keys.clone();
        let range = self.range.clone();
        match search(context, cost_bytes, move || read(&store, &range)).await? {
            Ok(result) => Ok(result),
            Err(Compacted) => {
                let is_skipped = self.keys.is_skipped(revision);
                let cause = if is_skipped { "was skipped by a restore" } else { "has been compacted" };
                Err(self.compacted(context, revision, &format!("revision {revision} {cause}")).await)
            }
        }
    }

    pub(crate) fn scan_cost_bytes(&self) -> usize {
        self.keys.past_cost_bytes(&self.range)
    }

    /// Returns the error for a read from `revision` on that has failed.
    pub(crate) async fn compacted(
        &self,
        context: &RequestContext,
        revision: Revision,
        problem: &str,
    ) -> Error {
        let store = self.keys.clone();
        let range = self.range.clone();
        let oldest = move || match store.oldest_revision(&range) {
            // Older revisions are readable, so a restore has skipped this one.
            oldest if oldest <= revision => store.history_status().restored.max(oldest),
            oldest => oldest,
        };
        let oldest = search(context, usize::MAX, oldest).await;
        oldest.map_or_else(|overloaded| overloaded, |oldest| Error::compacted(problem, oldest, ""))
    }
}

/// The average size of a selection's pairs in a response.
fn pair_bytes(selection: &Selection, keys: &Keys) -> usize {
    /// The assumed size of a key without its value.
    const KEY_BYTES: usize = 64;
    let usage = keys.usage(&selection.range);
    let pair_bytes = (usage.bytes / usage.keys.max(1)) as usize;
    let pair_bytes = if selection.keys_only { pair_bytes.min(KEY_BYTES) } else { pair_bytes };
    pair_bytes.max(KEY_BYTES / 4) + PAIR_OVERHEAD_BYTES
}

impl Service {
    /// Reads one key as of a revision.
    ///
    /// # Errors
    /// Fails like [`Self::get`], or if the revision was compacted or does not exist yet.
    pub async fn get_at(
        &self,
        context: &RequestContext,
        key: Bytes,
        revision: Revision,
        consistency: Consistency,
    ) -> Result<Reply<Option<KeyValue>>, Error> {
        validate::key(&key, self.limits())?;
        let view = self.view(context, Permission::Read(&KeyRange::only(&key)), consistency).await?;
        let revision = view.revision(Some(revision))?;
        let found =
            view.read(context, revision, 0, move |store, range| store.get_at(&range.start, revision)).await?;
        let value = found.map(|stored| stored.to_versioned().with_key(&key));
        view.reply(context, value.as_ref().map_or(0, KeyValue::size_bytes), value).await
    }

    /// Lists one page of keys as of a revision, or else as they are. The selection's own limit is ignored.
    ///
    /// # Errors
    /// Fails like [`Self::list`], or if the revision was compacted or does not exist yet.
    pub async fn list_at(
        &self,
        context: &RequestContext,
        mut selection: Selection,
        revision: Option<Revision>,
        limit: PageLimit,
        consistency: Consistency,
    ) -> Result<Reply<Page>, Error> {
        limit.validate("keys")?;
        validate::selection(&mut selection, MAX_LIST_BYTES, self.limits())?;
        let view = self.scan(context, Permission::Read(&selection.range), consistency).await?;
        let revision = view.revision(revision)?;
        let reserved = self.reserve_page(context, limit, pair_bytes(&selection, &view.keys));
        selection.limit = reserved.max_items as u32;
        if reserved.is_large() {
            selection.max_bytes = MAX_LIST_BYTES - reserved.max_items * PAIR_OVERHEAD_BYTES;
        }

        let read = move |keys: &Keys, _: &KeyRange| keys.page_at(&selection, revision);
        let page = view.read(context, revision, view.scan_cost_bytes(), read).await?;
        view.reply_with_page(context, reserved, page_bytes(&page), page).await
    }

    /// Lists one page of the changes of a range, newest first.
    ///
    /// # Errors
    /// Fails if the request is invalid, permission is denied, no leader responds in time, or the history lacks a change
    /// of the period. A dropped value is not an error.
    pub async fn changes(
        &self,
        context: &RequestContext,
        request: Changes,
        consistency: Consistency,
    ) -> Result<Reply<ChangesPage>, Error> {
        let Changes { range, since, to, limit, values, token, user, no_locks, schemas } = request;
        validate::range(&range, self.limits())?;
        limit.validate("keys")?;
        let mut view = self.scan(context, Permission::Read(&range), consistency).await?;
        let after = |to: Revision| ChangePosition { revision: to, op: u32::MAX };
        let (from, end) = match (token, since) {
            (Some(ChangesToken { from, end }), _) => {
                view.revision(Some(end.revision)).map(|_| (from, end))?
            }
            (None, Some(since)) => {
                view.period(context, since, to).await.map(|(from, to)| (from, after(to)))?
            }
            (None, None) => (Revision::new(0), after(view.revision(to)?)),
        };
        view.narrow(from, end.revision);
        let reserved = self.reserve_page(context, limit, SMALL_DIFF_BYTES);
        let size = PageSize { limit: reserved.max_items };
        let read = move |store: &Keys, range: &KeyRange| {
            let is_complete = || store.lists_changes_after(range, from.max(Revision::EMPTY_STORE));
            if from.get() > 0 && !is_complete() {
                return Err(Compacted);
            }
            let is_other =
                |author: &Author| user.as_deref().is_some_and(|user| author.user.as_deref() != Some(user));
            let is_omitted = |PastChange { author, diff, .. }: &PastChange| {
                is_other(author)
                    || no_locks
                        && diff
                            .before
                            .iter()
                            .chain(&diff.after)
                            .all(|version| lock_name(&diff.key, version.metadata().lease).is_some())
            };
            let selected =
                store.changes(range, from, end).filter(|change| !change.as_ref().is_ok_and(is_omitted));
            let item_bytes = |change: &ListedChange| change.size_bytes(values);
            let (mut changes, mut more, mut size_bytes) =
                size.fill(selected.map(|change| change.map(ListedChange::Key)), item_bytes)?;
            if schemas {
                // Changes of schemas are rare. A search for the next one could scan the whole history for each page.
                let oldest = changes.last().filter(|_| more).map(|last| last.position().revision);
                let from = oldest.map_or(from, |oldest| Revision::new(oldest.get() - 1));
                let found = store.schema_changes(range, from, end).filter(|change| !is_other(&change.author));
                let merged = changes.into_iter().merge_by(found.map(ListedChange::Schema), |one, other| {
                    one.position() > other.position()
                });
                let is_full;
                (changes, is_full, size_bytes) = size.fill(merged.map(Ok), item_bytes)?;
                more |= is_full;
            }

            let next =
                changes.last().filter(|_| more).map(|last| ChangesToken { from, end: last.position() });
            let is_cut = !more && from.get() == 0 && !is_complete();
            let compacted_through = is_cut.then(|| store.history_status().floor);
            Ok(ChangesPage { changes, next, compacted_through, size_bytes })
        };
        let page = view.read(context, from, usize::MAX, read).await?;
        view.reply_with_page(context, reserved, page.size_bytes, page).await
    }

    /// Lists one page of the keys whose value, lease or type differs between two revisions.
    ///
    /// # Errors
    /// Fails if the request is invalid, permission is denied, no leader responds in time, or the history lacks
    /// something that the page needs.
    pub async fn diff(
        &self,
        context: &RequestContext,
        request: Diff,
        consistency: Consistency,
    ) -> Result<Reply<DiffPage>, Error> {
        let Diff { range, since, to, limit, keys_only } = request;
        validate::range(&range, self.limits())?;
        limit.validate("keys")?;
        let mut view = self.scan(context, Permission::Read(&range), consistency).await?;
        let (from, to) = view.period(context, since, to).await?;
        view.narrow(from, to);
        let reserved = self.reserve_page(context, limit, SMALL_DIFF_BYTES);
        let size = PageSize { limit: reserved.max_items };
        let read = move |store: &Keys, range: &KeyRange| {
            let differing =
                store.diff(range, from, to)?.filter(|diff| !diff.as_ref().is_ok_and(KeyDiff::is_unchanged));
            let (diffs, more, size_bytes) = size.fill(differing, |diff| diff_bytes(diff, !keys_only))?;
            let is_complete = keys_only || !diffs.iter().any(KeyDiff::lacks_value);
            is_complete.then_some(DiffPage { diffs, more, from, to, size_bytes }).ok_or(Compacted)
        };
        let page = view.read(context, from, view.scan_cost_bytes(), read).await?;
        view.reply_with_page(context, reserved, page.size_bytes, page).await
    }

    /// Returns the size and extent of the history. Any authenticated user may ask.
    ///
    /// # Errors
    /// Fails if the caller is not authenticated, or no leader responds in time.
    pub async fn history_status(&self, context: &RequestContext) -> Result<Reply<HistoryStatus>, Error> {
        self.0.authorizer.authorize(context, Permission::Authenticated, Freshness::Confirmed).await?;
        let feed = self.handle().feed();
        Ok(Reply { value: feed.history(), header: feed.present() })
    }

    /// Whether a change to the keys with a prefix could be undone. It deletes them all, unless `replaced` gives the
    /// usage of those that it deletes or overwrites.
    ///
    /// # Errors
    /// Fails if the caller is not authenticated, asks about all keys of a prefix that it may neither read nor write, or
    /// no leader responds in time.
    pub async fn can_undo(
        &self,
        context: &RequestContext,
        prefix: Bytes,
        replaced: Option<Usage>,
    ) -> Result<bool, Error> {
        let view = self.scan(context, Permission::Authenticated, Consistency::Linearizable).await?;
        let range = KeyRange::prefix(&prefix);
        let auth = view.keys.enabled_access();
        if replaced.is_none() && Permission::Undo(&range).check(context, auth).is_err() {
            self.0.authorizer.authorize_in(context, auth, Permission::Read(&range))?;
        }
        let cost_bytes = replaced.map_or_else(|| view.keys.scan_cost_bytes(&range), |_| 0);
        let fits = move |view: &View| view.can_undo(&prefix, replaced);
        let fits = view.answer(context, cost_bytes, fits, |_| 0).await?.value;
        // Deleting on a full disk evicts the history.
        let is_full = |blocker: &WriteBlocker| {
            matches!(blocker, WriteBlocker::DiskFull | WriteBlocker::QuorumDiskFull { .. })
        };
        let status = self.handle().status().await?;
        let at_leader = timeout_at(context.deadline, self.leader_blockers(&status)).await.unwrap_or_default();
        // The store has accounted for these two in `fits`.
        let is_harmless =
            |blocker: &_| matches!(blocker, WriteBlocker::MemoryFull | WriteBlocker::QuotaExceeded);
        Ok(fits && !status.write_blockers.iter().any(is_full) && at_leader.iter().all(is_harmless))
    }

    /// Sets the limit of the history for the whole cluster, in bytes; 0 restores the default.
    ///
    /// # Errors
    /// Fails if the limit is below [`MIN_HISTORY_BYTES`], or the write is denied or not committed in time.
    pub async fn limit_history(&self, context: &RequestContext, limit_bytes: u64) -> Result<Header, Error> {
        if (1..MIN_HISTORY_BYTES).contains(&limit_bytes) {
            return Err(Error::invalid(format!(
                "the history limit is {limit_bytes} bytes, the minimum is {MIN_HISTORY_BYTES} (1 MiB)"
            )));
        }
        Ok(self.write(context, Command::LimitHistory { limit_bytes }).await?.header)
    }

    /// Discards the history before a revision, and the values that this revision replaced.
    ///
    /// # Errors
    /// Fails if the revision does not exist yet or is not later than the last compaction, or the write is denied or not
    /// committed in time.
    pub async fn compact(&self, context: &RequestContext, revision: Revision) -> Result<Header, Error> {
        self.write_compaction(context, revision, false).await
    }

    pub(super) async fn write_compaction(
        &self,
        context: &RequestContext,
        revision: Revision,
        purge: bool,
    ) -> Result<Header, Error> {
        if revision.get() == 0 {
            return Err(Error::invalid(
                "no revision is given: set the oldest revision that should stay readable",
            ));
        }
        Ok(self.write(context, Command::Compact { revision, purge }).await?.header)
    }
}

/// The limits of a page of changes or diffs.
#[derive(Clone, Copy, Debug)]
struct PageSize {
    limit: usize,
}

impl PageSize {
    /// Returns the leading items that fit (at least one), whether more follow, and their size in bytes.
    fn fill<T>(
        self,
        items: impl Iterator<Item = Result<T, Compacted>>,
        item_bytes: impl Fn(&T) -> usize,
    ) -> Result<(Vec<T>, bool, usize), Compacted> {
        let mut page = Vec::new();
        let mut size_bytes = 0;
        for item in items {
            let item = item?;
            let bytes = DIFF_OVERHEAD_BYTES + item_bytes(&item);
            if page.len() == self.limit || !page.is_empty() && size_bytes + bytes > MAX_LIST_BYTES {
                return Ok((page, true, size_bytes));
            }
            size_bytes += bytes;
            page.push(item);
        }
        Ok((page, false, size_bytes))
    }
}
