//! Decides whether a node must stop because its cluster has continued with other data.
//!
//! A node believes that only from a member that it has dialed itself, at a URL in its configuration. So a rehearsal on
//! a copy stops no node by calling it, or by listening at one of the fallback URLs. With TLS, the dialer has also
//! checked that the certificate is that member's. A successor in turn asks only callers that have dialed its own URL.

use lograft_types::{BranchPoint, ClusterId, NodeId, Revision};
use serde::{Deserialize, Serialize};

use crate::cluster_view::ClusterView;

/// Why a peer asks this node to stop. The node keeps its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dismissal {
    /// The peer belongs to a cluster that was restored or recovered from this node's.
    Superseded {
        /// The peer's member name.
        name: String,
        /// The peer's cluster.
        successor: ClusterId,
        /// The state with which that cluster began, if known.
        branch: Option<BranchPoint>,
    },
    /// The peer leads a quorum whose committed entries conflict with this node's.
    Outvoted,
}

/// Returns the name of the member `from`, if its answer at `url` obliges this node to stop.
pub(crate) fn binding_sender(
    view: ClusterView<'_>,
    from: NodeId,
    url: &str,
    dismissal: &Dismissal,
) -> Option<String> {
    let member = view.latest().member(from)?;
    // The address of a member that has never started may be a typo.
    if member.incarnation == 0 || !member.peer_urls.iter().any(|configured| configured == url) {
        return None;
    }
    let is_binding = match dismissal {
        Dismissal::Superseded { name, .. } => *name == member.name,
        Dismissal::Outvoted => true,
    };
    is_binding.then(|| member.name.clone())
}

/// Explains the stop and its remedy. `revision` is that of this node's state.
pub(crate) fn explain(
    view: ClusterView<'_>,
    sender: &str,
    dismissal: &Dismissal,
    revision: Revision,
) -> String {
    let own = &view.config.name;
    match dismissal {
        Dismissal::Superseded { successor, branch, .. } => {
            let writes = branch.map(|branch| compare_writes(view, sender, branch, revision));
            explain_successor(own, sender, *successor, writes)
        }
        Dismissal::Outvoted => explain_conflict(own, sender),
    }
}

/// Explains why the member `own` stops after the leader `sender` has refused its history.
pub fn explain_conflict(own: &str, sender: &str) -> String {
    format!(
        "this member's history conflicts with that of a healthy majority, led by {sender}, as after a restore of \
         volumes from different moments. Its data is kept, and may have writes that the \
         majority lacks. Move the data directory away, run `lograft member replace {own}`, and start this node again \
         (`lograft help troubleshooting`, \"A member's history conflicts\")"
    )
}

/// Explains why the member `own` stops after it has met a successor. `writes` says what only it has, if that is known.
pub fn explain_successor(own: &str, sender: &str, successor: ClusterId, writes: Option<String>) -> String {
    let writes = writes.unwrap_or_else(|| "may have writes that the new cluster lacks".to_owned());
    format!(
        "this cluster was superseded: its member {sender} now runs cluster {successor}, which was restored or recovered \
         from it. This member's data is kept, and {writes}. To join the new cluster, move the data directory away, run \
         `lograft member add {own} URL` there unless it lists {own}, and start this node again \
         (`lograft help troubleshooting`, \"A cluster was superseded\")"
    )
}

fn compare_writes(view: ClusterView<'_>, sender: &str, branch: BranchPoint, revision: Revision) -> String {
    let own = view.outline.last_with_commands();
    // A log has the earlier entries of its last term, and all that were committed before that term (Raft §5.3, §5.4).
    let shared = view.raft.last().index.min(branch.last.index);
    let is_included = own.index <= shared
        && (own.term == branch.last.term || view.raft.term_at(shared) == Ok(branch.last.term));
    let is_committed_before = own.index <= shared.min(view.commit) && own.term <= branch.last.term;

    if revision > branch.revision {
        format!(
            "has writes that the new cluster lacks: it has reached revision {revision}, and that cluster began with revision {}",
            branch.revision
        )
    } else if is_included {
        "has no writes that the new cluster lacks".to_owned()
    } else if is_committed_before {
        format!(
            "has no writes that the new cluster lacks, unless {sender} had been restored from an older volume"
        )
    } else {
        format!(
            "may have writes that the new cluster lacks: its log has entries that are unconfirmed or change no key, and that \
             cluster began with revision {}",
            branch.revision
        )
    }
}
