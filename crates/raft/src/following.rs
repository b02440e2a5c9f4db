//! The follower's side of the log (Raft §5.3).
//!
//! An acknowledgement of entries waits for the flush of the last one, whether the entries came with this request or
//! with an earlier one. The response to a heartbeat does not wait for entries: it claims only what is already
//! durable.

use lograft_types::{EntryId, LogIndex, NodeId, WriteSeq, mark};

use super::Raft;
use super::effects::{Effects, Halt, NewEntries};
use super::log_view::NoTerm;
use super::message::{AppendEntries, AppendEntriesResponse, AppendResult, Outgoing, ReplyTo, Response};

impl Raft {
    /// Handles an `AppendEntries` request, with entries or as a heartbeat.
    pub(super) fn handle_append_request(
        &mut self,
        from: NodeId,
        reply_to: ReplyTo,
        request: &AppendEntries,
        out: &mut Effects,
    ) -> Result<(), Halt> {
        if request.term < self.term() {
            // Respond with the higher term, so that the stale leader steps down and its cluster catches up to this
            // term. If the request were dropped silently, this node could never rejoin.
            mark!(StaleLeaderRejected);
            let conflict = self.conflict(request.prev);
            self.respond_to_append(
                from,
                reply_to,
                request,
                AppendResult::Conflict { conflict },
                WriteSeq::ZERO,
                out,
            );
            return Ok(());
        }
        if request.term > self.term() {
            self.adopt_term(request.term, out);
        }
        self.follow(from)?;
        if !self.has(from, request.prev)? {
            mark!(FollowerConflict);
            let conflict = self.conflict(request.prev);
            self.respond_to_append(
                from,
                reply_to,
                request,
                AppendResult::Conflict { conflict },
                WriteSeq::ZERO,
                out,
            );
            return Ok(());
        }
        self.take_entries(from, request, out)?;
        let last = request.prev.index.plus(request.entries.len() as u64);
        // Entries after `last` were not compared: they may be another leader's.
        if request.commit > last && last < self.log.last().index {
            mark!(CommitBounded);
        }
        self.raise_commit(request.commit.min(last), out);
        let (match_index, depends_on) = if request.entries.is_empty() {
            (last.min(self.log.persisted()), WriteSeq::ZERO)
        } else {
            (last, self.log.durable_with(last))
        };
        let result = if request.clipped {
            AppendResult::Busy { match_index }
        } else {
            AppendResult::Matched { match_index }
        };
        self.respond_to_append(from, reply_to, request, result, depends_on, out);
        Ok(())
    }

    /// Returns the conflict hint for a rejected `prev`: the entry at which the leader should probe next.
    fn conflict(&self, prev: EntryId) -> EntryId {
        self.log.last_at_most(prev.term, prev.index).unwrap_or(EntryId::ORIGIN)
    }

    /// Follows the leader of the current term.
    pub(super) fn follow(&mut self, leader: NodeId) -> Result<(), Halt> {
        if let Some(first) = self.term_leader
            && first != leader
        {
            return Err(Halt::TwoLeaders { term: self.term(), first, second: leader });
        }
        self.term_leader = Some(leader);
        self.eligibility.record_leader_contact();
        self.record_leader_contact(leader);
        Ok(())
    }

    /// Whether the local log contains the leader's entry `theirs`. Compacted entries were committed, so they match.
    pub(super) fn has(&self, leader: NodeId, theirs: EntryId) -> Result<bool, Halt> {
        match self.log.term_at(theirs.index) {
            Ok(term) if term == theirs.term => Ok(true),
            Ok(term) if theirs.index <= self.commit => {
                let ours = EntryId::new(term, theirs.index);
                Err(Halt::CommittedConflict { from: leader, theirs, ours })
            }
            Ok(_) | Err(NoTerm::Unavailable) => Ok(false),
            Err(NoTerm::Compacted) => Ok(true),
        }
    }

    /// Appends the new entries. A conflicting entry is dropped with all entries after it. Without a conflict nothing
    /// is dropped, not even entries past the request's last: the request may be old.
    fn take_entries(
        &mut self,
        leader: NodeId,
        request: &AppendEntries,
        out: &mut Effects,
    ) -> Result<(), Halt> {
        let entries = &request.entries;
        let mut known = 0;
        for entry in entries {
            if !self.has(leader, entry.id)? {
                break;
            }
            known += 1;
        }
        let Some(first) = entries.get(known).map(|entry| entry.id.index) else {
            let last = entries.last().map(|entry| entry.id.index);
            if last.is_some_and(|last| last < self.log.last().index) {
                mark!(StaleAppendKept);
            }
            if last.is_some_and(|last| last > self.log.persisted()) {
                mark!(DurableAckWaits);
            }
            return Ok(());
        };
        if first <= self.log.last().index {
            mark!(SuffixTruncated);
            assert!(first > self.commit, "a committed entry must not be replaced");
            self.log.truncate(first);
        }
        let write = self.promises.write(out);
        write.entries = NewEntries::FromRequest { first };
        for &entry in &entries[known..] {
            self.log.append(entry, write.seq);
        }
        let appended = first..=self.log.last().index;
        for (index, configuration) in &request.configurations {
            if appended.contains(index) {
                self.log.append_configuration(*index, configuration.clone());
            }
        }
        Ok(())
    }

    pub(super) fn raise_commit(&mut self, commit: LogIndex, out: &mut Effects) {
        if commit > self.commit {
            assert!(commit <= self.log.last().index, "commit index {commit} is past the log's end");
            self.commit = commit;
            out.committed = Some(commit);
        }
    }

    fn respond_to_append(
        &mut self,
        to: NodeId,
        reply_to: ReplyTo,
        request: &AppendEntries,
        result: AppendResult,
        depends_on: WriteSeq,
        out: &mut Effects,
    ) {
        let response = AppendEntriesResponse {
            term: self.term(),
            request_id: request.request_id,
            read_round: request.read_round,
            can_lead: self.is_eligible(),
            disk_full: self.eligibility.is_full(),
            result,
        };
        let message = Outgoing::Response { to, reply_to, response: Response::AppendEntries(response) };
        self.promises.send(message, depends_on, out);
    }
}
