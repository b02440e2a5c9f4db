use lograft_types::NodeId;

use super::super::quorum::Configuration;
use super::*;

const HEADER: LeaderHeader = LeaderHeader { term: Term::new(9), commit: LogIndex::ZERO, read_round: 0 };

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

fn log(terms: &[u64]) -> LogView {
    let entries = terms.iter().zip(1..).map(|(&t, i)| EntryMeta { id: id(t, i), size_bytes: 10 });
    LogView::new(EntryId::ORIGIN, [(LogIndex::ZERO, Configuration::new([NodeId::new(1)]))], entries)
}

fn config() -> Config {
    Config {
        max_append_entries: 2,
        max_inflight_messages: 2,
        max_inflight_bytes: 1000,
        ..Config::new(NodeId::new(1))
    }
}

fn index(index: u64) -> LogIndex {
    LogIndex::new(index)
}

/// Indexes of the entries of a message.
fn indexes(message: Option<AppendEntries>) -> Vec<u64> {
    message
        .map_or_else(Vec::new, |message| message.entries.iter().map(|entry| entry.id.index.get()).collect())
}

/// A peer whose log is known to match up to an index.
fn replicating(match_index: u64, log: &LogView) -> Progress {
    let mut progress = Progress::new(index(match_index + 1), 0);
    let probe = progress.heartbeat_due(log, &Config { max_append_entries: 1, ..config() }, HEADER);
    progress.matched(probe.request_id, index(match_index), log);
    assert_eq!(progress.state_name(), "replicate");
    progress
}

#[test]
fn a_probe_has_one_request_in_flight() {
    let log = log(&[1, 1, 1]);
    let mut progress = Progress::new(index(2), 0);
    let probe = progress.next_append(&log, &config(), HEADER);
    assert_eq!(indexes(probe), [2, 3]);
    assert_eq!(progress.next_append(&log, &config(), HEADER), None);
    let again = progress.heartbeat_due(&log, &config(), HEADER);
    assert_eq!((again.prev, again.entries.len()), (id(1, 1), 0), "the same probe, without its entries");
}

#[test]
fn a_replicating_peer_is_sent_entries_ahead_of_its_answers_within_bounds() {
    let log = log(&[1; 9]);
    let mut progress = replicating(1, &log);
    assert_eq!(indexes(progress.next_append(&log, &config(), HEADER)), [2, 3]);
    let second = progress.next_append(&log, &config(), HEADER).expect("a second message is allowed");
    assert_eq!(progress.next_append(&log, &config(), HEADER), None, "two messages are in flight");
    assert_eq!(progress.in_flight(), (2, 40));
    // The response to the second message also acknowledges the first.
    progress.matched(second.request_id, index(5), &log);
    assert_eq!(progress.in_flight(), (0, 0));

    let tight = Config { max_inflight_bytes: 20, ..config() };
    assert_eq!(indexes(progress.next_append(&log, &tight, HEADER)), [6, 7]);
    assert_eq!(progress.next_append(&log, &tight, HEADER), None, "twenty bytes are in flight");
}

#[test]
fn a_heartbeat_response_frees_no_capacity_and_ends_no_probe() {
    let log = log(&[1; 9]);
    let mut progress = replicating(1, &log);
    progress.next_append(&log, &config(), HEADER);
    let heartbeat = progress.heartbeat(HEADER);
    progress.matched(heartbeat.request_id, index(1), &log);
    assert_eq!(progress.in_flight(), (1, 20));

    let mut probing = Progress::new(index(9), 0);
    probing.next_append(&log, &config(), HEADER);
    let heartbeat = probing.heartbeat(HEADER);
    assert_eq!(heartbeat.prev, EntryId::ORIGIN);
    probing.matched(heartbeat.request_id, LogIndex::ZERO, &log);
    assert_eq!(probing.state_name(), "probe");
}

#[test]
fn a_conflict_jumps_over_whole_terms() {
    let log = log(&[1, 1, 4, 4, 6, 6]);
    // Each case: the peer's conflict hint, and the next probe (after the leader's last entry of at most that term).
    let cases = [(id(6, 5), 6), (id(5, 5), 5), (id(2, 4), 3), (id(1, 1), 2), (EntryId::ORIGIN, 1)];
    for (conflict, next) in cases {
        let mut progress = Progress::new(index(7), 0);
        let probe = progress.next_append(&log, &config(), HEADER);
        assert_eq!(probe, None, "nothing to send yet");
        let probe = progress.heartbeat_due(&log, &config(), HEADER);
        progress.conflicted(probe.request_id, conflict, &log);
        assert_eq!(progress.next_index, index(next), "conflict {conflict}");
    }
}

#[test]
fn a_conflict_without_a_term_points_past_the_end_of_the_peers_log() {
    let log = log(&[1; 6]);
    let mut progress = Progress::new(index(7), 0);
    let probe = progress.heartbeat_due(&log, &config(), HEADER);
    progress.conflicted(probe.request_id, id(0, 3), &log);
    assert_eq!(progress.next_index, index(3));
}

#[test]
fn a_conflict_lowers_the_next_index_but_never_below_the_match_index() {
    let log = log(&[1; 9]);
    let mut progress = replicating(3, &log);
    let sent = progress.next_append(&log, &config(), HEADER).expect("entries");
    progress.conflicted(sent.request_id, id(1, 99), &log);
    assert_eq!(progress.next_index, index(5), "a peer that points ahead");
    let sent = progress.next_append(&log, &config(), HEADER).expect("entries");
    progress.conflicted(sent.request_id, id(1, 3), &log);
    assert_eq!(progress.next_index, index(4), "a peer that has just what it acknowledged");
}

#[test]
fn answers_from_before_a_reset_do_not_count() {
    let log = log(&[1; 9]);
    let mut progress = replicating(3, &log);
    let before = progress.next_append(&log, &config(), HEADER).expect("entries");
    progress.link_lost(&log);
    assert!(!progress.matched(before.request_id, index(5), &log));
    progress.conflicted(before.request_id, EntryId::ORIGIN, &log);
    assert!(!progress.busy(before.request_id, index(5), &log));
    assert_eq!((progress.match_index, progress.next_index), (index(3), index(4)));
}

#[test]
fn after_a_broken_link_the_next_heartbeat_probes_again() {
    let log = log(&[1; 9]);
    let mut progress = replicating(3, &log);
    progress.link_lost(&log);
    assert_eq!(progress.next_append(&log, &config(), HEADER), None);
    let probe = progress.heartbeat_due(&log, &config(), HEADER);
    assert_eq!(indexes(Some(probe)), [4, 5]);
}

#[test]
fn a_broken_link_keeps_the_probe_position() {
    let log = log(&[1; 7]);
    let mut progress = Progress::new(index(8), 0);
    progress.link_lost(&log);
    assert_eq!(progress.next_index, index(8));
}

#[test]
fn a_busy_peer_gets_no_entries_until_the_next_heartbeat() {
    let log = log(&[1; 9]);
    let mut progress = replicating(1, &log);
    let sent = progress.next_append(&log, &config(), HEADER).expect("entries");
    assert!(progress.busy(sent.request_id, index(2), &log), "the peer accepted one of two entries");
    assert_eq!(progress.next_append(&log, &config(), HEADER), None);
    let heartbeat = progress.heartbeat(HEADER);
    progress.matched(heartbeat.request_id, index(2), &log);
    assert_eq!(progress.next_append(&log, &config(), HEADER), None);
    progress.heartbeat_due(&log, &config(), HEADER);
    assert_eq!(indexes(progress.next_append(&log, &config(), HEADER)), [3, 4]);
}

#[test]
fn entries_without_an_acknowledgement_are_sent_again_only_if_the_peer_lacks_them() {
    let log = log(&[1; 3]);
    let mut progress = replicating(1, &log);
    progress.next_append(&log, &config(), HEADER);
    let ticks = 0..config().election_timeout_ticks;
    let checks: Vec<_> = ticks.filter_map(|_| progress.tick(&log, &config(), HEADER)).collect();
    let [check] = &checks[..] else { panic!("{checks:?}") };
    assert_eq!((check.prev, check.entries.len(), check.trails_entries), (id(1, 3), 0, true));
    assert_eq!(progress.next_append(&log, &config(), HEADER), None);
    progress.conflicted(check.request_id, id(1, 1), &log);
    assert_eq!(indexes(progress.next_append(&log, &config(), HEADER)), [2, 3]);
}

#[test]
fn a_probe_for_large_entries_is_empty_unless_it_asks_a_busy_peer_for_credit() {
    let entries = (1..=9).map(|index| EntryMeta { id: id(1, index), size_bytes: 1 << 20 });
    let log =
        LogView::new(EntryId::ORIGIN, [(LogIndex::ZERO, Configuration::new([NodeId::new(1)]))], entries);
    let mut progress = Progress::new(index(2), 0);
    let probe = progress.next_append(&log, &config(), HEADER).expect("a probe");
    assert!(probe.entries.is_empty());
    assert!(probe.trails_entries, "a heartbeat must not supersede the probe");
    progress.matched(probe.request_id, index(1), &log);
    let request = progress.next_append(&log, &config(), HEADER).expect("entries");
    progress.busy(request.request_id, index(1), &log);
    assert_eq!(indexes(Some(progress.heartbeat_due(&log, &config(), HEADER))), [2]);
}

#[test]
fn a_commit_notice_is_sent_once_and_follows_the_match_index() {
    let log = log(&[1; 9]);
    let mut progress = replicating(3, &log);
    let header = LeaderHeader { commit: index(5), ..HEADER };
    let notice = progress.commit_notice(header).expect("news");
    assert_eq!((notice.prev, notice.commit), (id(1, 3), index(5)));
    assert_eq!(progress.commit_notice(header), None);
    let carries = progress.next_append(&log, &config(), header).expect("entries");
    assert_eq!(carries.commit, index(5), "appends carry the commit index");
}

#[test]
fn a_peer_that_lost_acknowledged_entries_is_detected_and_replicated_again() {
    let log = log(&[1; 5]);
    let mut progress = replicating(3, &log);
    progress.link_lost(&log);
    let probe = progress.heartbeat_due(&log, &config(), HEADER);
    assert_eq!(probe.prev, id(1, 3));
    assert_eq!(progress.conflicted(probe.request_id, id(1, 1), &log), Some(index(3)));
    assert_eq!(progress.match_index(), LogIndex::ZERO, "lost entries must not count for a quorum");
    let again = progress.next_append(&log, &config(), HEADER).expect("the lost entries are resent at once");
    assert_eq!((again.prev, indexes(Some(again.clone()))), (id(1, 1), vec![2, 3]));
    assert!(progress.matched(again.request_id, index(3), &log));
}

#[test]
fn a_conflict_that_left_before_the_acknowledgement_arrived_proves_no_loss() {
    let log = log(&[1; 5]);
    let mut progress = Progress::new(index(4), 0);
    // The peer answers two probes before the entries from an older stream arrive.
    let first = progress.heartbeat_due(&log, &config(), HEADER);
    let second = progress.heartbeat_due(&log, &config(), HEADER);
    assert!(progress.matched(first.request_id, index(3), &log));
    assert_eq!(progress.conflicted(second.request_id, id(1, 1), &log), None);
    assert_eq!(progress.match_index(), index(3));
    // A conflict hint at or past the match index is not reported as a loss either.
    let third = progress.heartbeat_due(&log, &config(), HEADER);
    assert_eq!(progress.conflicted(third.request_id, id(1, 3), &log), None);
    assert_eq!(progress.match_index(), index(3));
}

/// Builds a log of nine entries, compacted up to the given index.
fn compacted(through: u64) -> LogView {
    let mut log = log(&[1; 9]);
    log.compact(index(through));
    log
}

#[test]
fn a_compacted_next_entry_requires_a_snapshot_in_every_state() {
    let whole = log(&[1; 9]);
    let short = compacted(6);
    let sent = || {
        let mut progress = replicating(3, &whole);
        let request = progress.next_append(&whole, &config(), HEADER).expect("entries");
        progress.next_append(&whole, &config(), HEADER).expect("entries");
        progress.compacted(&short);
        assert_eq!(progress.state_name(), "replicate", "the next entry is not compacted");
        (progress, request.request_id)
    };
    let (mut lost, _) = sent();
    lost.link_lost(&short);
    let (mut busy, request_id) = sent();
    busy.busy(request_id, index(4), &short);
    let (mut conflicted, request_id) = sent();
    assert_eq!(conflicted.conflicted(request_id, id(1, 4), &short), None);
    let (mut lost_log, _) = sent();
    let heartbeat = lost_log.heartbeat(HEADER);
    assert_eq!(lost_log.conflicted(heartbeat.request_id, id(1, 1), &short), Some(index(3)));
    let mut full = replicating(3, &whole);
    full.compacted(&short);
    for mut progress in [lost, busy, conflicted, lost_log, full] {
        assert_eq!(progress.state_name(), "snapshot");
        assert_eq!(progress.in_flight(), (0, 0));
        assert_eq!(progress.next_append(&short, &config(), HEADER), None);
    }
}

#[test]
fn a_conflict_before_the_log_start_needs_a_snapshot_and_one_after_it_does_not() {
    let mut log = log(&[1, 1, 3, 3, 3, 5, 5]);
    log.compact(index(4));
    // Each case: the peer's conflict hint, and the leader's next probe. Entries up to 4 are compacted.
    let cases =
        [(id(3, 5), Some(6)), (id(4, 6), Some(6)), (id(3, 4), Some(5)), (id(2, 6), None), (id(3, 3), None)];
    for (conflict, next) in cases {
        let mut progress = Progress::new(index(8), 0);
        let probe = progress.heartbeat_due(&log, &config(), HEADER);
        progress.conflicted(probe.request_id, conflict, &log);
        let looks_at = (progress.state_name() == "probe").then_some(progress.next_index.get());
        assert_eq!(looks_at, next, "conflict {conflict}");
    }
    let mut progress = Progress::new(index(8), 0);
    let probe = progress.heartbeat_due(&log, &config(), HEADER);
    progress.conflicted(probe.request_id, EntryId::ORIGIN, &log);
    assert_eq!(progress.state_name(), "snapshot", "the peer is empty");
}

#[test]
fn a_snapshot_is_asked_for_once_and_again_at_the_heartbeat_after_a_failure() {
    let log = compacted(6);
    let mut progress = Progress::new(index(2), 0);
    progress.compacted(&log);
    assert!(progress.needs_snapshot(&config()));
    assert!(!progress.needs_snapshot(&config()), "a snapshot is already being sent");
    progress.snapshot_failed();
    assert!(!progress.needs_snapshot(&config()), "not before the next heartbeat");
    progress.heartbeat_due(&log, &config(), HEADER);
    assert!(progress.needs_snapshot(&config()));
}

#[test]
fn no_snapshot_is_sent_to_a_silent_peer_until_it_responds() {
    let log = compacted(6);
    let mut progress = Progress::new(index(2), 0);
    progress.compacted(&log);
    for _ in 0..config().election_timeout_ticks {
        progress.tick(&log, &config(), HEADER);
    }
    assert!(!progress.needs_snapshot(&config()));
    progress.record_response(0, true, false);
    assert!(progress.needs_snapshot(&config()));
}

#[test]
fn heartbeats_to_a_peer_that_needs_a_snapshot_follow_only_what_it_has() {
    let whole = log(&[1; 9]);
    let short = compacted(6);
    let header = LeaderHeader { commit: index(9), ..HEADER };
    let mut progress = replicating(3, &whole);
    progress.compacted(&short);
    for heartbeat in [progress.heartbeat(header), progress.heartbeat_due(&short, &config(), header)] {
        assert_eq!((heartbeat.prev, heartbeat.commit), (id(1, 3), index(9)));
        assert!(!progress.matched(heartbeat.request_id, index(3), &short));
    }
    assert_eq!((progress.state_name(), progress.match_index()), ("snapshot", index(3)));
    assert_eq!(progress.commit_notice(header), None, "the peer could commit nothing more");
    // The peer acknowledges an entry that the leader has compacted, so its term is unknown.
    let heartbeat = progress.heartbeat(header);
    assert!(progress.matched(heartbeat.request_id, index(4), &short));
    let heartbeat = progress.heartbeat(header);
    assert_eq!((heartbeat.prev, heartbeat.commit), (EntryId::ORIGIN, index(9)));
}

#[test]
fn a_peer_that_lost_compacted_entries_is_detected() {
    let whole = log(&[1; 9]);
    let short = compacted(6);
    let mut progress = replicating(3, &whole);
    progress.link_lost(&short);
    let heartbeat = progress.heartbeat_due(&short, &config(), HEADER);
    assert_eq!(progress.conflicted(heartbeat.request_id, EntryId::ORIGIN, &short), Some(index(3)));
    assert_eq!((progress.state_name(), progress.match_index()), ("snapshot", LogIndex::ZERO));
    assert_eq!(progress.heartbeat(HEADER).prev, EntryId::ORIGIN);
}

#[test]
fn an_acknowledgement_of_what_was_in_flight_may_make_a_snapshot_unnecessary() {
    let whole = log(&[1; 9]);
    let short = compacted(5);
    let mut progress = Progress::new(index(4), 0);
    let probe =
        progress.next_append(&whole, &Config { max_append_entries: 9, ..config() }, HEADER).expect("a probe");
    assert_eq!(probe.prev, id(1, 3));
    progress.compacted(&short);
    assert!(progress.needs_snapshot(&config()));
    progress.matched(probe.request_id, index(4), &short);
    assert_eq!((progress.state_name(), progress.next_index), ("snapshot", index(5)), "entry 5 is compacted");
    progress.matched(probe.request_id, index(9), &short);
    assert_eq!((progress.state_name(), progress.next_index), ("probe", index(10)));
    // The late end of the snapshot transfer does not change the peer's progress.
    progress.snapshot_failed();
    assert!(!progress.installed(index(7), &short));
    assert_eq!((progress.match_index(), progress.next_index), (index(9), index(10)));
}

#[test]
fn a_snapshot_behind_the_log_start_is_followed_by_a_newer_one() {
    let mut log = compacted(4);
    let mut progress = Progress::new(index(2), 0);
    progress.compacted(&log);
    assert!(progress.needs_snapshot(&config()));
    log.compact(index(6));
    progress.compacted(&log);
    assert!(progress.installed(index(4), &log));
    assert_eq!((progress.state_name(), progress.match_index()), ("snapshot", index(4)));
    assert!(progress.needs_snapshot(&config()), "a snapshot is requested at once");
    assert!(progress.installed(index(7), &log));
    let probe = progress.next_append(&log, &config(), HEADER).expect("the rest of the log");
    assert_eq!((probe.prev, indexes(Some(probe))), (id(1, 7), vec![8, 9]));
}
