//! Decides which writes of clients may use the space that is left on a full disk.
//!
//! Even a delete takes log space, and frees none until the next snapshot. So the leader rations that space:
//!
//! - A write is *useful* if it removes something that exists, and is not much larger than it must be to name that. An
//!   operator's logins and removals of credentials are useful too.
//! - Each user has a small allowance for other writes that add no data, such as logins and retried deletes.
//! - The useful writes of operators may take all space. All other writes share a budget, which grows as the data
//!   shrinks, and they leave the end of the log free. Without auth, every client counts as an operator.
//!
//! Caveats: usefulness is an estimate from the applied state, so only the budget is a hard limit. A new leader starts
//! with new allowances and a new budget, but leaves the same end of the log free.

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{AccessChange, Command, CompareTarget, Op, Store, StoredValue, Txn, UserRef};
use lograft_types::{LeaseId, Revision, Term};

/// The log space for one user's writes that are not useful: about a hundred logins.
const ALLOWANCE_BYTES: u64 = 32 << 10;

/// The log space for changes of rate limits without auth: a few dozen. They may use the end of the log.
const RATE_LIMITS_BYTES: u64 = 8 << 10;

/// The smallest shared budget: half of a log's first segment, or a few thousand deletes of small keys.
const MIN_BUDGET_BYTES: u64 = 512 << 10;

/// The size that an entry may have for each thing that it removes, besides the key. It covers a user, a request id and
/// a condition.
const TARGET_BYTES: u64 = 768;

/// A conditional delete may name its key four times, in base64.
const KEY_FACTOR: u64 = 6;

/// How many keys of a deleted range are considered.
const RANGE_TARGETS: usize = 16;

/// How much of a key's end is hashed.
const HASHED_KEY_BYTES: usize = 256;

/// How many targets are remembered for a user, and considered in a transaction.
const MAX_CLAIMS: usize = 4096;

/// What was spent since the disk became full, in one term.
#[derive(Debug, Default)]
pub(crate) struct DiskReserve {
    pub(crate) term: Term,
    /// The size of the state without its history, at the start.
    data_bytes: u64,
    budget_bytes: u64,
    spent_bytes: u64,
    /// The part of [`RATE_LIMITS_BYTES`] that is spent.
    rate_limits_bytes: u64,
    accounts: BTreeMap<String, Account>,
}

#[derive(Debug, Default)]
struct Account {
    wasted_bytes: u64,
    /// What has already justified a write. Otherwise, all concurrent deletes of one key would be useful.
    claims: BTreeSet<Target>,
}

/// Something that a command removes.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// A fingerprint, because keys can be large. A collision only makes a write count as not useful.
    Key {
        mod_revision: Revision,
        size_bytes: u64,
        hash: u32,
    },
    Lease(LeaseId),
    HistoryBefore(Revision),
    HistoryBeyond(u64),
}

/// A write that fits into the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) command: &'a Command,
    pub(crate) cost_bytes: u64,
    /// Whether the end of the log stays free.
    pub(crate) leaves_the_end: bool,
    /// Whether all earlier entries are applied.
    pub(crate) is_next: bool,
}

impl DiskReserve {
    /// `segment_bytes` is the size of a log segment on the full disk; 0 if unknown. A disk counts as full when it has
    /// less than two of them beyond its next snapshot.
    pub(crate) fn new(term: Term, store: &Store, segment_bytes: u64) -> Self {
        let budget_bytes = MIN_BUDGET_BYTES.max(segment_bytes / 2);
        Self { term, data_bytes: data_bytes(store), budget_bytes, ..Self::default() }
    }

    /// Accounts for a write that [adds no data](Command::only_deletes). Returns false if it must be rejected.
    pub(crate) fn try_spend(&mut self, store: &Store, candidate: Candidate<'_>) -> bool {
        let Candidate { command, cost_bytes, leaves_the_end, is_next } = candidate;
        let user = command.split_user().0.map(UserRef::user);
        let access = store.enabled_access();
        let is_operator = access.is_none_or(|access| user.is_some_and(|user| access.is_operator(user)));
        if is_operator && access.is_some() && matches!(command.inner(), Command::Access(_)) {
            return true;
        }

        // Without auth, the operator shares an account with the client that needs a limit.
        let changes_limit = matches!(
            command.inner(),
            Command::Access(AccessChange::SetRateLimit(_) | AccessChange::RemoveRateLimit(_))
        );
        if is_operator && changes_limit && self.rate_limits_bytes + cost_bytes <= RATE_LIMITS_BYTES {
            self.rate_limits_bytes += cost_bytes;
            return true;
        }

        let account = self.accounts.entry(user.unwrap_or_default().to_owned()).or_default();
        // An operator may repeat a delete that has failed, however often.
        if (is_operator && is_next) || account.claims.len() >= MAX_CLAIMS {
            account.claims.clear();
        }
        let mut targets = targets(store, user, command);
        targets.retain(|target| !account.claims.contains(target));
        let is_useful = cost_bytes <= targets.iter().map(Target::justified_bytes).sum::<u64>();
        if !is_useful && account.wasted_bytes + cost_bytes > ALLOWANCE_BYTES {
            return false;
        }

        if !(is_operator && is_useful) {
            let freed_bytes = self.data_bytes.saturating_sub(data_bytes(store));
            if !leaves_the_end || self.spent_bytes + cost_bytes > self.budget_bytes + freed_bytes {
                return false;
            }
            self.spent_bytes += cost_bytes;
        }
        if is_useful {
            account.claims.extend(targets);
        } else {
            account.wasted_bytes += cost_bytes;
        }
        true
    }
}

impl Target {
    fn for_key(key: &[u8], stored: &StoredValue) -> Self {
        let hash = crc32c::crc32c(&key[key.len().saturating_sub(HASHED_KEY_BYTES)..]);
        Self::Key { mod_revision: stored.mod_revision, size_bytes: key.len() as u64, hash }
    }

    fn justified_bytes(&self) -> u64 {
        match self {
            Self::Key { size_bytes, .. } => TARGET_BYTES + KEY_FACTOR * size_bytes,
            Self::Lease(_) | Self::HistoryBefore(_) | Self::HistoryBeyond(_) => TARGET_BYTES,
        }
    }
}

fn data_bytes(store: &Store) -> u64 {
    store.size_bytes() - store.history_line_bytes()
}

/// Returns what a command would probably remove from `store`.
fn targets(store: &Store, user: Option<&str>, command: &Command) -> BTreeSet<Target> {
    let history = store.history_status();
    let target = match command.inner() {
        Command::Txn(txn) => {
            let mut targets = Vec::new();
            add_txn_targets(store, txn, &mut targets);
            return targets.into_iter().collect();
        }
        Command::Delete { key, if_mod_revision } => store
            .get(key)
            .filter(|stored| if_mod_revision.is_none_or(|wanted| wanted == stored.mod_revision))
            .map(|stored| Target::for_key(key, stored)),
        Command::Revoke { lease, .. } => store.lease_for(user, *lease).map(|_| Target::Lease(*lease)),
        Command::Compact { revision } => {
            let is_retained =
                history.floor.max(history.compacted) < *revision && *revision <= store.revision();
            is_retained.then_some(Target::HistoryBefore(*revision))
        }
        Command::LimitHistory { limit_bytes } => {
            (1..history.size_bytes).contains(limit_bytes).then_some(Target::HistoryBeyond(*limit_bytes))
        }
        Command::Set { .. }
        | Command::CompactTombstones { .. }
        | Command::EvictHistory { .. }
        | Command::Bump { .. }
        | Command::Upgrade { .. }
        | Command::Publish(_)
        | Command::Grant { .. }
        | Command::Checkpoint(_)
        | Command::Access(_)
        | Command::Idempotent(..)
        | Command::Authenticated(..) => None,
    };
    target.into_iter().collect()
}

fn add_txn_targets(store: &Store, txn: &Txn, targets: &mut Vec<Target>) {
    // Comparing ranges could hold up the node, so such a transaction never counts as useful.
    let compares_ranges = txn.compare.iter().any(|compare| matches!(compare.keys, CompareTarget::Range(_)));
    if compares_ranges || txn.if_lease.is_some_and(|lease| store.lease(lease).is_none()) {
        return;
    }
    for operation in if store.compare(&txn.compare) { &txn.success } else { &txn.failure } {
        if targets.len() >= MAX_CLAIMS {
            return;
        }
        match operation {
            Op::Delete { key, .. } => {
                targets.extend(store.get(key).map(|stored| Target::for_key(key, stored)))
            }
            Op::DeleteRange { range, .. } => {
                let pairs = store.range(range).take(RANGE_TARGETS);
                targets.extend(pairs.map(|(key, stored)| Target::for_key(key, stored)));
            }
            Op::Txn(inner) => add_txn_targets(store, inner, targets),
            Op::Set { .. } | Op::Get { .. } | Op::List(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use lograft_kv::LimitedClient;

    use super::*;

    #[test]
    fn without_auth_rate_limits_have_their_own_allowance() {
        let store = Store::new();
        let mut reserve = DiskReserve::new(Term::new(1), &store, 0);
        let mut accepted = |command: Command| {
            let candidate =
                Candidate { command: &command, cost_bytes: 1024, leaves_the_end: true, is_next: true };
            (0..100).filter(|_| reserve.try_spend(&store, candidate)).count()
        };
        assert_eq!(accepted(Command::Delete { key: "missing".into(), if_mod_revision: None }), 32);
        let client = LimitedClient::Address([10_u8, 0, 0, 7].into());
        assert_eq!(accepted(Command::Access(AccessChange::RemoveRateLimit(client))), 8);
    }
}
