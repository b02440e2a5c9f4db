//! Rations the space that is left on a full disk among the deletes that [`super::log_space`] lets through.
//!
//! Even a delete takes log space, and frees none until the next snapshot. So the leader rations that space:
//!
//! - Operators may take all of it to remove something that exists, or to change the auth state. Without auth, every
//!   client counts as an operator.
//! - All other writes share a budget, which grows as the data shrinks, and they leave the end of the log free.
//!
//! Caveats: what a write removes is an estimate from the applied state. A new leader starts with a new budget, but
//! leaves the same end of the log free.

use lograft_kv::{Command, CompareTarget, Op, Store, Txn, UserRef};
use lograft_types::Term;

/// The smallest shared budget: half of a log's first segment, or a few thousand deletes of small keys.
const MIN_BUDGET_BYTES: u64 = 512 << 10;

/// What was spent since the disk became full, in one term.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    pub(crate) term: Term,
    /// The size of the state without its history, at the start.
    data_bytes: u64,
    budget_bytes: u64,
    spent_bytes: u64,
}

impl DiskReserve {
    /// `segment_bytes` is the size of a log segment on the full disk; 0 if unknown. A disk counts as full when it has
    /// less than two of them beyond its next snapshot.
    pub(crate) fn new(term: Term, store: &Store, segment_bytes: u64) -> Self {
        let budget_bytes = MIN_BUDGET_BYTES.max(segment_bytes / 2);
        Self { term, data_bytes: data_bytes(store), budget_bytes, spent_bytes: 0 }
    }

    /// Accounts for a write that [adds no data](Command::only_deletes), and fits into the log. Returns false if it must
    /// be rejected.
    pub(crate) fn try_spend(
        &mut self,
        store: &Store,
        command: &Command,
        cost_bytes: u64,
        preserves_operator_reserve: bool,
    ) -> bool {
        let user = command.split_user().0.map(UserRef::subject);
        let access = store.enabled_access();
        let is_operator = access.is_none_or(|access| user.is_some_and(|user| access.is_operator(&user)));
        if is_operator && is_useful(store, command.inner()) {
            return true;
        }

        let freed_bytes = self.data_bytes.saturating_sub(data_bytes(store));
        if !preserves_operator_reserve || self.spent_bytes + cost_bytes > self.budget_bytes + freed_bytes {
            return false;
        }
        self.spent_bytes += cost_bytes;
        true
    }
}

fn data_bytes(store: &Store) -> u64 {
    store.size_bytes() - store.history_line_bytes()
}

/// Whether a command would probably remove something from `store`, or changes the auth state.
fn is_useful(store: &Store, command: &Command) -> bool {
    let history = store.history_status();
    match command {
        Command::Access(_) => true,
        Command::Txn(txn) => deletes_keys(store, txn),
        Command::Delete { key, if_mod_revision } => store
            .get(key)
            .is_some_and(|stored| if_mod_revision.is_none_or(|wanted| wanted == stored.mod_revision)),
        Command::Revoke { lease, .. } => store.lease(*lease).is_some(),
        Command::Compact { revision, .. } => {
            history.floor.max(history.compacted) < *revision && *revision <= store.revision()
        }
        Command::LimitHistory { limit_bytes } => (1..history.size_bytes).contains(limit_bytes),
        Command::Set { .. }
        | Command::Noop
        | Command::CompactTombstones { .. }
        | Command::ExpireRequests { .. }
        | Command::EvictHistory { .. }
        | Command::Bump { .. }
        | Command::Upgrade { .. }
        | Command::Publish(_)
        | Command::Grant { .. }
        | Command::Checkpoint(_)
        | Command::Annotated(..)
        | Command::Idempotent(..)
        | Command::Authenticated(..) => false,
    }
}

fn deletes_keys(store: &Store, txn: &Txn) -> bool {
    // Comparing ranges could hold up the node, so such a transaction never counts as useful.
    let compares_ranges = txn.compare.iter().any(|compare| matches!(compare.keys, CompareTarget::Range(_)));
    if compares_ranges || txn.if_lease.is_some_and(|lease| store.lease(lease).is_none()) {
        return false;
    }
    let branch = if store.compare(&txn.compare) { &txn.success } else { &txn.failure };
    branch.iter().any(|operation| match operation {
        Op::Delete { key, .. } => store.get(key).is_some(),
        Op::DeleteRange { range, .. } => store.range(range).next().is_some(),
        Op::Txn(inner) => deletes_keys(store, inner),
        Op::Set { .. } | Op::Get { .. } | Op::List(_) => false,
    })
}

#[cfg(test)]
mod tests {
    use lograft_kv::{AccessChange, LimitedClient};

    use super::*;

    fn delete(key: &'static str) -> Command {
        Command::Delete { key: key.into(), if_mod_revision: None }
    }

    #[test]
    fn deletes_of_nothing_use_up_only_the_shared_budget() {
        let mut store = Store::new();
        let set = Command::Set { key: "k".into(), value: "v".into(), if_mod_revision: None };
        store.apply_command(store.applied().next(), &set);
        let mut reserve = DiskReserve::new(Term::new(1), &store, 0);
        assert!(!reserve.try_spend(&store, &delete("missing"), 1024, false), "the end of the log stays free");

        let accepted = (0..1000).filter(|_| reserve.try_spend(&store, &delete("missing"), 1024, true));
        assert_eq!(accepted.count(), 512);
        assert!(reserve.try_spend(&store, &delete("k"), 1024, false));
        let client = LimitedClient::Address([10_u8, 0, 0, 7].into());
        let remove_limit = Command::Access(AccessChange::RemoveRateLimit(client));
        assert!(reserve.try_spend(&store, &remove_limit, 1024, false));
    }
}
