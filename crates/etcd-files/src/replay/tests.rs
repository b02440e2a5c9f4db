//! The requests that fail a replay.

use lograft_kv::User;

use super::*;
use crate::tests::assert_refused;

fn replay(state: &mut State, request: &Request) -> Result<(), EtcdError> {
    state.replay(&Entry { data: request.encode_to_vec(), ..Entry::default() })
}

fn write(state: &mut State, write: Write) -> Result<(), EtcdError> {
    replay(state, &Request { write: Some(write), ..Request::default() })
}

fn put() -> pb::PutRequest {
    pb::PutRequest { key: "key".into(), ..Default::default() }
}

fn txn(op: Op) -> pb::TxnRequest {
    pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() }
}

#[test]
fn an_unknown_or_malformed_entry_is_refused() {
    assert_refused(State::new(0).replay(&Entry { kind: 2, ..Entry::default() }), "type is unknown");
    assert_refused(State::new(0).replay(&Entry { data: vec![0xff], ..Entry::default() }), "a request:");
}

#[test]
fn a_write_that_needs_space_is_refused_during_an_alarm() {
    let alarm = |action: AlarmAction| {
        Write::Alarm(pb::AlarmRequest {
            action: action.into(),
            member_id: 1,
            alarm: pb::AlarmType::Nospace.into(),
        })
    };
    let mut state = State::new(0);
    write(&mut state, alarm(AlarmAction::Activate)).unwrap();
    for request in
        [Write::Put(put()), Write::Txn(txn(Op::RequestPut(put()))), Write::Grant(Default::default())]
    {
        assert_refused(write(&mut state, request), "an alarm is active");
    }
    write(&mut state, alarm(AlarmAction::Deactivate)).unwrap();
    write(&mut state, Write::Put(put())).unwrap();
}

#[test]
fn a_write_beyond_the_largest_revision_is_refused() {
    let mut state = State::new(0);
    state.skip_to(Revision::new(MAX_COUNTER - 2));
    write(&mut state, Write::Put(put())).unwrap();
    assert_refused(write(&mut state, Write::Put(put())), "revision is too large");
}

#[test]
fn a_transaction_that_reads_a_compacted_or_future_revision_is_refused() {
    let read_at =
        |revision| Write::Txn(txn(Op::RequestRange(pb::RangeRequest { revision, ..Default::default() })));
    let mut state = State::new(0);
    state.skip_to(Revision::new(5));
    state.compact(Revision::new(5));
    write(&mut state, read_at(5)).unwrap();
    for revision in [4, 6] {
        assert_refused(write(&mut state, read_at(revision)), "only on the member that received it");
    }
}

#[test]
fn a_forbidden_write_is_skipped_unless_older_versions_permit_it() {
    let mut state = State::new(0);
    state.data.access.enabled = true;
    let forbidden = txn(Op::RequestPut(put()));
    write(&mut state, Write::Txn(forbidden.clone())).unwrap();
    assert_eq!(state.data.pairs.iter().count(), 0);
    assert_refused(write(&mut state, Write::Txn(txn(Op::RequestTxn(forbidden)))), "only some versions");
}

#[test]
fn a_password_without_a_hash_is_refused() {
    let mut state = State::new(0);
    state.data.access.users.insert("ann".into(), User::default());
    let add = pb::AuthUserAddRequest { name: "bob".into(), password: "p".into(), ..Default::default() };
    let change =
        pb::AuthUserChangePasswordRequest { name: "ann".into(), password: "p".into(), ..Default::default() };
    for auth in [Auth::UserAdd(add), Auth::UserChangePassword(change)] {
        assert_refused(replay(&mut state, &Request { auth: Some(auth), ..Request::default() }), "not hashed");
    }
}
