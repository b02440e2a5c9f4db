//! Join requests that only ask. They have feature level 0, so no cluster accepts their sender or records anything.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lograft_proto::v1;

use super::request::ask;
use super::{JoinAnswer, JoiningNode};

impl JoiningNode {
    /// Returns the name of a peer that responds as a member of an existing cluster.
    pub(crate) async fn find_member(&self) -> Option<String> {
        self.find(|answer| !matches!(answer, JoinAnswer::New { .. })).await
    }

    /// Whether a cluster with a quorum awaits a new member with this node's name and URL.
    pub(crate) async fn is_awaited(&self) -> bool {
        self.find(|answer| matches!(answer, JoinAnswer::Vacant { .. })).await.is_some()
    }

    /// Asks each peer once, and returns the first one with a wanted answer.
    async fn find(&self, is_wanted: impl Fn(&JoinAnswer) -> bool) -> Option<String> {
        let mut answers = FuturesUnordered::new();
        for (member, url) in &self.others {
            let request = v1::JoinRequest { feature_level: 0, ..self.request() };
            answers.push(async move { (member, ask(&self.dialer, member, url, request).await) });
        }
        while let Some((member, answer)) = answers.next().await {
            if answer.as_ref().is_ok_and(&is_wanted) {
                return Some(member.clone());
            }
        }
        None
    }
}
