//! Tests of the detection of stale data directories and duplicate processes.

use lograft_types::{EntryId, LogIndex, level};

use super::*;

#[test]
fn a_leader_remembers_the_term_and_the_committed_entries_that_a_follower_has_acknowledged() {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, level::CURRENT)]);
    assert_eq!(bench.node.watermark_of(N2), DiskWatermark::default());
    bench.elect();
    bench.ask(set("k", "v"));
    let last = bench.node.raft().last();
    assert!(bench.node.watermark_of(N2).acknowledged < last, "the entry is not acknowledged yet");
    bench.persist();
    bench.acknowledge(N2);
    let watermark = DiskWatermark { incarnation: 0, term: last.term, acknowledged: last };
    assert_eq!(bench.node.watermark_of(N2), watermark);
    bench.turn([Event::LinkLost { to: N2 }]);
    assert_eq!(bench.node.watermark_of(N2), watermark, "the watermark is kept for the next handshake");
    assert_eq!(bench.node.watermark_of(N3), DiskWatermark::default(), "n3 has sent no handshake");
}

#[test]
fn an_acknowledgement_counts_once_the_leaders_own_flush_commits_its_entry() {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, level::CURRENT)]);
    bench.elect();
    bench.ask(set("k", "v"));
    let last = bench.node.raft().last();
    bench.acknowledge(N2);
    assert!(bench.node.watermark_of(N2).acknowledged < last, "the entry is not committed yet");
    bench.persist();
    assert_eq!(bench.node.watermark_of(N2).acknowledged, last);
}

#[test]
fn a_pre_vote_does_not_raise_the_disk_watermark() {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, level::CURRENT)]);
    let vote = |term, pre_vote| PeerRequest::Vote {
        candidate: N2,
        vote: lograft_raft::RequestVote {
            term: Term::new(term),
            last: EntryId::ORIGIN,
            pre_vote,
            leadership_transfer: false,
        },
    };
    bench.peer(N2, vote(7, true));
    assert_eq!(bench.node.watermark_of(N2).term, Term::ZERO);
    bench.peer(N2, vote(6, false));
    assert_eq!(bench.node.watermark_of(N2).term, Term::new(6));
}

#[test]
fn a_node_stops_when_a_peers_watermark_is_ahead_of_its_disk() {
    let watermark = |incarnation, term, acknowledged| DiskWatermark {
        incarnation,
        term: Term::new(term),
        acknowledged: EntryId::new(Term::new(1), LogIndex::new(acknowledged)),
    };
    let other_entry =
        DiskWatermark { acknowledged: EntryId::new(Term::new(2), LogIndex::new(3)), ..watermark(11, 2, 0) };
    for (watermark, is_outdated) in [
        (DiskWatermark::default(), false),
        (watermark(11, 2, 3), false),
        (watermark(11, 3, 3), true),
        (watermark(11, 2, 4), true),
        (other_entry, true),
        // This watermark belongs to another data directory.
        (watermark(12, 3, 4), false),
    ] {
        let entries: Vec<_> = (1..=3).map(nth).collect();
        let mut bench = Bench::recovered(&[N1, N2, N3], recovered(2, &entries), default_config());
        let handshake_info = HandshakeInfo { name: "n2".to_owned(), ..HandshakeInfo::default() };
        bench.turn([Event::Handshake { from: N2, handshake_info, watermark }]);
        let halt_message = bench.halt.as_ref().map(ToString::to_string);
        assert_eq!(halt_message.is_some(), is_outdated, "{watermark:?}: {halt_message:?}");
        if let Some(halt_message) = halt_message {
            assert!(matches!(bench.halt, Some(HaltReason::Outdated { .. })));
            assert!(
                halt_message.contains("n2 has seen") && halt_message.contains("lograft member replace n1"),
                "{halt_message}"
            );
        }
    }
}

#[test]
fn a_copy_of_a_directory_is_refused_while_the_original_is_active() {
    let process_info = |run_id| HandshakeInfo { name: "n2".to_owned(), run_id, ..HandshakeInfo::default() };
    let mut bench = three_nodes();
    bench.ticks(200);
    bench.turn([Event::Handshake {
        from: N2,
        handshake_info: process_info(1),
        watermark: DiskWatermark::default(),
    }]);
    assert!(
        bench.node.check_handshake(N2, &process_info(2), &DiskWatermark::default()).is_ok(),
        "the first process has sent no message yet"
    );
    let send_heartbeat = |bench: &mut Bench| bench.peer(N2, append(N2, 9, (0, 0), Vec::new(), 0));
    send_heartbeat(&mut bench);
    let refused = bench.node.check_handshake(N2, &process_info(2), &DiskWatermark::default());
    assert!(matches!(refused, Err(Refusal::DuplicateProcess { .. })), "{refused:?}");
    assert!(
        bench.node.check_handshake(N2, &process_info(1), &DiskWatermark::default()).is_ok(),
        "it is the same process"
    );

    bench.turn([Event::StreamLost { from: N2 }]);
    assert!(
        bench.node.check_handshake(N2, &process_info(2), &DiskWatermark::default()).is_ok(),
        "the first process has probably exited"
    );
    send_heartbeat(&mut bench);
    bench.ticks(lograft_raft::DEFAULT_ELECTION_TIMEOUT_TICKS);
    assert!(
        bench.node.check_handshake(N2, &process_info(2), &DiskWatermark::default()).is_ok(),
        "the first process is silent"
    );
}

#[test]
fn a_follower_refuses_a_copy_while_linked_to_the_original_and_reports_the_copys_urls() {
    let process_info = |run_id| HandshakeInfo {
        name: "n2".to_owned(),
        client_urls: vec![format!("http://{run_id}:2379")],
        run_id,
        ..HandshakeInfo::default()
    };
    let n2_status = |bench: &Bench| {
        let members = bench.node.status().members;
        members.into_iter().find(|member| member.id == N2).expect("n2 is a member")
    };
    let mut bench = three_nodes();
    let handshake =
        Event::Handshake { from: N2, handshake_info: process_info(1), watermark: DiskWatermark::default() };
    bench.turn([handshake, Event::Linked { to: N2, process: process_info(1).process() }]);
    let refused = bench.node.check_handshake(N2, &process_info(2), &DiskWatermark::default());
    assert!(matches!(refused, Err(Refusal::DuplicateProcess { .. })), "{refused:?}");
    assert!(
        bench.node.check_handshake(N2, &process_info(1), &DiskWatermark::default()).is_ok(),
        "it is the same process"
    );
    bench.turn([Event::CopyRefused { from: N2, handshake_info: process_info(2) }]);
    assert_eq!(n2_status(&bench).copy_urls, process_info(2).client_urls);
    assert_eq!(n2_status(&bench).client_urls, process_info(1).client_urls);

    bench.turn([Event::LinkLost { to: N2 }]);
    assert!(
        bench.node.check_handshake(N2, &process_info(2), &DiskWatermark::default()).is_ok(),
        "the original has exited"
    );
    bench.ticks(1000);
    assert!(n2_status(&bench).copy_urls.is_empty(), "the copy has not reconnected");

    bench.turn([Event::CopyRefused { from: N2, handshake_info: process_info(3) }]);
    bench.turn([Event::Handshake {
        from: N2,
        handshake_info: process_info(3),
        watermark: DiskWatermark::default(),
    }]);
    assert!(n2_status(&bench).copy_urls.is_empty(), "the process was a restart, not a copy");
}
