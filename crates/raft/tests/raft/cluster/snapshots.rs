//! Snapshots in the test cluster: writing them, compacting the log, and transferring them.
//!
//! A transfer is modeled as one message that carries the whole snapshot. The sender detects a loss at its next tick.

use lograft_raft::{Input, InstallSnapshot, Request, Response};
use lograft_types::{EntryId, LogIndex, NodeId};

use super::disk::{SnapshotFile, State};
use super::{Cluster, Message, Packet, id};

impl Cluster {
    /// Writes a snapshot of a node's applied state, and compacts its log up to `through`.
    pub(crate) fn compact(&mut self, node: u64, through: LogIndex) {
        let state = self.nodes.get_mut(&id(node)).expect("a node");
        let raft = &state.raft;
        let applied = state.state;
        if applied.index > state.disk.file.last.index {
            let last = EntryId::new(
                raft.term_at(applied.index).expect("the applied entry is in the log"),
                applied.index,
            );
            let configuration = raft.configuration_at(applied.index).expect("it is known");
            let configuration = (configuration.0, configuration.1.clone());
            state.disk.file = SnapshotFile { last, state: applied, configuration };
        }
        assert!(through <= state.disk.file.last.index, "no snapshot covers entry {through}");
        let file = state.disk.file.clone();
        self.keep(file);
        self.step(node, Input::Compact { through });
        self.nodes.get_mut(&id(node)).expect("a node").disk.compact(through);
    }

    /// Records a snapshot, and checks that all snapshots of the same entries are identical.
    fn keep(&mut self, file: SnapshotFile) {
        let known = self.files.entry(file.last).or_insert_with(|| file.clone());
        assert_eq!(*known, file, "snapshots of the same entries differ");
    }

    /// Returns the snapshot of a completed transfer. A script may fabricate one that no node has written.
    pub(super) fn arrived(&self, request: &InstallSnapshot) -> SnapshotFile {
        let InstallSnapshot { last, configuration, .. } = request;
        let made_up = || {
            let hash = self.states.get(&last.index).copied().unwrap_or_default();
            let state = State { index: last.index, hash };
            SnapshotFile { last: *last, state, configuration: configuration.clone() }
        };
        self.files.get(last).cloned().unwrap_or_else(made_up)
    }

    /// Starts a transfer of a leader's snapshot to a peer.
    pub(super) fn send_snapshot(&mut self, from: NodeId, to: NodeId) {
        let node = &self.nodes[&from];
        let file = node.disk.file.clone();
        assert!(
            file.last.index >= node.raft.first_index().prev().expect("above 0"),
            "the snapshot must cover the compacted entries"
        );
        let term = node.raft.term();
        let before = self.transfers.insert((from, to), term);
        assert_ne!(before, Some(term), "one transfer at a time");
        let request = InstallSnapshot { term, last: file.last, configuration: file.configuration.clone() };
        self.keep(file);
        self.post(Packet { from, to, message: Message::Request(Request::InstallSnapshot(request)) });
    }

    /// Handles a lost message. If it belongs to a snapshot transfer, the sender is notified of the failure.
    pub(crate) fn lose(&mut self, packet: &Packet) {
        match packet.message {
            Message::Request(Request::InstallSnapshot(_)) => {
                self.lost_transfers.insert((packet.from, packet.to));
            }
            Message::Response(Response::InstallSnapshot(_)) => {
                self.lost_transfers.insert((packet.to, packet.from));
            }
            Message::Request(_) | Message::Response(_) => {}
        }
    }

    /// Aborts a crashed node's snapshot transfers, and notifies the nodes that were sending it a snapshot.
    pub(super) fn lose_transfers_of(&mut self, node: NodeId) {
        self.transfers.retain(|(from, _), _| *from != node);
        self.lost_transfers.retain(|(from, _)| *from != node);
        let to_node = self.transfers.keys().filter(|(_, to)| *to == node);
        self.lost_transfers.extend(to_node);
    }

    /// Reports a node's failed snapshot transfers to its core.
    pub(super) fn report_lost_transfers(&mut self, node: u64) {
        for (from, to) in self.lost_transfers.clone() {
            if from == id(node) {
                self.lost_transfers.remove(&(from, to));
                if let Some(term) = self.transfers.remove(&(from, to)) {
                    self.step(node, Input::SnapshotFailed { to, term });
                }
            }
        }
    }
}
