//! Bootstrap by a majority of the initial members, as in etcd.
//!
//! The others must be [absent](Absence). They stay voters without a pinned data directory, and join when they start.
//!
//! An absent member may hold an earlier cluster with the same ids, if a member of both majorities has lost its
//! directory. Their logs must never mix. That member has another incarnation in each cluster, which tells them apart:
//! see [`ClusterIdentity`](lograft_types::ClusterIdentity).

use std::time::Duration;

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
            self.since = None;
        }
    }

    /// Whether the majority may continue without the others.
    pub(super) fn is_confirmed(&self) -> bool {
        self.since.is_some_and(|since| since.elapsed() >= ABSENCE)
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
}
