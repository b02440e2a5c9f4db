//! A compaction that also removes the discarded values from the members' files, and reports where they stay.
//!
//! A member that is down is not checked. It purges its log and snapshots when it returns.

use futures_util::future::join_all;
use lograft_node::{Header, MemberStatus, Status};
use lograft_types::level::Feature;
use lograft_types::{Reason, Revision};

use crate::{Error, RequestContext, Service};

/// What keeps discarded values in the files of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// The member cannot write the snapshot that replaces its files.
    pub is_disk_full: bool,
    /// The paths of the copies that it has set aside.
    pub set_aside: Vec<String>,
}

impl Leftovers {
    fn describe(&self, member: &str) -> Vec<String> {
        let mut places = Vec::new();
        if self.is_disk_full {
            places.push(format!(
                "{member} has a full disk, and replaces its files only once you have freed space"
            ));
        }
        if !self.set_aside.is_empty() {
            let paths = self.set_aside.join(", ");
            places.push(format!("{member} has set aside {paths}, which you must delete yourself"));
        }
        places
    }
}

impl Service {
    /// Like [`Self::compact`], but every member also replaces the files that hold the discarded values.
    ///
    /// # Errors
    /// Fails like [`Self::compact`]. Fails with [`Reason::PurgeIncomplete`] if the values stay in the files of a running
    /// member, also if the compaction was done before.
    pub async fn purge(&self, context: &RequestContext, revision: Revision) -> Result<Header, Error> {
        let status = self.handle().status().await?;
        let can_purge = Feature::Purge.is_enabled_at(status.feature_level);
        let compacted = match self.write_compaction(context, revision, can_purge).await {
            Err(error) if error.reason != Reason::Compacted => return Err(error),
            compacted => compacted,
        };

        let mut places = self.leftovers(&status).await;
        if !can_purge {
            places.push("no member can replace its files before `lograft upgrade --finalize`".to_owned());
        }
        if places.is_empty() {
            return compacted;
        }
        let message = format!(
            "the history is compacted, but files may still hold its values: {}; then compact again",
            places.join("; ")
        );
        Err(Error::new(Reason::PurgeIncomplete, message))
    }

    async fn leftovers(&self, status: &Status) -> Vec<String> {
        let describe = async |member: &MemberStatus| {
            let is_own = member.id == status.header.node;
            let leftovers = if is_own {
                self.own_leftovers().await.map_err(|error| error.message().to_owned())
            } else {
                self.0.environment.leftovers(status.header, member.clone()).await
            };
            match leftovers {
                Ok(leftovers) => leftovers.describe(&member.name),
                Err(why) if is_own || member.is_connected => {
                    vec![format!("{} cannot be checked: {why}", member.name)]
                }
                Err(_) => Vec::new(),
            }
        };
        join_all(status.members.iter().map(describe).collect::<Vec<_>>()).await.concat()
    }

    /// Returns what keeps discarded values in this node's files. The caller must have authenticated an operator or a peer.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub async fn own_leftovers(&self) -> Result<Leftovers, Error> {
        let status = self.handle().status().await?;
        // The status learns only after a second that the disk has filled.
        let found = self.0.environment.own_leftovers(status.state_bytes).await;
        Ok(Leftovers { is_disk_full: found.is_disk_full || status.disk_full, ..found })
    }
}
