use bytes::Bytes;
use lograft_types::{LogWrite, Term};

use super::*;
use crate::ledger::Image;
use crate::scenario::Scenario;

fn ids(numbers: &[u64]) -> Vec<NodeId> {
    numbers.iter().copied().map(NodeId::new).collect()
}

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

fn members(numbers: &[u64]) -> Vec<Member> {
    let member = |id| Member { id, name: format!("n{id}"), peer_urls: Vec::new() };
    ids(numbers).into_iter().map(member).collect()
}

fn membership(index: u64, voters: &[u64], outgoing: &[u64], learners: &[u64]) -> Membership {
    let mut all = [voters, outgoing, learners].concat();
    all.sort_unstable();
    all.dedup();
    Membership {
        lineage: 0,
        index: LogIndex::new(index),
        voters: ids(voters),
        outgoing: ids(outgoing),
        learners: ids(learners),
        ..Membership::first(&members(&all))
    }
}

fn normal(term: u64, index: u64) -> Entry {
    Entry { id: id(term, index), kind: EntryKind::Normal, payload: Bytes::from_static(b"x") }
}

fn holds(term: u64, membership: &Membership) -> Entry {
    let payload = membership.encode().expect("the membership is valid").into();
    Entry { id: id(term, membership.index.get()), kind: EntryKind::Configuration, payload }
}

/// The invariant checker and the logs of a three-node cluster.
struct Record {
    checks: Checks,
    logs: BTreeMap<u64, Image>,
}

impl Record {
    fn new() -> Self {
        let mut checks = Checks::new(&Scenario::uniform(0), &members(&[1, 2, 3]));
        let added =
            |id| MemberChange::Add { name: format!("n{id}"), peer_urls: Vec::new(), no_auto_promote: true };
        checks.change_asked(&[4, 5, 6].map(added));
        checks.change_asked(&["1", "2", "3"].map(|id| MemberChange::Remove { member: id.to_owned() }));
        // Pretends that this is not the first configuration, so that the voters may change.
        let origin =
            checks.configurations.known.get_mut(&EntryId::ORIGIN).expect("the initial configuration exists");
        origin.index = LogIndex::new(1);
        ids(&[1, 2]).into_iter().for_each(|node| checks.record_start(node, 0));
        Self { checks, logs: BTreeMap::from([(1, Image::default()), (2, Image::default())]) }
    }

    fn write(&mut self, node: u64, entries: &[Entry]) -> Result<(), Violation> {
        let log = self.logs.get_mut(&node).expect("the node has a log");
        self.checks.writes(NodeId::new(node), log, entries)?;
        log.take_write(&LogWrite { entries: entries.to_vec(), ..LogWrite::default() });
        Ok(())
    }

    fn counted(&self, since: EntryId, last: EntryId) -> Vec<EntryId> {
        self.checks.in_force_since(since, last).expect("the data was written earlier")
    }

    fn may_commit(&self, counted: &[EntryId], nodes: &[u64]) -> bool {
        self.checks.may_commit(counted, |node| nodes.contains(&node.get()))
    }
}

#[test]
fn joint_and_final_configurations_alternate() {
    let first = membership(0, &[1, 2, 3], &[], &[]);
    let three = membership(4, &[1, 2, 3], &[], &[5]);
    let joint = membership(6, &[1, 2, 4], &[1, 2, 3], &[5]);
    let steps = [
        (&first, membership(9, &[1, 2, 3], &[], &[]), true),
        (&first, membership(9, &[1, 2], &[], &[]), false),
        (&first, membership(9, &[1, 2, 4], &[1, 2, 3], &[]), false),
        (&three, membership(9, &[1, 2, 3], &[], &[5]), false),
        (&three, membership(9, &[1, 2, 3], &[1, 2, 3], &[4]), true),
        (&three, membership(9, &[1, 2, 4], &[1, 2, 3], &[3]), true),
        (&three, membership(9, &[1, 2], &[1, 2], &[]), false),
        (&joint, membership(9, &[1, 2, 4], &[], &[5]), true),
        (&joint, membership(9, &[1, 2, 4], &[], &[3, 5]), false),
        (&joint, membership(9, &[1, 2, 4], &[], &[]), false),
        (&joint, membership(9, &[1, 2, 4], &[1, 2, 3], &[5]), false),
        (&joint, membership(9, &[1, 2, 3], &[], &[5]), false),
        (&joint, membership(9, &[1, 2, 5], &[1, 2, 4], &[]), false),
    ];
    for (before, next, is_step) in steps {
        assert_eq!(may_follow(before, &next), is_step, "{next:?} after {before:?}");
    }
}

#[test]
fn no_member_is_added_removed_or_pinned_without_a_request() {
    let mut known = Configurations::new(&members(&[1, 2, 3]));
    let three = membership(4, &[1, 2, 3], &[], &[]);
    let mut next = membership(9, &[1, 2], &[1, 2, 3], &[4]);
    next.members[3].incarnation = 7;
    known.asked(&[MemberChange::Remove { member: "3".to_owned() }]);
    assert!(known.unrequested_change(&three, &next).is_some_and(|what| what.contains("n4 is added")));
    known.asked(&[MemberChange::Add {
        name: "n4".to_owned(),
        peer_urls: Vec::new(),
        no_auto_promote: false,
    }]);
    assert!(known.unrequested_change(&three, &next).is_some_and(|what| what.contains("n4 is pinned")));
    known.asked(&[MemberChange::Pin { name: "n4".to_owned(), incarnation: 7, feature_level: 3 }]);
    assert_eq!(known.unrequested_change(&three, &next), None);
    known.record_start(NodeId::new(4), 7);
    assert_eq!(known.invalid_pin(&three, &next), None);
    known.record_start(NodeId::new(4), 8);
    assert_eq!(known.invalid_pin(&three, &next).map(|member| member.id), Some(NodeId::new(4)));
    let without_two = membership(9, &[1, 3], &[1, 2, 3], &[]);
    assert!(
        known.unrequested_change(&three, &without_two).is_some_and(|what| what.contains("n2 is removed"))
    );
}

#[test]
fn a_change_is_confirmed_by_the_resulting_members() {
    let now = membership(9, &[1, 2], &[], &[3]);
    let remove = |member: &str| MemberChange::Remove { member: member.to_owned() };
    let promote = |member: &str| MemberChange::Promote { member: member.to_owned() };
    let has = |changes: &[MemberChange]| contains(&now, changes, LogIndex::new(4));
    assert!(has(&[remove("n4"), promote("n2")]));
    assert!(!has(&[remove("n2")]));
    assert!(!has(&[promote("3")]));
    let add = MemberChange::Add { name: "n2".to_owned(), peer_urls: Vec::new(), no_auto_promote: false };
    assert!(has(std::slice::from_ref(&add)));
    assert!(!has(&[remove("n2"), add.clone()]), "n2 is the old member, not a replacement");
    let mut now = now.clone();
    now.members[1].added_index = LogIndex::new(8);
    assert!(contains(&now, &[remove("n2"), add], LogIndex::new(4)));
}

#[test]
fn a_configuration_is_in_force_in_the_logs_that_hold_its_entry() {
    let mut record = Record::new();
    let joint = membership(2, &[1, 2, 4], &[1, 2, 3], &[]);
    record.write(1, &[normal(1, 1), holds(1, &joint), normal(1, 3)]).unwrap();
    record.write(2, &[normal(1, 1), normal(2, 2)]).unwrap();
    let in_force = |record: &Record, at| record.checks.in_force_at(at).unwrap();
    assert_eq!(in_force(&record, id(1, 1)), EntryId::ORIGIN);
    assert_eq!(in_force(&record, id(1, 3)), id(1, 2));
    assert_eq!(in_force(&record, id(2, 2)), EntryId::ORIGIN);
    // Node 1 replaces the entry, and with it the configuration.
    record.write(1, &[normal(2, 2), normal(2, 3)]).unwrap();
    assert_eq!(in_force(&record, id(2, 3)), EntryId::ORIGIN);
    assert_eq!(record.counted(EntryId::ORIGIN, id(2, 3)), [EntryId::ORIGIN]);
    assert_eq!(record.counted(id(1, 3), id(2, 3)), [EntryId::ORIGIN, id(1, 2)]);
    record.checks.in_force_at(id(3, 3)).unwrap_err();
}

#[test]
fn an_invalid_successor_configuration_is_not_written() {
    let mut record = Record::new();
    let joint = membership(1, &[1, 2, 4], &[1, 2, 3], &[]);
    let elsewhere = Entry { id: id(1, 1), ..holds(1, &membership(2, &[1, 2, 4], &[1, 2, 3], &[])) };
    let refused = [
        Entry { payload: Bytes::from_static(b"{}"), ..holds(1, &joint) },
        elsewhere,
        holds(1, &membership(1, &[1, 2, 4], &[], &[])),
    ];
    for entry in refused {
        record.write(1, std::slice::from_ref(&entry)).expect_err(&format!("{entry:?}"));
    }
    record.write(1, &[holds(1, &joint)]).unwrap();
}

#[test]
fn a_commit_rests_on_a_majority_of_each_set_of_voters() {
    let mut record = Record::new();
    let joint = membership(2, &[1, 4, 5], &[1, 2, 3], &[6]);
    record.write(1, &[normal(1, 1), holds(1, &joint), normal(1, 3)]).unwrap();
    let counted = record.counted(id(1, 2), id(1, 3));
    assert_eq!(counted, [id(1, 2)]);
    assert!(record.may_commit(&counted, &[1, 2, 4]));
    for too_few in [&[1, 2, 3, 6][..], &[1, 4, 5, 6], &[2, 4, 6], &[2, 3, 6]] {
        assert!(!record.may_commit(&counted, too_few), "{too_few:?}");
    }
    // Entries committed before the joint configuration was appended need none of the new voters.
    let counted = record.counted(id(1, 1), id(1, 3));
    assert_eq!(counted, [id(1, 2), EntryId::ORIGIN]);
    assert!(record.may_commit(&counted, &[2, 3]));
    // Once the final configuration is in the leader's log, the old voters no longer count.
    record.write(1, &[holds(1, &membership(4, &[1, 4, 5], &[], &[6])), normal(1, 5)]).unwrap();
    let counted = record.counted(id(1, 4), id(1, 5));
    assert!(record.may_commit(&counted, &[4, 5]));
    assert!(!record.may_commit(&counted, &[1, 2, 3, 6]));
}

#[test]
fn a_candidate_must_be_a_voter_until_its_removal_is_certain() {
    let mut record = Record::new();
    let joint = membership(1, &[1, 2, 4], &[1, 2, 3], &[5]);
    record.write(1, &[holds(1, &joint), holds(1, &membership(2, &[1, 2, 4], &[], &[5]))]).unwrap();
    let may = |node, last, committed| {
        record.checks.may_campaign(NodeId::new(node), last, committed).expect("both were written")
    };
    assert!(may(3, id(1, 2), id(1, 1)), "its removal is not committed");
    assert!(!may(3, id(1, 2), id(1, 2)), "its removal is committed");
    assert!(may(4, id(1, 1), EntryId::ORIGIN), "a node is a voter as soon as it has the entry");
    assert!(!may(5, id(1, 2), id(1, 2)), "a learner may not campaign");
}
