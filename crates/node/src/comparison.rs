//! Compares this node's state hash with those of the voters, at equal indexes.
//!
//! Busy members are never at the same index, so each remembers some earlier hashes: for every k, the hash at the latest
//! index that is an odd multiple of 2^k. Two members that are d entries apart then share an index at most 4d entries
//! back, and idle members share their last one. Each member sends these hashes to all others, and judges only itself.
//! No log entry is written for this.

use std::collections::BTreeMap;

use lograft_kv::Store;
use lograft_raft::{Configuration, VoteResult};
use lograft_storage::incidents::IndexedHash;
use lograft_types::{LogIndex, NodeId};

use crate::config::NodeConfig;

/// The most hashes that a member sends.
pub const MAX_HASHES: usize = u64::BITS as usize;

/// The time between two reports, unless the election timeout is shorter.
const INTERVAL_MS: u64 = 1000;

/// For this many intervals a report counts, and a difference may await the reports that decide it.
const GRACE_INTERVALS: u64 = 4;

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No difference is known, or a majority has confirmed this node's state since.
    Undisputed,
    /// A voter differs, and a majority may still decide.
    Pending,
    /// A voter differs at this index, and no majority has agreed in time.
    NoMajority(LogIndex),
    /// A majority has this hash, and this node has another.
    Diverged(IndexedHash),
}

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Comparison {
    id: NodeId,
    interval_ms: u64,
    due_ms: u64,
    /// By the number of trailing zeros of the index.
    own: Box<[Option<IndexedHash>; MAX_HASHES]>,
    /// Each peer's latest report, and when it arrived.
    reports: BTreeMap<NodeId, (u64, Vec<IndexedHash>)>,
    /// The index of an undecided difference, and when it was found.
    dispute: Option<(LogIndex, u64)>,
}

impl Comparison {
    /// With `disputed`, the state is in dispute until a majority confirms it at that index or a later one.
    pub(crate) fn new(config: &NodeConfig, store: &Store, disputed: Option<LogIndex>) -> Self {
        let interval_ms = config.election_timeout_ms().min(INTERVAL_MS);
        let (own, dispute) = (Box::new([None; MAX_HASHES]), disputed.map(|index| (index, 0)));
        let mut comparison = Self {
            id: config.identity.node,
            interval_ms,
            due_ms: interval_ms,
            own,
            reports: BTreeMap::new(),
            dispute,
        };
        comparison.applied(store, store.applied());
        comparison
    }

    /// Remembers the store's hash, unless the entries up to `commit` are about to displace it.
    pub(crate) fn applied(&mut self, store: &Store, commit: LogIndex) {
        let (index, level) = (store.applied(), store.applied().get().trailing_zeros());
        if let Some(slot) = self.own.get_mut(level as usize)
            && (commit.get() - index.get()) >> level < 2
        {
            *slot = Some(IndexedHash { index, hash: store.state_hash() });
        }
    }

    /// Discards the hashes of a store that a snapshot replaces.
    pub(crate) fn clear(&mut self) {
        self.own.fill(None);
    }

    pub(crate) fn received(&mut self, from: NodeId, hashes: Vec<IndexedHash>, now_ms: u64) {
        self.reports.insert(from, (now_ms, hashes));
    }

    /// The hashes to send to all peers, once in each interval.
    pub(crate) fn take_report(&mut self, now_ms: u64) -> Option<Vec<IndexedHash>> {
        (now_ms >= self.due_ms).then(|| {
            self.due_ms = now_ms + self.interval_ms;
            self.own.iter().flatten().copied().collect()
        })
    }

    /// Whether a voter differs, and no majority has confirmed this node's state since.
    pub(crate) const fn is_disputed(&self) -> bool {
        self.dispute.is_some()
    }

    /// Compares the hashes up to `persisted`, which the node could rebuild. The latest index with a majority decides.
    pub(crate) fn judge(&mut self, voters: &Configuration, persisted: LogIndex, now_ms: u64) -> Verdict {
        let grace_ms = GRACE_INTERVALS * self.interval_ms;
        self.reports
            .retain(|peer, (arrived_ms, _)| voters.is_voter(*peer) && now_ms < *arrived_ms + grace_ms);
        let mut own: Vec<_> = self.own.iter().flatten().filter(|own| own.index <= persisted).collect();
        own.sort_unstable_by_key(|own| own.index);
        let mut differs_at = None;
        for &IndexedHash { index, hash } in own.into_iter().rev() {
            let reported = self.reports.iter().filter_map(|(peer, (_, hashes))| {
                Some((*peer, hashes.iter().find(|theirs| theirs.index == index)?.hash))
            });
            let hashes: BTreeMap<_, _> = reported.chain([(self.id, hash)]).collect();
            let has_majority = |hash: &&u128| {
                voters.vote_result(|voter| Some(hashes.get(&voter) == Some(*hash))) == VoteResult::Won
            };
            match hashes.values().find(has_majority) {
                Some(&agreed) if agreed != hash => {
                    return Verdict::Diverged(IndexedHash { index, hash: agreed });
                }
                Some(_) => {
                    self.dispute.take_if(|(disputed, _)| *disputed <= index);
                    break;
                }
                None if hashes.values().any(|theirs| *theirs != hash) => differs_at = Some(index),
                None => {}
            }
        }
        self.dispute = self.dispute.or(differs_at.map(|index| (index, now_ms)));
        match self.dispute {
            None => Verdict::Undisputed,
            Some((_, since_ms)) if now_ms < since_ms + grace_ms => Verdict::Pending,
            Some((index, _)) => Verdict::NoMajority(index),
        }
    }
}
