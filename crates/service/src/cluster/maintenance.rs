//! The state of a node as client libraries see it, and a hash for comparing the keys of members.

use std::time::Duration;

use lograft_node::{Consistency, Header, WriteBlocker};
use lograft_types::{LogIndex, NodeId, Revision};

use crate::access::authorizer::{Freshness, Permission};
use crate::{Error, Reply, RequestContext, Service};

/// How long [`Service::repack`] waits. It is well below the five seconds after which `etcdctl` gives up.
const MAX_REPACK_WAIT: Duration = Duration::from_secs(2);

/// The part of a node's status that every user may see, because client libraries choose nodes and features by it.
#[derive(Clone, Debug)]
pub struct NodeSummary {
    /// The node's ids, term and revision.
    pub header: Header,
    /// The leader, if the node knows one.
    pub leader: Option<NodeId>,
    /// The index of the last committed entry.
    pub commit_index: LogIndex,
    /// The index of the last applied entry.
    pub applied_index: LogIndex,
    /// Whether the node is a learner that stays one until it is promoted.
    pub is_learner: bool,
    /// The size of the data and the history, as the space quota counts it.
    pub used_bytes: u64,
    /// The space quota, or less if the memory will be full before; 0 without a quota.
    pub quota_bytes: u64,
    /// The reasons for which the node rejects writes.
    pub write_blockers: Vec<WriteBlocker>,
}

/// The hash of all key-value pairs at a revision. It is the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PairsHash {
    /// See [`lograft_kv::Store::pairs_hash_at`].
    pub hash: u128,
    /// The revision whose pairs were hashed.
    pub revision: Revision,
    /// The revision of the last explicit compaction; 0 if there was none.
    pub compacted: Revision,
}

impl Service {
    /// Returns a summary of the node's status. This works without a majority.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or the node has stopped.
    pub async fn summary(&self, context: &RequestContext) -> Result<NodeSummary, Error> {
        self.0.authorizer.authorize(context, Permission::Authenticated, Freshness::Local).await?;
        let status = self.status_with_blockers().await?;
        let own = status.members.iter().find(|member| member.id == status.header.node);
        Ok(NodeSummary {
            header: status.header,
            leader: status.leader,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            is_learner: own.is_some_and(|own| own.learner && own.no_auto_promote),
            used_bytes: status.used_bytes,
            quota_bytes: status.memory.effective_quota_bytes(self.limits().quota_bytes, status.used_bytes),
            write_blockers: status.write_blockers,
        })
    }

    /// Repacks this node's state, to return memory to the system. After two seconds, that continues in the background.
    ///
    /// # Errors
    /// Fails if the principal is not an operator, or the node has stopped.
    pub async fn repack(&self, context: &RequestContext) -> Result<(), Error> {
        self.require_operator(context).await?;
        Ok(self.0.node.repack(MAX_REPACK_WAIT).await?)
    }

    /// Whether a majority confirms within a second that this node is up to date.
    pub async fn has_majority(&self) -> bool {
        self.0.node.confirm().await.is_ok()
    }

    /// Whether the caller may see state hashes, which depend on every value. The metrics listener never shows them.
    pub fn may_see_hashes(&self, context: &RequestContext) -> bool {
        !context.reservation.remote().is_observer
            && Permission::SeeHashes.check(context, self.0.node.auth().as_ref()).is_ok()
    }

    /// Hashes this node's key-value pairs as of a revision, or as they are now for `None`.
    ///
    /// # Errors
    /// Fails if the principal may not read every value, the node has not reached the revision, or the history lacks one
    /// of its values.
    pub async fn pairs_hash(
        &self,
        context: &RequestContext,
        revision: Option<Revision>,
    ) -> Result<Reply<PairsHash>, Error> {
        let view = self.scan(context, Permission::SeeHashes, Consistency::Serializable).await?;
        let compacted = view.keys.history_status().compacted;
        let revision = view.revision(revision)?;
        let cost_bytes = if revision == view.keys.revision() { 0 } else { view.scan_cost_bytes() };
        let hash =
            view.read(context, revision, cost_bytes, move |store, _| store.pairs_hash_at(revision)).await?;
        Ok(Reply { header: view.header, value: PairsHash { hash, revision, compacted } })
    }
}
