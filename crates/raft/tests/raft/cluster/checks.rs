//! The invariants of the cluster.

use std::collections::BTreeMap;

use lograft_raft::{AppendResult, Configuration, Effects, NoTerm, Outgoing, Request, Response, VoteResult};
use lograft_types::{EntryId, HardState, LogIndex, NodeId, Term};

use super::disk::SnapshotFile;
use super::{Cluster, Committed, Node, id};

impl Cluster {
    /// Checks the invariants that a single step can break.
    pub(super) fn check(&mut self, node: u64, effects: &Effects) {
        let state = self.nodes.get_mut(&id(node)).expect("a node");
        let raft = &state.raft;
        if raft.is_leader() {
            let term = raft.term();
            let leader = *self.leaders.entry(term).or_insert(id(node));
            assert!(leader == id(node), "two leaders in term {term}: nodes {} and {node}", leader.get());
            if effects.changed {
                for (&i, committed) in self.committed.iter().filter(|(_, committed)| committed.seen_in < term)
                {
                    let has = match raft.term_at(i) {
                        Ok(entry_term) => entry_term == committed.entry_term,
                        Err(NoTerm::Compacted) => state.state.index >= i,
                        Err(NoTerm::Unavailable) => false,
                    };
                    assert!(has, "the leader of term {term} lacks entry {i}, which is committed");
                }
            }
        }
        if let Some(commit) = effects.committed {
            assert!(
                state.state.index < commit || effects.installed.is_some(),
                "the commit index must not decrease"
            );
            self.apply(id(node), commit);
        }
        self.check_configuration(id(node));
        let state = &self.nodes[&id(node)];
        for message in &effects.messages {
            state.check_durable(message, &self.committed);
        }
    }

    /// Applies committed entries on a node, and checks that all nodes apply the same ones.
    pub(super) fn apply(&mut self, node: NodeId, commit: LogIndex) {
        let Node { raft, state, .. } = self.nodes.get_mut(&node).expect("a node");
        while state.index < commit {
            let i = state.index.next();
            let ours = raft.term_at(i).expect("a committed entry is in the log or a snapshot");
            let observed = Committed { entry_term: ours, seen_in: raft.term() };
            let theirs = self.committed.entry(i).or_insert(observed);
            assert_eq!(theirs.entry_term, ours, "another entry was committed at {i}");
            state.apply(ours);
            let known = *self.states.entry(i).or_insert(state.hash);
            assert_eq!(
                known, state.hash,
                "node {node} has applied other entries up to {i} than another node"
            );
        }
    }

    /// Installs a snapshot as a node's state. The snapshot is durable from here on.
    pub(super) fn install(&mut self, node: NodeId, last: EntryId, file: SnapshotFile) {
        let state = self.nodes.get_mut(&node).expect("a node");
        assert_eq!(file.last, last);
        assert!(state.state.index < last.index, "the snapshot is older than the applied state");
        let observed = Committed { entry_term: last.term, seen_in: state.raft.term() };
        let committed = self.committed.entry(last.index).or_insert(observed);
        assert_eq!(committed.entry_term, last.term, "the snapshot conflicts with a committed entry");
        assert_eq!(*self.states.entry(last.index).or_insert(file.state.hash), file.state.hash);
        state.state = file.state;
        state.disk.file = file;
    }

    /// The configuration in force is the latest one in the node's log or, if the log holds none, the latest from before
    /// its start.
    pub(super) fn check_configuration(&self, node: NodeId) {
        let state = &self.nodes[&node];
        let holds = |entry: &EntryId| match state.raft.term_at(entry.index) {
            Ok(entry_term) => entry_term == entry.term,
            Err(NoTerm::Compacted) => {
                self.committed.get(&entry.index).is_some_and(|committed| committed.entry_term == entry.term)
            }
            Err(NoTerm::Unavailable) => false,
        };
        let held = self.configurations.iter().filter(|(entry, _)| holds(entry));
        let latest = held.max_by_key(|(entry, _)| entry.index).map(|(_, configuration)| configuration);
        let expected = latest.unwrap_or(&state.disk.file.configuration.1);
        assert_eq!(state.raft.configuration(), expected, "node {node} is wrong about the configuration");
    }

    /// Checks that every committed entry is durable on a majority of the voters, in logs or snapshots. During a
    /// membership change only the incoming voters count, since they suffice to commit the final configuration.
    pub(crate) fn assert_nothing_committed_is_lost(&self) {
        // Do not use the nodes' commit indexes: a crash may have reset all of them.
        let is_committed =
            |entry: &EntryId| self.committed.get(&entry.index).is_some_and(|it| it.entry_term == entry.term);
        let committed = self.configurations.iter().filter(|(entry, _)| is_committed(entry));
        let newest = committed.max_by_key(|(entry, _)| entry.index).map(|(_, configuration)| configuration);
        let configuration = newest.unwrap_or_else(|| {
            let furthest =
                self.nodes.values().max_by_key(|node| node.raft.commit()).expect("there are nodes");
            furthest.raft.configuration_at(furthest.raft.commit()).expect("it is known").1
        });
        let voters = Configuration::new(configuration.incoming().iter().copied());
        for (&i, committed) in &self.committed {
            let entry = EntryId::new(committed.entry_term, i);
            let keeps = |voter| {
                let node = self.nodes.get(&voter)?;
                Some(node.disk.has(entry) || node.disk.file.last.index >= i)
            };
            let kept = voters.vote_result(keeps);
            assert_eq!(kept, VoteResult::Won, "{entry} was committed, but no majority has it");
        }
    }

    /// If two logs have an entry with the same index and term, the logs are identical up to that entry (§5.3).
    pub(crate) fn assert_logs_match(&self) {
        let mut before: BTreeMap<EntryId, EntryId> = BTreeMap::new();
        for (node, state) in &self.nodes {
            let mut previous = state.disk.log_start;
            if let Some(first) = state.entries().first() {
                let start = first.index.prev().expect("an index above 0");
                previous = EntryId::new(state.raft.term_at(start).expect("the log start has a term"), start);
            }
            for entry in state.entries() {
                let known = *before.entry(entry).or_insert(previous);
                assert_eq!(known, previous, "node {node} has another entry before {entry} than other nodes");
                previous = entry;
            }
        }
    }
}

impl Node {
    /// Only pre-votes may leave before their term is durable. Votes and acknowledgements must wait for their own flush,
    /// too.
    pub(super) fn check_durable(&self, message: &Outgoing, committed: &BTreeMap<LogIndex, Committed>) {
        let assert_durable = |i: LogIndex| {
            // Entries that the log no longer holds were committed.
            let entry_term = self
                .raft
                .term_at(i)
                .unwrap_or_else(|_| committed.get(&i).map_or(Term::ZERO, |committed| committed.entry_term));
            let entry = EntryId::new(entry_term, i);
            assert!(self.disk.has(entry), "{entry} was acknowledged before it was durable");
        };
        let durable = self.disk.hard_state;
        match message {
            Outgoing::Request { request: Request::RequestVote(vote), .. } if vote.pre_vote => {}
            Outgoing::Request { request: Request::RequestVote(vote), .. } => {
                assert_eq!(durable, HardState { term: vote.term, vote: Some(self.raft.id()) });
            }
            Outgoing::Request { request: Request::AppendEntries(append), .. } => {
                assert_eq!(durable.term, append.term);
            }
            Outgoing::Response { response: Response::RequestVote(vote), .. }
                if vote.pre_vote && vote.granted => {}
            Outgoing::Response { response: Response::RequestVote(vote), to, .. } => {
                assert_eq!(durable.term, vote.term);
                assert!(!vote.granted || durable.vote == Some(*to));
            }
            Outgoing::Response { response: Response::AppendEntries(append), .. } => {
                assert_eq!(durable.term, append.term);
                if let AppendResult::Matched { match_index } | AppendResult::Busy { match_index } =
                    append.result
                {
                    assert_durable(match_index);
                }
            }
            Outgoing::Request { request: Request::TimeoutNow(now), .. } => {
                assert_eq!(durable.term, now.term);
            }
            Outgoing::Response { response: Response::TimeoutNow(now), .. } => {
                assert_eq!(durable.term, now.term);
            }
            Outgoing::Request { request: Request::InstallSnapshot(_), .. } => {
                panic!("the core never sends snapshots itself");
            }
            Outgoing::Response { response: Response::InstallSnapshot(install), .. } => {
                assert_eq!(durable.term, install.term);
                if install.installed {
                    assert_durable(install.commit);
                }
            }
        }
    }
}
