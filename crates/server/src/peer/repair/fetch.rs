//! Asks the other members for what a corrupt node has lost.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lograft_actor::snapshot_files::{SnapshotFiles, load_threads};
use lograft_actor::tasks::blocking;
use lograft_net::wording;
use lograft_node::limits::MAX_PEER_MESSAGE_BYTES;
use lograft_node::{Envelope, Offer, Repair, RepairError};
use lograft_proto::v1;
use lograft_proto::v1::repair_client::RepairClient;
use lograft_storage::snapshot::{Progress, SnapshotError, SnapshotFile, SnapshotReceiver};
use lograft_storage::{HostOs, LogOptions, Meta};
use lograft_types::{ClusterId, LogIndex, MAX_MEMBERS, Member, NodeId, check_name, check_peer_urls};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;
use tracing::{info, warn};

use crate::peer::link::keep_alive;
use crate::peer::service::refused;
use crate::peer::wire::repair::{offer_from_wire, snapshot_from_wire};
use crate::peer::{Dialer, wire};
use crate::tls::Certificate;

/// A connection is pinged after this long without data, and closed after as long again.
const SILENCE: Duration = Duration::from_secs(5);

/// How long a peer whose connection is alive may take for one message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The outcome of one round of requests.
#[derive(Debug)]
pub(crate) enum Round {
    /// The log is whole and rewritten.
    Done,
    /// Less is missing than before.
    Progress,
    /// A peer reports that this node is no longer a member.
    Removed,
    /// No peer has supplied the first missing entry.
    Stalled {
        missing: Vec<RangeInclusive<LogIndex>>,
        /// The number of peers that were asked.
        peers: usize,
        /// The names of the peers whose request has failed, with the reason.
        failures: BTreeMap<String, String>,
    },
}

/// Drives a [`Repair`] over the network, and shares it with the peer port.
#[derive(Debug)]
pub(crate) struct Fetcher {
    state: Arc<Mutex<State>>,
    meta: Meta,
    dialer: Dialer,
    files: SnapshotFiles,
    /// Member names and peer URLs from the node's flags.
    listed: Vec<(String, String)>,
}

#[derive(Debug)]
struct State {
    repair: Repair<HostOs>,
    /// The members that have dialed this node, with the URLs that they announce.
    callers: BTreeMap<NodeId, Member>,
    /// Whether no peer answered the last round. The configuration may be among the lost entries.
    is_isolated: bool,
}

impl State {
    fn members(&self) -> Vec<Member> {
        let mut members = self.repair.members();
        for caller in self.callers.values() {
            match members.iter_mut().find(|member| member.id == caller.id) {
                Some(member) if member.name == caller.name => {
                    member.peer_urls.extend_from_slice(&caller.peer_urls)
                }
                None if self.is_isolated => members.push(caller.clone()),
                Some(_) | None => {}
            }
        }
        members
    }
}

impl Fetcher {
    pub(crate) fn new(
        repair: Repair<HostOs>,
        meta: Meta,
        dialer: Dialer,
        files: SnapshotFiles,
        listed: Vec<(String, String)>,
    ) -> Self {
        let state = Arc::new(Mutex::new(State { repair, callers: BTreeMap::new(), is_isolated: false }));
        Self { state, meta, dialer, files, listed }
    }

    /// Authenticates a peer, and returns what this node has for it.
    pub(super) async fn offer(
        &self,
        envelope: Envelope,
        certificate: Option<&Arc<Certificate>>,
        range: RangeInclusive<LogIndex>,
    ) -> Result<Offer, Status> {
        envelope.check(self.meta.identity()).map_err(|refusal| refused(&refusal))?;
        let state = self.state.lock().await;
        let member = state.repair.members().into_iter().find(|member| member.id == envelope.from);
        if certificate.is_some_and(|shown| {
            member.is_none_or(|member| {
                !shown.identifies(&member.name, &member.peer_urls, Some(envelope.cluster))
            })
        }) {
            return Err(Status::permission_denied("the certificate is not that of a known member"));
        }
        Ok(state.repair.offer(range))
    }

    /// Learns of a member from its handshake. With TLS, an unknown member must be listed in the node's flags, or have a
    /// certificate that names the cluster.
    pub(crate) async fn dialed_by(
        &self,
        hello: v1::HandshakeRequest,
        certificate: Option<&Arc<Certificate>>,
    ) {
        let (envelope, name) = (wire::envelope!(hello), hello.name);
        let Ok(peer_urls) = check_peer_urls(&name, &hello.peer_urls) else { return };
        let mut state = self.state.lock().await;
        let members = state.repair.members().into_iter().filter(|member| member.name == name);
        let listed = self.listed.iter().filter(|(listed, _)| *listed == name).map(|(_, url)| url.clone());
        let known_urls: Vec<_> = members.flat_map(|member| member.peer_urls).chain(listed).collect();
        let is_trusted = certificate.is_none_or(|shown| {
            shown.identifies(&name, &known_urls, Some(envelope.cluster))
                && (!known_urls.is_empty() || shown.is_bound_to(envelope.cluster))
        });
        if is_trusted
            && envelope.check(self.meta.identity()).is_ok()
            && check_name(&name).is_ok()
            && state.callers.len() < MAX_MEMBERS
        {
            state.callers.insert(envelope.from, Member { id: envelope.from, name, peer_urls });
        }
    }

    /// Finishes the repair, or asks all peers for the first missing entries. Entries are preferred to a snapshot.
    pub(crate) async fn round(&self, options: LogOptions) -> Result<Round, RepairError> {
        let mut state = Arc::clone(&self.state).lock_owned().await;
        let missing: Vec<_> = state.repair.missing().collect();
        let Some(range) = missing.first().cloned() else {
            let is_done = blocking(move || state.repair.finish(options)).await?;
            return Ok(if is_done { Round::Done } else { Round::Progress });
        };
        let peers: Vec<_> = state.members().into_iter().filter(|peer| peer.id != self.meta.node_id).collect();
        drop(state);
        let mut asked = FuturesUnordered::new();
        for peer in &peers {
            asked.push(self.ask(peer, &range).map(move |answer| (peer, answer)));
        }
        let (mut offers, mut failures, mut snapshots) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        while let Some((peer, answer)) = asked.next().await {
            match answer {
                Ok((_, offer)) if self.state.lock().await.repair.accept(&offer) => {
                    info!(peer = peer.name, first = %range.start(), entries = offer.entries.len(), "fetched lost entries");
                    return Ok(Round::Progress);
                }
                Ok((client, offer)) => {
                    snapshots.extend(offer.snapshot.map(|_| (peer, client)));
                    offers.insert(peer.id, offer);
                }
                Err(status) if wire::removed_at(&status).is_some() => return Ok(Round::Removed),
                Err(status) => drop(failures.insert(peer.name.clone(), wording::status_message(&status))),
            }
        }
        for (peer, client) in snapshots {
            match download(&peer.name, client, self.request(peer, &range), self.files.dir().to_owned()).await
            {
                Ok(file) => {
                    self.state.lock().await.repair.use_snapshot(file);
                    return Ok(Round::Progress);
                }
                Err(status) => drop(failures.insert(peer.name.clone(), wording::status_message(&status))),
            }
        }
        let mut state = self.state.lock().await;
        state.is_isolated = offers.is_empty();
        Ok(if state.repair.drop_uncommitted(&offers) {
            Round::Progress
        } else {
            Round::Stalled { missing, peers: peers.len(), failures }
        })
    }

    fn request(&self, to: &Member, range: &RangeInclusive<LogIndex>) -> v1::FetchRequest {
        v1::FetchRequest {
            cluster_id: self.meta.cluster_id.get(),
            from: self.meta.node_id.get(),
            to: to.id.get(),
            incarnation: self.meta.incarnation,
            added_index: self.meta.added_index.get(),
            first_index: range.start().get(),
            last_index: range.end().get(),
        }
    }

    /// Asks a peer at all its URLs at once.
    async fn ask(
        &self,
        peer: &Member,
        range: &RangeInclusive<LogIndex>,
    ) -> Result<(RepairClient<Channel>, Offer), Status> {
        let listed = self.listed.iter().filter(|(name, _)| *name == peer.name).map(|(_, url)| url);
        let mut urls: Vec<_> = peer.peer_urls.iter().chain(listed).cloned().collect();
        // A peer that is known to have TLS is never asked without it.
        if urls.iter().any(|url| url.starts_with("https://")) {
            urls.retain(|url| url.starts_with("https://"));
        }
        urls.sort_unstable();
        urls.dedup();
        if urls.is_empty() {
            return Err(Status::unavailable("the member has no known peer URL"));
        }
        let attempts: Vec<_> = urls.into_iter().map(|url| self.ask_at(peer, url, range).boxed()).collect();
        Ok(in_time(select_ok(attempts)).await?.0)
    }

    async fn ask_at(
        &self,
        peer: &Member,
        url: String,
        range: &RangeInclusive<LogIndex>,
    ) -> Result<(RepairClient<Channel>, Offer), Status> {
        let mut client = connect(&self.dialer, &peer.name, &url).await?;
        let offer = offer_from_wire(client.fetch(self.request(peer, range)).await?.into_inner());
        Ok((client, offer.map_err(|refusal| refused(&refusal))?))
    }
}

pub(super) async fn connect(dialer: &Dialer, peer: &str, url: &str) -> Result<RepairClient<Channel>, Status> {
    let channel = dialer.connect_once(peer, url, keep_alive(SILENCE)).await;
    let channel = channel.map_err(|error| Status::unavailable(wording::root_cause(&error)))?;
    Ok(RepairClient::new(channel).max_decoding_message_size(MAX_PEER_MESSAGE_BYTES))
}

/// Downloads a peer's snapshot into `dir`, and verifies it.
pub(super) async fn download(
    peer: &str,
    mut client: RepairClient<Channel>,
    request: v1::FetchRequest,
    dir: PathBuf,
) -> Result<SnapshotFile<HostOs>, Status> {
    let mut chunks = in_time(client.fetch_snapshot(request)).await?.into_inner();
    let ended = || failed("the snapshot is incomplete");
    let mut chunk = in_time(chunks.message()).await?.ok_or_else(ended)?;
    let info =
        chunk.snapshot.map(snapshot_from_wire).filter(|info| info.id.index.get() >= request.first_index);
    let info = info.ok_or_else(|| failed("the snapshot does not cover the lost entry"))?;
    let cluster = ClusterId::new(request.cluster_id);
    let mut receiver = blocking(move || SnapshotReceiver::begin(HostOs, &dir, info.id, info.size_bytes))
        .await
        .map_err(failed)?;
    warn!(peer, index = %info.id.index, bytes = info.size_bytes, "fetching a snapshot from another member");
    loop {
        let store =
            move || receiver.chunk(receiver.next_offset(), &chunk.data, chunk.crc32c).map(|_| receiver);
        receiver = blocking(store).await.map_err(failed)?;
        if receiver.is_complete() {
            return blocking(move || install(receiver, cluster)).await.map_err(failed);
        }
        chunk = in_time(chunks.message()).await?.ok_or_else(ended)?;
    }
}

fn install(
    mut receiver: SnapshotReceiver<HostOs>,
    cluster: ClusterId,
) -> Result<SnapshotFile<HostOs>, SnapshotError> {
    loop {
        let Progress::Done(file) = receiver.step()? else { continue };
        if file.header().cluster != cluster {
            return Err(file.corrupt("it belongs to another cluster"));
        }
        lograft_node::verify(&file, load_threads())?;
        return receiver.install(file);
    }
}

pub(super) async fn in_time<T>(message: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(MESSAGE_TIMEOUT, message)
        .await
        .map_err(|_| failed(format!("no response within {MESSAGE_TIMEOUT:?}")))?
}

fn failed(why: impl ToString) -> Status {
    Status::unavailable(why.to_string())
}
