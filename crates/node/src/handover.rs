//! Hands leadership over to another node: on request, because this node stops, or because its disk takes no writes
//! (thesis §3.10). The core decides who may take over, and how.
//!
//! During a handover, writes stay parked. They then go to the next leader, or into this node's log if nobody takes
//! over. Reads continue.

use lograft_raft::{HandoverRefusal, Input};
use lograft_types::NodeId;

use crate::cluster_view::ClusterView;
use crate::request::RequestError;

/// What the core last heard about this node's fitness to lead. An unfit leader hands over.
#[derive(Debug, Default)]
pub(crate) struct Eligibility {
    is_loading: bool,
    is_disk_full: bool,
}

impl Eligibility {
    /// The inputs that tell the core what has changed: whether the map is being loaded, and whether the disk is full.
    pub(crate) fn update(&mut self, loading: bool, full: bool) -> impl Iterator<Item = Input> + use<> {
        let before = std::mem::replace(self, Self { is_loading: loading, is_disk_full: full });
        let loading = (before.is_loading != loading).then_some(Input::Loading { loading });
        let full = (before.is_disk_full != full).then_some(Input::DiskFull { full });
        loading.into_iter().chain(full)
    }
}

/// A handover to `to` has ended, and `leader` leads.
///
/// # Errors
/// If that is another node.
pub(crate) fn check_result(view: ClusterView<'_>, to: NodeId, leader: NodeId) -> Result<(), RequestError> {
    if leader == to {
        return Ok(());
    }
    let (successor, leader_name) = (view.name_of(to), view.name_of(leader));
    Err(RequestError::NotHandedOver(if leader == view.id() {
        format!("{successor} did not take over: {leader_name} leads on")
    } else {
        format!("{leader_name} was elected in the meantime, not {successor}")
    }))
}

/// Why the core refuses to hand over to the node that was `asked` for, or to any, and what helps.
pub(crate) fn describe_refusal(
    view: ClusterView<'_>,
    asked: Option<NodeId>,
    refusal: HandoverRefusal,
) -> String {
    let name = asked.map_or_else(String::new, |id| view.name_of(id).to_owned());
    match refusal {
        HandoverRefusal::NotLeader => format!("{} does not lead", view.config.name),
        HandoverRefusal::AlreadyLeader => format!("{name} leads already"),
        HandoverRefusal::NotVoter => {
            format!("{name} has no vote: choose one of the voters that the status lists")
        }
        HandoverRefusal::InProgress { to } => {
            format!("leadership is being handed over to {} already: try again later", view.name_of(to))
        }
        HandoverRefusal::Silent => {
            format!("{name} has not answered for an election timeout: is it running?")
        }
        HandoverRefusal::Behind { match_index, last_index } => format!(
            "{name} is too far behind ({match_index} of {last_index} entries): try again when it has caught up"
        ),
        HandoverRefusal::CannotLead => {
            format!(
                "{name} cannot lead: its disk is full or does not finish a flush, it loads a database file, or it is \
                 about to stop"
            )
        }
        HandoverRefusal::NoSuccessor => {
            "no other voter is running, up to date and able to write: see the status of each".to_owned()
        }
    }
}
