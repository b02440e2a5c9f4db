//! Hands leadership over to another node: on request, at shutdown, or when the disk rejects writes (thesis §3.10). The
//! core runs the protocol, and chooses the successor unless `priorities` has a better one.
//!
//! During a handover, new writes wait. They then go to the next leader, or into this node's log if the handover
//! fails. Reads continue.

use lograft_raft::{HandoverRefusal, Input};
use lograft_types::NodeId;

use crate::cluster_view::ClusterView;
use crate::requests::RequestError;

/// The conditions that make this node ineligible to lead, as last reported to the Raft core. An ineligible leader hands
/// over leadership.
#[derive(Debug, Default)]
pub(crate) struct Eligibility {
    is_loading: bool,
    is_disk_full: bool,
}

impl Eligibility {
    /// Records whether the node is loading a snapshot and whether its disk is full. Returns one input for the Raft core
    /// per condition that has changed.
    pub(crate) fn update(&mut self, loading: bool, full: bool) -> impl Iterator<Item = Input> + use<> {
        let before = std::mem::replace(self, Self { is_loading: loading, is_disk_full: full });
        let loading = (before.is_loading != loading).then_some(Input::Loading { loading });
        let full = (before.is_disk_full != full).then_some(Input::DiskFull { full });
        loading.into_iter().chain(full)
    }
}

/// Checks the outcome of a finished leadership handover: the current `leader` must be the intended successor `to`.
///
/// # Errors
/// Fails if `leader` is not the intended successor.
pub(crate) fn check_result(view: ClusterView<'_>, to: NodeId, leader: NodeId) -> Result<(), RequestError> {
    if leader == to {
        return Ok(());
    }
    let successor = view.name_of(to);
    let leader_name = view.name_of(leader);
    Err(RequestError::NotHandedOver(if leader == view.id() {
        format!("{successor} did not take over: {leader_name} remains the leader")
    } else {
        format!("{leader_name} was elected in the meantime, not {successor}")
    }))
}

/// Explains why the Raft core refused a leadership handover to `asked` (`None`: any voter), and suggests a remedy.
pub(crate) fn describe_refusal(
    view: ClusterView<'_>,
    asked: Option<NodeId>,
    refusal: HandoverRefusal,
) -> String {
    let name = asked.map_or_else(String::new, |id| view.name_of(id).to_owned());
    match refusal {
        HandoverRefusal::NotLeader => format!("{} is not the leader", view.config.name),
        HandoverRefusal::AlreadyLeader => format!("{name} is already the leader"),
        HandoverRefusal::NotVoter => {
            format!("{name} is not a voter: choose one of the voters listed by `lograft status`")
        }
        HandoverRefusal::InProgress { to } => {
            format!("a leadership handover to {} is already in progress: try again later", view.name_of(to))
        }
        HandoverRefusal::Silent => {
            format!("{name} has not responded for an election timeout: check that it is running")
        }
        HandoverRefusal::Behind { match_index, last_index } => format!(
            "{name} is too far behind ({match_index} of {last_index} entries): try again when it has caught up"
        ),
        HandoverRefusal::CannotLead => {
            format!(
                "{name} cannot lead: its disk is full or stalled, it is loading a snapshot, or it is shutting down"
            )
        }
        HandoverRefusal::NoSuccessor => {
            "no other voter is running, up to date and able to write: check the status of each member"
                .to_owned()
        }
    }
}
