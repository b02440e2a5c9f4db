//! The watches of a sequence, which share one gRPC stream.
//!
//! Events arrive at any time, so they are held back and enter the transcript only when the stream has settled: sorted
//! by watch, with one line for each revision. All other responses are awaited right after their request.

use std::collections::BTreeMap;

use lograft::proto::etcd::etcdserverpb as pb;
use lograft::proto::etcd::mvccpb::Event;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use crate::etcd_differential::client::{WATCH, describe};
use crate::etcd_differential::differences::{COMPACTED_WATCH, EVENT_BATCHES, PROGRESS_INTERVAL};
use crate::etcd_differential::sequence::{MARKER, Response, Run};
use crate::etcd_differential::transcript::Line;

/// The watch id of a response that belongs to no watch, or to all.
const NO_WATCH: i64 = -1;

/// The id of the watch that [`Run::settle`] uses.
const MARKER_WATCH: i64 = 1000;

#[derive(Default)]
pub(crate) struct Watches {
    stream: Option<(UnboundedSender<pb::WatchRequest>, Streaming<pb::WatchResponse>)>,
    /// The start revision of each open watch, by id.
    open: BTreeMap<i64, i64>,
    /// Whether a watch has started in the past since the stream last settled.
    is_catching_up: bool,
    /// The events that are not in the transcript yet, by watch id.
    events: BTreeMap<i64, Vec<Line>>,
}

impl Run<'_> {
    pub(crate) async fn create_watch(&mut self, create: pb::WatchCreateRequest) -> Result<(), String> {
        let start = create.start_revision;
        self.send_recorded(RequestUnion::CreateRequest(create)).await?;
        let created = self.receive_recorded().await?;
        if created.canceled {
            return Ok(());
        }
        self.watches.open.insert(created.watch_id, start);
        if (1..self.generator.compacted).contains(&start) {
            self.receive_recorded().await?;
            let recorded = self.lines.len();
            self.cancel_watch(created.watch_id).await?;
            if COMPACTED_WATCH.is_allowed() {
                self.lines.truncate(recorded);
            }
        } else if start == i64::MAX {
            // The stream could never settle with this watch.
            self.cancel_watch(created.watch_id).await?;
        } else {
            self.watches.is_catching_up |= (1..=self.generator.revision).contains(&start);
        }
        Ok(())
    }

    /// Cancels a watch, which may not exist. etcd drops the events that it has not sent yet.
    pub(crate) async fn cancel_watch(&mut self, watch_id: i64) -> Result<(), String> {
        self.watches.open.remove(&watch_id);
        self.send_recorded(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })).await?;
        self.record_responses().await
    }

    pub(crate) async fn request_progress(&mut self) -> Result<(), String> {
        if !self.watches.open.is_empty() && !self.has_future_watch() {
            return self.settle().await;
        }
        // No response is expected.
        self.send_recorded(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await?;
        self.record_responses().await
    }

    /// Waits until every watch has been sent all its events, and adds them to the transcript.
    ///
    /// The response to a progress request shows that. etcd ignores the request while a watch starts in the future or is
    /// catching up, so those cases are ended first.
    pub(crate) async fn settle(&mut self) -> Result<(), String> {
        if self.watches.open.is_empty() {
            return Ok(());
        }
        while self.has_future_watch() {
            self.put_marker().await;
        }
        if std::mem::take(&mut self.watches.is_catching_up) {
            self.await_catch_up().await?;
        }
        self.send_recorded(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await?;
        let progress = self.receive().await?;
        self.record_events();
        self.lines.push(Line::response(WATCH, &progress));
        Ok(())
    }

    pub(crate) async fn close_watches(&mut self) -> Result<(), String> {
        self.settle().await?;
        self.record_events();
        self.watches = Watches::default();
        Ok(())
    }

    /// Replays the history over the gateway, where a stream's requests are all sent at its start.
    pub(crate) async fn watch_over_gateway(&mut self) -> Result<(), String> {
        self.put_marker().await;
        let create = pb::WatchCreateRequest {
            range_end: "\0".into(),
            start_revision: (self.generator.compacted + 1).max(self.generator.revision - 4),
            prev_kv: self.generator.one_in(2),
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.lines.push(Line::request(WATCH, &request));
        let mut body = self.client.post(WATCH, &request).await?;
        let mut last = 0;
        while last < self.generator.revision {
            let mut response: pb::WatchResponse = body.message().await?;
            response.normalize_header();
            last = response.events.last().map_or(0, revision);
            self.lines.extend(by_revision(&response));
        }
        Ok(())
    }

    fn has_future_watch(&self) -> bool {
        self.watches.open.values().any(|start| *start > self.generator.revision)
    }

    /// etcd lets all watches catch up in one step. So they have when a newer one gets an event from the past.
    async fn await_catch_up(&mut self) -> Result<(), String> {
        self.put_marker().await;
        let key = MARKER.into();
        let start_revision = self.generator.revision;
        let create =
            pb::WatchCreateRequest { key, start_revision, watch_id: MARKER_WATCH, ..Default::default() };
        self.send(RequestUnion::CreateRequest(create)).await?;
        self.receive().await?;
        while self.watches.events.remove(&MARKER_WATCH).is_none() {
            if let Some(unexpected) = self.receive_any().await? {
                self.lines.push(Line::response(WATCH, &unexpected));
            }
        }
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: MARKER_WATCH })).await?;
        self.receive().await.map(drop)
    }

    /// Records the responses to the requests so far, if any. They precede the refusal of a watch that is sent now.
    async fn record_responses(&mut self) -> Result<(), String> {
        self.send(refused_watch()).await?;
        loop {
            let response = self.receive().await?;
            if response.created {
                return Ok(());
            }
            self.lines.push(Line::response(WATCH, &response));
        }
    }

    fn record_events(&mut self) {
        self.lines.extend(std::mem::take(&mut self.watches.events).into_values().flatten());
    }

    async fn send_recorded(&mut self, request: RequestUnion) -> Result<(), String> {
        self.lines.push(Line::request(WATCH, &pb::WatchRequest { request_union: Some(request.clone()) }));
        self.send(request).await
    }

    async fn send(&mut self, request: RequestUnion) -> Result<(), String> {
        let request = pb::WatchRequest { request_union: Some(request) };
        if let Some((sender, _)) = &self.watches.stream {
            return sender.send(request).map_err(|_| "the watch stream was closed".to_owned());
        }
        // etcd sends the response headers only with its first message, so a stream begins with a request that gets one.
        let (sender, receiver) = mpsc::unbounded_channel();
        for request in [pb::WatchRequest { request_union: Some(refused_watch()) }, request] {
            sender.send(request).expect("the receiver exists");
        }
        self.watches.stream =
            Some((sender, self.client.stream(WATCH, UnboundedReceiverStream::new(receiver)).await?));
        self.receive().await.map(drop)
    }

    async fn receive_recorded(&mut self) -> Result<pb::WatchResponse, String> {
        let response = self.receive().await?;
        self.lines.push(Line::response(WATCH, &response));
        Ok(response)
    }

    /// Returns the next response that has no events.
    async fn receive(&mut self) -> Result<pb::WatchResponse, String> {
        loop {
            if let Some(response) = self.receive_any().await? {
                return Ok(response);
            }
        }
    }

    /// Receives one response. Returns it unless it has events, which are held back, or is periodic progress.
    async fn receive_any(&mut self) -> Result<Option<pb::WatchResponse>, String> {
        let (_, responses) = self.watches.stream.as_mut().expect("a request was sent");
        let mut response = responses.message().await.map_err(describe)?.ok_or("the watch stream ended")?;
        response.normalize_header();
        if !response.events.is_empty() {
            self.watches.events.entry(response.watch_id).or_default().extend(by_revision(&response));
            return Ok(None);
        }
        let is_periodic = !response.created && !response.canceled && response.watch_id != NO_WATCH;
        Ok((!(is_periodic && PROGRESS_INTERVAL.is_allowed())).then_some(response))
    }
}

/// A request that both servers answer, in order, and that changes nothing.
fn refused_watch() -> RequestUnion {
    RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "b".into(),
        range_end: "a".into(),
        ..Default::default()
    })
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Splits a response into one line for each revision. A revision that was sent in two responses stays two lines.
fn by_revision(response: &pb::WatchResponse) -> Vec<Line> {
    let Some(last) = response.events.last().filter(|_| EVENT_BATCHES.is_allowed()) else {
        return vec![Line::response(WATCH, response)];
    };
    // A header is kept only if it is wrong.
    let header = response.header.unwrap_or_default();
    let header = (header.revision < revision(last)).then_some(header);
    let rest = pb::WatchResponse { header, events: Vec::new(), ..response.clone() };
    let revisions = response.events.chunk_by(|one, other| revision(one) == revision(other));
    revisions
        .map(|events| Line::response(WATCH, &pb::WatchResponse { events: events.to_vec(), ..rest.clone() }))
        .collect()
}
