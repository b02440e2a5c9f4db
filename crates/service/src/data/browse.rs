//! Folders, search and locks: the reads with which the web console explores the store.
//!
//! Each works on one view, and returns a bounded page.

use bytes::Bytes;
use lograft_kv::{KeyRange, LockCandidate, TreeEntry, Usage};
use lograft_node::Consistency;
use lograft_node::config::limits::{MAX_LIST_BYTES, MIB};
use lograft_types::{LeaseId, MAX_LEASE_NAME_BYTES, Revision};

use crate::access::authorizer::Permission;
use crate::coordination::lease::{LeaseInfo, Listed};
use crate::data::keys::PAIR_OVERHEAD_BYTES;
use crate::node_client::view::View;
use crate::node_client::view::leases::Leases;
use crate::offload::KEY_BYTES;
use crate::{Error, Reply, RequestContext, Service, validate};

/// The work after which a search returns what it has found: about 200,000 short keys.
const MAX_SEARCH_BYTES: usize = 16 * MIB;

/// The cost of an entry of a folder, which takes three descents of the map.
const ENTRY_COST_BYTES: usize = 4 * KEY_BYTES;

/// The most levels of folders whose sizes one request can rank.
const MAX_DEPTH: u32 = 32;

/// A list of locks omits the larger values of candidates, which would push the waiters off the page.
const MAX_LISTED_VALUE_BYTES: usize = 1024;

/// Selects a page of a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TreeQuery {
    /// The folder; empty for the root.
    pub prefix: Bytes,
    /// The first entry; empty for the beginning of the list.
    pub start: Bytes,
    /// Whether to leave out the entry `start` itself.
    pub skips_start: bool,
    /// Whether to list in descending order.
    pub reverse: bool,
    /// The maximum number of entries; 0 for the server's limit.
    pub limit: u32,
}

/// A page of a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tree {
    /// The keys and subfolders.
    pub entries: Listed<TreeEntry>,
    /// The number and size of all keys in the folder and its subfolders.
    pub usage: Usage,
}

/// What fills a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Largest {
    /// The number and size of all keys with the prefix.
    pub usage: Usage,
    /// The largest folders first.
    pub folders: Vec<TreeEntry>,
    /// The keys with the largest values first.
    pub keys: Vec<TreeEntry>,
}

/// The result of one step of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Matches {
    /// The keys that were found, in order.
    pub entries: Vec<TreeEntry>,
    /// The last key that was examined; `None` if the search is complete.
    pub resume_after: Option<Bytes>,
}

/// A lock or an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The name, without a trailing slash.
    pub name: Bytes,
    /// The holders, then the waiters in order. The list is cut short if it does not fit into a page.
    pub candidates: Vec<LockClient>,
    /// The number of candidates, including those that are not listed.
    pub count: usize,
    /// How many of them hold the lock; more than one for a semaphore.
    pub holders: usize,
}

/// The holder of a lock, or a waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockClient {
    /// The client's key in the queue.
    pub key: Bytes,
    /// The key's value; empty if it is large, or if the caller may not read the key.
    pub value: Bytes,
    /// The revision that created the key.
    pub created: Revision,
    /// When the client joined the queue, in milliseconds since the Unix epoch, if known.
    pub since_ms: Option<u64>,
    /// The key's lease.
    pub lease: LeaseId,
    /// The details of the lease, if the caller may see it.
    pub info: Option<LeaseInfo>,
}

/// What a page may still take.
struct Budget {
    items: usize,
    bytes: usize,
}

impl Budget {
    fn new(limit: u32) -> Result<Self, Error> {
        Ok(Self { items: validate::list_limit(limit.into())? as usize, bytes: MAX_LIST_BYTES })
    }

    const fn is_spent(&self) -> bool {
        self.items == 0 || self.bytes == 0
    }

    const fn spend(&mut self, bytes: usize) {
        self.items = self.items.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

fn entry_bytes(entry: &TreeEntry) -> usize {
    PAIR_OVERHEAD_BYTES + entry.name().len()
}

fn client_bytes(client: &LockClient) -> usize {
    // The lock's name is shorter than the key.
    PAIR_OVERHEAD_BYTES + 2 * (client.key.len() + MAX_LEASE_NAME_BYTES) + client.value.len()
}

impl Service {
    /// Lists the keys and subfolders of a folder.
    ///
    /// # Errors
    /// Fails if the query is invalid, the caller may not read the whole folder, or no leader responds in time.
    pub async fn tree(
        &self,
        context: &RequestContext,
        query: TreeQuery,
        consistency: Consistency,
    ) -> Result<Reply<Tree>, Error> {
        let TreeQuery { prefix, start, skips_start, reverse, limit } = query;
        let range = KeyRange::prefix(&prefix);
        let mut budget = Budget::new(limit)?;
        let view = self.scan(context, Permission::Read(&range), consistency).await?;
        let cost_bytes = ENTRY_COST_BYTES * budget.items;
        let tree = move |View { keys: store, .. }: &View| {
            let children = store.children(&prefix, &start, reverse);
            let mut rest = children.filter(|entry| !skips_start || *entry.name() != start).peekable();
            let mut items = Vec::new();
            while let Some(entry) = rest.next_if(|_| !budget.is_spent()) {
                budget.spend(entry_bytes(&entry));
                items.push(entry);
            }
            Tree { entries: Listed { items, more: rest.peek().is_some() }, usage: store.usage(&range) }
        };
        view.answer(context, cost_bytes, tree, |tree| tree.entries.items.iter().map(entry_bytes).sum()).await
    }

    /// Ranks the keys with a prefix, and its folders up to `depth` levels down, by size.
    ///
    /// # Errors
    /// Fails like [`Self::tree`].
    pub async fn largest(
        &self,
        context: &RequestContext,
        prefix: Bytes,
        depth: u32,
        limit: u32,
        consistency: Consistency,
    ) -> Result<Reply<Largest>, Error> {
        if depth > MAX_DEPTH {
            return Err(Error::invalid(format!("the depth is {depth}, the limit is {MAX_DEPTH}")));
        }
        let range = KeyRange::prefix(&prefix);
        let budget = Budget::new(limit)?;
        let view = self.scan(context, Permission::Read(&range), consistency).await?;
        let cost_bytes = view.keys.scan_cost_bytes(&range);
        let largest = move |View { keys: store, .. }: &View| {
            let rankings = store.largest(&prefix, depth.max(1) as usize, budget.items);
            let [folders, keys] = rankings.map_or_else(Default::default, |rankings| {
                rankings.map(|mut ranking| {
                    let mut half = Budget { bytes: budget.bytes / 2, ..budget };
                    let mut entries = Vec::new();
                    while !half.is_spent()
                        && let Some(entry) = ranking.next()
                    {
                        half.spend(entry_bytes(&entry));
                        entries.push(entry);
                    }
                    entries
                })
            });
            Largest { usage: store.usage(&range), folders, keys }
        };
        let size_bytes = |found: &Largest| found.folders.iter().chain(&found.keys).map(entry_bytes).sum();
        view.answer(context, cost_bytes, largest, size_bytes).await
    }

    /// Finds the keys with `prefix` that follow `start_after` and contain `text`, ignoring the case of ASCII letters.
    /// One call examines a limited number of keys, so it may find none although later keys match.
    ///
    /// # Errors
    /// Fails if the limit is invalid, the caller may not read all keys with the prefix, or no leader responds in time.
    pub async fn search(
        &self,
        context: &RequestContext,
        prefix: &Bytes,
        start_after: &Bytes,
        text: Bytes,
        limit: u32,
        consistency: Consistency,
    ) -> Result<Reply<Matches>, Error> {
        let mut budget = Budget::new(limit)?;
        let view = self.scan(context, Permission::Read(&KeyRange::prefix(prefix)), consistency).await?;
        let range = KeyRange::after(prefix, start_after);
        let cost_bytes = view.keys.scan_cost_bytes(&range);
        let matches = move |View { keys: store, .. }: &View| {
            let mut keys = store.search(&range, &text);
            let mut entries = Vec::new();
            let mut scanned_bytes = 0;
            let last = keys.find_map(|(key, found)| {
                scanned_bytes += KEY_BYTES + key.len();
                entries.extend(found.inspect(|entry| budget.spend(entry_bytes(entry))));
                (budget.is_spent() || scanned_bytes >= MAX_SEARCH_BYTES).then_some(key)
            });
            Matches {
                entries,
                resume_after: last.filter(|_| keys.next().is_some()).map(Bytes::copy_from_slice),
            }
        };
        view.answer(context, cost_bytes, matches, |found| found.entries.iter().map(entry_bytes).sum()).await
    }

    /// Lists the locks and elections whose names have `prefix` and follow `start_after`. The caller sees the candidates
    /// whose keys they may read or write.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or no leader responds in time.
    pub async fn locks(
        &self,
        context: &RequestContext,
        prefix: &Bytes,
        start_after: &Bytes,
    ) -> Result<Reply<Listed<Lock>>, Error> {
        let view = self.scan(context, Permission::Authenticated, Consistency::Linearizable).await?;
        let names = KeyRange::after(prefix, start_after);
        let budget = Budget::new(0)?;
        let cost_bytes = view.leases().locks_cost_bytes();
        let list = move |view: &View| locks(view.leases(), &names, budget);
        let size_bytes = |locks: &Listed<Lock>| {
            locks.items.iter().flat_map(|lock| &lock.candidates).map(client_bytes).sum()
        };
        view.answer(context, cost_bytes, list, size_bytes).await
    }
}

fn locks(leases: Leases<'_>, names: &KeyRange, mut budget: Budget) -> Listed<Lock> {
    let describe = leases.lookup();
    let client = |LockCandidate { created, key, lease, value, .. }| {
        let key = Bytes::copy_from_slice(key);
        let value =
            if value.len() <= MAX_LISTED_VALUE_BYTES { Bytes::copy_from_slice(value) } else { Bytes::new() };
        let info = describe(lease);
        // An etcd session takes many locks with one lease, so the time of the grant is only the fallback.
        let granted_s = info.as_ref().and_then(|info| info.label.as_ref()).map(|label| label.since_s);
        let granted_ms = granted_s.filter(|time_s| *time_s > 0).map(|time_s| time_s.saturating_mul(1000));
        let since_ms = leases.joined_ms(&key, created).or(granted_ms);
        LockClient { key, value, created, since_ms, lease, info }
    };
    let mut items = Vec::new();
    for (name, queue) in leases.locks(names, budget.items + 1) {
        let count = queue.len();
        let holders = lograft_types::lock_key::holders(queue.iter().map(|candidate| candidate.slots));
        let mut candidates = Vec::new();
        for candidate in queue {
            if budget.is_spent() {
                break;
            }
            let client = client(candidate);
            budget.spend(client_bytes(&client));
            candidates.push(client);
        }
        // A lock is cut short only if it does not even fit into a page of its own.
        if candidates.len() < count && !items.is_empty() {
            return Listed { items, more: true };
        }
        items.push(Lock { name: Bytes::copy_from_slice(name), candidates, count, holders });
    }
    Listed { items, more: false }
}
