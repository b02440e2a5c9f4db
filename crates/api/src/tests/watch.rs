//! Watch responses from a scripted node.

use bytes::Bytes;
use futures_util::FutureExt;
use lograft_admission::tenants::Tenant;
use lograft_kv::{EventFilter, KeyRange, Position, Watcher};
use lograft_node::Tuning;
use lograft_node::config::limits::MIB;

use super::*;

fn with_frequent_progress() -> Client {
    Client::configured(Limits::default(), |config| {
        config.settings.progress_notify_ms = 20;
        config.tuning.watch_progress = Duration::from_millis(20)
    })
}

async fn set(api: &Client, key: &str, value: impl Into<Bytes>) {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let value = value.into();
    api.apply(Command::Set { key, value, if_mod_revision: None }).await;
}

async fn delete(api: &Client, key: &str) {
    api.apply(Command::Delete { key: Bytes::copy_from_slice(key.as_bytes()), if_mod_revision: None }).await;
}

fn from(from_revision: u64) -> v1::WatchRequest {
    v1::WatchRequest { from_revision, ..Default::default() }
}

async fn response(watch: &mut Stream<v1::WatchResponse>) -> v1::WatchResponse {
    next(watch).await.unwrap()
}

/// Formats events as `=` for a Set or `-` for a deletion, with the revision.
fn event_summaries(response: &v1::WatchResponse) -> Vec<String> {
    let show = |event: &v1::Event| {
        let kv = event.kv.as_ref().unwrap();
        let sign = if event.r#type() == v1::event::Type::Set { '=' } else { '-' };
        format!("{}{sign}{}", kv.key, kv.mod_revision)
    };
    response.events.iter().map(show).collect()
}

#[tokio::test]
async fn a_watch_sends_its_start_position_at_once_and_then_changes() {
    let api = Client::new();
    set(&api, "a", "1").await;
    let mut watch = api.watch(v1::WatchRequest { prev_kv: true, ..from(0) }).await.unwrap();
    let first = response(&mut watch).await;
    assert_eq!((first.events.len(), first.complete_revision), (0, 2));
    set(&api, "a", "2").await;
    delete(&api, "a").await;
    let mut all = Vec::new();
    while all.len() < 2 {
        let batch = response(&mut watch).await;
        all.extend(batch.events);
    }
    let prev: Vec<_> = all.iter().map(|event| event.prev_kv.as_ref().unwrap().value.as_str()).collect();
    assert_eq!(prev, ["1", "2"]);
}

#[tokio::test]
async fn a_position_ahead_of_the_cluster_is_treated_as_another_history() {
    let api = Client::new();
    set(&api, "a", "1").await;
    let goes_on = |no_coalesce| v1::WatchRequest { position: "1000".to_owned(), no_coalesce, ..from(1001) };
    let mut watch = api.watch(goes_on(false)).await.unwrap();
    let batch = response(&mut watch).await;
    assert!(batch.restart);
    assert_eq!((event_summaries(&batch), batch.complete_revision), (vec!["a=2".to_owned()], 2));
    let mut exact = api.watch(goes_on(true)).await.unwrap();
    assert_eq!(reason(next(&mut exact).await), Reason::Compacted);
    // A watch may deliberately start at a future revision.
    let mut later = api.watch(from(1001)).await.unwrap();
    let batch = response(&mut later).await;
    assert_eq!((batch.restart, batch.complete_revision, &*batch.position), (false, 1000, ""));
}

#[tokio::test]
async fn a_watch_from_another_history_is_detected_once_there_is_a_leader() {
    let api = with_frequent_progress();
    set(&api, "a", "1").await;
    api.script.fail_with(RequestError::NoLeader { waited_ms: 1 });
    let goes_on = v1::WatchRequest { position: "1000".to_owned(), ..from(1001) };
    let mut watch = api.watch(goes_on).await.unwrap();
    assert!(!response(&mut watch).await.restart);
    api.script.recover();
    assert!(response(&mut watch).await.restart);
}

#[tokio::test]
async fn every_change_since_a_revision_is_sent_unless_filtered_out() {
    let api = Client::new();
    set(&api, "a", "1").await;
    set(&api, "b", "1").await;
    delete(&api, "a").await;
    set(&api, "a", "2").await;
    let watch_a = || v1::WatchRequest { key: "a".to_owned(), ..from(2) };
    for (request, expected) in [
        (from(2), vec!["a=2", "b=3", "a-4", "a=5"]),
        (from(4), vec!["a-4", "a=5"]),
        (watch_a(), vec!["a=2", "a-4", "a=5"]),
        (v1::WatchRequest { no_set: true, ..watch_a() }, vec!["a-4"]),
        (v1::WatchRequest { no_delete: true, ..watch_a() }, vec!["a=2", "a=5"]),
        (v1::WatchRequest { prefix: "b".to_owned(), ..from(1) }, vec!["b=3"]),
    ] {
        let batch = response(&mut api.watch(request).await.unwrap()).await;
        assert_eq!(
            (event_summaries(&batch), batch.complete_revision, batch.coalesced),
            (to_strings(&expected), 5, false)
        );
        assert_eq!(batch.header.unwrap().revision, 5);
    }
}

fn to_strings(items: &[&str]) -> Vec<String> {
    items.iter().map(|item| (*item).to_owned()).collect()
}

#[tokio::test]
async fn an_initial_watch_sends_the_current_state_in_batches() {
    let api = Client::new();
    for key in ["a", "b", "c"] {
        set(&api, key, "x".repeat(Tuning::default().watch_response_bytes)).await;
    }
    let mut watch = api.watch(v1::WatchRequest { initial: true, ..Default::default() }).await.unwrap();
    for (key, restart, complete) in [("a=2", true, 0), ("b=3", false, 0), ("c=4", false, 4)] {
        let batch = response(&mut watch).await;
        assert_eq!(event_summaries(&batch), [key]);
        assert_eq!((batch.restart, batch.complete_revision, batch.coalesced), (restart, complete, true));
    }
    set(&api, "b", "new").await;
    assert_eq!(event_summaries(&response(&mut watch).await), ["b=5"]);
}

#[tokio::test]
async fn a_watch_resumes_from_the_position_of_another_node() {
    let api = Client::new();
    for key in ["a", "b"] {
        set(&api, key, "1").await;
    }
    let at = |position: &str| v1::WatchRequest { position: position.to_owned(), ..from(2) };
    for (position, expected) in [
        ("2", (vec!["b=3"], false, "3")),
        ("1-2", (vec!["a=2", "b=3"], true, "3")),
        ("0-3", (vec!["a=2", "b=3"], true, "3")),
    ] {
        let batch = response(&mut api.watch(at(position)).await.unwrap()).await;
        let (expected_events, coalesced, now) = expected;
        assert_eq!(
            (event_summaries(&batch), batch.coalesced, &*batch.position),
            (to_strings(&expected_events), coalesced, now)
        );
        assert_eq!(batch.restart, position.starts_with('0'));
    }
    // This node lags behind the client's previous node, and cannot catch up yet.
    api.script.fail_with(RequestError::ReadTimedOut { waited_ms: 5 });
    let mut early = api.watch(at("2-4")).await.unwrap();
    let first = response(&mut early).await;
    assert_eq!((first.events.len(), &*first.position), (0, "2-4"));
    api.script.recover();
    set(&api, "c", "1").await;
    assert_eq!(event_summaries(&response(&mut early).await), ["b=3", "c=4"]);
    let refused = api.watch(at("here")).await.map(drop).unwrap_err();
    assert_eq!(refused.message(), "invalid position: pass the position from an earlier watch response");
}

#[tokio::test]
async fn a_lagging_watch_gets_a_diff_or_a_compacted_error() {
    let api = Client::new();
    let mut slow = api.watch(from(0)).await.unwrap();
    let mut strict = api.watch(v1::WatchRequest { no_coalesce: true, ..from(0) }).await.unwrap();
    response(&mut slow).await;
    response(&mut strict).await;
    api.apply(Command::LimitHistory { limit_bytes: 4 * MIB as u64 }).await;
    for _ in 0..17 {
        set(&api, "a", vec![b'x'; MIB]).await;
    }
    // A request that the busy node rejects is retried.
    api.script.fail_with(RequestError::Overloaded { what: "max-pending-requests", limit: 1 });
    let recover = async {
        let is_view = |request: &ClientRequest| matches!(request, ClientRequest::View { .. });
        eventually(async || api.seen().iter().any(is_view)).await;
        api.script.recover();
    };
    let (batch, ()) = tokio::join!(response(&mut slow), recover);
    assert_eq!(
        (event_summaries(&batch), batch.coalesced, batch.restart),
        (vec!["a=18".to_owned()], true, false)
    );
    let gone = error(next(&mut strict).await);
    assert_eq!(gone.reason, Reason::Compacted);
    assert!(gone.message().starts_with("the changes after revision 1 have been compacted"), "{gone}");
    let late = api.watch(v1::WatchRequest { no_coalesce: true, ..from(3) }).await;
    assert_eq!(reason(late), Reason::Compacted);
}

#[tokio::test]
async fn an_idle_watch_reports_progress_while_the_node_has_a_leader() {
    let api = with_frequent_progress();
    let watch_a = v1::WatchRequest { key: "a".to_owned(), progress: true, ..from(0) };
    let mut watch = api.watch(watch_a).await.unwrap();
    assert_eq!(response(&mut watch).await.complete_revision, 1);
    set(&api, "b", "").await;
    let quiet = response(&mut watch).await;
    assert_eq!((quiet.events.len(), quiet.complete_revision), (0, 2));
    api.script.lose_leader(true);
    assert_eq!(reason(next(&mut watch).await), Reason::NodeLagging);
}

#[tokio::test]
async fn an_initial_watch_waits_for_quorum_confirmation() {
    let api = Client::new();
    let initial = || v1::WatchRequest { initial: true, ..from(0) };
    api.script.fail_with(RequestError::ReadTimedOut { waited_ms: 5000 });
    assert_eq!(reason(api.watch(initial()).await), Reason::NodeLagging);
    api.script.recover();
    assert!(api.watch(initial()).await.is_ok());
}

#[tokio::test]
async fn a_watch_ends_with_its_node() {
    let api = Client::new();
    let mut watch = api.watch(from(0)).await.unwrap();
    response(&mut watch).await;
    let end = async {
        tokio::task::yield_now().await;
        api.script.close_feed();
    };
    let (ended, ()) = tokio::join!(next(&mut watch), end);
    assert_eq!(reason(ended), Reason::ShuttingDown);
    assert_eq!(reason(api.watch(from(0)).await), Reason::ShuttingDown);
}

#[tokio::test]
async fn a_watch_that_contradicts_itself_is_refused() {
    let api = Client::new();
    let key = || v1::WatchRequest { key: "a".to_owned(), ..Default::default() };
    for (request, message) in [
        (
            v1::WatchRequest { prefix: "b".to_owned(), ..key() },
            "a request has either a key or a range: give one of them",
        ),
        (
            v1::WatchRequest { key_bytes: "a".into(), ..key() },
            "key and key_bytes are both given: give one of them",
        ),
        (
            v1::WatchRequest { initial: true, from_revision: 2, ..key() },
            "the watch options `initial` and `from_revision` are mutually exclusive",
        ),
        (
            v1::WatchRequest { no_set: true, no_delete: true, ..key() },
            "no_set and no_delete are mutually exclusive: together they filter out all events",
        ),
        (
            v1::WatchRequest { key: "x".repeat(4097), ..key() },
            "key is 4097 bytes, the limit is 4096 (--max-key-bytes)",
        ),
    ] {
        let refused = api.watch(request).await.map(drop).unwrap_err();
        assert_eq!(refused.message(), message);
    }
    assert_eq!(api.script.seen(), [], "the node is not asked");
    let mut watches = Vec::new();
    for _ in 0..lograft_node::Limits::default().max_watches {
        watches.push(api.watch(key()).await.unwrap());
    }
    assert_eq!(reason(api.watch(key()).await), Reason::TooManyWatches);
    drop(watches);
}

#[tokio::test]
async fn many_busy_watches_delay_no_write() {
    let api = Client::new();
    for number in 0..1000 {
        set(&api, &number.to_string(), "").await;
    }
    let mut watches = Vec::new();
    for _ in 0..200 {
        watches.push(api.call(true).await.unwrap().watch_batches(from(2)).await.unwrap());
    }
    let begin = |mut watch| {
        tokio::spawn(async move { next::<lograft_service::WatchBatch>(&mut watch).await.unwrap().size_bytes })
    };
    let responses: Vec<_> = watches.into_iter().map(begin).collect();
    set(&api, "another", "client").await;
    let before = responses.iter().filter(|response| response.is_finished()).count();
    assert!(before < 20, "the write has waited for {before} responses");
    for response in responses {
        assert!(
            response.await.unwrap() < Tuning::default().watch_response_bytes + 100,
            "short keys count with their numbers"
        );
    }
}

#[tokio::test]
async fn an_unread_watch_blocks_no_other_watch_of_its_tenant() {
    let api = Client::new();
    set(&api, "a", "1").await;
    let mut unread = api.watch(from(2)).await.unwrap();
    let mut read = api.watch(from(2)).await.unwrap();
    let watcher = Watcher::new(KeyRange::default(), EventFilter::ALL, Position::default());
    api.handle().feed().subscribe(watcher, Tenant::default(), None).unwrap().queue.spend(MIB);
    assert!(unread.next().now_or_never().is_none(), "the watch waits for a slot");
    assert_eq!(event_summaries(&response(&mut read).await), ["a=2"]);
}

#[tokio::test]
async fn a_watch_does_not_retain_its_request_buffer() {
    let request = Bytes::from(vec![b'k'; 1 << 20]);
    let watch = v1::WatchRequest { prefix_bytes: request.slice(..3), ..Default::default() };
    let _watch = Client::new().watch(watch).await.unwrap();
    assert!(request.is_unique());
}

#[tokio::test]
async fn a_response_has_the_lineage_of_the_cluster() {
    let api = Client::new();
    api.handle().feed().set_lineage(42);
    assert_eq!(response(&mut api.watch(from(0)).await.unwrap()).await.lineage_id, 42);
}

#[tokio::test]
async fn a_watch_of_several_prefixes_needs_permission_for_each_and_skips_the_keys_between_them() {
    let api = Client::new().with_auth().await;
    let request = v1::WatchRequest { more_prefixes: vec!["c".to_owned()], ..watch("a") };
    assert_eq!(reason(api.user("ann").watch(request.clone()).await), Reason::PermissionDenied);

    let root = api.user("root");
    let mut watch = root.watch(request).await.unwrap();
    response(&mut watch).await;
    for key in ["b", "c"] {
        root.set(super::set(key)).await.unwrap();
    }
    assert_eq!(event_summaries(&response(&mut watch).await), ["c=5"]);
}
