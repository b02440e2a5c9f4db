//! What a cluster of both versions must do.
//!
//! The member under test is the only one of its version, so whatever it receives comes from the other version.

use lograft_harness::until;

use super::Scenario;
use super::members::{HISTORY_BYTES, MEMBERS};
use super::watchers::WATCHED;
use crate::processes::corruption::{find, flip_bit};

impl Scenario {
    /// Lets both versions lead, and has the others send `member` a snapshot and repair its log.
    pub(super) async fn exercise_mixed(&mut self, member: usize) {
        let peers = [(member + 1) % MEMBERS, (member + 2) % MEMBERS];
        for peer in peers {
            assert_ne!(self.members.versions[peer], self.members.versions[member]);
        }

        self.members.make_leader(peers[0]).await;
        self.install_snapshot(member, peers).await;
        self.repair_log(member).await;

        let oldest_revision = self.oldest_revision(member).await;
        self.checkpoint(peers[0]).await;
        self.checkpoint(member).await;
        until("history is evicted", async || self.oldest_revision(member).await > oldest_revision).await;
    }

    async fn oldest_revision(&self, member: usize) -> u64 {
        self.members.status(member).await.history.expect("a history").oldest_revision
    }

    async fn install_snapshot(&mut self, member: usize, peers: [usize; 2]) {
        self.log(&format!("sending a snapshot to {}", self.members.name(member)));
        let installs = self.members.node(member).logged("installing a snapshot").len();
        self.stop_and_verify(member);
        self.load.progress().await;
        let missing_index = self.members.status(peers[0]).await.last_index;
        // For lagging peers, a log keeps entries of a fifth of the state's size.
        self.load.write_bulk(HISTORY_BYTES / 3).await;

        // A snapshot compacts the log up to the previous one. Both peers compact, because either may be the leader.
        let mut previous_revision = 0;
        until("the peers have compacted their logs", async || {
            self.members.wait_for_upload(previous_revision).await;
            let mut first_index = u64::MAX;
            for peer in peers {
                self.members.client(peer).snapshot().await.expect("a snapshot is written");
                let status = self.members.status(peer).await;
                first_index = first_index.min(status.first_index);
                previous_revision = previous_revision.max(status.header.expect("a header").revision);
            }
            first_index > missing_index
        })
        .await;

        self.members.start(member, self.members.versions[member]).await;
        let now = self.members.node(member).logged("installing a snapshot").len();
        assert!(now > installs, "the member has caught up without a snapshot");
        self.snapshot_installs += now - installs;
    }

    async fn repair_log(&mut self, member: usize) {
        self.log(&format!("corrupting the log of {}", self.members.name(member)));
        let fetches = self.members.node(member).logged("fetched lost entries").len();
        let marker = format!("marker-{}", self.checkpoints.len());
        self.load.set(&format!("{WATCHED}marker"), &marker, 0).await;
        // The check reads from the member, which therefore has the marker.
        self.load.check(&self.members).await;

        self.stop_and_verify(member);
        let (segment, offset) = find(self.members.node(member), &marker);
        flip_bit(&segment, offset);
        self.corruptions[member] += 1;
        self.members.start(member, self.members.versions[member]).await;

        let now = self.members.node(member).logged("fetched lost entries").len();
        assert!(now > fetches, "the member has not fetched the entry from a peer");
    }
}
