//! Installing a database file in place of the log, or of its first part (Raft §7, thesis §5).
//!
//! The core learns of a file only when it has arrived in full and was checked. A file covers only committed entries, so
//! it is either news or stale, and the commit index alone decides which. The file's last entry decides whether the log
//! may stay: a log that holds that entry agrees with the file up to there (§5.3), and the entries after it may have
//! been acknowledged.
//!
//! The response acknowledges everything up to the commit index as durable, so it waits for the write that makes that
//! true.

use lograft_types::{NodeId, WriteSeq, mark};

use super::Raft;
use super::effects::{Effects, Halt};
use super::message::{InstallSnapshot, InstallSnapshotResponse, Outgoing, ReplyTo, Response};

impl Raft {
    /// A leader's database file has arrived.
    pub(super) fn handle_install_request(
        &mut self,
        from: NodeId,
        reply_to: ReplyTo,
        request: InstallSnapshot,
        out: &mut Effects,
    ) -> Result<(), Halt> {
        let InstallSnapshot { term, last, configuration } = request;
        assert!(last.term <= term, "the file of a leader of term {term} ends with {last}");
        if term < self.term() {
            // Another leader may send the rest of its log. The file is right nevertheless: whoever holds its bytes may
            // offer them to the next leader.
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
