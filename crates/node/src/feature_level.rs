//! Feature levels, which decide the commands that the cluster accepts.
//!
//! Newer kinds of entries and messages need a higher feature level. The cluster's level rises once every member has
//! announced support for a higher level, even if some members have since gone down. From then on, a member that
//! supports only a lower level is rejected.

use lograft_kv::Command;
use lograft_types::level;

use crate::cluster_view::ClusterView;
use crate::request::RequestError;

/// In tests, a Set of this key stands for a command of the next feature level.
#[cfg(test)]
pub(crate) const NEXT_LEVEL_KEY: &str = "next-level";

/// The feature level that the cluster needs for this command.
fn needed_level(command: &Command) -> u32 {
    match command {
        #[cfg(test)]
        Command::Set { key, .. } if key == NEXT_LEVEL_KEY => level::CURRENT + 1,
        Command::Idempotent(_, command) | Command::Authenticated(_, command) => needed_level(command),
        Command::Set { .. }
        | Command::Delete { .. }
        | Command::Txn(_)
        | Command::CompactTombstones { .. }
        | Command::Compact { .. }
        | Command::EvictHistory { .. }
        | Command::LimitHistory { .. }
        | Command::Bump { .. }
        | Command::Grant { .. }
        | Command::Revoke { .. }
        | Command::Checkpoint(_)
        | Command::Access(_) => level::BASE,
    }
}

/// Checks that the cluster's feature level allows `command`: every member must support a new kind of command.
///
/// # Errors
/// Returns [`RequestError::NotUnderstood`] if the command needs a higher feature level.
pub(crate) fn check_level(view: ClusterView<'_>, command: &Command) -> Result<(), RequestError> {
    let needed = needed_level(command);
    // A new cluster accepts base-level commands even before its first configuration records a level.
    if needed == level::BASE {
        return Ok(());
    }
    let committed = view.committed();
    if committed.feature_level >= needed {
        return Ok(());
    }
    let older = committed.members.iter().filter(|member| view.level_of(member) < needed);
    let names: Vec<_> = older.map(|member| &*member.name).collect();
    // The list is empty if all members support the needed level but the leader has not yet raised the cluster's level.
    // The error then says "every member".
    let members = if names.is_empty() { "every member".to_owned() } else { names.join(", ") };
    Err(RequestError::NotUnderstood { members })
}
