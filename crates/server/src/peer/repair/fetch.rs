//! Asks the other members for what a corrupt node has lost. [`RepairRounds`] makes the decisions. This module adds
//! the network and authentication.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lograft_actor::snapshot_files::{SnapshotFiles, load_threads};
use lograft_net::wording;
use lograft_node::config::limits::MAX_PEER_MESSAGE_BYTES;
use lograft_node::{
    AnnouncedLog, Dismissal, Envelope, NoOffer, Offer, Repair, RepairError, RepairRounds, RepairStep, Round,
    check_cluster, explain_conflict, explain_successor,
};
use lograft_proto::v1;
use lograft_proto::v1::repair_client::RepairClient;
use lograft_runtime::tasks::blocking;
use lograft_storage::snapshot::{Progress, SnapshotError, SnapshotFile, SnapshotReceiver};
use lograft_storage::{HostOs, LogOptions, Meta};
use lograft_types::{
    ClusterId, ClusterIdentity, LogIndex, Member, check_name, check_peer_urls, is_downgrade,
};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Status;
use tracing::warn;

use crate::peer::channel::PeerChannel;
use crate::peer::dialer::NoAnswer;
use crate::peer::link::keep_alive;
use crate::peer::service::refused;
use crate::peer::wire::repair::{offer_from_wire, snapshot_from_wire};
use crate::peer::{Dialer, wire};
use crate::tls::Certificate;

/// A connection is pinged after this long without data, and closed after as long again.
const SILENCE: Duration = Duration::from_secs(5);

/// How long a peer whose connection is alive may take for one message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Drives a [`Repair`] over the network, and shares it with the peer port.
#[derive(Debug)]
pub(crate) struct Fetcher {
    rounds: Arc<Mutex<RepairRounds<HostOs>>>,
    meta: Meta,
    pub(super) cluster: ClusterIdentity,
    /// What was intact when the repair began.
    pub(super) log: AnnouncedLog,
    dialer: Dialer,
    files: SnapshotFiles,
    /// Member names and peer URLs from the node's flags.
    listed: Vec<(String, String)>,
    /// Why the node must stop, once a member has dismissed it.
    pub(crate) dismissal: OnceLock<String>,
}

impl Fetcher {
    pub(crate) fn new(
        repair: Repair<HostOs>,
        meta: Meta,
        dialer: Dialer,
        files: SnapshotFiles,
        listed: Vec<(String, String)>,
    ) -> Self {
        let cluster = repair.identify(meta.cluster());
        let log = repair.announced_log();
        let rounds = Arc::new(Mutex::new(RepairRounds::new(repair, meta.peers.clone())));
        Self { rounds, meta, cluster, log, dialer, files, listed, dismissal: OnceLock::new() }
    }

    /// Authenticates a peer, and returns what this node has for it.
    pub(super) async fn offer(
        &self,
        envelope: Envelope,
        certificate: Option<&Arc<Certificate>>,
        range: RangeInclusive<LogIndex>,
    ) -> Result<Offer, Status> {
        envelope.check(self.meta.identity()).map_err(|refusal| refused(&refusal))?;
        let rounds = self.rounds.lock().await;
        let member = rounds.known_members().remove(&envelope.from);
        if certificate.is_some_and(|shown| {
            member.is_none_or(|member| {
                !shown.identifies(&member.name, &member.peer_urls, Some(envelope.cluster))
            })
        }) {
            return Err(Status::permission_denied("the certificate is not that of a known member"));
        }
        Ok(rounds.repair().offer(range))
    }

    /// Learns of a member from its handshake. With TLS, an unknown member must be listed in the node's flags, or have a
    /// certificate that names the cluster.
    pub(crate) async fn dialed_by(
        &self,
        hello: v1::HandshakeRequest,
        certificate: Option<&Arc<Certificate>>,
    ) {
        if check_cluster(&self.cluster, &wire::identity::from_handshake(&hello)).is_err() {
            return;
        }
        let envelope = wire::envelope!(hello);
        let name = hello.name;
        let Ok(peer_urls) = check_peer_urls(&name, &hello.peer_urls) else { return };
        let mut rounds = self.rounds.lock().await;
        let members = rounds.known_members().into_values().filter(|member| member.name == name);
        let listed = self.listed.iter().filter(|(listed, _)| *listed == name).map(|(_, url)| url.clone());
        let known_urls: Vec<_> = members.flat_map(|member| member.peer_urls).chain(listed).collect();
        let is_trusted = certificate.is_none_or(|shown| {
            shown.identifies(&name, &known_urls, Some(envelope.cluster))
                && (!known_urls.is_empty() || shown.is_bound_to(envelope.cluster))
        });
        if is_trusted && envelope.check(self.meta.identity()).is_ok() && check_name(&name).is_ok() {
            rounds.dialed_by(Member { id: envelope.from, name, peer_urls });
        }
    }

    /// Runs one round.
    pub(crate) async fn round(&self, options: LogOptions) -> Result<Round, RepairError> {
        let needs_spill = self.rounds.lock().await.needs_spill();
        if needs_spill {
            let mut rounds = Arc::clone(&self.rounds).lock_owned().await;
            blocking(move || rounds.spill()).await?;
        }

        let mut outstanding = FuturesUnordered::new();
        let mut clients = BTreeMap::new();
        let mut step = self.rounds.lock().await.begin();
        loop {
            step = match step {
                RepairStep::Ask(peers, range) => {
                    for peer in peers {
                        let range = range.clone();
                        outstanding.push(async move { (peer.id, self.ask(&peer, &range).await) });
                    }
                    RepairStep::Wait
                }
                RepairStep::Wait => {
                    let (peer, result) = outstanding.next().await.expect("a request should be outstanding");
                    let answer = match result {
                        Ok((client, offer)) => {
                            clients.insert(peer, client);
                            Ok(offer)
                        }
                        Err(status) if wire::removed_at(&status).is_some() => Err(NoOffer::Removed),
                        Err(status) => Err(NoOffer::Failed(wording::status_message(&status))),
                    };
                    self.rounds.lock().await.answered(peer, answer)
                }
                RepairStep::Download(peer, range) => {
                    let client = clients.remove(&peer.id).expect("the peer should have made an offer");
                    let request = self.request(&peer, &range);
                    let result = download(&peer.name, client, request, self.files.dir().to_owned()).await;
                    let result = result.map_err(|status| wording::status_message(&status));
                    self.rounds.lock().await.downloaded(peer.id, result)
                }
                RepairStep::Finish => {
                    let mut rounds = Arc::clone(&self.rounds).lock_owned().await;
                    return blocking(move || rounds.finish(options)).await;
                }
                RepairStep::End(round) => return Ok(round),
            };
        }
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
            hashed_revisions: Vec::new(),
            cluster_identity: wire::identity::json(&self.cluster),
            log: wire::identity::json(&self.log),
            url: String::new(),
        }
    }

    /// Asks a peer at all its URLs at once.
    async fn ask(
        &self,
        peer: &Member,
        range: &RangeInclusive<LogIndex>,
    ) -> Result<(RepairClient<PeerChannel>, Offer), Status> {
        let listed = self.listed.iter().filter(|(name, _)| *name == peer.name).map(|(_, url)| url);
        // The log may have lost the peer's move to TLS, but the metadata has it.
        let recorded = self.meta.peers.iter().flatten().find(|member| member.id == peer.id).unwrap_or(peer);
        let mut urls: Vec<_> =
            peer.peer_urls.iter().chain(&recorded.peer_urls).chain(listed).cloned().collect();
        urls.retain(|url| !is_downgrade(&peer.peer_urls, url) && !is_downgrade(&recorded.peer_urls, url));
        urls.sort_unstable();
        urls.dedup();
        if urls.is_empty() {
            return Err(Status::unavailable("the member has no known peer URL"));
        }
        let attempts: Vec<_> = urls.into_iter().map(|url| self.ask_at(peer, url, range).boxed()).collect();
        Ok(in_time(select_ok(attempts)).await?.0)
    }

    /// Notes a dismissal from a member's address. The log may have lost the latest addresses, but the metadata has
    /// them.
    fn check_dismissal(&self, peer: &Member, url: &str, status: &Status) {
        let recorded = self.meta.peers.as_ref().unwrap_or(&self.meta.members);
        let Some(member) = recorded.iter().find(|member| member.id == peer.id) else { return };
        if member.peer_urls.first().is_none_or(|configured| configured != url) {
            return;
        }
        let why = match wire::identity::dismissal_in(status) {
            Some(Dismissal::Superseded { name, successor, .. }) if name == member.name => {
                explain_successor(&self.meta.name, &name, successor, None)
            }
            Some(Dismissal::Outvoted) => explain_conflict(&self.meta.name, &member.name),
            Some(Dismissal::Superseded { .. }) | None => return,
        };
        self.dismissal.get_or_init(|| why);
    }

    async fn ask_at(
        &self,
        peer: &Member,
        url: String,
        range: &RangeInclusive<LogIndex>,
    ) -> Result<(RepairClient<PeerChannel>, Offer), Status> {
        let mut client =
            connect(&self.dialer, &peer.name, &url).await.map_err(|failure| failed(failure.why))?;
        let response = client.fetch(v1::FetchRequest { url: url.clone(), ..self.request(peer, range) }).await;
        let response = response.inspect_err(|status| self.check_dismissal(peer, &url, status))?;
        let offer = offer_from_wire(response.into_inner());
        let offer = offer.map_err(|refusal| refused(&refusal))?;
        Ok((client, offer))
    }
}

pub(super) async fn connect(
    dialer: &Dialer,
    peer: &str,
    url: &str,
) -> Result<RepairClient<PeerChannel>, NoAnswer> {
    let channel = dialer.connect_once(peer, url, keep_alive(SILENCE)).await?;
    Ok(RepairClient::new(channel).max_decoding_message_size(MAX_PEER_MESSAGE_BYTES))
}

/// Downloads a peer's snapshot into `dir`, and verifies it.
pub(super) async fn download(
    peer: &str,
    mut client: RepairClient<PeerChannel>,
    request: v1::FetchRequest,
    dir: PathBuf,
) -> Result<SnapshotFile<HostOs>, Status> {
    let mut chunks = in_time(client.fetch_snapshot(request.clone())).await?.into_inner();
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
