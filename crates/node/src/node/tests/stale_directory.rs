//! What nodes hear of each other's disks and processes.

use lograft_types::{EntryId, LogIndex, level};

use super::*;

#[test]
fn a_leader_remembers_the_term_and_the_committed_entries_that_a_follower_has_acknowledged() {
    let mut bench = of_three();
    bench.turn([handshake(N2, level::CURRENT)]);
    assert_eq!(bench.node.watermark_of(N2), DiskWatermark::default());
    bench.elect();
    bench.ask(set("k", "v"));
    let last = bench.node.raft().last();
    assert!(bench.node.watermark_of(N2).acknowledged < last, "it is not acknowledged yet");
    bench.persist();
    bench.acknowledge(N2);
    let watermark = DiskWatermark { incarnation: 0, term: last.term, acknowledged: last };
    assert_eq!(bench.node.watermark_of(N2), watermark);
    bench.turn([Event::LinkLost { to: N2 }]);
    assert_eq!(bench.node.watermark_of(N2), watermark, "the next handshake tells it");
    assert_eq!(bench.node.watermark_of(N3), DiskWatermark::default(), "n3 has not introduced itself");
}

#[test]
fn a_pre_vote_says_nothing_about_the_disk() {
    let mut bench = of_three();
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
fn a_node_stops_when_a_peer_has_heard_more_than_its_disk_holds() {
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
        // That was another directory.
        (watermark(12, 3, 4), false),
    ] {
        let entries: Vec<_> = (1..=3).map(nth).collect();
        let mut bench = Bench::recovered(&[N1, N2, N3], recovered(2, &entries), Limits::default());
        let introduction = Introduction { name: "n2".to_owned(), ..Introduction::default() };
        bench.turn([Event::Handshake { from: N2, introduction, watermark }]);
        let said = bench.halt.as_ref().map(ToString::to_string);
        assert_eq!(said.is_some(), is_outdated, "{watermark:?}: {said:?}");
        if let Some(said) = said {
            assert!(matches!(bench.halt, Some(HaltReason::Outdated { .. })));
            assert!(said.contains("n2 has heard") && said.contains("lograft member replace n1"), "{said}");
        }
    }
}

#[test]
fn a_copy_of_a_directory_is_refused_while_the_original_is_heard() {
    let says = |run_id| Introduction { name: "n2".to_owned(), run_id, ..Introduction::default() };
    let mut bench = of_three();
    bench.ticks(200);
    bench.turn([Event::Handshake { from: N2, introduction: says(1), watermark: DiskWatermark::default() }]);
    assert!(
        bench.node.meet(N2, &says(2), &DiskWatermark::default()).is_ok(),
        "the first has said nothing yet"
    );
    let speaks = |bench: &mut Bench| bench.peer(N2, append(N2, 9, (0, 0), Vec::new(), 0));
    speaks(&mut bench);
    let refused = bench.node.meet(N2, &says(2), &DiskWatermark::default());
    assert!(matches!(refused, Err(Refusal::RunsTwice { .. })), "{refused:?}");
    assert!(bench.node.meet(N2, &says(1), &DiskWatermark::default()).is_ok(), "it is the same process");

    bench.turn([Event::StreamLost { from: N2 }]);
    assert!(bench.node.meet(N2, &says(2), &DiskWatermark::default()).is_ok(), "the first has probably ended");
    speaks(&mut bench);
    bench.ticks(lograft_raft::DEFAULT_ELECTION_TIMEOUT_TICKS);
    assert!(bench.node.meet(N2, &says(2), &DiskWatermark::default()).is_ok(), "the first is silent");
}

#[test]
fn a_follower_refuses_a_copy_as_long_as_it_has_a_link_to_the_original_and_says_where_the_copy_is() {
    let says = |run_id| Introduction {
        name: "n2".to_owned(),
        client_urls: vec![format!("http://{run_id}:2379")],
        run_id,
        ..Introduction::default()
    };
    let of_n2 = |bench: &Bench| {
        let members = bench.node.status().members;
        members.into_iter().find(|member| member.id == N2).expect("it is a member")
    };
    let mut bench = of_three();
    let handshake = Event::Handshake { from: N2, introduction: says(1), watermark: DiskWatermark::default() };
    bench.turn([handshake, Event::Linked { to: N2, process: says(1).process() }]);
    let refused = bench.node.meet(N2, &says(2), &DiskWatermark::default());
    assert!(matches!(refused, Err(Refusal::RunsTwice { .. })), "{refused:?}");
    assert!(bench.node.meet(N2, &says(1), &DiskWatermark::default()).is_ok(), "it is the same process");
    bench.turn([Event::CopyRefused { from: N2, introduction: says(2) }]);
    assert_eq!(of_n2(&bench).copy_urls, says(2).client_urls);
    assert_eq!(of_n2(&bench).client_urls, says(1).client_urls);

    bench.turn([Event::LinkLost { to: N2 }]);
    assert!(bench.node.meet(N2, &says(2), &DiskWatermark::default()).is_ok(), "the original has ended");
    bench.ticks(1000);
    assert!(of_n2(&bench).copy_urls.is_empty(), "it has not come back");

    bench.turn([Event::CopyRefused { from: N2, introduction: says(3) }]);
    bench.turn([Event::Handshake { from: N2, introduction: says(3), watermark: DiskWatermark::default() }]);
    assert!(of_n2(&bench).copy_urls.is_empty(), "it had only started again");
}
