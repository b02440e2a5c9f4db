//! Bootstrap by a majority of the initial members, as in etcd.
//!
//! The others must be [absent](Absence). They stay voters without a pinned data directory, and join when they start.
//!
//! An absent member may hold an earlier cluster with the same ids, if a member of both majorities has lost its directory.
//! Their logs must never mix. That member has another incarnation in each cluster, which tells them apart: see [`Pins`].

use std::collections::BTreeMap;
use std::time::Duration;

use lograft_proto::v1;
use lograft_types::{InitialMember, LogIndex, NodeId};
use tokio::time::Instant;

/// How long a majority waits for the other initial members. Members that are started together are rarely further apart.
const ABSENCE: Duration = Duration::from_secs(5);

/// Measures for how long a majority has been ready, while the other members were absent.
///
/// For a majority without data, only a silent member is absent: any other may be loading an existing cluster's data, or
/// run etcd. A majority that an operator has restored replaces whatever the others have.
#[derive(Debug, Default)]
pub(crate) struct Absence {
    since: Option<Instant>,
}

/// The outcome of one round of requests, in numbers of members.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attendance {
    pub(super) members: usize,
    /// Includes this node.
    pub(super) ready: usize,
    pub(super) absent: usize,
}

impl Absence {
    pub(super) fn record(&mut self, Attendance { members, ready, absent }: Attendance) {
        assert!(ready + absent <= members, "a member counts twice");
        if 2 * ready > members && ready + absent == members {
            self.since.get_or_insert_with(Instant::now);
        } else {
            self.reset();
        }
    }

    pub(super) fn reset(&mut self) {
        self.since = None;
    }

    /// Whether the majority may continue without the others.
    pub(super) fn is_confirmed(&self) -> bool {
        self.since.is_some_and(|since| since.elapsed() >= ABSENCE)
    }
}

/// The incarnations that a node knows, including its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pins(BTreeMap<NodeId, u64>);

impl Pins {
    pub(crate) fn new(members: &[InitialMember]) -> Self {
        Self(members.iter().map(|member| (member.id, member.incarnation)).collect())
    }

    pub(super) fn from_wire(pins: &[v1::MemberPin]) -> Self {
        Self(pins.iter().map(|pin| (NodeId::new(pin.node_id), pin.incarnation)).collect())
    }

    pub(super) fn to_wire(&self) -> Vec<v1::MemberPin> {
        self.0.iter().map(|(id, &incarnation)| v1::MemberPin { node_id: id.get(), incarnation }).collect()
    }

    /// Whether the two `nodes`, which have these pins and the `other` ones, come from different bootstraps.
    ///
    /// Each node comes with the index that added it. Nodes that have pinned each other never do, and nor does one that
    /// pinned the other when it was added. They can still disagree about a third member, if that lost its directory during
    /// the bootstrap.
    pub(super) fn contradict(&self, other: &Self, nodes: [(NodeId, LogIndex); 2]) -> bool {
        let is_shared = nodes.map(|(id, _)| self.0.contains_key(&id) && self.0.get(&id) == other.0.get(&id));
        let is_one_added = nodes.iter().any(|(_, added_index)| *added_index > LogIndex::ZERO);
        if is_shared == [true; 2] || (is_one_added && is_shared.contains(&true)) {
            return false;
        }
        self.0.iter().any(|(id, own)| other.0.get(id).is_some_and(|other| other != own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_majority_continues_only_after_all_others_were_silent_throughout() {
        let cases = [(3, 2, 1, true), (5, 3, 2, true), (3, 1, 2, false), (4, 2, 2, false), (5, 3, 1, false)];
        for (members, ready, absent, expected) in cases {
            let attendance = Attendance { members, ready, absent };
            let mut absence = Absence::default();
            absence.record(attendance);
            assert!(!absence.is_confirmed());
            tokio::time::advance(ABSENCE).await;
            absence.record(attendance);
            assert_eq!(absence.is_confirmed(), expected, "{attendance:?}");

            absence.record(Attendance { absent: 0, ..attendance });
            absence.record(attendance);
            assert!(!absence.is_confirmed());
        }
    }

    #[test]
    fn nodes_that_have_not_pinned_each_other_must_agree_on_all_others() {
        // One letter for the directory of each member. The first and the last member meet.
        let pins = |text: &str| {
            let all = (1..).map(NodeId::new).zip(text.bytes().map(u64::from));
            Pins(all.filter(|(_, letter)| *letter != u64::from(b'-')).collect())
        };
        let nodes = [1, 3].map(|id| (NodeId::new(id), LogIndex::ZERO));
        assert!(!pins("aXc").contradict(&pins("abcd"), [nodes[0], (NodeId::new(4), LogIndex::new(9))]));
        for (first, last, expected) in [
            ("ab-", "-Xc", true),
            ("ab-", "-bc", false),
            ("abc", "aXc", false),
            ("abc", "-Xc", true),
            ("abc", "-XY", true),
            ("ab-", "---", false),
        ] {
            assert_eq!(pins(first).contradict(&pins(last), nodes), expected, "{first}, {last}");
            assert_eq!(pins(last).contradict(&pins(first), nodes), expected, "{last}, {first}");
        }
    }
}
