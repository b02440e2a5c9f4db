//! Runs generated sequences against one server, and writes their transcripts.
//!
//! Requests depend only on the seed and on earlier responses, so two servers get the same ones until they first differ.

use bytes::Bytes;
use lograft::proto::etcd::etcdserverpb as pb;
use lograft_harness::TIMEOUT;
use prost::Message;
use tokio::time::timeout;

use crate::etcd_differential::client::{
    COMPACT, Client, DELETE, GRANT, KEEP_ALIVE, LEASES, PUT, RANGE, REVOKE, TIME_TO_LIVE, TXN, Transport,
};
use crate::etcd_differential::differences::{ERROR_PRECEDENCE, IDS, LEASE_ORDER, REMAINING_TTL};
use crate::etcd_differential::generate::Generator;
use crate::etcd_differential::transcript::{Line, Method};
use crate::etcd_differential::watch::Watches;

/// The number of generated requests in a sequence, without those that synchronize or clean up.
const STEPS: usize = 40;

/// The key that is written to take a revision.
pub(crate) const MARKER: &str = "marker";

/// The sequences of one seed on one server.
pub(crate) struct Run<'c> {
    pub(crate) client: &'c mut Client,
    pub(crate) generator: Generator,
    pub(crate) lines: Vec<Line>,
    pub(crate) watches: Watches,
    /// The number of sequences that have begun.
    sequences: u64,
}

impl<'c> Run<'c> {
    /// `client` must belong to a fresh server.
    pub(crate) fn new(client: &'c mut Client, seed: u64) -> Self {
        Self {
            client,
            generator: Generator::new(seed),
            lines: Vec::new(),
            watches: Watches::default(),
            sequences: 0,
        }
    }

    /// Runs the next sequence. It leaves the server without keys, leases or history.
    ///
    /// The error is the transcript of a sequence that could not be completed.
    pub(crate) async fn sequence(&mut self) -> Result<Vec<Line>, Vec<Line>> {
        let result = timeout(TIMEOUT, self.steps()).await.unwrap_or_else(|_| Err("timed out".to_owned()));
        let mut lines = std::mem::take(&mut self.lines);
        let Err(error) = result else { return Ok(lines) };
        lines.push(Line::Note(format!("aborted: {error}")));
        Err(lines)
    }

    async fn steps(&mut self) -> Result<(), String> {
        use Transport::{Gateway, GatewayCamelCase, Grpc};
        self.sequences += 1;
        // Once for each seed, but not in the first sequence, which needs an untouched server.
        if self.sequences == 2 {
            self.large_values().await?;
        }
        let transport = self.generator.pick(&[Grpc, Grpc, Grpc, Grpc, Gateway, GatewayCamelCase]);
        self.client.transport = transport;
        self.lines.push(Line::Note(format!("# A sequence over {transport:?}")));
        for _ in 0..STEPS {
            self.step().await?;
        }
        self.close_watches().await?;
        if transport != Grpc {
            self.watch_over_gateway().await?;
        }
        for lease in self.leases().await {
            self.revoke(lease.id).await;
        }
        self.clear().await;
        Ok(())
    }

    async fn step(&mut self) -> Result<(), String> {
        let generator = &mut self.generator;
        match generator.below(100) {
            0..25 => {
                let request = generator.put();
                self.put(request).await;
            }
            25..43 => {
                let request = generator.range();
                self.call::<_, pb::RangeResponse>(RANGE, request, |_| {}).await;
            }
            43..48 => {
                let request = generator.delete();
                self.call::<_, pb::DeleteRangeResponse>(DELETE, request, |_| {}).await;
            }
            48..71 => {
                let request = generator.txn();
                self.call::<_, pb::TxnResponse>(TXN, request, |_| {}).await;
            }
            71..74 => {
                let request = generator.compaction();
                // Whether a compaction overtakes a watch that is catching up would depend on timing.
                self.settle().await?;
                self.compact(request).await;
            }
            74..88 => self.lease_step().await,
            88..96 => {
                let request = generator.watch();
                self.create_watch(request).await?;
            }
            96..98 => {
                let id = generator.watch_id();
                self.settle().await?;
                self.cancel_watch(id).await?;
            }
            _ => self.request_progress().await?,
        }
        Ok(())
    }

    async fn lease_step(&mut self) {
        let id = self.generator.lease();
        match self.generator.below(14) {
            0..7 => {
                let request = self.generator.grant();
                self.call::<_, pb::LeaseGrantResponse>(GRANT, request, |_| {}).await;
            }
            7 | 8 => self.revoke(id).await,
            9 | 10 => {
                let request = pb::LeaseTimeToLiveRequest { id, keys: !self.generator.one_in(4) };
                let normalize = |response: &mut pb::LeaseTimeToLiveResponse| {
                    let elapsed_s = response.granted_ttl - response.ttl;
                    if response.ttl > 0
                        && (0..=TIMEOUT.as_secs() as i64).contains(&elapsed_s)
                        && REMAINING_TTL.is_allowed()
                    {
                        response.ttl = response.granted_ttl;
                    }
                    if LEASE_ORDER.is_allowed() {
                        response.keys.sort();
                    }
                };
                self.call(TIME_TO_LIVE, request, normalize).await;
            }
            11 => {
                let request = pb::LeaseKeepAliveRequest { id };
                self.call::<_, pb::LeaseKeepAliveResponse>(KEEP_ALIVE, request, |_| {}).await;
            }
            12 => drop(self.leases().await),
            _ => self.short_lease().await,
        }
    }

    /// Grants a lease with a short TTL and an id of the server's choice.
    async fn short_lease(&mut self) {
        let ttl = self.generator.pick(&[0, 1, 2, 3, -1, i64::MIN]);
        let mut id = 0;
        let normalize = |response: &mut pb::LeaseGrantResponse| {
            id = response.id;
            if IDS.is_allowed() {
                response.id = id.signum();
            }
        };
        self.call(GRANT, pb::LeaseGrantRequest { ttl, id: 0 }, normalize).await;
        // The lease may have expired already. It has no keys, so neither outcome takes a revision.
        let _ = self.client.call::<_, pb::LeaseRevokeResponse>(REVOKE, pb::LeaseRevokeRequest { id }).await;
    }

    async fn leases(&mut self) -> Vec<pb::LeaseStatus> {
        let normalize = |response: &mut pb::LeaseLeasesResponse| {
            if LEASE_ORDER.is_allowed() {
                response.leases.sort_by_key(|lease| lease.id);
            }
        };
        self.call(LEASES, pb::LeaseLeasesRequest {}, normalize).await.unwrap_or_default().leases
    }

    async fn revoke(&mut self, id: i64) {
        self.call::<_, pb::LeaseRevokeResponse>(REVOKE, pb::LeaseRevokeRequest { id }, |_| {}).await;
    }

    pub(crate) async fn put(&mut self, mut request: pb::PutRequest) {
        if request.ignore_value && request.lease != 0 && ERROR_PRECEDENCE.is_allowed() {
            let read = pb::RangeRequest { key: request.key.clone(), ..Default::default() };
            let found = self.client.call::<_, pb::RangeResponse>(RANGE, read).await;
            if found.is_ok_and(|found| found.count == 0) {
                request.lease = 0;
            }
        }
        self.call::<_, pb::PutResponse>(PUT, request, |_| {}).await;
    }

    /// Takes the next revision.
    pub(crate) async fn put_marker(&mut self) {
        self.put(pb::PutRequest { key: MARKER.into(), ..Default::default() }).await;
    }

    async fn compact(&mut self, request: pb::CompactionRequest) {
        if self.call::<_, pb::CompactionResponse>(COMPACT, request, |_| {}).await.is_some() {
            self.generator.compacted = request.revision;
        }
    }

    async fn delete_all(&mut self) {
        let request = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        self.call::<_, pb::DeleteRangeResponse>(DELETE, request, |_| {}).await;
    }

    async fn clear(&mut self) {
        self.delete_all().await;
        self.compact(pb::CompactionRequest { revision: self.generator.revision, physical: false }).await;
    }

    /// Writes a value that is too large, and deletes enough data in one revision for a watch to get fragments.
    async fn large_values(&mut self) -> Result<(), String> {
        self.client.transport = Transport::Grpc;
        self.lines.push(Line::Note("# Large values over Grpc".to_owned()));
        for (key, kib) in [("a", 1600), ("a", 600), ("b", 600), ("c", 600), ("d", 600)] {
            let value = Bytes::from(vec![b'x'; kib << 10]);
            self.put(pb::PutRequest { key: key.into(), value, ..Default::default() }).await;
        }
        for fragment in [true, false] {
            let key = "a".into();
            let range_end = "e".into();
            let watch =
                pb::WatchCreateRequest { key, range_end, prev_kv: true, fragment, ..Default::default() };
            self.create_watch(watch).await?;
        }
        self.delete_all().await;
        self.close_watches().await?;
        self.put_marker().await;
        self.clear().await;
        Ok(())
    }

    /// Sends a request, and adds it and its normalized response to the transcript. Returns `None` after an error.
    async fn call<Req: Message + 'static, Resp: Response>(
        &mut self,
        method: Method,
        request: Req,
        normalize: impl FnOnce(&mut Resp),
    ) -> Option<Resp> {
        self.lines.push(Line::request(method, &request));
        match self.client.call::<Req, Resp>(method, request).await {
            Ok(mut response) => {
                self.generator.revision = self.generator.revision.max(response.normalize_header());
                normalize(&mut response);
                self.lines.push(Line::response(method, &response));
                Some(response)
            }
            Err(error) => {
                self.lines.push(Line::Error(error));
                None
            }
        }
    }
}

pub(crate) trait Response: Message + Default + 'static {
    fn header(&mut self) -> Option<&mut pb::ResponseHeader>;

    /// Removes the ids and the term from the header, and returns its revision. A missing id or term becomes 1.
    fn normalize_header(&mut self) -> i64 {
        let Some(header) = self.header() else { return 0 };
        if IDS.is_allowed() {
            for id in [&mut header.cluster_id, &mut header.member_id, &mut header.raft_term] {
                *id = (*id == 0).into();
            }
        }
        header.revision
    }
}

macro_rules! responses {
    ($($message:ident)*) => {$(
        impl Response for pb::$message {
            fn header(&mut self) -> Option<&mut pb::ResponseHeader> {
                self.header.as_mut()
            }
        }
    )*};
}

responses! {
    RangeResponse PutResponse DeleteRangeResponse TxnResponse CompactionResponse WatchResponse LeaseGrantResponse
    LeaseRevokeResponse LeaseKeepAliveResponse LeaseTimeToLiveResponse LeaseLeasesResponse
}
