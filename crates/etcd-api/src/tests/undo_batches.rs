//! An undo of several transactions, with a failure or a competing write before each of them.

use futures_util::TryStreamExt;
use serde_json::json;
use tempfile::NamedTempFile;
use v1::undo_key::Action;

use super::audit_completeness::new_lines;
use super::*;

/// No two values of this size fit into one transaction of an undo.
const LARGE_BYTES: usize = 1_100_000;

/// The transactions of the undo, in order: the key, the action, and the size of the value before and after it.
const BATCHES: [(&str, Action, Option<usize>, Option<usize>); 3] = [
    ("k/c", Action::Delete, Some(1), None),
    ("k/a", Action::Restore, Some(1), Some(LARGE_BYTES)),
    ("k/b", Action::Create, None, Some(LARGE_BYTES)),
];

fn request(dry_run: bool) -> v1::UndoRequest {
    v1::UndoRequest {
        prefix: "k/".to_owned(),
        from_revision: 3,
        to_revision: 6,
        dry_run,
        ..Default::default()
    }
}

/// Makes the changes that [`BATCHES`] reverts, starts the undo, and receives `done` of its transactions.
async fn undo_partly(api: &Client, done: usize, dry_run: bool) -> Stream<v1::UndoResponse> {
    for key in ["k/a", "k/b"] {
        api.set(v1::SetRequest { value: "v".repeat(LARGE_BYTES), ..set(key) }).await.unwrap();
    }
    for change in ["Kv/Set key:'k/a' value:'x'", "Kv/Delete key:'k/b'", "Kv/Set key:'k/c' value:'x'"] {
        api.run(change).await;
    }
    let mut responses = api.undo(request(dry_run)).await.unwrap();
    let plan = next(&mut responses).await.unwrap();
    assert_eq!((plan.total_keys, plan.atomic), (3, false));
    for ((key, action, _, size), revision) in BATCHES.into_iter().zip(7..).take(done) {
        let response = next(&mut responses).await.unwrap();
        let keys: Vec<_> =
            response.keys.iter().map(|key| (&*key.key, key.action(), key.size_bytes)).collect();
        assert_eq!(keys, [(key, action, size.unwrap_or(0) as u64)]);
        assert_eq!(response.header.unwrap().revision, if dry_run { 6 } else { revision });
    }
    responses
}

async fn assert_reverted(api: &Client, is_reverted: impl Fn(usize) -> bool) {
    for (batch, (key, _, before, after)) in BATCHES.into_iter().enumerate() {
        let size = api.get(get(key)).await.unwrap().kv.map(|kv| kv.value.len());
        assert_eq!(size, if is_reverted(batch) { after } else { before }, "{key}");
    }
}

async fn remaining(responses: Stream<v1::UndoResponse>) -> Vec<Action> {
    let keys = responses.map_ok(|response| response.keys).try_concat().await.unwrap();
    keys.iter().map(v1::UndoKey::action).collect()
}

#[tokio::test]
async fn an_undo_that_fails_at_any_transaction_reports_its_progress_and_can_be_continued() {
    for (failure, reason, first_outcome) in [
        (RequestError::NoLeader { waited_ms: 1 }, Reason::NoLeader, WriteOutcome::NotApplied),
        (RequestError::DiskFull { node: "n1".to_owned() }, Reason::DiskFull, WriteOutcome::NotApplied),
        (
            RequestError::UnknownOutcome { reason: "lost".to_owned() },
            Reason::OutcomeUnknown,
            WriteOutcome::Unknown,
        ),
    ] {
        for done in 0..BATCHES.len() {
            let api = Client::new();
            let mut responses = undo_partly(&api, done, false).await;
            api.script.fail_with(failure.clone());
            let failed = error(next(&mut responses).await);
            api.script.recover();
            assert!(responses.next().await.is_none());

            let outcome = if done == 0 { first_outcome } else { WriteOutcome::Unknown };
            assert_eq!((failed.reason, failed.outcome), (reason, Some(outcome)), "{failed}");
            let advice = format!(
                "after {done} of 3 keys; to continue, repeat it with from_revision 3 and to_revision 6"
            );
            assert_eq!(failed.message().contains(&advice), done > 0, "{failed}");
            assert_eq!(
                failed.message().contains("not applied"),
                outcome == WriteOutcome::NotApplied,
                "{failed}"
            );
            assert_reverted(&api, |batch| batch < done).await;

            let continued = remaining(api.undo(request(false)).await.unwrap()).await;
            assert_eq!(continued, BATCHES.map(|(_, action, ..)| action)[done..]);
            assert_reverted(&api, |_| true).await;
        }
    }
}

#[tokio::test]
async fn a_key_that_changes_before_its_transaction_is_the_only_one_left_alone() {
    for (done, (key, ..)) in BATCHES.into_iter().enumerate() {
        let api = Client::new();
        let responses = undo_partly(&api, done, false).await;
        api.set(set(key)).await.unwrap();
        let mut actions = remaining(responses).await;
        actions.remove(actions.iter().position(|action| *action == Action::SkipChanged).expect(key));
        assert_eq!(actions, BATCHES.map(|(_, action, ..)| action)[done + 1..]);
        assert_eq!(api.get(get(key)).await.unwrap().kv.unwrap().value, "v");
    }
}

#[tokio::test]
async fn an_abandoned_undo_has_written_and_audited_exactly_what_it_reported() {
    for (done, dry_run) in [(0, false), (1, false), (2, false), (3, false), (3, true)] {
        let log = NamedTempFile::new().unwrap();
        let api = audited(log.path(), false);
        drop(undo_partly(&api, done, dry_run).await);
        let written = if dry_run { 0 } else { done };
        assert_reverted(&api, |batch| batch < written).await;
        let lines = new_lines(&log).into_iter().filter(|line| line["change"] == "txn");
        let keys: Vec<_> = lines.map(|line| line["keys"].clone()).collect();
        assert_eq!(keys, BATCHES.map(|(key, ..)| json!([key]))[..written]);
    }
}

#[tokio::test]
async fn an_undo_over_http_ends_with_an_error_event() {
    for done in 0..BATCHES.len() {
        let api = Client::new();
        drop(undo_partly(&api, 0, true).await);
        let mut events = api.open("POST /v1/undo?prefix=k/&from_revision=3").await;
        for _ in 0..=done {
            events.outcome().await.unwrap();
        }
        api.script.fail_with(RequestError::NoLeader { waited_ms: 1 });
        let event = events.outcome().await.unwrap_err();
        assert!(event.starts_with("event: error\n"), "{event}");
        assert_eq!(event.contains("not applied"), done == 0, "{event}");
    }
}
