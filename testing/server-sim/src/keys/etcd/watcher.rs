//! A client of etcd's Watch service: several watches and progress requests on one stream, resumed at any node.

use std::ops::Range;
use std::time::Duration;

use futures_util::stream;
use lograft_client::v1;
use lograft_fuzz_helpers::chance::Chance;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use lograft_proto::etcd::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{TIMEOUT, bytes, connect, key_value, revision_of};
use crate::keys::model::History;
use crate::keys::{Shared, key};
use crate::{Violation, locked, require, sleep_ms};

/// The watch id of progress that applies to all watches of the stream.
const ALL_WATCHES: i64 = -1;

/// One watch and all the responses that applied to it.
#[derive(Debug)]
pub(in crate::keys) struct Watch {
    id: i64,
    keys: Range<String>,
    prev_kv: bool,
    /// The revision up to which the watch is complete; `None` until a watch of future changes is created.
    complete: Option<u64>,
    /// Whether the current stream has confirmed the watch.
    is_created: bool,
    /// Each response, with the revision up to which the watch was complete before it.
    pub(in crate::keys) responses: Vec<(u64, pb::WatchResponse)>,
}

/// Watches until every watch has reached the final revision.
pub(in crate::keys) async fn run(endpoints: Vec<String>, seen: Shared, mut chance: Chance) -> Vec<Watch> {
    // All keys including the large values, a few keys, and one key.
    let ranges = [(1, key(0)..key(99), Some(0)), (2, key(3)..key(8), None), (3, key(9)..key(10), Some(20))];
    let mut watches = Vec::from(ranges.map(|(id, keys, complete)| Watch {
        id,
        keys,
        prev_kv: chance.percent(50),
        complete,
        is_created: false,
        responses: Vec::new(),
    }));
    while !watches.iter().all(|watch| watch.has_ended(&seen)) {
        sleep_ms(chance.pick(&[20, 50, 200, 1_500])).await;
        follow(&endpoints[chance.index(endpoints.len())], &mut watches, &seen, &mut chance).await;
    }
    watches
}

/// Reads one stream for a while. Returns `None` if it breaks.
async fn follow(endpoint: &str, watches: &mut [Watch], seen: &Shared, chance: &mut Chance) -> Option<()> {
    let (sender, receiver) = mpsc::unbounded_channel();
    for watch in &mut *watches {
        watch.is_created = false;
        // A watch that starts after the final revision would suppress the progress of the others.
        if !watch.has_ended(seen) {
            sender.send(watch.request()).ok()?;
        }
    }
    let interval = Duration::from_millis(chance.pick(&[15, 100, 500]));
    let requests = stream::unfold(receiver, move |mut receiver| async move {
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        let request = timeout(interval, receiver.recv()).await.unwrap_or(Some(progress))?;
        Some((pb::WatchRequest { request_union: Some(request) }, receiver))
    });
    let etcd = connect(endpoint).await?;
    let mut responses = timeout(TIMEOUT, etcd.open("Watch/Watch", requests)).await.ok()?.ok()?;
    for _ in 0..chance.pick(&[10, 100, 1_000]) {
        let response: pb::WatchResponse = timeout(TIMEOUT, responses.message()).await.ok()?.ok()??;
        tracing::debug!("etcd's watch stream at {endpoint}: {:.2000}", format!("{response:?}"));
        assert!(response.cancel_reason.is_empty(), "a watch has failed: {response:?}");
        for watch in &mut *watches {
            if response.watch_id == watch.id || response.watch_id == ALL_WATCHES && watch.is_created {
                watch.receive(&response);
                if response.canceled {
                    sender.send(watch.request()).ok()?;
                }
            }
        }
        if watches.iter().all(|watch| watch.has_ended(seen)) {
            break;
        }
    }
    Some(())
}

impl Watch {
    fn has_ended(&self, seen: &Shared) -> bool {
        locked(seen).last.is_some_and(|last| self.complete >= Some(last))
    }

    fn request(&self) -> RequestUnion {
        RequestUnion::CreateRequest(pb::WatchCreateRequest {
            watch_id: self.id,
            key: bytes(&self.keys.start),
            range_end: bytes(&self.keys.end),
            start_revision: self.complete.map_or(0, |complete| complete.cast_signed() + 1),
            prev_kv: self.prev_kv,
            progress_notify: true,
            ..Default::default()
        })
    }

    fn receive(&mut self, response: &pb::WatchResponse) {
        let revision = revision_of(response.header.as_ref());
        let before = *self.complete.get_or_insert(revision);
        self.is_created = !response.canceled;
        if !response.created {
            let skipped = response.compact_revision.cast_unsigned().saturating_sub(1);
            self.complete = Some(if response.canceled { skipped } else { revision });
            self.responses.push((before, response.clone()));
        }
    }

    /// Checks that each response has exactly the events since the previous one. Progress has none, so it fails this
    /// check if it overtakes an event.
    pub(in crate::keys) fn verify(&self, history: &History) -> Result<(), Violation> {
        let name = format!("etcd watch {}", self.id);
        for (before, response) in &self.responses {
            if response.canceled {
                require!(
                    history.is_limited && response.compact_revision.cast_unsigned() > before + 1,
                    "{name} was canceled needlessly after {before}: {response:?}"
                );
                continue;
            }
            let revision = revision_of(response.header.as_ref());
            require!(revision >= *before, "{name} went backwards from {before}: {response:?}");
            let mut expected = history.events(&self.keys, *before, revision);
            expected.iter_mut().for_each(|event| drop(event.prev_kv.take_if(|_| !self.prev_kv)));
            let events = response.events.iter().map(|event| v1::Event {
                r#type: match event.r#type() {
                    EventType::Put => v1::event::Type::Set.into(),
                    EventType::Delete => v1::event::Type::Delete.into(),
                },
                cause: if event.r#type() == EventType::Delete { v1::DeleteCause::Deleted.into() } else { 0 },
                kv: event.kv.as_ref().map(key_value),
                prev_kv: event.prev_kv.as_ref().map(key_value),
                ..Default::default()
            });
            let events: Vec<_> = events.collect();
            require!(
                events == expected,
                "{name} received {events:?} from {before} to {revision}, expected {expected:?}"
            );
        }
        Ok(())
    }
}
