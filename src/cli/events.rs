//! Derives cluster events from successive status polls.

use lograft_client::v1;

use super::render::leader_name;

/// The relevant parts of one node's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    term: u64,
    /// Whether the node reports itself as leader.
    leads: bool,
    /// The name of the leader known to the node.
    leader: Option<String>,
    disk_full: bool,
}

impl From<v1::StatusResponse> for Observation {
    fn from(status: v1::StatusResponse) -> Self {
        Self {
            term: status.header.as_ref().map_or(0, |header| header.term),
            leads: status.role == "leader",
            leader: (status.leader_id != 0).then(|| leader_name(&status)),
            disk_full: status.disk_full,
        }
    }
}

/// Finds changes by comparing each observation with the previous one.
pub struct EventReporter {
    names: Vec<String>,
    /// Whether each node answered when it was last asked.
    answers: Vec<bool>,
    disk_full: Vec<bool>,
    /// Term and name of the leader that was last reported.
    leader: Option<(u64, String)>,
    /// Whether the last report was that no leader is known.
    leaderless: bool,
}

impl EventReporter {
    pub fn new(names: Vec<String>) -> Self {
        let nothing = vec![false; names.len()];
        Self { names, answers: nothing.clone(), disk_full: nothing, leader: None, leaderless: false }
    }

    pub fn names(&self) -> &[String] {
        &self.names
    }

    pub fn has_leader(&self) -> bool {
        self.leader.is_some() && !self.leaderless
    }

    /// Returns a line for each change since the previous call.
    pub fn observe(&mut self, seen: &[Option<Observation>]) -> Vec<String> {
        let mut lines = Vec::new();
        for (node, seen) in seen.iter().enumerate().take(self.names.len()) {
            let name = &self.names[node];
            let was = std::mem::replace(&mut self.answers[node], seen.is_some());
            match (was, seen.is_some()) {
                (false, true) => lines.push(format!("{name} is up")),
                (true, false) => lines.push(format!("{name} is down: not responding")),
                (true, true) | (false, false) => {}
            }
            let full = seen.as_ref().is_some_and(|seen| seen.disk_full);
            if full != std::mem::replace(&mut self.disk_full[node], full) {
                let message = if full {
                    "the disk is full: writes are refused"
                } else {
                    "the disk has free space again"
                };
                lines.push(format!("{name}: {message}"));
            }
        }
        lines.extend(self.observe_leader(seen));
        lines
    }

    /// Reports a leader change. Only the latest term counts, because a leader of an earlier term has been deposed.
    fn observe_leader(&mut self, seen: &[Option<Observation>]) -> Option<String> {
        let answers = || seen.iter().zip(&self.names).filter_map(|(seen, name)| Some((seen.as_ref()?, name)));
        let latest = answers().map(|(seen, _)| seen.term).max().unwrap_or(0);
        let leads = answers().filter(|(seen, _)| seen.leads && seen.term == latest).map(|(_, name)| name);
        // A leader that responds too slowly is still identified through its followers.
        let known =
            answers().filter(|(seen, _)| seen.term == latest).find_map(|(seen, _)| seen.leader.as_ref());
        match leads.chain(known).next() {
            Some(name) => {
                let found = (latest, name.clone());
                if self.leader.as_ref() == Some(&found) && !self.leaderless {
                    return None;
                }
                let line = format!("{name} leads (term {latest})");
                self.leader = Some(found);
                self.leaderless = false;
                Some(line)
            }
            // Do not report a missing leader before the first election, or twice in a row.
            None if self.leader.is_none() || self.leaderless => None,
            None => {
                self.leaderless = true;
                Some("no leader is known".to_owned())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reporter() -> EventReporter {
        EventReporter::new(["n1", "n2", "n3"].map(str::to_owned).to_vec())
    }

    fn follower(term: u64, leader: Option<&str>) -> Option<Observation> {
        Some(Observation { term, leads: false, leader: leader.map(str::to_owned), disk_full: false })
    }

    fn leader(term: u64, name: &str) -> Option<Observation> {
        Some(Observation { term, leads: true, leader: Some(name.to_owned()), disk_full: false })
    }

    #[test]
    fn node_starts_and_elections_are_each_reported_once() {
        let mut reporter = reporter();
        assert_eq!(reporter.observe(&[None, None, None]), Vec::<String>::new());
        assert_eq!(reporter.observe(&[follower(0, None), None, None]), ["n1 is up"]);
        let seen = [follower(1, Some("n2")), leader(1, "n2"), follower(1, Some("n2"))];
        assert_eq!(reporter.observe(&seen), ["n2 is up", "n3 is up", "n2 leads (term 1)"]);
        assert!(reporter.has_leader());
        assert_eq!(reporter.observe(&seen), Vec::<String>::new());
    }

    #[test]
    fn a_lost_leader_and_its_successor_are_reported() {
        let mut reporter = reporter();
        reporter.observe(&[leader(1, "n1"), follower(1, Some("n1")), follower(1, Some("n1"))]);
        let seen = [None, follower(1, None), follower(1, None)];
        assert_eq!(reporter.observe(&seen), ["n1 is down: not responding", "no leader is known"]);
        assert!(!reporter.has_leader());
        assert_eq!(reporter.observe(&seen), Vec::<String>::new());
        let seen = [None, follower(2, Some("n3")), leader(2, "n3")];
        assert_eq!(reporter.observe(&seen), ["n3 leads (term 2)"]);
    }

    #[test]
    fn a_leader_of_an_earlier_term_does_not_count() {
        let mut reporter = reporter();
        reporter.observe(&[leader(1, "n1"), follower(1, Some("n1")), follower(1, Some("n1"))]);
        let seen = [leader(1, "n1"), leader(2, "n2"), follower(2, Some("n2"))];
        assert_eq!(reporter.observe(&seen), ["n2 leads (term 2)"]);
    }

    #[test]
    fn a_full_disk_and_its_recovery_are_reported() {
        let mut reporter = reporter();
        let mut full = leader(1, "n1");
        reporter.observe(&[full.clone(), None, None]);
        full.as_mut().unwrap().disk_full = true;
        assert_eq!(reporter.observe(&[full, None, None]), ["n1: the disk is full: writes are refused"]);
        assert_eq!(reporter.observe(&[leader(1, "n1"), None, None]), ["n1: the disk has free space again"]);
    }
}
