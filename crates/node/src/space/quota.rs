//! Applies the space quota. The leader's setting decides.
//!
//! Only the data can exceed the quota. The store gives the history what the data leaves, so it never blocks a write.

use lograft_kv::{Command, Store};

use crate::config::limits::Limits;

pub(crate) fn is_quota_reached(limits: &Limits, store: &Store) -> bool {
    limits.quota_bytes > 0 && store.quota_bytes() >= limits.quota_bytes
}

/// Whether the quota forbids an encoded command. The write that reaches the quota is accepted, so that refusals and the
/// alarm begin together.
pub(crate) fn exceeds_quota(limits: &Limits, store: &Store, payload: &[u8]) -> bool {
    let is_reached = is_quota_reached(limits, store);
    let exceeds = |bytes: usize| is_reached || (1..bytes as u64).contains(&limits.quota_bytes);
    exceeds(payload.len())
        && Command::decode(payload).is_ok_and(|command| {
            exceeds(command.size_bytes())
                && !command.only_deletes()
                && !store.only_shrinks_schemas(&command)
                && !matches!(command.split_user().1, Command::Access(_))
        })
}
