//! An empty node waits for the leader to replace the member of its name.
//!
//! The node knows that its cluster exists, so it neither bootstraps nor agrees to another node's bootstrap. It answers
//! that cluster's handshakes with an [`EmptyNode`](lograft_node::EmptyNode), and repeats its join request. It asks all
//! members that it learns of, because only the leader knows the reason for the wait, and the flags may not list it.

use std::collections::BTreeSet;
use std::time::Duration;

use lograft_node::JoinResult;
use lograft_proto::v1;
use lograft_types::{ClusterId, Member, Membership, NodeId, is_downgrade};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{Caller, JoinAnswer, JoinRefusal, JoiningNode, MAX_CALLERS, decisive_result};

/// The delay between two rounds of requests. It exceeds the backoff of a link, so that each caller is in every round.
const PAUSE: Duration = Duration::from_millis(400);
/// How long the last answer to wait stays valid. A script that has removed the member can add it again meanwhile.
const GRACE: Duration = Duration::from_secs(5);

/// Publishes what a node that may rejoin is waiting for; `None` until a member has answered that it must wait.
pub type RejoinState = watch::Sender<Option<RejoinWait>>;

/// A member's answer that the node must wait to be replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejoinWait {
    pub(super) cluster: ClusterId,
    /// The member with this node's name.
    pub(super) replaces: NodeId,
    pub(crate) members: Vec<Member>,
    /// Whether the cluster has dialed this node as that member since this answer. A clone or a node with a mistyped
    /// name is never dialed that way, so its directory stays free for another use.
    pub(crate) is_dialed: bool,
    has_quorum: bool,
    /// Empty unless the leader has answered.
    leaders_reason: String,
}

impl RejoinWait {
    pub(super) fn from_response(response: v1::JoinResponse) -> Self {
        let members = Membership::decode(&response.membership).map(|known| known.members).unwrap_or_default();
        Self {
            cluster: ClusterId::new(response.cluster_id),
            replaces: NodeId::new(response.node_id),
            members: members
                .into_iter()
                .map(|member| Member { id: member.id, name: member.name, peer_urls: member.peer_urls })
                .collect(),
            is_dialed: false,
            has_quorum: response.has_quorum,
            leaders_reason: response.reason,
        }
    }

    /// Explains why the node has not been admitted yet.
    pub(crate) fn reason(&self) -> &str {
        if !self.has_quorum {
            "the members that this node reaches have no quorum: start the others, or put the original data directory \
             back (`lograft help troubleshooting`, \"A data directory is lost\")"
        } else if self.leaders_reason.is_empty() {
            "waiting for the leader to replace this member, whose data directory is empty"
        } else {
            &self.leaders_reason
        }
    }
}

/// Returns the best-informed of the answers that tell the node to wait.
pub(super) fn best_wait(answers: &[(String, JoinAnswer)]) -> Option<&RejoinWait> {
    let waits = answers.iter().filter_map(|(_, answer)| {
        let JoinAnswer::Wait(wait) = answer else { return None };
        Some(wait)
    });
    waits.max_by_key(|wait| (wait.has_quorum, !wait.leaders_reason.is_empty()))
}

/// Returns the answer to wait that was published last.
pub(super) fn current_wait(state: Option<&RejoinState>) -> Option<RejoinWait> {
    state?.borrow().clone()
}

/// Sets [`RejoinWait::is_dialed`] if the handshake is for the member that the node waits to replace.
pub(super) fn record_dial(state: &RejoinState, hello: &v1::HandshakeRequest) {
    state.send_if_modified(|wait| {
        let Some(wait) = wait else { return false };
        let is_dialed =
            !hello.is_search && hello.cluster_id == wait.cluster.get() && hello.to == wait.replaces.get();
        wait.is_dialed |= is_dialed;
        is_dialed
    });
}

impl JoiningNode {
    pub(super) fn publish(&self, wait: RejoinWait) {
        if let Some(state) = &self.rejoin {
            state.send_replace(Some(wait));
        }
    }

    /// Repeats the join request until the node is admitted, or its name is no longer a member's.
    pub(super) async fn await_replacement(
        &self,
        mut wait: RejoinWait,
        callers: &mut mpsc::Receiver<Caller>,
    ) -> Result<JoinResult, JoinRefusal> {
        let mut node = Self { bootstrap_cluster: None, ..self.clone() };
        let mut confirmed = Instant::now();
        loop {
            self.publish(wait.clone());
            tokio::time::sleep(PAUSE).await;
            node.others = self.contacts(&wait, callers);
            let has_expired = confirmed.elapsed() >= GRACE;
            let answers = node.ask_all().await;

            match decisive_result(&answers) {
                Some(Ok(result)) => return Ok(result),
                Some(Err(refusal)) if has_expired => {
                    return Err(JoinRefusal { may_be_known: true, ..refusal });
                }
                Some(Err(_)) | None => {}
            }
            if let Some(newer) = best_wait(&answers) {
                wait = newer.clone();
                confirmed = Instant::now();
            } else if has_expired {
                wait.has_quorum = false;
            }
        }
    }

    /// Returns the names and URLs from the flags, from the cluster's configuration, and of the members that are
    /// calling.
    fn contacts(&self, wait: &RejoinWait, callers: &mut mpsc::Receiver<Caller>) -> Vec<(String, String)> {
        let mut contacts: BTreeSet<_> = self.others.iter().cloned().collect();
        let mut add = |name: &str, urls: &[String]| {
            for url in urls.iter().filter(|url| !is_downgrade(&urls[..1], url)) {
                contacts.insert((name.to_owned(), url.clone()));
            }
        };
        for member in &wait.members {
            add(&member.name, &member.peer_urls);
        }
        for caller in std::iter::from_fn(|| callers.try_recv().ok()).take(MAX_CALLERS) {
            if caller.cluster == wait.cluster {
                add(&caller.name, &caller.peer_urls);
            }
        }
        contacts.into_iter().filter(|(_, url)| *url != self.url).collect()
    }
}
