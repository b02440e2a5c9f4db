//! Derives events for operators from successive statuses: changes of the leader, and of what blocks writes.
//!
//! A node feeds the tracker its own status, for the web console. `lograft cluster` feeds it the statuses of all nodes.

use std::collections::BTreeMap;

/// The parts of one node's status that events are derived from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The node's name.
    pub name: String,
    /// The node's term.
    pub term: u64,
    /// The name of the leader that the node knows, which may be its own.
    pub leader: Option<String>,
    /// The message of each [`WriteBlocker`](crate::WriteBlocker), except that of a missing leader.
    pub write_blockers: Vec<String>,
}

/// A change in the state of a node or its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// Whether the change is for the worse.
    pub is_problem: bool,
    /// A description for operators.
    pub text: String,
}

impl ClusterEvent {
    /// A change for the worse.
    pub const fn problem(text: String) -> Self {
        Self { is_problem: true, text }
    }

    /// A change that needs no attention.
    pub const fn notice(text: String) -> Self {
        Self { is_problem: false, text }
    }
}

/// Compares each round of observations with the previous one.
#[derive(Debug, Default)]
pub struct EventTracker {
    /// The name and term of the leader in the previous round.
    leader: Option<(String, u64)>,
    /// The write blockers of each node that responded in the previous round.
    write_blockers: BTreeMap<String, Vec<String>>,
}

impl EventTracker {
    /// Whether a leader was known in the last round.
    pub const fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Returns the events since the previous call. `nodes` has one item for each node that responded.
    pub fn observe(&mut self, nodes: &[Observation]) -> Vec<ClusterEvent> {
        let mut events = Vec::from_iter(self.leader_change(nodes));
        let mut previous = std::mem::take(&mut self.write_blockers);
        for Observation { name, write_blockers: now, .. } in nodes {
            let before = previous.remove(name).unwrap_or_default();
            for begun in now.iter().filter(|blocker| !before.contains(blocker)) {
                events.push(ClusterEvent::problem(format!("{name}: {begun}")));
            }
            for ended in before.iter().filter(|blocker| !now.contains(blocker)) {
                events.push(ClusterEvent::notice(format!("{name} no longer reports: {ended}")));
            }
            self.write_blockers.insert(name.clone(), now.clone());
        }
        events
    }

    /// Only the latest term counts, because a leader of an earlier term has been deposed. A leader that responds too
    /// slowly is still identified through its followers.
    fn leader_change(&mut self, nodes: &[Observation]) -> Option<ClusterEvent> {
        let latest = nodes.iter().max_by_key(|node| (node.term, node.leader.is_some()));
        let leader = latest.and_then(|node| Some((node.leader.clone()?, node.term)));
        if leader == self.leader {
            return None;
        }
        self.leader = leader;
        Some(match (&self.leader, nodes) {
            (Some((name, term)), _) => ClusterEvent::notice(format!("{name} leads in term {term}")),
            (None, [only]) => ClusterEvent::problem(format!("{} has no leader", only.name)),
            (None, _) => ClusterEvent::problem("no leader is known".to_owned()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, term: u64, leader: Option<&str>) -> Observation {
        Observation {
            name: name.to_owned(),
            term,
            leader: leader.map(str::to_owned),
            write_blockers: Vec::new(),
        }
    }

    fn problem(text: &str) -> [ClusterEvent; 1] {
        [ClusterEvent { is_problem: true, text: text.to_owned() }]
    }

    fn notice(text: &str) -> [ClusterEvent; 1] {
        [ClusterEvent { is_problem: false, text: text.to_owned() }]
    }

    #[test]
    fn each_election_and_each_loss_of_the_leader_is_reported_once() {
        let mut tracker = EventTracker::default();
        assert_eq!(tracker.observe(&[node("n1", 0, None)]), []);
        for (nodes, events, has_leader) in [
            (&[node("n2", 1, Some("n1")), node("n3", 1, None)][..], notice("n1 leads in term 1"), true),
            (&[node("n2", 1, None), node("n3", 1, None)], problem("no leader is known"), false),
            (&[node("n2", 2, Some("n3"))], notice("n3 leads in term 2"), true),
            (&[node("n2", 3, Some("n3"))], notice("n3 leads in term 3"), true),
            (&[node("n2", 3, None)], problem("n2 has no leader"), false),
        ] {
            assert_eq!(tracker.observe(nodes), events);
            assert_eq!(tracker.has_leader(), has_leader);
            assert_eq!(tracker.observe(nodes), []);
        }
    }

    #[test]
    fn a_leader_of_an_earlier_term_does_not_count() {
        let nodes = [node("n1", 1, Some("n1")), node("n2", 2, Some("n2")), node("n3", 1, Some("n1"))];
        assert_eq!(EventTracker::default().observe(&nodes), notice("n2 leads in term 2"));
    }

    #[test]
    fn a_write_blocker_is_reported_when_it_begins_and_when_it_ends() {
        let mut tracker = EventTracker::default();
        let full = [Observation { write_blockers: vec!["disk full".to_owned()], ..node("n1", 1, None) }];
        assert_eq!(tracker.observe(&full), problem("n1: disk full"));
        assert_eq!(tracker.observe(&full), []);
        assert_eq!(tracker.observe(&[node("n1", 1, None)]), notice("n1 no longer reports: disk full"));
        tracker.observe(&full);
        assert_eq!(tracker.observe(&[]), [], "a node that stops responding has not recovered");
    }
}
