//! Watch clients of all kinds, which read slowly, disconnect, and resume at any node.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lograft_client::v1::event::Type;
use lograft_client::{RawClient, v1};
use lograft_fuzz_helpers::chance::Chance;
use lograft_kv::Position;
use serde_json::Value;
use tokio::time::timeout;

use super::model::History;
use super::requests::Generator;
use super::transport::watch_line;
use super::{LEASE, Shared, WATCHERS};
use crate::cluster::{Cluster, TOMBSTONE_AGE_MS};
use crate::http::{self, key_value};
use crate::simulation::Task;
use crate::{Map, Verdict, Violation, locked, require, retry, revision_of, set_request, sleep_ms};

/// The number of a key that every watcher's range includes.
pub(super) const WATCHED: u64 = 5;

/// One client's watch request and all the responses that it received.
#[derive(Debug)]
pub(super) struct Transcript {
    name: String,
    request: v1::WatchRequest,
    keys: Range<String>,
    pub(super) responses: Vec<v1::WatchResponse>,
}

struct Watcher {
    transcript: Transcript,
    seen: Shared,
    chance: Chance,
    /// Whether the client stops reading for seconds at a time.
    is_slow: bool,
}

/// Spawns a watcher that exits once it has received the final revision. Depending on its number, it lets the library
/// resume at another node, resumes by itself, or reads Server-Sent Events. Numbers from [`WATCHERS`] up repeatedly
/// replace their watch with a new one.
pub(super) fn spawn(
    cluster: &mut Cluster,
    number: u64,
    seen: &Shared,
    chance: &mut Chance,
) -> Task<Vec<Transcript>> {
    let mut nodes = cluster.all();
    chance.shuffle(&mut nodes);
    let of_all = cluster.client(&nodes);
    let endpoints = cluster.endpoints();
    let of_each: Vec<_> = nodes.iter().map(|node| cluster.client(&[*node])).collect();
    let seen = Arc::clone(seen);
    let mut requests = Generator::new(chance.seed(), "k/", LEASE);
    cluster.spawn(async move {
        let mut transcripts = Vec::new();
        sleep_ms(requests.chance.below(8_000)).await;
        while !locked(&seen).has_ended {
            let request = requests.watch(locked(&seen).newest);
            let mut watcher = Watcher {
                transcript: Transcript::new(format!("watcher {number}"), request),
                seen: Arc::clone(&seen),
                chance: Chance::new(requests.chance.seed(), 0),
                is_slow: requests.chance.percent(30),
            };
            let watching = watcher.run(number % 3, &of_all, &of_each, &endpoints);
            if number < WATCHERS {
                watching.await;
            } else {
                drop(timeout(Duration::from_millis(requests.chance.below(1_500)), watching).await);
            }
            transcripts.push(watcher.transcript);
            sleep_ms(requests.chance.below(200)).await;
        }
        transcripts
    })
}

/// Repeatedly opens a watch at the current revision. Without faults, none may start at a stale revision.
pub(super) async fn begin_now(client: RawClient, seen: Shared, verdict: Verdict) {
    while !locked(&seen).has_ended {
        let known = locked(&seen).newest;
        let mut watch = client.watch(v1::WatchRequest { key: "never".to_owned(), ..Default::default() });
        if let Ok(Ok(first)) = timeout(Duration::from_millis(800), watch.next()).await
            && first.complete_revision < known
        {
            verdict.violate(format!(
                "a new watch starts at revision {}, but revision {known} was already observed",
                first.position
            ));
        }
        sleep_ms(30).await;
    }
}

/// Checks that a watch on a partitioned node fails over, and that a watch that resumes on that node is not reset.
pub(super) fn leave_a_lonely_node(cluster: &mut Cluster) -> Result<(), Violation> {
    let mut watch =
        cluster.client(&[0, 1]).watch(v1::WatchRequest { key: "news".to_owned(), ..Default::default() });
    let (_, mut watch) = cluster.wait("a watch begins", async move { (watch.next().await, watch) })?;
    cluster.cut_off(0);
    let others = cluster.client(&[1, 2]);
    let lonely = cluster.client(&[0]);
    let starts_over = cluster.wait("a watch leaves a node that is cut off", async move {
        let position = revision_of(retry(|| others.set(set_request("news", ""))).await.header).to_string();
        while !watch.next().await.is_ok_and(|response| !response.events.is_empty()) {}
        let mut ahead =
            lonely.watch(v1::WatchRequest { key: "news".to_owned(), position, ..Default::default() });
        let restart = async { while !ahead.next().await.is_ok_and(|response| response.restart) {} };
        timeout(Duration::from_secs(3), restart).await.is_ok()
    })?;
    require!(!starts_over, "a watch that resumed on a lagging node was reset to that node's older state");
    Ok(())
}

/// Checks that an idle watch receives a change that reaches its node only through a snapshot.
pub(super) fn wait_through_an_install(cluster: &mut Cluster) -> Result<(), Violation> {
    let leader = cluster.until("a leader is elected", Cluster::leader)?;
    let node = (leader + 1) % 3;
    let writer = cluster.client(&[leader]);
    let mut watch =
        cluster.client(&[node]).watch(v1::WatchRequest { key: "news".to_owned(), ..Default::default() });
    let mut watch = cluster.wait("a watch begins", async move {
        while watch.next().await.is_err() {}
        watch
    })?;
    cluster.cut_off(node);
    cluster.wait("the log advances without the node", async move {
        let filler = "x".repeat(2_000);
        for count in 0..40 {
            let key = if count == 20 { "news" } else { "filler" };
            join_all((0..10).map(|_| retry(|| writer.set(set_request(key, &filler))))).await;
        }
    })?;
    cluster.repair();
    cluster.wait("a watch receives the changes in an installed snapshot", async move {
        while !watch.next().await.is_ok_and(|response| !response.events.is_empty()) {}
    })
}

impl Watcher {
    async fn run(&mut self, kind: u64, of_all: &RawClient, of_each: &[RawClient], endpoints: &[String]) {
        loop {
            let node = self.chance.index(endpoints.len());
            let stay = self.chance.pick(&[1, 2, 5, 40]);
            let has_ended = match kind {
                0 => self.by_library(of_all, u64::MAX).await,
                1 => self.by_library(&of_each[node], stay).await,
                _ => self.over_http(&endpoints[node], stay).await.unwrap_or(false),
            };
            if has_ended {
                return;
            }
            // Occasionally stay disconnected until tombstones have expired.
            let is_long = self.chance.percent(8) && !locked(&self.seen).has_ended;
            sleep_ms(self.chance.below(if is_long { 3 * TOMBSTONE_AGE_MS } else { 200 })).await;
        }
    }

    /// The request that resumes the watch: at its position, or sometimes after its revision if that is equivalent.
    fn resumed(&mut self) -> v1::WatchRequest {
        let Transcript { request, responses, .. } = &self.transcript;
        let position = responses.last().map(|last| last.position.clone()).unwrap_or_default();
        match Position::parse(&position) {
            Some(at) if at.is_whole() && self.chance.percent(25) => {
                v1::WatchRequest { from_revision: at.complete.get() + 1, initial: false, ..request.clone() }
            }
            _ => v1::WatchRequest { position, ..request.clone() },
        }
    }

    /// Records a response, sometimes pausing afterwards. Returns whether the final revision was reached.
    async fn receive(&mut self, response: v1::WatchResponse) -> bool {
        let v1::WatchResponse { events, coalesced, restart, position, .. } = &response;
        tracing::debug!(
            events = events.len(),
            coalesced,
            restart,
            position,
            "{} received a response",
            self.transcript.name
        );
        let is_last = locked(&self.seen).last.is_some_and(|last| response.complete_revision >= last);
        // A node that has not reached `from_revision` reports no position.
        if !response.position.is_empty()
            || !response.events.is_empty()
            || self.transcript.responses.is_empty()
        {
            self.transcript.responses.push(response);
        }
        if self.chance.percent(3) {
            let is_long = self.is_slow && !locked(&self.seen).has_ended;
            sleep_ms(self.chance.below(if is_long { 15_000 } else { 500 })).await;
        }
        is_last
    }

    /// Receives up to `responses` responses through the client library. Returns whether the final revision was reached.
    async fn by_library(&mut self, client: &RawClient, responses: u64) -> bool {
        let mut watch = client.watch(self.resumed()).with_silence(Duration::from_secs(2));
        for _ in 0..responses {
            match watch.next().await {
                Ok(response) => {
                    if self.receive(response).await {
                        return true;
                    }
                }
                Err(error) if error.oldest_revision().is_some() && self.transcript.request.no_coalesce => {
                    return true;
                }
                Err(error) => assert!(error.is_transient(), "{error}"),
            }
        }
        false
    }

    /// Like `by_library`, but reads Server-Sent Events as a browser does. Returns `None` if the stream breaks.
    async fn over_http(&mut self, endpoint: &str, responses: u64) -> Option<bool> {
        let request = self.resumed();
        let last = (!request.position.is_empty()).then(|| format!("last-event-id: {}", request.position));
        let mut stream = http::send(endpoint, &watch_line(&request), last.as_slice(), "").await?;
        let is_compacted = |error: Value| request.no_coalesce && error["code"] == "OUT_OF_RANGE";
        if stream.status != 200 {
            return http::receive(stream.json()).await.map(is_compacted);
        }
        for _ in 0..responses {
            let fields = http::receive(stream.event()).await?;
            if fields.contains_key("event") {
                return serde_json::from_str(&fields["data"]).ok().map(is_compacted);
            }
            if self.receive(parse_sse_event(&fields, request.from_revision)).await {
                return Some(true);
            }
        }
        Some(false)
    }
}

/// Parses a Server-Sent Event. An event without an id precedes `from_revision`.
fn parse_sse_event(fields: &BTreeMap<String, String>, from_revision: u64) -> v1::WatchResponse {
    let data: Value = fields
        .get("data")
        .map(|data| serde_json::from_str(data).expect("the event data is JSON"))
        .unwrap_or_default();
    let position = fields.get("id").cloned().unwrap_or_default();
    let event = |event: &Value| v1::Event {
        r#type: if event["type"] == "SET" { Type::Set } else { Type::Delete }.into(),
        kv: key_value(&event["kv"]),
        prev_kv: key_value(&event["prev_kv"]),
        cause: event["cause"].as_str().and_then(v1::DeleteCause::from_str_name).unwrap_or_default().into(),
        ..Default::default()
    };
    v1::WatchResponse {
        ancestors: Vec::new(),
        lineage_id: 0,
        more_prefixes: 0,
        schemas_digest: 0,
        header: None,
        events: data["events"].as_array().into_iter().flatten().map(event).collect(),
        coalesced: data["coalesced"] == true,
        restart: data["restart"] == true,
        complete_revision: Position::parse(&position)
            .map_or(from_revision.saturating_sub(1), |position| position.complete.get()),
        position,
        fragment: data["fragment"] == true,
    }
}

impl Transcript {
    fn new(name: String, request: v1::WatchRequest) -> Self {
        let keys = match &request {
            v1::WatchRequest { key, .. } if !key.is_empty() => key.clone()..format!("{key}\0"),
            v1::WatchRequest { start, end, .. } => {
                start.as_str().max("k/").to_owned()..if end.is_empty() { "k0" } else { end }.to_owned()
            }
        };
        Self { name, request, keys, responses: Vec::new() }
    }

    /// Checks that each change was delivered once and in order, or within a response marked as a diff, and that the
    /// client's copy is correct whenever its position names a single revision.
    pub(super) fn verify(&self, history: &History) -> Result<(), Violation> {
        let Self { name, request, keys, responses } = self;
        let mut known = match request.from_revision {
            0 if request.initial => 0,
            0 => responses.first().map_or(0, begins_after),
            from => from - 1,
        };
        let mut copy = history.keys_at(keys, known);
        let mut reported = Position::default();
        let is_wanted =
            |event: &v1::Event| !if event.r#type() == Type::Set { request.no_set } else { request.no_delete };
        for response in responses {
            let position = &response.position;
            let complete = response.complete_revision;
            if response.coalesced {
                require!(
                    !request.no_coalesce || !reported.is_whole(),
                    "{name} received a diff although it opted out: {response:?}"
                );
                require!(
                    history.is_limited || !reported.is_whole(),
                    "{name} received a diff although the history is complete: {response:?}"
                );
                require!(
                    response.events.iter().all(is_wanted),
                    "{name} receives filtered events: {response:?}"
                );
            } else {
                let mut expected = history.events(keys, known, complete);
                expected.retain(is_wanted);
                expected.iter_mut().for_each(|event| drop(event.prev_kv.take_if(|_| !request.prev_kv)));
                require!(complete >= known, "{name} went backwards from {known} to {position}");
                require!(
                    response.events == expected,
                    "{name} received {:?} from {known} to {position}, expected {expected:?}",
                    response.events
                );
            }
            apply(response, &mut copy).map_err(|key| {
                Violation(format!("{name} received an older version of {key} at {position}"))
            })?;
            known = complete;
            let before = std::mem::replace(&mut reported, Position::parse(position).unwrap_or_default());
            require!(reported.newest >= before.newest, "{name} went backwards from {before} to {position}");
            if reported.is_whole() && !request.no_set && !request.no_delete {
                let expected = history.keys_at(keys, complete);
                require!(copy == expected, "{name} has {copy:?} at {position}, expected {expected:?}");
            }
        }
        Ok(())
    }
}

/// The revision after which a watch without a start revision begins, according to its first response.
fn begins_after(first: &v1::WatchResponse) -> u64 {
    let changed = first.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision - 1);
    changed.min().unwrap_or(first.complete_revision)
}

/// Applies a response to the client's copy. Fails with the key if one would revert to an older revision.
fn apply(response: &v1::WatchResponse, copy: &mut Map) -> Result<(), String> {
    if response.restart {
        copy.clear();
    }
    for event in &response.events {
        let kv = event.kv.clone().expect("each event has a key");
        if copy.remove(&kv.key).is_some_and(|before| before.mod_revision > kv.mod_revision) {
            return Err(kv.key);
        }
        if event.r#type() == Type::Set {
            copy.insert(kv.key.clone(), kv);
        }
    }
    Ok(())
}
