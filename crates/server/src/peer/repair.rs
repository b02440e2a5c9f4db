//! The network side of a [`Repair`](lograft_node::Repair): the `Repair` service of every member, and the rounds in
//! which a corrupt node asks its peers (`fetch`).
//!
//! The service returns any of the cluster's data, so only a member may call it, unless the port requires no
//! certificate and authentication is disabled.

pub(crate) mod agreement;
mod fetch;

use std::ops::RangeInclusive;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_actor::pace::Pace;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_node::config::limits::MIB;
use lograft_node::{AnnouncedLog, Envelope, Event, HandshakeInfo, Offer, Refusal, check_cluster};
use lograft_proto::v1;
use lograft_proto::v1::repair_server::{Repair as RepairApi, RepairServer};
use lograft_runtime::tasks::blocking;
use lograft_storage::snapshot::{SnapshotError, SnapshotId};
use lograft_storage::{HostOs, LogReader};
use lograft_types::{ClusterIdentity, Instance, LogIndex, MAX_COUNTER};
use tonic::{Request, Response, Status};

use super::service::{gone, refused};
use super::wire::repair::{offer_to_wire, snapshot_to_wire};
use super::{Dialback, MAX_UNAUTHENTICATED_BYTES, RaftService, wire};
pub(crate) use fetch::Fetcher;
pub(crate) use lograft_node::Round;

/// The rate limit for sending a snapshot, which keeps it from delaying the log's flushes.
const BYTES_PER_SECOND: u64 = 96 << 20;

/// Where a member's offers come from.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    /// A running node.
    Node(Arc<RaftService>, LogReader<HostOs>),
    /// A node that is being repaired itself.
    Salvage(Arc<Fetcher>),
    /// A node that has not chosen its first state yet, or has only just done so.
    Agreement(Arc<agreement::Agreement>),
}

/// Implements the `lograft.v1.Repair` gRPC service.
#[derive(Clone, Debug)]
pub(crate) struct RepairService {
    source: Source,
    files: SnapshotFiles,
    dialback: Dialback,
}

impl RepairService {
    pub(crate) fn server(source: Source, files: SnapshotFiles, dialback: Dialback) -> RepairServer<Self> {
        RepairServer::new(Self { source, files, dialback })
            .max_decoding_message_size(MAX_UNAUTHENTICATED_BYTES)
    }

    /// Authenticates the caller. Returns the offer, and the entries that are still to be read from the log.
    async fn offer(&self, request: &Request<v1::FetchRequest>) -> Result<(Offer, Entries), Status> {
        let fetch = Fetch::decode(request)?;
        // A member of another cluster has no proof, but must learn the true reason.
        match &self.source {
            Source::Node(..) => Ok(()),
            Source::Salvage(fetcher) => check_cluster(&fetcher.cluster, &fetch.cluster),
            Source::Agreement(own) => fetch.envelope.check(own.identity),
        }
        .map_err(|refusal| refused(&refusal))?;
        // A running node checks the caller itself, because it first tells a former member why it is refused.
        if !matches!(self.source, Source::Node(..)) {
            self.dialback.caller(request.extensions()).check().map_err(|refusal| refused(&refusal))?;
        }
        let (offer, unread) = match &self.source {
            Source::Node(raft, _) => fetch.ask_node(raft).await?,
            Source::Salvage(fetcher) => (fetch.ask_salvage(fetcher).await?, fetch.entries.clone()),
            Source::Agreement(own) => {
                (own.offer(fetch.envelope, request.extensions().get())?, fetch.entries.clone())
            }
        };

        // Another directory of a member has the same cluster identity.
        if let Some(member) = offer.membership.member(fetch.envelope.from)
            && member.incarnation != 0
            && member.incarnation != fetch.envelope.incarnation
        {
            return Err(refused(&Refusal::OtherDirectory { name: member.name.clone() }));
        }
        Ok((offer, unread))
    }

    /// Has a running node replace a snapshot that cannot be read.
    async fn unreadable(&self, id: SnapshotId, error: SnapshotError) -> Status {
        if let Source::Node(raft, _) = &self.source
            && error.is_permanent()
        {
            // Ignore the error: the next start detects the corruption again.
            let _ = raft.actor.report(Event::SnapshotCorrupt { id, reason: error.to_string() }).await;
        }
        Status::unavailable(error.to_string())
    }
}

type Entries = RangeInclusive<LogIndex>;

/// A request for lost entries, and what its sender says about itself.
struct Fetch<'a> {
    request: &'a Request<v1::FetchRequest>,
    envelope: Envelope,
    entries: Entries,
    cluster: ClusterIdentity,
    log: AnnouncedLog,
}

impl<'a> Fetch<'a> {
    fn decode(request: &'a Request<v1::FetchRequest>) -> Result<Self, Status> {
        let message = request.get_ref();
        let envelope = wire::envelope!(message);
        if !(1..=message.last_index).contains(&message.first_index) || message.last_index >= MAX_COUNTER {
            return Err(refused(&Refusal::Malformed("the range of entries is invalid".to_owned())));
        }

        Ok(Self {
            request,
            envelope,
            entries: LogIndex::new(message.first_index)..=LogIndex::new(message.last_index),
            cluster: wire::identity::decode(&message.cluster_identity, Instance::new(envelope.cluster)),
            log: serde_json::from_slice(&message.log).unwrap_or_default(),
        })
    }

    /// Gets the offer of a running node, and the entries that it has not cached. Its refusals also tell a caller that
    /// it was removed or superseded.
    async fn ask_node(&self, raft: &RaftService) -> Result<(Offer, Entries), Status> {
        let message = self.request.get_ref();
        let from = self.envelope.from;
        if let Err(refusal) = check_cluster(&raft.cluster(), &self.cluster) {
            return Err(raft.refuse_cluster(from, &refusal, &message.url).await);
        }
        self.envelope.check(raft.actor.identity()).map_err(|refusal| refused(&refusal))?;

        if let Err(refusal) = raft.auth(self.request.extensions()).check_member(from).await {
            let added_index = Some(LogIndex::new(message.added_index));
            let caller = HandshakeInfo { log: Some(Box::new(self.log.clone())), ..HandshakeInfo::default() };
            return Err(raft.refuse_unauthenticated(from, added_index, Some(caller), refusal).await);
        }

        let (offer, unread) = raft.actor.offer(self.entries.clone()).await.map_err(gone)?;
        if raft.actor.announced_log.borrow().as_ref().is_some_and(|own| own.conflicts(&self.log)) {
            return Err(raft.refuse(from, &self.other_history(&offer)).await);
        }
        Ok((offer, unread))
    }

    /// Gets the offer of a node that is being repaired itself.
    async fn ask_salvage(&self, fetcher: &Arc<Fetcher>) -> Result<Offer, Status> {
        let certificate = self.request.extensions().get();
        let offer = fetcher.offer(self.envelope, certificate, self.entries.clone()).await?;
        if fetcher.log.conflicts(&self.log) {
            return Err(refused(&self.other_history(&offer)));
        }
        Ok(offer)
    }

    /// Refuses a caller whose lost entries may have the same ids as the offered ones, but other commands.
    fn other_history(&self, offer: &Offer) -> Refusal {
        let name = |id| match offer.membership.member(id) {
            Some(member) => member.name.clone(),
            None => format!("node {id}"),
        };
        Refusal::OtherHistory { own: name(self.envelope.to), peer: name(self.envelope.from) }
    }
}

#[tonic::async_trait]
impl RepairApi for RepairService {
    async fn fetch(&self, request: Request<v1::FetchRequest>) -> Result<Response<v1::FetchResponse>, Status> {
        let (mut offer, unread) = self.offer(&request).await?;
        if let Source::Node(raft, reader) = self.source.clone() {
            let corruption;
            (corruption, offer) = blocking(move || (offer.read_entries(&reader, unread), offer)).await;
            if let Some(event) = corruption {
                raft.actor.report(event).await.map_err(gone)?;
            }
        }
        let mut response = offer_to_wire(offer).map_err(|error| Status::internal(error.to_string()))?;
        if let Source::Agreement(own) = &self.source {
            response.agreement = Some(own.respond(request.get_ref()).await);
        }
        Ok(Response::new(response))
    }

    type FetchSnapshotStream = BoxStream<'static, Result<v1::FetchSnapshotResponse, Status>>;

    async fn fetch_snapshot(
        &self,
        request: Request<v1::FetchRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        let (offer, _) = self.offer(&request).await?;
        let info = offer.snapshot.ok_or_else(|| Status::not_found("no snapshot covers the entry"))?;
        let files = self.files.clone();
        let file = match blocking(move || files.open_file(info.id)).await {
            Ok(file) => file.into_bytes(),
            Err(error) => return Err(self.unreadable(info.id, error).await),
        };

        let state = (self.clone(), file, Pace::new(BYTES_PER_SECOND));
        let chunks = stream::try_unfold(state, move |(service, mut file, mut pace)| async move {
            let (read, file) = blocking(move || (file.next(MIB), file)).await;
            let data = match read {
                Ok(data) if data.is_empty() => return Ok(None),
                Ok(data) => data,
                Err(error) => return Err(service.unreadable(info.id, error).await),
            };
            tokio::time::sleep(pace.pause_after(data.len() as u64)).await;

            let crc32c = crc32c::crc32c(&data);
            let chunk = v1::FetchSnapshotResponse {
                snapshot: Some(snapshot_to_wire(info)),
                data: data.into(),
                crc32c,
            };
            Ok(Some((chunk, (service, file, pace))))
        });
        Ok(Response::new(chunks.boxed()))
    }
}
