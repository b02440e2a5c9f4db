//! Which commands the cluster takes.
//!
//! Newer kinds of entries and messages need a higher feature level. The cluster's level rises once every member has
//! announced the higher one, even if some are down now. From then on, members with a lower level are refused.

use lograft_kv::Command;

use crate::cluster_view::ClusterView;
use crate::request::RequestError;

/// Whether the cluster takes this command. A new kind of command needs every member to understand it.
///
/// # Errors
/// [`RequestError::NotUnderstood`].
pub(crate) fn check_level(view: ClusterView<'_>, command: &Command) -> Result<(), RequestError> {
    let needed = command.needed_level();
    if needed == 0 {
        return Ok(());
    }
    let committed = view.committed();
    if committed.feature_level >= needed {
        return Ok(());
    }
    let older = committed.members.iter().filter(|member| view.level_of(member) < needed);
    let names: Vec<_> = older.map(|member| &*member.name).collect();
    // Once every member has announced the level, the leader soon raises that of the cluster.
    let members = if names.is_empty() { "every member".to_owned() } else { names.join(", ") };
    Err(RequestError::NotUnderstood { members })
}
