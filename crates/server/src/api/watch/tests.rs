//! What a client hears, from a scripted node.

use bytes::Bytes;
use lograft_kv::Command;
use lograft_node::limits::MIB;
use tonic::Code;

use super::*;
use crate::scripted_node::{self, Script};

/// Longer than any step of a test takes.
const PATIENCE: Duration = Duration::from_secs(20);

fn api() -> (Api, Script) {
    scripted_node::api(Limits::default())
}

async fn write(api: &Api, command: Command) {
    api.handle.request(ClientRequest::Write(command), None).await.unwrap();
}

async fn set(api: &Api, key: &str, value: impl Into<Bytes>) {
    let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), value.into());
    write(api, Command::Set { key, value, if_mod_revision: None }).await;
}

async fn delete(api: &Api, key: &str) {
    write(api, Command::Delete { key: Bytes::copy_from_slice(key.as_bytes()), if_mod_revision: None }).await;
}

fn from(from_revision: u64) -> v1::WatchRequest {
    v1::WatchRequest { from_revision, ..Default::default() }
}

async fn next(watch: &mut Watch) -> v1::WatchResponse {
    tokio::time::timeout(PATIENCE, watch.next()).await.expect("news").unwrap().into()
}

#[tokio::test]
async fn what_grpc_sends_is_the_same_on_the_wire() {
    let (api, _script) = api();
    set(&api, "a", "1").await;
    set(&api, "a", "2").await;
    delete(&api, "a").await;
    for prev_kv in [false, true, false] {
        let mut watch = api.watch(v1::WatchRequest { prev_kv, ..from(2) }).await.unwrap();
        let news = watch.next().await.unwrap();
        let sent = news.clone().encoded().encode_to_vec();
        assert_eq!(v1::WatchResponse::decode(&sent[..]).unwrap(), news.into());
    }
    let restart = WatchMessage {
        news: lograft_kv::ChangeBatch { starts_over: true, is_difference: true, ..Default::default() },
        header: api.handle.feed().present(),
        prev_kv: false,
        has_position: true,
    };
    let sent = restart.clone().encoded().encode_to_vec();
    assert_eq!(v1::WatchResponse::decode(&sent[..]).unwrap(), restart.into());
}

/// `=` for a Set, `-` for a deletion, with the revision.
fn told(response: &v1::WatchResponse) -> Vec<String> {
    let show = |event: &v1::Event| {
        let kv = event.kv.as_ref().unwrap();
        let sign = if event.r#type() == v1::event::Type::Set { '=' } else { '-' };
        format!("{}{sign}{}", kv.key, kv.mod_revision)
    };
    response.events.iter().map(show).collect()
}

#[tokio::test]
async fn a_watch_says_at_once_where_it_begins_and_then_what_changes() {
    let (api, _script) = api();
    set(&api, "a", "1").await;
    let mut watch = api.watch(v1::WatchRequest { prev_kv: true, ..from(0) }).await.unwrap();
    let first = next(&mut watch).await;
    assert_eq!((first.events.len(), first.complete_revision), (0, 2));
    set(&api, "a", "2").await;
    delete(&api, "a").await;
    let mut all = Vec::new();
    while all.len() < 2 {
        let response = next(&mut watch).await;
        all.extend(response.events);
    }
    let prev: Vec<_> = all.iter().map(|event| event.prev_kv.as_ref().unwrap().value.as_str()).collect();
    assert_eq!(prev, ["1", "2"]);
}

#[tokio::test]
async fn a_position_ahead_of_the_whole_cluster_is_of_another_history() {
    let (api, _script) = api();
    set(&api, "a", "1").await;
    let goes_on = |no_net| v1::WatchRequest { position: "1000".to_owned(), no_net, ..from(1001) };
    let mut watch = api.watch(goes_on(false)).await.unwrap();
    let response = next(&mut watch).await;
    assert!(response.restart);
    assert_eq!((told(&response), response.complete_revision), (vec!["a=2".to_owned()], 2));
    let mut exact = api.watch(goes_on(true)).await.unwrap();
    assert_eq!(exact.next().await.unwrap_err().code, Code::OutOfRange);
    // Who names a later revision may mean it.
    let mut later = api.watch(from(1001)).await.unwrap();
    let response = next(&mut later).await;
    assert_eq!((response.restart, response.complete_revision, &*response.position), (false, 1000, ""));
}

#[tokio::test]
async fn a_watch_of_another_history_hears_so_once_somebody_can_tell() {
    let (mut api, script) = api();
    api.progress = Duration::from_millis(20);
    set(&api, "a", "1").await;
    script.fail_with(RequestError::NoLeader { waited_ms: 1 });
    let goes_on = v1::WatchRequest { position: "1000".to_owned(), ..from(1001) };
    let mut watch = api.watch(goes_on).await.unwrap();
    assert!(!next(&mut watch).await.restart);
    script.recover();
    assert!(next(&mut watch).await.restart);
}

#[tokio::test]
async fn every_change_since_a_revision_is_told_but_for_what_is_not_wanted() {
    let (api, _script) = api();
    set(&api, "a", "1").await;
    set(&api, "b", "1").await;
    delete(&api, "a").await;
    set(&api, "a", "2").await;
    let of_a = || v1::WatchRequest { key: "a".to_owned(), ..from(2) };
    for (request, expected) in [
        (from(2), vec!["a=2", "b=3", "a-4", "a=5"]),
        (from(4), vec!["a-4", "a=5"]),
        (of_a(), vec!["a=2", "a-4", "a=5"]),
        (v1::WatchRequest { no_set: true, ..of_a() }, vec!["a-4"]),
        (v1::WatchRequest { no_delete: true, ..of_a() }, vec!["a=2", "a=5"]),
        (v1::WatchRequest { prefix: "b".to_owned(), ..from(1) }, vec!["b=3"]),
    ] {
        let response = next(&mut api.watch(request).await.unwrap()).await;
        assert_eq!(
            (told(&response), response.complete_revision, response.net),
            (expected_of(&expected), 5, false)
        );
        assert_eq!(response.header.unwrap().revision, 5);
    }
}

fn expected_of(told: &[&str]) -> Vec<String> {
    told.iter().map(|told| (*told).to_owned()).collect()
}

#[tokio::test]
async fn an_initial_watch_tells_what_is_there_in_portions() {
    let (api, _script) = api();
    for key in ["a", "b", "c"] {
        set(&api, key, "x".repeat(api.limits().watch_response_bytes)).await;
    }
    let mut watch = api.watch(v1::WatchRequest { initial: true, ..Default::default() }).await.unwrap();
    for (key, restart, complete) in [("a=2", true, 0), ("b=3", false, 0), ("c=4", false, 4)] {
        let response = next(&mut watch).await;
        assert_eq!(told(&response), [key]);
        assert_eq!((response.restart, response.complete_revision, response.net), (restart, complete, true));
    }
    set(&api, "b", "new").await;
    assert_eq!(told(&next(&mut watch).await), ["b=5"]);
}

#[tokio::test]
async fn a_watch_goes_on_from_the_position_of_another_node() {
    let (api, script) = api();
    for key in ["a", "b"] {
        set(&api, key, "1").await;
    }
    let at = |position: &str| v1::WatchRequest { position: position.to_owned(), ..from(2) };
    for (position, expected) in [
        ("2", (vec!["b=3"], false, "3")),
        ("1-2", (vec!["a=2", "b=3"], true, "3")),
        ("0-3", (vec!["a=2", "b=3"], true, "3")),
    ] {
        let response = next(&mut api.watch(at(position)).await.unwrap()).await;
        let (told_now, net, now) = expected;
        assert_eq!((told(&response), response.net, &*response.position), (expected_of(&told_now), net, now));
        assert_eq!(response.restart, position.starts_with('0'));
    }
    // This node lags behind the one that the client has left, and cannot catch up for now.
    script.fail_with(RequestError::ReadTimedOut { waited_ms: 5 });
    let mut early = api.watch(at("2-4")).await.unwrap();
    let first = next(&mut early).await;
    assert_eq!((first.events.len(), &*first.position), (0, "2-4"));
    script.recover();
    set(&api, "c", "1").await;
    assert_eq!(told(&next(&mut early).await), ["b=3", "c=4"]);
    let refused = api.watch(at("here")).await.map(drop).unwrap_err();
    assert_eq!(&*refused.message, "position must be that of an earlier response");
}

#[tokio::test]
async fn who_is_behind_hears_the_difference_or_that_the_changes_are_gone() {
    let (api, script) = api();
    let mut slow = api.watch(from(0)).await.unwrap();
    let mut strict = api.watch(v1::WatchRequest { no_net: true, ..from(0) }).await.unwrap();
    next(&mut slow).await;
    next(&mut strict).await;
    for _ in 0..17 {
        set(&api, "a", vec![b'x'; MIB]).await;
    }
    // A node that is busy is asked again.
    script.fail_with(RequestError::Overloaded { what: "max-pending-requests", limit: 1 });
    let recover = async {
        sleep(RETRY).await;
        script.recover();
    };
    let (response, ()) = tokio::join!(next(&mut slow), recover);
    assert_eq!((told(&response), response.net, response.restart), (vec!["a=18".to_owned()], true, false));
    let gone = strict.next().await.unwrap_err();
    assert_eq!(gone.code, Code::OutOfRange);
    assert!(gone.message.starts_with("the changes after revision 1 are gone"), "{}", gone.message);
    let mut late = api.watch(v1::WatchRequest { no_net: true, ..from(3) }).await.unwrap();
    assert_eq!(late.next().await.unwrap_err().code, Code::OutOfRange);
}

#[tokio::test]
async fn progress_is_told_while_nothing_changes_and_the_node_knows_a_leader() {
    let (mut api, script) = api();
    api.progress = Duration::from_millis(20);
    let of_a = v1::WatchRequest { key: "a".to_owned(), progress: true, ..from(0) };
    let mut watch = api.watch(of_a).await.unwrap();
    assert_eq!(next(&mut watch).await.complete_revision, 1);
    set(&api, "b", "").await;
    let quiet = next(&mut watch).await;
    assert_eq!((quiet.events.len(), quiet.complete_revision), (0, 2));
    script.lose_leader(true);
    let lost = watch.next().await.unwrap_err();
    assert_eq!(lost.code, Code::Unavailable);
    assert!(lost.message.contains("has no leader or lags"), "{}", lost.message);
}

#[tokio::test]
async fn a_watch_tells_what_is_there_only_once_a_majority_has_confirmed_it() {
    let (api, script) = api();
    let initial = || v1::WatchRequest { initial: true, ..from(0) };
    script.fail_with(lograft_node::RequestError::ReadTimedOut { waited_ms: 5000 });
    assert_eq!(api.watch(initial()).await.map(drop).unwrap_err().code, Code::Unavailable);
    script.recover();
    api.watch(initial()).await.unwrap();
}

#[tokio::test]
async fn a_watch_ends_with_its_node() {
    let (api, script) = api();
    let mut watch = api.watch(from(0)).await.unwrap();
    next(&mut watch).await;
    let end = async {
        tokio::task::yield_now().await;
        script.close_feed();
    };
    let (ended, ()) = tokio::join!(watch.next(), end);
    assert_eq!(ended.unwrap_err().code, Code::Unavailable);
    assert_eq!(api.watch(from(0)).await.map(drop).unwrap_err().code, Code::Unavailable);
}

#[tokio::test]
async fn a_watch_that_contradicts_itself_is_refused() {
    let (api, script) = api();
    let key = || v1::WatchRequest { key: "a".to_owned(), ..Default::default() };
    for (request, message) in [
        (
            v1::WatchRequest { prefix: "b".to_owned(), ..key() },
            "a watch has either a key or a range: give one of them",
        ),
        (
            v1::WatchRequest { key_bytes: "a".into(), ..key() },
            "key and key_bytes are both given: give one of them",
        ),
        (
            v1::WatchRequest { initial: true, from_revision: 2, ..key() },
            "a watch is either initial or has a from_revision: give one of them",
        ),
        (
            v1::WatchRequest { no_set: true, no_delete: true, ..key() },
            "with both no_set and no_delete, there is nothing to tell: give one of them",
        ),
        (
            v1::WatchRequest { key: "x".repeat(4097), ..key() },
            "key is 4097 bytes, the limit is 4096 (--max-key-bytes)",
        ),
    ] {
        let refused = api.watch(request).await.map(drop).unwrap_err();
        assert_eq!((refused.code, &*refused.message), (Code::InvalidArgument, message));
    }
    assert_eq!(script.seen(), [], "the node is not asked");
    let mut watches = Vec::new();
    for _ in 0..MAX_WATCHES {
        watches.push(api.watch(key()).await.unwrap());
    }
    let refused = api.watch(key()).await.map(drop).unwrap_err();
    assert_eq!(refused.code, Code::ResourceExhausted);
    assert!(refused.message.starts_with("this node serves 10000 watches already"), "{}", refused.message);
    drop(watches);
}

#[tokio::test]
async fn many_watches_with_much_to_tell_hold_up_no_write() {
    let (api, _script) = api();
    for number in 0..1000 {
        set(&api, &number.to_string(), "").await;
    }
    let mut watches = Vec::new();
    for _ in 0..200 {
        watches.push(api.watch(from(2)).await.unwrap());
    }
    let begin = |mut watch: Watch| tokio::spawn(async move { watch.next().await.unwrap().cost_bytes() });
    let responses: Vec<_> = watches.into_iter().map(begin).collect();
    set(&api, "another", "client").await;
    let before = responses.iter().filter(|response| response.is_finished()).count();
    assert!(before < 20, "the write has waited for {before} responses");
    for response in responses {
        assert!(
            response.await.unwrap() < api.limits().watch_response_bytes + 100,
            "short keys count with their numbers"
        );
    }
}

#[tokio::test]
async fn a_watch_that_nobody_reads_holds_up_no_other_of_its_tenant() {
    let (api, _script) = api();
    set(&api, "a", "1").await;
    let (mut unread, mut read) = (api.watch(from(2)).await.unwrap(), api.watch(from(2)).await.unwrap());
    unread.subscription.queue.spend(MIB);
    let mut in_line = Box::pin(unread.next());
    assert!(futures_util::FutureExt::now_or_never(in_line.as_mut()).is_none());
    assert_eq!(told(&next(&mut read).await), ["a=2"]);
}

#[test]
fn a_watch_keeps_nothing_of_its_request() {
    let request = Bytes::from(vec![b'k'; 1 << 20]);
    let watch = v1::WatchRequest { prefix_bytes: request.slice(..3), ..Default::default() };
    let _kept = range(watch, &Limits::default()).unwrap();
    assert!(request.is_unique());
}
