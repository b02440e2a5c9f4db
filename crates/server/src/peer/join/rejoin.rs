//! An empty node waits for the leader to replace the member of its name.
//!
//! The node knows that its cluster exists, so it neither bootstraps nor agrees to another node's bootstrap. It answers
//! that cluster's handshakes with an [`EmptyNode`](lograft_node::EmptyNode), and repeats its join request. It asks all
//! members that it learns of, because only the leader knows the reason for the wait, and the flags may not list it.

use std::collections::BTreeSet;
use std::time::Duration;

use lograft_node::JoinedMember;
use lograft_proto::v1;
use lograft_types::{ClusterId, Identity, Member, is_downgrade};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{Caller, Conclusion, JoinRefusal, JoiningNode, MAX_CALLERS};

/// The delay between two rounds of requests. It exceeds the backoff of a link, so that each caller is in every round.
const PAUSE: Duration = Duration::from_millis(400);
/// How long the last answer to wait stays valid. A script that has removed the member can add it again meanwhile.
const GRACE: Duration = Duration::from_secs(5);

/// Publishes what a node that may rejoin is waiting for; `None` until a member has answered that it must wait.
pub type RejoinState = watch::Sender<Option<RejoinWait>>;

/// A member's answer that the node must wait to be replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejoinWait {
    /// The member with this node's name.
    pub(super) replaces: Identity,
    pub(crate) members: Vec<Member>,
    /// Whether the cluster has dialed this node as that member since this answer. A clone or a node with a mistyped
    /// name is never dialed that way, so its directory stays free for another use.
    pub(crate) is_dialed: bool,
    pub(super) has_quorum: bool,
    /// Empty unless the leader has answered.
    pub(super) leaders_reason: String,
}

impl RejoinWait {
    /// Explains why the node has not been accepted yet.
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

/// Sets [`RejoinWait::is_dialed`] if the handshake is for the member that the node waits to replace.
pub(super) fn record_dial(state: &RejoinState, hello: &v1::HandshakeRequest) {
    state.send_if_modified(|wait| {
        let Some(wait) = wait else { return false };
        let Identity { cluster, node } = wait.replaces;
        let is_dialed = !hello.is_search && hello.cluster_id == cluster.get() && hello.to == node.get();
        wait.is_dialed |= is_dialed;
        is_dialed
    });
}

impl JoiningNode {
    /// The cluster that the node is waiting to rejoin, if any.
    pub(super) fn awaited_cluster(&self) -> Option<ClusterId> {
        Some(self.rejoin.as_ref()?.borrow().as_ref()?.replaces.cluster)
    }

    /// Repeats the join request until the node is accepted, or its name is no longer a member's.
    pub(super) async fn await_replacement(
        &self,
        mut wait: RejoinWait,
        callers: &mut mpsc::Receiver<Caller>,
    ) -> Result<JoinedMember, JoinRefusal> {
        let mut node = Self { bootstrap_cluster: None, dialer: self.dialer.anonymous(), ..self.clone() };
        let mut confirmed = Instant::now();
        loop {
            if let Some(state) = &self.rejoin {
                state.send_replace(Some(wait.clone()));
            }
            tokio::time::sleep(PAUSE).await;
            node.others = self.contacts(&wait, callers);
            let has_expired = confirmed.elapsed() >= GRACE;

            match node.ask_all().await.conclusion {
                Some(Conclusion::Joined(joined)) => return Ok(joined),
                Some(Conclusion::AwaitReplacement(newer)) => {
                    wait = newer;
                    confirmed = Instant::now();
                }
                _ if !has_expired => {}
                Some(Conclusion::Refused(refusal)) => {
                    return Err(JoinRefusal { may_be_known: true, ..refusal });
                }
                Some(Conclusion::Late) | None => wait.has_quorum = false,
            }
        }
    }

    /// Returns the names and URLs from the flags, from the cluster's configuration, and of the members that are
    /// calling. Any program can claim to be one, so they are asked only while no known member has a quorum.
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
            if caller.cluster == wait.replaces.cluster && !wait.has_quorum {
                add(&caller.name, &caller.peer_urls);
            }
        }
        contacts.into_iter().filter(|(_, url)| *url != self.url).collect()
    }
}
