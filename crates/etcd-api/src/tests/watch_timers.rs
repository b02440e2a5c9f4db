//! The options of a watch together with its timers, on a paused clock.

use lograft_proto::etcd::etcdserverpb as pb;
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::wire::Exchange;
use super::*;

/// The default interval of progress notifications.
const PROGRESS_S: u64 = 10;

/// The second and the request of each write, from revision 2 on. The watches of the key `k` start after the first.
const WRITES: [(u64, &str); 6] = [
    (0, "Kv/Set key:'k'"),
    (23, "Kv/Set key:'k'"),
    (36, "Kv/Set key:'other'"),
    (47, "Kv/Delete key:'k'"),
    (54, "Kv/Set key:'k'"),
    (55, "Kv/Set key:'k'"),
];

const END_S: u64 = 79;

#[derive(Clone, Copy, Debug)]
struct Options {
    progress: bool,
    prev_kv: bool,
    no_set: bool,
    no_delete: bool,
    /// 0 for the next revision.
    from: u64,
}

#[derive(Debug, PartialEq)]
enum Received {
    Event { revision: u64, has_prev: bool },
    Progress { revision: u64 },
}

impl Options {
    fn all() -> Vec<Self> {
        let combine = |from| {
            (0..16).map(move |bits| {
                let [progress, prev_kv, no_set, no_delete] = [1, 2, 4, 8].map(|bit| bits & bit != 0);
                Self { progress, prev_kv, no_set, no_delete, from }
            })
        };
        [0, 2, 3, 5].into_iter().flat_map(combine).collect()
    }

    /// The event that the watch receives in this second.
    fn event(self, second: u64) -> Option<Received> {
        let ((_, request), revision) = WRITES.iter().zip(2..).find(|((at, _), _)| *at == second)?;
        let is_filtered = if request.contains("Set") { self.no_set } else { self.no_delete };
        let first = if self.from == 0 { 3 } else { self.from };
        let event = Received::Event { revision, has_prev: self.prev_kv && ![2, 6].contains(&revision) };
        (request.ends_with("'k'") && !is_filtered && revision >= first).then_some(event)
    }
}

fn revision_at(second: u64) -> u64 {
    1 + WRITES.iter().filter(|(at, _)| *at <= second).count() as u64
}

/// Opens a stream, and returns its responses during [`WRITES`], each with its second.
async fn record<T: Message + Default>(open: impl AsyncFnOnce(&Client) -> Exchange) -> Vec<(u64, T)> {
    let api = Client::new();
    let start = Instant::now();
    api.run(WRITES[0].1).await;
    let mut stream = open(&api).await;
    let mut responses = Vec::new();
    let write = async {
        for (second, request) in &WRITES[1..] {
            sleep_until(start + Duration::from_secs(*second)).await;
            api.run(request).await;
        }
    };
    let read = async {
        while let Ok(response) = timeout_at(start + Duration::from_secs(END_S), stream.message()).await {
            responses.push((start.elapsed().as_secs(), response.unwrap().transcode_to().unwrap()));
        }
    };
    tokio::join!(write, read);
    responses
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_asks_for_progress_gets_it_one_interval_after_its_last_response() {
    for options in Options::all().into_iter().filter(|options| !(options.no_set && options.no_delete)) {
        let Options { progress, prev_kv, no_set, no_delete, from } = options;
        let mut expected = Vec::new();
        let mut sent_s = 0;
        for second in 0..END_S {
            let is_due = second == 0 || progress && second == sent_s + PROGRESS_S;
            let revision = revision_at(second).max(from.saturating_sub(1));
            if let Some(received) =
                options.event(second).or(is_due.then_some(Received::Progress { revision }))
            {
                expected.push((second, received));
                sent_s = second;
            }
        }
        let request = format!(
            "Kv/Watch key:'k' progress:{progress} prev_kv:{prev_kv} no_set:{no_set} no_delete:{no_delete} \
             from_revision:{from}"
        );
        let responses = record::<v1::WatchResponse>(async |api| api.open(&request).await).await;
        let actual = responses.into_iter().map(|(second, response)| {
            let revision = response.complete_revision;
            // A position in the future would look like one from another cluster.
            let position = if revision > revision_at(second) { String::new() } else { revision.to_string() };
            assert_eq!(response.position, position, "{options:?}");
            match &response.events[..] {
                [] => (second, Received::Progress { revision }),
                [event] => (second, Received::Event { revision, has_prev: event.prev_kv.is_some() }),
                events => panic!("{options:?}: {events:?}"),
            }
        });
        assert_eq!(Vec::from_iter(actual), expected, "{options:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_etcd_watch_that_asks_for_progress_gets_it_after_each_interval_without_events() {
    let responses = record::<pb::WatchResponse>(async |api| {
        // The server ignores the empty request.
        let stream = api.open("Watch/Watch").await;
        for Options { progress, prev_kv, no_set, no_delete, from } in Options::all() {
            let no_set = if no_set { "filters:NOPUT" } else { "" };
            let no_delete = if no_delete { "filters:NODELETE" } else { "" };
            stream.send(&format!(
                "create_request{{key:'k' progress_notify:{progress} prev_kv:{prev_kv} {no_set} {no_delete} \
                 start_revision:{from}}}"
            ));
        }
        stream
    })
    .await;
    assert!(responses.iter().all(|(_, response)| response.watch_id >= 0 && !response.canceled));
    for (options, id) in Options::all().into_iter().zip(0..) {
        let expected = (0..END_S).filter_map(|second| {
            let revision = revision_at(second);
            let is_tick = second > 0 && second.is_multiple_of(PROGRESS_S);
            let is_quiet = is_tick && (second - PROGRESS_S..second).all(|at| options.event(at).is_none());
            let is_due = options.progress && is_quiet && options.from <= revision;
            Some((second, options.event(second).or(is_due.then_some(Received::Progress { revision }))?))
        });
        let own = responses.iter().filter(|(_, response)| response.watch_id == id && !response.created);
        let actual = own.map(|(second, response)| {
            let revision = response.header.unwrap().revision.cast_unsigned();
            match &response.events[..] {
                [] => (*second, Received::Progress { revision }),
                [event] => (*second, Received::Event { revision, has_prev: event.prev_kv.is_some() }),
                events => panic!("{options:?}: {events:?}"),
            }
        });
        assert_eq!(Vec::from_iter(actual), Vec::from_iter(expected), "{options:?}");
    }
}

async fn assert_silent(stream: &mut Exchange) {
    timeout(Duration::from_secs(3 * PROGRESS_S), stream.message()).await.expect_err("no response");
}

#[tokio::test(start_paused = true)]
async fn a_progress_request_is_answered_once_and_only_if_every_watch_has_started() {
    let api = Client::new();
    let mut stream = api.open("Watch/Watch progress_request{}").await;
    assert_silent(&mut stream).await;
    stream.send("create_request{key:'k'}");
    stream.expect("header{revision:1} created:true").await;
    stream.send("create_request{key:'k' start_revision:2}");
    stream.expect("header{revision:1} created:true watch_id:1").await;
    stream.send("progress_request{}");
    assert_silent(&mut stream).await;

    api.run("Kv/Set key:'other'").await;
    stream.send("progress_request{}");
    stream.expect("header{revision:2} watch_id:-1").await;
    stream.send("cancel_request{watch_id:9}");
    assert_silent(&mut stream).await;
}

#[tokio::test(start_paused = true)]
async fn an_etcd_watch_that_has_ended_gets_no_progress_and_frees_its_id() {
    let api = Client::new().with_users().await;
    api.run("History/Compact revision:3").await;
    let create =
        |from| format!("create_request{{key:'k' watch_id:5 progress_notify:true start_revision:{from}}}");
    let mut stream = api.open(&format!("Watch/Watch {}", create(0))).await;
    stream.expect("watch_id:5 created:true").await;
    stream.expect("header{revision:3} watch_id:5").await;
    stream.send("cancel_request{watch_id:5}");
    stream.expect("watch_id:5 canceled:true").await;
    stream.send(&create(2));
    stream.expect("watch_id:5 created:true").await;
    stream.expect("header{} watch_id:5 canceled:true compact_revision:3").await;
    assert_silent(&mut stream).await;
}

#[tokio::test(start_paused = true)]
async fn periodic_progress_does_not_overtake_the_events_of_a_slow_reader() {
    let api = Client::new();
    let mut stream = api.open("Watch/Watch create_request{key:'k' progress_notify:true}").await;
    stream.expect("created:true").await;
    api.run("Kv/Set key:'k'").await;
    tokio::time::advance(Duration::from_secs(PROGRESS_S + 1)).await;
    stream.expect("header{revision:2} events{kv{key:'k' create_revision:2 mod_revision:2 version:1}}").await;
    stream.expect("header{revision:2}").await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_watch_over_http_sends_something_in_each_interval() {
    let api = Client::new().with_users().await;
    for (request, expected) in [
        ("GET /v1/watch?key=a", "id: 3\n\n"),
        ("GET /v1/watch?key=a&initial", "id: 3\n\n"),
        ("GET /v1/watch?key=a&from=2&no_set&no_coalesce", "id: 3\n\n"),
        ("GET /v1/watch?key=a&from=9", ":\n\n"),
        (r#"POST /v3/watch {"create_request":{"key":"YQ==","progress_notify":true}}"#, r#""revision":"3""#),
    ] {
        let mut stream = api.open(request).await;
        let start = Instant::now();
        stream.outcome().await.unwrap();
        for interval in 1..=3 {
            let text = String::from_utf8(stream.data().await.unwrap().into()).unwrap();
            assert!(text.contains(expected), "{request}: {text}");
            assert_eq!(start.elapsed().as_secs(), interval * PROGRESS_S, "{request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_majority_ends_a_watch_instead_of_reporting_progress() {
    let api = Client::new();
    let mut plain = api.open("Kv/Watch").await;
    let mut with_progress = api.open("Kv/Watch progress:true").await;
    assert_eq!((plain.outcome().await, with_progress.outcome().await), (Ok(()), Ok(())));
    api.script.fail_with(RequestError::ReadTimedOut { waited_ms: 1 });
    assert!(with_progress.outcome().await.unwrap_err().contains(Reason::NodeLagging.as_str()));
    assert_silent(&mut plain).await;
}

#[tokio::test(start_paused = true)]
async fn an_unauthenticated_watch_stream_ends_at_the_request_timeout_even_if_it_is_used() {
    let api = Client::new().with_auth().await;
    let mut stream = api.open("Watch/Watch progress_request{}").await;
    let start = Instant::now();
    timeout(Duration::from_secs(1), stream.message()).await.expect_err("no progress");
    stream.send("create_request{key:'a'}");
    assert!(stream.message().await.unwrap().has_field_by_name("canceled"));
    assert_eq!(stream.message().await.unwrap_err(), "InvalidArgument etcdserver: user name is empty");
    assert_eq!(start.elapsed().as_secs(), Limits::default().request_timeout_ms / 1000);
}
