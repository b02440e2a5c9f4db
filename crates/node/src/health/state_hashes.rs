//! Compares this node's state hash with those of the voters, at equal indexes.
//!
//! Busy members are never at the same index, so each remembers some earlier hashes: for every k, the hash at the latest
//! index that is an odd multiple of 2^k. Two members that are d entries apart then share an index at most 4d entries
//! back, and idle members share their last one. Each member sends these hashes to all others, and judges only itself.
//! No log entry is written for this.
//!
//! A sole voter is a majority by itself, but it is as likely to be wrong as a learner. So it keeps serving, and neither
//! takes the other's state. It promotes a learner only once they agree, because two voters that differ refuse writes.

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
    /// On a sole voter: the latest index that it has compared with each learner, and whether they agreed.
    learners: BTreeMap<NodeId, (LogIndex, bool)>,
}

impl Comparison {
    /// With `disputed`, the state is in dispute until a majority confirms it at that index or a later one.
    pub(crate) fn new(config: &NodeConfig, store: &Store, disputed: Option<LogIndex>) -> Self {
        let interval_ms = config.election_timeout_ms().min(INTERVAL_MS);
        let own = Box::new([None; MAX_HASHES]);
        let dispute = disputed.map(|index| (index, 0));
        let mut comparison = Self {
            id: config.identity.node,
            interval_ms,
            due_ms: interval_ms,
            own,
            reports: BTreeMap::new(),
            dispute,
            learners: BTreeMap::new(),
        };
        comparison.applied(store, store.applied());
        comparison
    }

    /// Remembers the store's hash, unless the entries up to `commit` are about to displace it.
    pub(crate) fn applied(&mut self, store: &Store, commit: LogIndex) {
        let index = store.applied();
        let level = store.applied().get().trailing_zeros();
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

    /// Makes the next report due at once.
    pub(crate) const fn report_now(&mut self) {
        self.due_ms = 0;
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

    /// Whether this node is the sole voter, and the state of `learner` differs from its own.
    pub(crate) fn differs_from(&self, learner: NodeId) -> bool {
        self.learners.get(&learner).is_some_and(|(_, agrees)| !agrees)
    }

    /// Whether this node is the sole voter, and has yet to agree with `learner` at the index `since` or a later one.
    pub(crate) fn awaits_agreement(&self, voters: &Configuration, learner: NodeId, since: LogIndex) -> bool {
        let has_agreed =
            self.learners.get(&learner).is_some_and(|(index, agrees)| *agrees && *index >= since);
        is_sole_voter(voters, self.id) && !has_agreed
    }

    fn compare_learners(&mut self, voters: &Configuration) {
        if !is_sole_voter(voters, self.id) {
            self.learners.clear();
            return;
        }

        self.learners.retain(|learner, _| voters.learners().contains(learner));
        for (peer, (_, hashes)) in self.reports.iter().filter(|(peer, _)| voters.learners().contains(peer)) {
            for own in self.own.iter().flatten() {
                let Some(theirs) = hashes.iter().find(|theirs| theirs.index == own.index) else { continue };
                if self.learners.get(peer).is_none_or(|(compared, _)| *compared <= own.index) {
                    self.learners.insert(*peer, (own.index, own.hash == theirs.hash));
                }
            }
        }
    }

    /// Compares the hashes up to `persisted`, which the node could rebuild. The latest index with a majority decides.
    pub(crate) fn judge(&mut self, voters: &Configuration, persisted: LogIndex, now_ms: u64) -> Verdict {
        self.compare_learners(voters);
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
                Some(&agreed) if agreed != hash && hashes.keys().any(|peer| is_sole_voter(voters, *peer)) => {
                    differs_at = Some(index);
                    break;
                }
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

fn is_sole_voter(voters: &Configuration, id: NodeId) -> bool {
    voters.vote_result(|voter| Some(voter == id)) == VoteResult::Won
}

#[cfg(test)]
mod tests {
    use lograft_types::{ClusterId, Identity};

    use super::*;

    /// Node 1, after it has applied this many entries in batches of five.
    fn after(entries: u64) -> Comparison {
        let config = NodeConfig::new(Identity { cluster: ClusterId::new(1), node: NodeId::new(1) }, 1, "n1");
        let mut store = Store::new();
        let mut comparison = Comparison::new(&config, &store, None);
        for index in 1..=entries {
            store.skip(LogIndex::new(index));
            comparison.applied(&store, LogIndex::new(index.next_multiple_of(5).min(entries)));
        }
        comparison
    }

    /// The report of a peer after this many entries, whose hashes are off by `error`.
    fn report(entries: u64, error: u128) -> Vec<IndexedHash> {
        let hashes = after(entries).take_report(INTERVAL_MS).unwrap();
        hashes.into_iter().map(|own| IndexedHash { hash: own.hash ^ error, ..own }).collect()
    }

    fn judge(comparison: &mut Comparison, reports: &[(u64, u64, u128)], now_ms: u64) -> Verdict {
        for &(peer, entries, error) in reports {
            comparison.received(NodeId::new(peer), report(entries, error), now_ms);
        }
        let voters = Configuration::new([1, 2, 3].map(NodeId::new)).with_learners([NodeId::new(4)]);
        comparison.judge(&voters, LogIndex::new(u64::MAX), now_ms)
    }

    #[test]
    fn members_at_different_indexes_compare_a_recent_one() {
        for (own, lag) in (1000..1040).flat_map(|own| [0, 1, 7, 100].map(|lag| (own, lag))) {
            let verdict = judge(&mut after(own), &[(2, own - lag, 1), (3, own - lag / 2, 1)], 0);
            assert!(
                matches!(verdict, Verdict::Diverged(at) if at.index.get() >= own - 4 * lag),
                "{own}, {lag}: {verdict:?}"
            );
        }
    }

    #[test]
    fn only_a_majority_of_the_voters_decides() {
        assert_eq!(judge(&mut after(8), &[(2, 8, 1), (3, 8, 0)], 0), Verdict::Undisputed);
        assert_eq!(judge(&mut after(8), &[(4, 8, 1)], 0), Verdict::Undisputed);
        assert_eq!(judge(&mut after(8), &[(2, 8, 1), (4, 8, 1)], 0), Verdict::Pending);
        assert_eq!(judge(&mut after(8), &[(2, 8, 1), (3, 8, 2)], 0), Verdict::Pending);
    }

    #[test]
    fn a_learner_does_not_yield_to_a_sole_voter_until_they_agree() {
        let voters = Configuration::new([NodeId::new(2)]).with_learners([NodeId::new(1)]);
        let mut comparison = after(8);
        let mut judge = |error, now_ms| {
            comparison.received(NodeId::new(2), report(8, error), now_ms);
            comparison.judge(&voters, LogIndex::new(u64::MAX), now_ms)
        };
        let later_ms = GRACE_INTERVALS * INTERVAL_MS;
        assert_eq!(judge(1, 0), Verdict::Pending);
        assert!(matches!(judge(1, later_ms), Verdict::NoMajority(_)));
        assert_eq!(judge(0, later_ms), Verdict::Undisputed);
    }

    #[test]
    fn a_sole_voter_keeps_serving_and_remembers_a_learner_that_differs() {
        let learner = NodeId::new(2);
        let voters = Configuration::new([NodeId::new(1)]).with_learners([learner]);
        let mut comparison = after(8);
        for (entries, error, differs, awaits) in
            [(4, 0, false, true), (8, 1, true, true), (4, 0, true, true), (8, 0, false, false)]
        {
            comparison.received(learner, report(entries, error), 0);
            assert_eq!(comparison.judge(&voters, LogIndex::new(u64::MAX), 0), Verdict::Undisputed);
            assert_eq!(comparison.differs_from(learner), differs);
            assert_eq!(comparison.awaits_agreement(&voters, learner, LogIndex::new(6)), awaits);
        }
    }

    #[test]
    fn a_dispute_outlasts_the_peer_that_differs() {
        let mut comparison = after(8);
        let later_ms = GRACE_INTERVALS * INTERVAL_MS;
        assert_eq!(judge(&mut comparison, &[(2, 8, 1)], 0), Verdict::Pending);
        assert!(matches!(judge(&mut comparison, &[], later_ms), Verdict::NoMajority(_)));
        assert_eq!(judge(&mut comparison, &[(3, 8, 0)], later_ms), Verdict::Undisputed);
    }
}
