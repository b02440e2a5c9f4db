//! Records in which directions this process and its peers have reached each other.
//!
//! A member without a quorum ends its start, because the others may not have booted yet. That is wrong if they run and
//! reject it, since a rollout would carry the same mistake to them. This record tells the two cases apart. It also
//! shows whether the member can be dialed at its own peer URL.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lograft_service::Reachability;
use lograft_types::{MAX_MEMBERS, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a refusal counts. A link dials several times per second.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(5);
const _: () = assert!(2 * lograft_net::REDIAL_INTERVAL.as_millis() < REFUSAL_LIFETIME.as_millis());

const NEVER_DIALED: &str =
    "it has not connected to this member: check this member's peer URL and certificate";

/// The contacts of this process. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contacts(watch::Sender<Record>);

#[derive(Debug, Default)]
struct Record {
    /// The peers to which this node has a link.
    linked: BTreeSet<NodeId>,
    /// The last time that each peer's configured URL answered but gave no link, and why.
    refusals: BTreeMap<NodeId, (Instant, String)>,
    /// The peers whose handshake this node has accepted, with the URL that each has dialed; `None` for a tunnel.
    callers: BTreeMap<NodeId, Option<String>>,
    /// The linked peers whose last call had no valid proof.
    unproven: BTreeSet<NodeId>,
    /// Whether a peer or the node itself has ever reached this process without a tunnel.
    was_reached: bool,
    /// Why the node's last dial of its own URL has failed.
    own_failure: Option<String>,
}

impl Record {
    fn current_refusals(&self) -> BTreeMap<NodeId, String> {
        let mut refusals = BTreeMap::new();
        for (peer, (at, why)) in &self.refusals {
            if at.elapsed() < REFUSAL_LIFETIME && !self.linked.contains(peer) {
                refusals.insert(*peer, why.clone());
            }
        }
        refusals
    }

    /// Whether the peers reach this node only through tunnels, which end once they have TLS themselves.
    fn is_unreached(&self) -> bool {
        !self.was_reached && !self.callers.is_empty()
    }
}

impl Contacts {
    pub(super) fn linked(&self, peer: NodeId) {
        self.0.send_modify(|record| {
            record.linked.insert(peer);
            record.refusals.remove(&peer);
        });
    }

    pub(super) fn unlinked(&self, peer: NodeId) {
        self.0.send_modify(|record| {
            record.linked.remove(&peer);
            record.unproven.remove(&peer);
        });
    }

    pub(super) fn refused(&self, peer: NodeId, why: String) {
        self.0.send_modify(|record| {
            record.refusals.retain(|_, (at, _)| at.elapsed() < REFUSAL_LIFETIME);
            record.refusals.insert(peer, (Instant::now(), why));
        });
    }

    /// Records an accepted handshake. `url` is `None` if it came through a tunnel.
    pub(super) fn called(&self, peer: NodeId, url: Option<String>) {
        self.0.send_modify(|record| {
            // Such a number includes many former members.
            if record.callers.len() >= 4 * MAX_MEMBERS && !record.callers.contains_key(&peer) {
                record.callers.retain(|caller, _| record.linked.contains(caller));
            }
            record.was_reached |= url.is_some();
            record.callers.insert(peer, url);
        });
    }

    /// Records whether a call of `peer` had a valid proof. The lack of one counts only once this node has a link to the
    /// peer, because dialing it makes its ticket valid.
    pub(super) fn record_proof(&self, peer: NodeId, is_proven: bool) {
        self.0.send_if_modified(|record| {
            if is_proven || !record.linked.contains(&peer) {
                record.unproven.remove(&peer)
            } else {
                record.unproven.insert(peer)
            }
        });
    }

    /// The peers that this node would refuse if authentication were enabled.
    pub(super) fn unproven(&self) -> Vec<NodeId> {
        self.0.borrow().unproven.iter().copied().collect()
    }

    pub(crate) fn dialed_itself(&self, result: Result<(), String>) {
        self.0.send_modify(|record| {
            record.was_reached |= result.is_ok();
            record.own_failure = result.err();
        });
    }

    /// Whether a peer has reached this process at `url`.
    pub(crate) fn was_reached_at(&self, url: &str) -> bool {
        self.0.borrow().callers.values().flatten().any(|dialed| dialed == url)
    }

    /// Why a peer refuses this node, unless another has reached it without a tunnel.
    pub(crate) fn uncontradicted_refusal(&self) -> Option<String> {
        let record = self.0.borrow();
        if record.callers.values().any(Option::is_some) {
            return None;
        }
        record.current_refusals().into_values().next()
    }

    /// Waits until only a dial of its own URL can show that this node is reachable.
    pub(crate) async fn until_unreached(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(Record::is_unreached).await;
    }

    /// Returns the facts for the node's readiness.
    pub(crate) fn reachability(&self) -> Reachability {
        let record = self.0.borrow();
        let mut refusals = record.current_refusals();
        for peer in record.linked.iter().filter(|peer| !record.callers.contains_key(peer)) {
            refusals.insert(*peer, NEVER_DIALED.to_owned());
        }

        let has_tunnels = record.callers.values().any(Option::is_none);
        let unreached = if record.is_unreached() {
            Some(format!(
                "it cannot dial itself: {}",
                record.own_failure.as_deref().unwrap_or("it has not tried yet")
            ))
        } else if has_tunnels && !refusals.is_empty() {
            // The peers without TLS accept any certificate, and will stop doing so.
            Some("only members without TLS accept it".to_owned())
        } else {
            None
        };
        Reachability { refusals, unreached }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const N2: NodeId = NodeId::new(2);

    #[tokio::test(start_paused = true)]
    async fn a_peer_refuses_while_it_runs_and_a_direction_fails() {
        let contacts = Contacts::default();
        let refuses = || contacts.reachability().refusals.contains_key(&N2);
        contacts.refused(N2, "why".to_owned());
        assert!(refuses());
        tokio::time::advance(REFUSAL_LIFETIME).await;
        assert!(!refuses(), "it has stopped");

        contacts.linked(N2);
        assert!(refuses(), "it has not dialed this node");
        contacts.unlinked(N2);
        assert!(!refuses());
        contacts.linked(N2);
        contacts.called(N2, Some("http://n1:2380".to_owned()));
        assert!(!refuses());
    }

    #[test]
    fn a_missing_proof_counts_only_while_the_peer_is_linked() {
        let contacts = Contacts::default();
        contacts.record_proof(N2, false);
        assert_eq!(contacts.unproven(), []);

        contacts.linked(N2);
        for (is_proven, unproven) in [(false, vec![N2]), (true, vec![]), (false, vec![N2])] {
            contacts.record_proof(N2, is_proven);
            assert_eq!(contacts.unproven(), unproven);
        }
        contacts.unlinked(N2);
        assert_eq!(contacts.unproven(), []);
    }

    #[test]
    fn a_tunnel_does_not_show_that_the_node_can_be_dialed() {
        let contacts = Contacts::default();
        let unreached = || contacts.reachability().unreached;
        assert_eq!(unreached(), None, "a lone node needs no peer URL");
        contacts.called(N2, None);
        contacts.dialed_itself(Err("why".to_owned()));
        assert_eq!(unreached().as_deref(), Some("it cannot dial itself: why"));

        contacts.called(NodeId::new(3), Some("https://n1:2380".to_owned()));
        assert_eq!(unreached(), None);
        assert!(contacts.was_reached_at("https://n1:2380") && !contacts.was_reached_at("http://n1:2380"));

        contacts.refused(NodeId::new(4), "another CA".to_owned());
        assert!(unreached().is_some(), "a member with TLS refuses it");
    }
}
