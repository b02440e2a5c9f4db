//! Reports the [cluster events](lograft_node::health::cluster_events) in successive status polls, and which nodes respond.

use lograft_client::v1;
use lograft_client::v1::write_blocker::Reason;
use lograft_node::health::cluster_events::{EventTracker, Observation};

use crate::cli::render::leader_name;
use lograft_diagnosis::term;

/// Compares each poll with the previous one.
pub struct EventReporter {
    names: Vec<String>,
    /// Whether each node responded to the previous poll.
    is_up: Vec<bool>,
    tracker: EventTracker,
}

impl EventReporter {
    pub fn new(names: Vec<String>) -> Self {
        Self { is_up: vec![false; names.len()], names, tracker: EventTracker::default() }
    }

    pub fn has_leader(&self) -> bool {
        self.tracker.has_leader()
    }

    /// Returns a line for each change since the previous call. `statuses` are in the order of the names.
    pub fn observe(&mut self, statuses: &[Option<&v1::StatusResponse>]) -> Vec<String> {
        let mut lines = Vec::new();
        let mut nodes = Vec::new();
        for ((name, is_up), status) in self.names.iter().zip(&mut self.is_up).zip(statuses) {
            if std::mem::replace(is_up, status.is_some()) != *is_up {
                lines.push(format!("{name} is {}", if *is_up { "up" } else { "down: not responding" }));
            }
            nodes.extend(status.map(|status| observation(name, status)));
        }
        lines.extend(self.tracker.observe(&nodes).into_iter().map(|event| event.text));
        lines
    }
}

fn observation(name: &str, status: &v1::StatusResponse) -> Observation {
    let blockers = status.write_blockers.iter().filter(|blocker| blocker.reason() != Reason::NoLeader);
    Observation {
        name: name.to_owned(),
        term: term(status),
        leader: match status.role.as_str() {
            "leader" => Some(name.to_owned()),
            _ => (status.leader_id != 0).then(|| leader_name(status)),
        },
        write_blockers: blockers.map(|blocker| blocker.message.clone()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_start_or_stop_responding_are_reported_once_with_their_events() {
        let status = |role: &str, reason: Reason| v1::StatusResponse {
            header: Some(v1::Header { term: 4, ..Default::default() }),
            role: role.to_owned(),
            write_blockers: vec![v1::WriteBlocker { reason: reason.into(), message: format!("{reason:?}") }],
            ..Default::default()
        };
        let n1 = status("follower", Reason::NoLeader);
        let n2 = status("leader", Reason::DiskFull);
        let mut reporter = EventReporter::new(vec!["n1".to_owned(), "n2".to_owned()]);
        assert_eq!(reporter.observe(&[Some(&n1), None]), ["n1 is up"]);
        assert_eq!(
            reporter.observe(&[Some(&n1), Some(&n2)]),
            ["n2 is up", "n2 leads in term 4", "n2: DiskFull"]
        );
        assert!(reporter.has_leader());
        assert_eq!(reporter.observe(&[Some(&n1), None]), ["n2 is down: not responding", "n1 has no leader"]);
        assert_eq!(reporter.observe(&[Some(&n1), None]), Vec::<String>::new());
    }
}
