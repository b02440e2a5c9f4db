//! Watches with slow readers and large values, while other watches come and go, compared with the [`Model`].

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft::proto::v1;
use prost_reflect::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

use crate::api::call::{Call, Protocol, call, product};
use crate::api::cluster::Cluster;
use crate::api::endpoint::{Endpoint, Responses};
use crate::api::model::{LEASE, Model, in_range, joined};

/// Large enough that a response needs a reservation from the memory budget.
const LARGE_BYTES: usize = 100 << 10;

/// The revision at which the watches begin.
const START: u64 = 3;

/// How a client reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pace {
    /// Reads as fast as possible.
    Eager,
    /// Reads one response for every five writes.
    Slow,
    /// Reads nothing until the last write.
    Stalled,
    /// Disconnects after each response, and resumes from the last position.
    Reconnecting,
}

/// Combines every key range with every option. Each range and each option also occurs with every start and pace.
pub(crate) fn cases() -> Vec<(Call, Pace)> {
    let ranges = ["key:'w/b'", "prefix:'w/'", "start:'w/b' end:'x'", ""];
    let options =
        ["", "prev_kv:true", "no_set:true prev_kv:true", "no_delete:true no_coalesce:true progress:true"];
    let starts = ["", "from_revision:2", "from_revision:20", "initial:true"];
    let paces = [Pace::Eager, Pace::Slow, Pace::Stalled, Pace::Reconnecting];
    let mut cases = Vec::new();
    for (index, request) in product(&[&ranges, &options]).iter().enumerate() {
        // Two orthogonal Latin squares, so every start also occurs with every pace.
        let range = index / 4;
        let option = index % 4;
        let start = starts[range ^ option];
        let pace = paces[[0, 2, 3, 1][range] ^ option];
        cases.push((call("Kv/Watch", &format!("{request} {start}")), pace));
    }
    cases
}

pub(crate) fn resumed(call: &Call, position: &str) -> Call {
    call.clone().with_field("position", Value::String(position.to_owned()))
}

/// Returns writes that each create one revision. The last two change every key, so every watch has a late event.
fn script() -> Vec<Call> {
    let set = |key: &str, fill: usize, bytes: usize| {
        call("Kv/Set", key).with_field("value", Value::String(format!("{fill:04}").repeat(bytes / 4)))
    };
    let set_all = call(
        "Kv/Txn",
        r"success{set{key:'x' value:'x'}} success{set{key:'w/b' value:'b' lease:7}} success{set{key:'v' value:'v'}}
          success{set{key_bytes:'w/\xff' value_bytes:'\xfe'}} success{set{key:'w/a' value:'a'}}",
    );
    let mut script = vec![set_all.clone(), set("key:'w/b'", 0, 4)];
    for round in 0..5 {
        script.extend([
            set("key:'w/b'", round, LARGE_BYTES),
            set("key:'x'", round, 4),
            set("key:'w/a'", round, if round % 2 == 0 { LARGE_BYTES } else { 4 }),
            call("Kv/Delete", "key:'w/b'"),
            set("key:'w/b'", round, 4),
            call("Kv/DeleteRange", "prefix:'w/'"),
            set_all.clone(),
        ]);
    }
    script.push(call("Kv/DeleteRange", "start:'a'"));
    script
}

/// The states of the store during the script, from revision 1 on.
fn history(script: &[Call]) -> Vec<Model> {
    let mut states = vec![Model::new()];
    for write in script {
        let mut next = states[states.len() - 1].clone();
        next.apply(write).expect("the script is valid");
        states.push(next);
    }
    states
}

fn kv(event: &v1::Event) -> &v1::KeyValue {
    event.kv.as_ref().expect("an event has a key")
}

/// The events that a watch must receive if it begins at [`START`].
fn expected_events(call: &Call, history: &[Model]) -> Vec<v1::Event> {
    let watch: v1::WatchRequest = call.message.transcode_to().expect("a Watch");
    let from = if watch.from_revision == 0 { START + 1 } else { watch.from_revision };
    let mut events = Vec::new();
    if watch.initial {
        events = history[START as usize - 1].initial_events();
    }
    events.extend(history[from as usize - 2..].windows(2).flat_map(|pair| pair[1].events_since(&pair[0])));
    let only = joined(&watch.key, &watch.key_bytes);
    let prefix = joined(&watch.prefix, &watch.prefix_bytes);
    let start = joined(&watch.start, &watch.start_bytes);
    let end = joined(&watch.end, &watch.end_bytes);
    events.retain_mut(|event| {
        event.prev_kv.take_if(|_| !watch.prev_kv);
        let key = joined(&kv(event).key, &kv(event).key_bytes);
        let is_omitted = if event.r#type() == v1::event::Type::Set { watch.no_set } else { watch.no_delete };
        !is_omitted && (only.is_empty() || only == key) && in_range(&key, &prefix, &start, &end)
    });
    events
}

/// A client that compares each event with the model's.
struct Reader {
    endpoint: Endpoint,
    protocol: Protocol,
    call: Call,
    responses: Responses,
    expected: Vec<v1::Event>,
    received: usize,
    position: String,
}

impl Reader {
    /// Begins a watch, and reads its first response.
    async fn open(endpoint: Endpoint, protocol: Protocol, call: Call, history: &[Model]) -> Self {
        let responses = endpoint.open(protocol, &call).await.expect("the watch begins");
        let expected = expected_events(&call, history);
        let position = String::new();
        let mut reader = Self { endpoint, protocol, call, responses, expected, received: 0, position };
        reader.read().await;
        reader
    }

    /// Reads one response. Returns whether it had events.
    async fn read(&mut self) -> bool {
        let context = format!("{:?} {}", self.protocol, self.call);
        let response: v1::WatchResponse =
            self.responses.next().await.expect(&context).transcode_to().expect("a WatchResponse");
        let is_initial = self.call.message.has_field_by_name("initial") && self.position.is_empty();
        assert_eq!((response.restart, response.coalesced), (is_initial, is_initial), "{context}");
        for event in &response.events {
            let expected = self.expected.get(self.received);
            let describe =
                |event: &v1::Event| (kv(event).mod_revision, kv(event).key.clone(), event.r#type());
            assert_eq!(Some(describe(event)), expected.map(describe), "{context}");
            assert!(Some(event) == expected, "{context}: event {:?} differs from the model", describe(event));
            self.received += 1;
        }
        if let Some(next) = self.expected.get(self.received) {
            assert!(response.complete_revision < kv(next).mod_revision, "{context}: an event is missing");
        }
        self.position = response.position;
        !response.events.is_empty()
    }

    /// Reads all events. `writes` counts the writes, and is closed after the last one.
    async fn finish(mut self, pace: Pace, mut writes: watch::Receiver<usize>) {
        while self.received < self.expected.len() {
            let due = match pace {
                Pace::Eager | Pace::Reconnecting => 0,
                Pace::Slow => *writes.borrow() + 5,
                Pace::Stalled => usize::MAX,
            };
            let _ = writes.wait_for(|count| *count >= due).await;
            if self.read().await && matches!(pace, Pace::Reconnecting) {
                let call = resumed(&self.call, &self.position);
                self.responses = self.endpoint.open(self.protocol, &call).await.expect("the watch resumes");
            }
        }
    }
}

#[tokio::test]
async fn every_watch_receives_exactly_the_events_of_the_model() {
    // The budget holds only a few large responses, so watches wait for each other.
    let cluster = Cluster::start(1, |config| config.limits.max_pending_bytes = 4 << 20).await;
    let node = &cluster.nodes[0];
    let script = script();
    let history = Arc::new(history(&script));
    cluster.run("Lease/Grant", &format!("id:{LEASE} ttl_ms:3600000")).await;
    let (before, during) = script.split_at(START as usize - 1);
    for write in before {
        node.expect::<()>(write).await;
    }

    let writes = watch::Sender::new(0);
    let mut readers = JoinSet::new();
    let connections = [(); 4].map(|()| Endpoint::new(node.port));
    for (call, pace) in cases() {
        for (protocol, call) in call.encodings() {
            let reader = Reader::open(connections[pace as usize].clone(), protocol, call, &history).await;
            readers.spawn(reader.finish(pace, writes.subscribe()));
        }
    }
    for (index, write) in during.iter().enumerate() {
        node.expect::<()>(write).await;
        writes.send_replace(index + 1);
        // A short-lived watch, which hangs up with responses unread.
        let protocol = [Protocol::Grpc, Protocol::Http][index % 2];
        let call = call("Kv/Watch", &format!("prefix:'w/' from_revision:{}", START as usize + index));
        let endpoint = connections[index / 2 % 4].clone();
        let history = Arc::clone(&history);
        readers.spawn(async move { drop(Reader::open(endpoint, protocol, call, &history).await) });
    }
    drop(writes);
    readers.join_all().await;
}

#[tokio::test]
async fn a_watch_whose_events_were_compacted_receives_a_diff_or_fails() {
    let cluster = Cluster::start(1, |_| {}).await;
    let node = &cluster.nodes[0];
    let mut script = script();
    cluster.run("Lease/Grant", &format!("id:{LEASE} ttl_ms:3600000")).await;
    // End with a large value, and without a key that existed at the start.
    script.truncate(script.len() - 4);
    for write in &script {
        node.expect::<()>(write).await;
    }
    let history = history(&script);
    let last = history.last().expect("a state");
    cluster.run("History/Compact", &format!("revision:{}", last.revision - 1)).await;
    for protocol in [Protocol::Grpc, Protocol::Http] {
        let request = format!("from_revision:{}", START + 1);
        let strict = node.send(protocol, &call("Kv/Watch", &format!("{request} no_coalesce:true"))).await;
        assert_eq!(crate::api::endpoint::code(&strict), Code::OutOfRange, "{protocol:?}");

        let mut responses = node.open(protocol, &call("Kv/Watch", &request)).await.expect("the watch begins");
        let mut copy: BTreeMap<_, _> = history[START as usize - 1].keys.clone();
        let mut revision = 0;
        while revision < last.revision {
            let response = responses.next().await.expect("a response");
            let response: v1::WatchResponse = response.transcode_to().expect("a WatchResponse");
            for event in &response.events {
                let key = joined(&kv(event).key, &kv(event).key_bytes);
                match event.r#type() {
                    v1::event::Type::Set => copy.insert(key, kv(event).clone()),
                    v1::event::Type::Delete => copy.remove(&key),
                };
            }
            revision = response.complete_revision;
        }
        assert!(copy == last.keys, "{protocol:?}: the copy differs, with the keys {:?}", copy.keys());
    }
}
