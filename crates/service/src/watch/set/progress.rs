//! Decides when a stream of watches reports progress. A client that resumes after that revision must miss no event.

use std::time::Duration;

use lograft_types::Revision;
use tokio::time::Instant;

pub(super) struct Progress {
    /// Whether the client has asked for the progress of the whole stream.
    pub(super) is_wanted: bool,
    pub(super) next_periodic: Instant,
    period: Duration,
}

impl Progress {
    pub(super) fn new(period: Duration) -> Self {
        Self { is_wanted: false, next_periodic: Instant::now() + period, period }
    }

    pub(super) fn restart_period(&mut self) {
        self.next_periodic = Instant::now() + self.period;
    }
}

/// A watch at the end of a period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) sends_progress: bool,
    pub(super) had_events: bool,
    /// The start revision, if the client gave one. As in etcd, there is no progress until it exists.
    pub(super) start: Option<Revision>,
    /// Whether the watch may not have read all events up to the present, because it is awake or suspended.
    pub(super) may_lack_events: bool,
}

pub(super) fn is_due_for_watch(facts: Facts, present: Revision) -> bool {
    facts.sends_progress && !facts.had_events && facts.start <= Some(present) && !facts.may_lack_events
}

/// Whether to answer a request for progress, once the watches with these `starts` have read all their events.
pub(super) fn is_due_for_stream(
    mut starts: impl ExactSizeIterator<Item = Option<Revision>>,
    present: Revision,
) -> bool {
    starts.len() > 0 && starts.all(|start| start <= Some(present))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESENT: Revision = Revision::new(5);

    #[test]
    fn only_a_quiet_watch_that_has_started_and_is_up_to_date_reports_progress() {
        let due =
            Facts { sends_progress: true, had_events: false, start: Some(PRESENT), may_lack_events: false };
        assert!(is_due_for_watch(due, PRESENT));
        for facts in [
            Facts { sends_progress: false, ..due },
            Facts { had_events: true, ..due },
            Facts { start: Some(PRESENT.next()), ..due },
            Facts { may_lack_events: true, ..due },
        ] {
            assert!(!is_due_for_watch(facts, PRESENT), "{facts:?}");
        }
    }

    #[test]
    fn a_stream_reports_progress_only_if_it_has_watches_and_all_have_started() {
        assert!(is_due_for_stream([None, Some(PRESENT)].into_iter(), PRESENT));
        assert!(!is_due_for_stream([None, Some(PRESENT.next())].into_iter(), PRESENT));
        assert!(!is_due_for_stream([].into_iter(), PRESENT));
    }
}
