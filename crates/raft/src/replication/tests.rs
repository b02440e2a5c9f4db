use super::*;

fn id(node: u64) -> NodeId {
    NodeId::new(node)
}

#[test]
fn a_new_configuration_adds_and_drops_peers_and_keeps_what_is_known_of_the_others() {
    let index = LogIndex::new;
    let mut leader = Leader {
        peers: BTreeMap::new(),
        first_own: index(5),
        since_heartbeat_ticks: 0,
        reads: Reads::default(),
        handover: None,
        no_handover_ticks: 0,
        outpaced_ticks: 0,
    };
    leader.set_peers(id(1), &Configuration::new([1, 2, 3].map(id)), index(5), 7);
    leader.peers.get_mut(&id(3)).expect("a peer").record_response(4, true, false);
    leader.set_peers(id(1), &Configuration::new([1, 3].map(id)).with_learners([id(4)]), index(9), 8);
    assert_eq!(leader.peers.keys().copied().collect::<Vec<_>>(), [3, 4].map(id));
    assert_eq!([3, 4].map(|peer| leader.peers[&id(peer)].read_round()), [4, 0]);
}
