//! Applies the space quota and automatic compaction. The leader's settings decide, and reach the others as commands.
//!
//! Only the data can exceed the quota. The store gives the history what the data leaves, so it never blocks a write.

use lograft_kv::{Command, Store, UserRef};
use lograft_types::Revision;

use crate::limits::{AutoCompaction, Limits};

/// The longest time between two periodic compactions, as in etcd.
const MAX_PERIOD_MS: u64 = 3_600_000;

/// The time between two compactions by revision, as in etcd.
const REVISIONS_PERIOD_MS: u64 = 300_000;

pub(crate) fn is_quota_reached(limits: &Limits, store: &Store) -> bool {
    limits.quota_bytes > 0 && store.total_usage().quota_bytes() >= limits.quota_bytes
}

/// Whether the quota forbids an encoded command. The write that reaches the quota is accepted, so that refusals and the
/// alarm begin together.
pub(crate) fn exceeds_quota(limits: &Limits, is_reached: bool, payload: &[u8]) -> bool {
    let exceeds = |bytes: usize| is_reached || (1..bytes as u64).contains(&limits.quota_bytes);
    exceeds(payload.len())
        && Command::decode(payload).is_ok_and(|command| {
            exceeds(command.size_bytes())
                && !command.only_deletes()
                && !matches!(command.split_user().1, Command::Access(_))
        })
}

/// When the leader next examines the history.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    compaction_due_ms: u64,
}

impl Retention {
    /// Called every tick on the leader. Returns the command to propose, if one is due.
    pub(crate) fn tick(
        &mut self,
        limits: &Limits,
        store: &Store,
        now_ms: u64,
        wall_clock_ms: u64,
    ) -> Option<Command> {
        let command = self.compaction(limits.auto_compaction?, store, now_ms, wall_clock_ms)?;
        // Clients send these commands too, so the store accepts them only from an operator.
        Some(match store.enabled_access().and_then(|access| access.operators().next()) {
            Some((operator, _)) => Command::Authenticated(UserRef::User(operator.clone()), Box::new(command)),
            None => command,
        })
    }

    fn compaction(
        &mut self,
        kept: AutoCompaction,
        store: &Store,
        now_ms: u64,
        wall_clock_ms: u64,
    ) -> Option<Command> {
        if now_ms < self.compaction_due_ms {
            return None;
        }
        let (period_ms, revision) = match kept {
            AutoCompaction::Periodic(kept_ms) => (
                kept_ms.min(MAX_PERIOD_MS),
                store.revision_before(wall_clock_ms.saturating_sub(kept_ms)).ok(),
            ),
            AutoCompaction::Revisions(kept) => {
                (REVISIONS_PERIOD_MS, store.revision().get().checked_sub(kept).map(Revision::new))
            }
        };
        self.compaction_due_ms = now_ms + period_ms;
        let history = store.history_status();
        let done = history.compacted.max(history.restored).max(Revision::EMPTY_STORE);
        revision.filter(|revision| *revision > done).map(|revision| Command::Compact { revision })
    }
}

#[cfg(test)]
mod tests {
    use lograft_kv::with_time;

    use super::*;

    fn set(value_bytes: usize) -> Command {
        Command::Set { key: "k".into(), value: vec![b'v'; value_bytes].into(), if_mod_revision: None }
    }

    fn apply(store: &mut Store, command: &Command, time_ms: u64) {
        store.apply(store.applied().next(), &with_time(&command.encode(), time_ms)).unwrap();
    }

    #[test]
    fn compaction_keeps_the_retention_in_both_modes() {
        let mut store = Store::new();
        (2..=10).for_each(|revision| apply(&mut store, &set(1), revision * 1000));
        let compact = |revision| Some(Command::Compact { revision: Revision::new(revision) });
        for (kept, period_ms, expected) in [
            (AutoCompaction::Revisions(3), REVISIONS_PERIOD_MS, compact(7)),
            (AutoCompaction::Revisions(30), REVISIONS_PERIOD_MS, None),
            (AutoCompaction::Periodic(4500), 4500, compact(5)),
            (AutoCompaction::Periodic(9000), 9000, None),
        ] {
            let (limits, mut retention) =
                (Limits { auto_compaction: Some(kept), ..Limits::default() }, Retention::default());
            let ticks =
                [0, period_ms - 1, period_ms].map(|now_ms| retention.tick(&limits, &store, now_ms, 10_000));
            assert_eq!(ticks, [expected.clone(), None, expected], "{kept:?}");
        }
    }
}
