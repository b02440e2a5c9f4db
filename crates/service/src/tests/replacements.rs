//! Which committed configurations are reported as replacements.

use lograft_types::{LogIndex, Member, Membership, NodeId};
use tokio::sync::watch::channel;

use super::*;

/// The configuration at `index`, in which n3 has the identity with which it rejoined at `added_index`.
fn rejoined(added_index: u64, index: u64) -> Membership {
    let mut membership = added(added_index);
    membership.index = LogIndex::new(index);
    membership.members[0].rejoin_times_ms = vec![1];
    membership
}

/// The configuration with which an operator has added n3.
fn added(index: u64) -> Membership {
    let member = Member { id: NodeId::new(index), name: "n3".to_owned(), peer_urls: Vec::new() };
    let mut membership = Membership::first(&[member]);
    membership.index = LogIndex::new(index);
    membership.members[0].added_index = membership.index;
    membership
}

/// Counts the reports of a node that was added at `added_index`, starts with `first`, and then commits `later`.
async fn reports(added_index: u64, first: Membership, later: Vec<Membership>) -> usize {
    let fixture = Fixture::new(LONG_MS).await;
    let service = &fixture.service;
    let (sender, committed) = channel(first);
    let mut task = service.clone().report_replacements(committed, LogIndex::new(added_index)).boxed();
    for membership in later {
        sender.send_replace(membership);
        assert!((&mut task).now_or_never().is_none());
    }

    let count = service.recording_for_peer(0).events.len();
    let status = service.handle().status().await.unwrap();
    let metrics = service.handle().metrics().text(&status, Default::default());
    assert!(metrics.contains(&format!("\nlograft_member_replacements_total {count}\n")), "{metrics}");
    count
}

#[tokio::test]
async fn each_replacement_is_reported_once() {
    assert_eq!(reports(0, added(1), vec![rejoined(5, 5), rejoined(5, 6), rejoined(9, 12)]).await, 2);
}

#[tokio::test]
async fn a_restart_does_not_repeat_a_report() {
    assert_eq!(reports(0, rejoined(5, 5), vec![rejoined(5, 6)]).await, 0);
}

#[tokio::test]
async fn a_new_member_does_not_report_the_past() {
    assert_eq!(reports(9, added(1), vec![added(2), rejoined(5, 5), rejoined(5, 9)]).await, 0);
}

#[tokio::test]
async fn a_replacement_by_an_operator_is_not_reported() {
    assert_eq!(reports(0, rejoined(5, 5), vec![added(9)]).await, 0);
}
