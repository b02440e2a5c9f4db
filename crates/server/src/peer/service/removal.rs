//! Notifies a former member of its removal, although its call is refused before it reaches the node.

use lograft_node::{Envelope, HandshakeInfo, Refusal};
use lograft_proto::v1;
use lograft_types::{LogIndex, NodeId};
use tonic::Status;

use super::RaftService;
use crate::peer::wire;

impl RaftService {
    /// Refuses a caller that failed authentication. If the caller is a removed member, the returned status notifies it
    /// of its removal.
    pub(in crate::peer) async fn refuse_unauthenticated(
        &self,
        from: NodeId,
        added_index: Option<LogIndex>,
        handshake: Option<HandshakeInfo>,
        refusal: Refusal,
    ) -> Status {
        let removal = self.actor.check_removed(from, added_index, handshake).await.ok().flatten();
        self.refuse(from, &removal.unwrap_or(refusal)).await
    }

    /// Checks that a handshake is addressed to this node.
    ///
    /// A directory that returns after all its peers have rejoined too knows none of their ids. It still learns that it
    /// was replaced, if its lineage proves that it comes from this cluster.
    pub(super) async fn admit_handshake(&self, hello: &v1::HandshakeRequest) -> Result<(), Status> {
        let envelope: Envelope = wire::envelope!(hello);
        let Err(mut refusal) = envelope.check(self.actor.identity()) else { return Ok(()) };

        let lineage = wire::identity::from_handshake(hello).instance.lineage;
        if lineage != 0 && lineage == self.cluster().instance.lineage {
            let hello = hello.clone();
            let removal =
                self.actor.check_removed(envelope.from, None, Some(wire::handshake_info!(hello))).await;
            if let Ok(Some(replaced @ Refusal::Removed { is_replaced: true, .. })) = removal {
                refusal = replaced;
            }
        }
        Err(self.refuse(envelope.from, &refusal).await)
    }
}
