//! The only writer of `meta.json` while a node runs. A write blocks the actor's thread, so it happens only on a change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use lograft_service::RewriteMeta;
use lograft_storage::{Directory, Meta, PeerSecret};
use lograft_types::{LogIndex, Member, Membership};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use super::address;
use super::repair::rewrite_meta;
use crate::data_dir::takeover::block_etcd;

/// The pause after a failure to record the feature level or the peers, for example on a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The sources of changes to the metadata.
#[derive(Debug)]
pub(super) struct MetaWriter {
    /// The task that announces this member's peer URL to the cluster. It returns the confirmed URL.
    pub(super) moving: JoinSet<String>,
    /// The URL at which a peer last reached this member. Only the first one is recorded.
    pub(super) reached_at: watch::Receiver<Option<String>>,
    /// The scrubber's requests to replace corrupt metadata.
    pub(super) rewrites: mpsc::Receiver<RewriteMeta>,
    /// The committed configuration, which has the feature level.
    pub(super) committed: watch::Receiver<Membership>,
    /// The other members.
    pub(super) known_peers: watch::Receiver<Option<Arc<[Member]>>>,
    /// The secret that this member shares with the others.
    pub(super) peer_secret: watch::Receiver<PeerSecret>,
    /// Whether callers of the peer port must authenticate.
    pub(super) auth_required_at: watch::Receiver<LogIndex>,
    /// Whether the directory has stubs at etcd's paths.
    pub(super) keeps_stubs: bool,
}

impl MetaWriter {
    pub(super) async fn run(&mut self, directory: &mut Directory) -> Infallible {
        let mut reached = None;
        loop {
            let is_level_recorded = self.record_level(directory);
            let are_peers_recorded = self.record_peers(directory) && self.record_peer_auth(directory);
            let before =
                directory.meta().expect("an initialized data directory should have metadata").clone();
            let mut meta = before.clone();
            tokio::select! {
                biased;
                Some(announced) = self.moving.join_next() => {
                    let peer_url = announced.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
                    meta = address::known_at(peer_url, meta);
                }
                Ok(()) = self.reached_at.changed(), if reached.is_none() => reached.clone_from(&self.reached_at.borrow()),
                Some(reply) = self.rewrites.recv() => drop(reply.send(rewrite_meta(directory))),
                Ok(()) = self.committed.changed() => {}
                Ok(()) = self.known_peers.changed() => {}
                Ok(()) = self.peer_secret.changed() => {}
                Ok(()) = self.auth_required_at.changed() => {}
                () = sleep(RETRY_PAUSE), if !is_level_recorded || !are_peers_recorded => {}
                else => std::future::pending().await,
            }

            if reached.is_some() && reached != address::reached_at(&meta) {
                meta.reached_at.clone_from(&reached);
            }
            if meta != before
                && let Err(error) = directory.update(meta)
            {
                warn!(%error, "cannot record this member's peer URL in the data directory");
            }
        }
    }

    /// Records the peers for a repair that has lost the configuration. Returns whether that succeeded.
    fn record_peers(&self, directory: &mut Directory) -> bool {
        let Some(peers) = self.known_peers.borrow().clone() else { return true };
        let mut meta = directory.meta().expect("an initialized data directory should have metadata").clone();
        let mut recorded = meta.peers.as_ref().unwrap_or(&meta.members).clone();
        recorded.retain(|member| member.id != meta.node_id);
        if recorded.len() == peers.len() && peers.iter().all(|peer| recorded.contains(peer)) {
            return true;
        }

        meta.peers = Some(peers.to_vec());
        if let Err(error) = directory.update(meta) {
            warn!(%error, "cannot record the members in the data directory");
            return false;
        }
        true
    }

    /// Records how peers are authenticated. Returns whether that succeeded.
    fn record_peer_auth(&self, directory: &mut Directory) -> bool {
        let before = directory.meta().expect("an initialized data directory should have metadata");
        let peer_secret = Some(*self.peer_secret.borrow());
        let meta = Meta { peer_secret, auth_required_at: *self.auth_required_at.borrow(), ..before.clone() };
        if meta == *before {
            return true;
        }
        let recorded = directory.update(meta);
        recorded
            .inspect_err(|error| warn!(%error, "cannot record the peer secret in the data directory"))
            .is_ok()
    }

    /// Brings the directory to the cluster's feature level. Returns whether that succeeded.
    pub(super) fn record_level(&self, directory: &mut Directory) -> bool {
        self.raise_format(directory) && (!self.keeps_stubs || block_etcd(directory))
    }

    /// Makes older releases refuse the directory before they change it. Returns whether that succeeded. Safety does not
    /// depend on it: such a release also halts at the entry that raises the level.
    fn raise_format(&self, directory: &mut Directory) -> bool {
        let feature_level = self.committed.borrow().feature_level;
        let before = directory.meta().expect("an initialized data directory should have metadata");
        let meta = before.clone().requiring(feature_level);
        if meta == *before {
            return true;
        }
        if let Err(error) = directory.update(meta) {
            warn!(%error, feature_level, "cannot record the feature level in the data directory");
            return false;
        }
        info!(
            feature_level,
            "the cluster has reached a new feature level: older releases cannot use this directory"
        );
        true
    }
}
