//! Installing a snapshot in place of the whole log or a prefix of it (Raft §7, thesis §5).
//!
//! The core sees a snapshot only after it has been fully received and verified. A snapshot covers only committed
//! entries, so the commit index alone determines whether it is stale. If the log contains the snapshot's last entry,
//! the log is kept: it matches the snapshot up to that entry (§5.3), and later entries may have been acknowledged.
//!
//! The response acknowledges everything up to the commit index as durable, so it waits for the write that makes that
//! true.

use lograft_types::{NodeId, WriteSeq, mark};

use super::Raft;
use super::effects::{Effects, Halt};
use super::message::{InstallSnapshot, InstallSnapshotResponse, Outgoing, ReplyTo, Response};

impl Raft {
    /// Handles a fully received snapshot from a leader.
    pub(super) fn handle_install_request(
        &mut self,
        from: NodeId,
        reply_to: ReplyTo,
        request: InstallSnapshot,
        out: &mut Effects,
    ) -> Result<(), Halt> {
        let InstallSnapshot { term, last, configuration } = request;
        assert!(
            last.term <= term,
            "the snapshot's last entry {last} has a higher term than the leader that sent it (term {term})"
        );
        if term < self.term() {
            // Reject the stale leader. The snapshot itself is still valid, so the caller may keep the received bytes
            // and reuse them with the next leader.
            mark!(StaleLeaderRejected);
            self.respond_to_install(from, reply_to, false, WriteSeq::ZERO, out);
            return Ok(());
        }
        if term > self.term() {
            self.adopt_term(term, out);
        }
        self.follow(from)?;
        let has_last = self.has(from, last)?;
        if last.index <= self.commit {
            mark!(SnapshotStale);
        } else {
            if has_last {
                mark!(SnapshotKeptSuffix);
                self.log.install_configuration(last.index, configuration);
            } else {
                mark!(SnapshotDroppedLog);
                let write = self.promises.write(out);
                write.reset = Some(last);
                self.log.reset(last, configuration, write.seq);
            }
            out.installed = Some(last);
            self.raise_commit(last.index, out);
        }
        let depends_on = self.log.durable_with(self.commit);
        self.respond_to_install(from, reply_to, true, depends_on, out);
        Ok(())
    }

    fn respond_to_install(
        &mut self,
        to: NodeId,
        reply_to: ReplyTo,
        installed: bool,
        depends_on: WriteSeq,
        out: &mut Effects,
    ) {
        let response = InstallSnapshotResponse { term: self.term(), commit: self.commit, installed };
        let message = Outgoing::Response { to, reply_to, response: Response::InstallSnapshot(response) };
        self.promises.send(message, depends_on, out);
    }
}
