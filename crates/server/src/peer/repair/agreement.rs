//! How members agree on one first state, after they have converted their files or restored a backup that was growing.
//!
//! Each offers its own snapshot, and asks all others in rounds, until their answers allow a [`decision`]. This module
//! has the messages, and leaves all timing to its caller.

mod decision;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_node::{Envelope, Offer, SnapshotInfo};
use lograft_proto::v1;
use lograft_proto::v1::repair_server::RepairServer;
use lograft_runtime::sanitize::sanitize;
use lograft_runtime::tasks::blocking;
use lograft_storage::snapshot::{self, SnapshotError, SnapshotId};
use lograft_storage::{FirstState, HostOs, Meta};
use lograft_types::{ConfiguredMember, Identity, Membership, NodeId, Revision, is_downgrade};
use tonic::Status;
use tracing::warn;

use super::fetch::{connect, download, in_time};
use super::{RepairService, Source};
use crate::fingerprint::{Contents, Fingerprint, Footprint, state_id};
use crate::peer::dialer::NoAnswer;
use crate::peer::majority::Absence;
use crate::peer::service::refused;
use crate::peer::wire::repair::offer_from_wire;
use crate::peer::{Dialback, Dialer};
use crate::tls::Certificate;
use decision::{Answer, Cause, Decision, Question, Quorum, Survey, decide};

/// The most revisions that are hashed for one request. A round needs at most two for each member.
const MAX_HASHED_REVISIONS: usize = 64;

const HALF_RESTORED: &str = "half of the members were restored from a snapshot, and half were not: restore the others too, \
                             or keep the data of one of them with --force-new-cluster";

/// A state with which the cluster could start.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) snapshot: SnapshotInfo,
    answer: Answer,
}

impl Candidate {
    pub(crate) fn membership(&self) -> &Membership {
        &self.answer.membership
    }

    fn member(&self) -> &ConfiguredMember {
        self.membership().member(self.answer.from).expect("a candidate should list its own member")
    }

    fn describe(&self) -> String {
        format!("{} (revision {})", self.member().name, self.answer.fingerprint.revision)
    }

    /// Identifies the state, wherever it was converted.
    pub(crate) fn state_id(&self) -> SnapshotId {
        state_id(self.snapshot.last, self.answer.state_hash)
    }

    pub(crate) fn equals(&self, other: &Self) -> bool {
        self.snapshot.last == other.snapshot.last
            && self.answer.state_hash == other.answer.state_hash
            && self.membership() == other.membership()
    }
}

/// The outcome of one round of requests.
#[derive(Debug)]
pub(crate) enum Round {
    /// This is the state to start with.
    Chosen(Box<Candidate>),
    /// This node's state needs more than the memory limit of another member, which is this many bytes.
    TooLarge(u64),
    /// The cluster has started without this node.
    Late,
    /// The others were restored, and this node has data from before that.
    Superseded,
    /// These members have not answered, each for its reason. Empty if only the question has changed.
    Waiting(BTreeMap<String, String>),
    /// The members' states contradict each other, for this reason.
    Conflict(String),
}

/// A member's response.
enum Reply {
    Offers(Box<Candidate>),
    /// It has started without this node.
    Runs,
}

/// The responses of one round.
struct Replies {
    survey: Survey,
    candidates: BTreeMap<NodeId, Candidate>,
    /// Why members have not answered, by their names.
    reasons: BTreeMap<String, String>,
}

/// This node's side of the exchange.
#[derive(Debug)]
pub(crate) struct Agreement {
    pub(super) identity: Identity,
    files: SnapshotFiles,
    first: FirstState,
    /// Names and peer URLs that override those in the snapshot.
    moved: Vec<(String, String)>,
    /// `None` once this node has chosen its state.
    contents: Option<Arc<Contents>>,
    pub(crate) candidate: Candidate,
}

impl Agreement {
    /// Offers the snapshot with which `dir` was made. Without its `contents`, offers it as chosen.
    pub(crate) fn open(
        dir: &Path,
        meta: &Meta,
        contents: Option<Contents>,
        moved: Vec<(String, String)>,
    ) -> Result<Arc<Self>, SnapshotError> {
        let index = meta.state.first().snapshot().map(|id| id.index).unwrap_or_default();
        let file = snapshot::open_at(&HostOs, dir, index, meta.cluster_id)?;
        let header = file.header();
        let answer = Answer {
            from: meta.node_id,
            membership: header.configuration.clone(),
            is_chosen: contents.is_none(),
            state_hash: header.state_hash,
            footprint: contents.as_ref().map(|contents| contents.footprint).unwrap_or_default(),
            fingerprint: Fingerprint {
                last: header.last,
                revision: header.revision,
                ..Fingerprint::default()
            },
        };
        let candidate = Candidate { snapshot: SnapshotInfo::from(&file), answer };
        Ok(Arc::new(Self {
            identity: meta.identity(),
            first: meta.state.first(),
            files: SnapshotFiles::new(dir, meta.cluster_id),
            moved,
            contents: contents.map(Arc::new),
            candidate,
        }))
    }

    pub(in crate::peer) fn server(self: &Arc<Self>, dialback: &Dialback) -> RepairServer<RepairService> {
        RepairService::server(Source::Agreement(Arc::clone(self)), self.files.clone(), dialback.clone())
    }

    /// Authenticates a peer, and returns what this node has.
    pub(super) fn offer(
        &self,
        envelope: Envelope,
        certificate: Option<&Arc<Certificate>>,
    ) -> Result<Offer, Status> {
        let Candidate { snapshot, answer: Answer { membership, .. } } = self.candidate.clone();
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

    /// Returns the answer for an authenticated peer.
    pub(super) async fn respond(&self, request: &v1::FetchRequest) -> v1::Agreement {
        let revisions =
            request.hashed_revisions.iter().take(MAX_HASHED_REVISIONS).copied().map(Revision::new).collect();
        answer_to_wire(&self.own_answer(revisions).await)
    }

    async fn own_answer(&self, revisions: BTreeSet<Revision>) -> Answer {
        let mut answer = self.candidate.answer.clone();
        if let Some(contents) = self.contents.clone() {
            let last = self.candidate.snapshot.last;
            answer.fingerprint = blocking(move || contents.fingerprint(last, &revisions)).await;
        }
        answer
    }

    pub(crate) fn first_question(&self) -> Question {
        Question { membership: self.candidate.membership().clone(), revisions: BTreeSet::new() }
    }

    /// Whether etcd or an old release has run with this state.
    pub(crate) fn is_used(&self, candidate: &Candidate) -> bool {
        candidate.answer.is_used(self.first)
    }

    /// Asks all members once, and updates the question for the next round. Without `absence`, waits for all members.
    pub(crate) async fn round(
        &self,
        dialer: &Dialer,
        question: &mut Question,
        absence: Option<&mut Absence>,
    ) -> Round {
        let Replies { survey, candidates, mut reasons } = self.ask_all(dialer, question).await;
        let quorum = match absence {
            Some(absence) => {
                absence.record(survey.attendance());
                Quorum::Majority { has_waited: absence.is_confirmed() }
            }
            None => Quorum::All,
        };

        match decide(&survey, question, quorum) {
            Decision::Choose { member, outvoted } => {
                for id in outvoted {
                    let member = &candidates[&id].member().name;
                    warn!(member, "replacing a member's data, which differs from the majority's");
                }
                Round::Chosen(Box::new(candidates[&member].clone()))
            }
            Decision::Wait { next, unrestored } => {
                *question = next;
                for id in unrestored {
                    reasons.insert(candidates[&id].member().name.clone(), "it was not restored".to_owned());
                }
                Round::Waiting(reasons)
            }
            Decision::TooLarge { limit_bytes } => Round::TooLarge(limit_bytes),
            Decision::Late => Round::Late,
            Decision::Superseded => Round::Superseded,
            Decision::HalfRestored => Round::Conflict(HALF_RESTORED.to_owned()),
            Decision::Conflict(one, other, cause) => {
                Round::Conflict(explain_conflict(&candidates[&one], &candidates[&other], cause))
            }
        }
    }

    async fn ask_all(&self, dialer: &Dialer, question: &Question) -> Replies {
        let own =
            Candidate { answer: self.own_answer(question.revisions.clone()).await, ..self.candidate.clone() };
        let mut candidates = BTreeMap::from([(self.identity.node, own)]);
        let mut missing = BTreeSet::new();
        let mut reasons = BTreeMap::new();
        let mut has_started = false;

        let peers: Vec<_> =
            question.membership.members.iter().filter(|member| member.id != self.identity.node).collect();
        let requests: Vec<_> = peers.iter().map(|peer| self.ask(dialer, peer, &question.revisions)).collect();
        for (response, peer) in join_all(requests).await.into_iter().zip(peers) {
            match response {
                Ok(Reply::Offers(candidate)) => {
                    candidates.insert(peer.id, *candidate);
                }
                Ok(Reply::Runs) => {
                    missing.insert(peer.id);
                    has_started = true;
                }
                Err(failure) => {
                    missing.insert(peer.id);
                    reasons.insert(peer.name.clone(), sanitize(&failure.why, 200));
                }
            }
        }

        let survey = Survey {
            own: self.identity.node,
            first: self.first,
            answers: candidates.values().map(|candidate| candidate.answer.clone()).collect(),
            missing,
            has_started,
        };
        Replies { survey, candidates, reasons }
    }

    async fn ask(
        &self,
        dialer: &Dialer,
        peer: &ConfiguredMember,
        revisions: &BTreeSet<Revision>,
    ) -> Result<Reply, NoAnswer> {
        let hashed_revisions = revisions.iter().map(|revision| revision.get()).collect();
        let request = v1::FetchRequest { hashed_revisions, ..self.request(peer) };
        let mut client = connect(dialer, &peer.name, self.url(peer)).await?;
        let mut response = in_time(client.fetch(request)).await.map_err(explain_failure)?.into_inner();

        let state = response.agreement.take();
        let Offer { snapshot, membership, leads, .. } =
            offer_from_wire(response).map_err(|refusal| refused(&refusal))?;
        // A member without a quorum may be left over from an earlier restore.
        if leads && membership.is_late(self.identity.node) {
            return Ok(Reply::Runs);
        }
        let (Some(snapshot), Some(state)) = (snapshot, state) else {
            return Err("it belongs to a running Lograft cluster".to_owned().into());
        };
        if membership.member(peer.id).is_none() || membership.member(self.identity.node).is_none() {
            return Err("it has a different list of members".to_owned().into());
        }
        let answer = answer_from_wire(peer.id, &snapshot, membership, &state)?;
        Ok(Reply::Offers(Box::new(Candidate { snapshot, answer })))
    }

    /// Copies another member's snapshot into `dir`.
    pub(crate) async fn download(
        &self,
        dialer: &Dialer,
        chosen: &Candidate,
        dir: &Path,
    ) -> Result<(), NoAnswer> {
        let peer = chosen.member();
        let client = connect(dialer, &peer.name, self.url(peer)).await?;
        let file = download(&peer.name, client, self.request(peer), dir.to_owned()).await?;
        if file.id() == chosen.snapshot.id {
            Ok(())
        } else {
            Err("the snapshot has changed".to_owned().into())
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
        let moved = moved.filter(|url| !is_downgrade(&member.peer_urls, url));
        moved.or(member.peer_urls.first()).map_or("", String::as_str)
    }
}

fn explain_failure(status: Status) -> NoAnswer {
    if status.code() == tonic::Code::Unimplemented {
        return "it has no restored or converted data yet".to_owned().into();
    }
    status.into()
}

fn explain_conflict(one: &Candidate, other: &Candidate, cause: Cause) -> String {
    let cause = match cause {
        Cause::OtherHistory => {
            "they were restored from different snapshots, or one has changed since the others agreed"
        }
        Cause::Corruption => {
            "one is corrupt, and no majority confirms the first, which has the latest writes"
        }
    };
    format!("{} and {} have different data: {cause}", one.describe(), other.describe())
}

fn answer_to_wire(Answer { is_chosen, state_hash, fingerprint, footprint, .. }: &Answer) -> v1::Agreement {
    let encode = |hash: u128| Bytes::copy_from_slice(&hash.to_be_bytes());
    let key_hashes = fingerprint
        .key_hashes
        .iter()
        .map(|(revision, hash)| v1::KeysHash { revision: revision.get(), hash: encode(*hash) });
    v1::Agreement {
        revision: fingerprint.revision.get(),
        state_hash: encode(*state_hash),
        is_chosen: *is_chosen,
        content_hash: fingerprint.content_hash.map(encode).unwrap_or_default(),
        committed_revision: fingerprint.committed.get(),
        key_hashes: key_hashes.collect(),
        memory_limit_bytes: footprint.limit_bytes,
        needed_memory_bytes: footprint.needed_bytes,
    }
}

fn answer_from_wire(
    from: NodeId,
    snapshot: &SnapshotInfo,
    membership: Membership,
    state: &v1::Agreement,
) -> Result<Answer, Status> {
    let decode = |hash: &[u8]| {
        hash.try_into().map(u128::from_be_bytes).map_err(|_| Status::unavailable("a hash is malformed"))
    };
    let mut fingerprint = Fingerprint {
        last: snapshot.last,
        revision: Revision::new(state.revision),
        committed: Revision::new(state.committed_revision),
        ..Fingerprint::default()
    };
    if !state.content_hash.is_empty() {
        fingerprint.content_hash = Some(decode(&state.content_hash)?);
    }
    for keys in &state.key_hashes {
        fingerprint.key_hashes.insert(Revision::new(keys.revision), decode(&keys.hash)?);
    }
    Ok(Answer {
        footprint: Footprint {
            limit_bytes: state.memory_limit_bytes,
            needed_bytes: state.needed_memory_bytes,
        },
        from,
        is_chosen: state.is_chosen,
        state_hash: decode(&state.state_hash)?,
        fingerprint,
        membership,
    })
}
