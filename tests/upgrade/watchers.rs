//! Watches that record every event, and resume after a disconnection. A coalesced diff or a compaction is a failure.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use lograft_client::v1;
use lograft_harness::etcd::{self, Etcd};
use lograft_proto::etcd::{etcdserverpb as pb, mvccpb};
use pb::watch_request::RequestUnion;
use tonic::Status;

use super::clients::{Api, Dialer, back_off};
use super::model::Change;

/// The prefix of the watched keys.
pub(super) const WATCHED: &str = "app/";

/// Clones share the events.
#[derive(Clone)]
pub(super) struct Watcher {
    api: Api,
    dialer: Dialer,
    events: Arc<Mutex<Vec<Change>>>,
}

impl Watcher {
    pub(super) fn new(api: Api, dialer: Dialer) -> Self {
        Self { api, dialer, events: Arc::default() }
    }

    pub(super) fn name(&self) -> String {
        format!("the {:?} watch on {}", self.api, self.dialer.0.endpoints.join(","))
    }

    /// The revision of the last event; 0 if there is none.
    pub(super) fn revision(&self) -> u64 {
        self.events.lock().unwrap().last().map_or(0, |event| event.revision)
    }

    /// The events up to and including a revision, in the order of their arrival.
    pub(super) fn events(&self, revision: u64) -> Vec<Change> {
        self.events.lock().unwrap().iter().filter(|event| event.revision <= revision).cloned().collect()
    }

    pub(super) async fn run(mut self) {
        match self.api {
            Api::Lograft => self.watch_lograft().await,
            Api::Etcd => loop {
                let client = self.dialer.next_etcd().await;
                let Err(status) = self.watch_etcd(&client).await;
                back_off(&status).await;
            },
        }
    }

    async fn watch_lograft(&self) {
        let request = v1::WatchRequest {
            prefix: WATCHED.into(),
            from_revision: 1,
            no_coalesce: true,
            ..Default::default()
        };
        let mut watch = self.dialer.lograft().watch(request);
        loop {
            match watch.next().await {
                Ok(response) => {
                    self.events.lock().unwrap().extend(response.events.into_iter().map(from_lograft))
                }
                Err(error) => {
                    assert!(error.is_transient(), "{}: {error}", self.name());
                    lograft_harness::pause().await;
                }
            }
        }
    }

    async fn watch_etcd(&self, client: &Etcd) -> Result<Infallible, Status> {
        let pb::RangeRequest { key, range_end, .. } = etcd::prefix(WATCHED);
        let start_revision = self.revision().cast_signed() + 1;
        let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

        let mut responses = client.server_stream("Watch/Watch", request).await?;
        loop {
            let response: pb::WatchResponse = etcd::next(&mut responses).await?;
            assert!(!response.canceled, "{}: {response:?}", self.name());
            self.events.lock().unwrap().extend(response.events.into_iter().map(from_etcd));
        }
    }
}

pub(super) fn from_lograft(event: v1::Event) -> Change {
    let is_set = event.r#type() == v1::event::Type::Set;
    let kv = event.kv.expect("a key");
    Change { revision: kv.mod_revision, key: kv.key, value: is_set.then_some(kv.value), lease: kv.lease }
}

fn from_etcd(event: mvccpb::Event) -> Change {
    let is_put = event.r#type() == mvccpb::event::EventType::Put;
    let kv = event.kv.expect("a key");
    let text = |bytes: &[u8]| str::from_utf8(bytes).expect("text").to_owned();
    Change {
        revision: kv.mod_revision.cast_unsigned(),
        key: text(&kv.key),
        value: is_put.then(|| text(&kv.value)),
        lease: kv.lease.cast_unsigned(),
    }
}
