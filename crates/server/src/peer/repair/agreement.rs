//! How members agree on one first state, after they have converted etcd's files or restored a backup that was growing.
//!
//! Each offers its own snapshot, and asks all others. They choose the most advanced log, as an election would
//! (Raft §5.4.1), so the state has every committed entry. A majority would suffice for that. But a member that is not
//! heard from may still run etcd, and serve stale data under the same cluster id.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use lograft_actor::sanitize::sanitize;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_net::wording;
use lograft_node::{Envelope, Offer, SnapshotInfo};
use lograft_proto::v1;
use lograft_proto::v1::repair_server::RepairServer;
use lograft_storage::snapshot::{self, SnapshotError};
use lograft_storage::{HostOs, Meta};
use lograft_types::{ConfiguredMember, Identity, Membership, NodeId};
use tonic::Status;

use super::fetch::{connect, download, in_time};
use super::{RepairService, Source};
use crate::peer::Dialer;
use crate::peer::service::refused;
use crate::peer::wire::repair::offer_from_wire;
use crate::tls::Certificate;

/// A state with which the cluster could start.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    /// The member that offers it.
    from: NodeId,
    pub(crate) snapshot: SnapshotInfo,
    pub(crate) membership: Membership,
    pub(super) state: v1::Agreement,
}

impl Candidate {
    fn log(&self) -> impl Ord + use<> {
        (self.snapshot.last.term, self.snapshot.last.index)
    }

    fn member(&self) -> &ConfiguredMember {
        self.membership.member(self.from).expect("a candidate should list its own member")
    }

    pub(crate) fn equals(&self, other: &Self) -> bool {
        (self.snapshot.last, &self.state.state_hash, &self.membership)
            == (other.snapshot.last, &other.state.state_hash, &other.membership)
    }
}

/// The outcome of one round of requests.
#[derive(Debug)]
pub(crate) enum Round {
    /// All members have answered, and this is the state to start with.
    Chosen(Candidate),
    /// These members have not answered, each for its reason.
    Waiting(BTreeMap<String, String>),
    /// The members' data cannot come from one history, for this reason.
    Conflict(String),
}

/// This node's side of the exchange.
#[derive(Debug)]
pub(crate) struct Agreement {
    identity: Identity,
    files: SnapshotFiles,
    /// Names and peer URLs that override those in the snapshot.
    moved: Vec<(String, String)>,
    pub(crate) candidate: Candidate,
}

impl Agreement {
    /// Offers the snapshot with which `dir` was made.
    pub(crate) fn open(
        dir: &Path,
        meta: &Meta,
        is_chosen: bool,
        moved: Vec<(String, String)>,
    ) -> Result<Arc<Self>, SnapshotError> {
        let file = snapshot::open_at(
            &HostOs,
            dir,
            meta.restored_from.map(|id| id.index).unwrap_or_default(),
            meta.cluster_id,
        )?;
        let header = file.header();
        let candidate = Candidate {
            from: meta.node_id,
            snapshot: SnapshotInfo {
                id: file.id(),
                last: header.last,
                keys: header.keys,
                size_bytes: file.size_bytes(),
            },
            membership: header.configuration.clone(),
            state: v1::Agreement {
                revision: header.revision.get(),
                state_hash: header.state_hash.to_be_bytes().to_vec().into(),
                is_chosen,
            },
        };
        Ok(Arc::new(Self {
            identity: meta.identity(),
            files: SnapshotFiles::new(dir, meta.cluster_id),
            moved,
            candidate,
        }))
    }

    pub(crate) fn server(self: &Arc<Self>) -> RepairServer<RepairService> {
        RepairService::server(Source::Agreement(Arc::clone(self)), self.files.clone())
    }

    /// Authenticates a peer, and returns what this node has.
    pub(super) fn offer(
        &self,
        envelope: Envelope,
        certificate: Option<&Arc<Certificate>>,
    ) -> Result<Offer, Status> {
        envelope.check(self.identity).map_err(|refusal| refused(&refusal))?;
        let Candidate { snapshot, membership, .. } = self.candidate.clone();
        let is_shown = |member: &ConfiguredMember| {
            certificate
                .is_none_or(|shown| shown.identifies(&member.name, &member.peer_urls, Some(envelope.cluster)))
        };
        if !membership.member(envelope.from).is_some_and(is_shown) {
            return Err(Status::permission_denied(
                "the caller is not a member, or its certificate is not that member's",
            ));
        }
        Ok(Offer {
            entries: Vec::new(),
            first_term: None,
            committed: snapshot.last,
            leads: false,
            snapshot: Some(snapshot),
            membership,
        })
    }

    /// Asks the members of `asked`, and replaces that with the most advanced configuration among the answers.
    pub(crate) async fn round(&self, dialer: &Dialer, asked: &mut Membership) -> Round {
        let peers = asked.members.iter().filter(|member| member.id != self.identity.node);
        let answers: Vec<_> = peers.clone().map(|peer| in_time(self.ask(dialer, peer))).collect();
        let (mut all, mut missing) = (vec![self.candidate.clone()], BTreeMap::new());
        for (answer, peer) in join_all(answers).await.into_iter().zip(peers) {
            match answer {
                Ok(candidate) => all.push(candidate),
                Err(status) if status.code() == tonic::Code::Unimplemented => drop(
                    missing.insert(peer.name.clone(), "it has no restored or converted data yet".to_owned()),
                ),
                Err(status) => {
                    drop(missing.insert(peer.name.clone(), sanitize(&wording::status_message(&status), 200)))
                }
            }
        }
        let best = all
            .iter()
            .max_by_key(|candidate| (candidate.state.is_chosen, candidate.log(), Reverse(candidate.from)))
            .unwrap_or(&self.candidate);
        let contents = |candidate: &Candidate| (candidate.state.revision, candidate.snapshot.keys);
        let conflicts = |other: &&Candidate| {
            other.log() > best.log() || other.log() == best.log() && contents(other) != contents(best)
        };
        if let Some(other) = all.iter().find(conflicts) {
            let [one, other] = [best, other].map(|candidate| {
                format!("{} (revision {})", candidate.member().name, candidate.state.revision)
            });
            let cause =
                "they were restored from different snapshots, or one has changed since the others agreed";
            return Round::Conflict(format!("{one} and {other} have different data: {cause}"));
        }
        let is_settled = std::mem::replace(asked, best.membership.clone()) == *asked;
        if is_settled && missing.is_empty() { Round::Chosen(best.clone()) } else { Round::Waiting(missing) }
    }

    async fn ask(&self, dialer: &Dialer, peer: &ConfiguredMember) -> Result<Candidate, Status> {
        let mut response =
            connect(dialer, &peer.name, self.url(peer)).await?.fetch(self.request(peer)).await?.into_inner();
        let state = response.agreement.take();
        let Offer { snapshot, membership, .. } =
            offer_from_wire(response).map_err(|refusal| refused(&refusal))?;
        let lists_both = [peer.id, self.identity.node].iter().all(|id| membership.member(*id).is_some());
        let (snapshot, state) = snapshot
            .zip(state)
            .filter(|_| lists_both)
            .ok_or_else(|| Status::unavailable("it belongs to a running Lograft cluster"))?;
        Ok(Candidate { from: peer.id, snapshot, membership, state })
    }

    /// Copies another member's snapshot into `dir`.
    pub(crate) async fn download(
        &self,
        dialer: &Dialer,
        chosen: &Candidate,
        dir: &Path,
    ) -> Result<(), Status> {
        let peer = chosen.member();
        let client = in_time(connect(dialer, &peer.name, self.url(peer))).await?;
        let file = download(&peer.name, client, self.request(peer), dir.to_owned()).await?;
        if file.id() == chosen.snapshot.id {
            Ok(())
        } else {
            Err(Status::aborted("the snapshot has changed"))
        }
    }

    fn request(&self, to: &ConfiguredMember) -> v1::FetchRequest {
        v1::FetchRequest {
            cluster_id: self.identity.cluster.get(),
            from: self.identity.node.get(),
            to: to.id.get(),
            first_index: 1,
            last_index: 1,
            ..Default::default()
        }
    }

    fn url<'a>(&'a self, member: &'a ConfiguredMember) -> &'a str {
        let moved = self.moved.iter().find(|(name, _)| *name == member.name).map(|(_, url)| url);
        moved.or(member.peer_urls.first()).map_or("", String::as_str)
    }
}
