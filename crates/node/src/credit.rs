//! Log credit: the disk space that the log has reserved for entries, so that an accepted entry always fits.

use std::collections::VecDeque;

use lograft_raft::Raft;
use lograft_storage::{LogReport, record_size_bytes};
use lograft_types::{Entry, EntryKind, LogWrite, Membership, WriteSeq, mark};

/// The credit reserved for delete-only commands when the log cannot grow.
///
/// 256 KiB: a few thousand single-key deletes.
const DELETES_BYTES: u64 = 256 << 10;

/// Tracks how many more bytes of entries the log can accept.
///
/// # Invariants
/// - Entries are handed to the log only while [`Self::available_bytes`] covers them. Hard states, a new leader's entry,
///   and configurations that are not joint come out of a reserve that the log keeps back.
/// - A write counts against the credit until a report covers it. The reported figure may include it already,
///   so the credit is never too high.
/// - An entry that needs more than the whole credit waits for a larger segment, without holding up others.
#[derive(Debug)]
pub(crate) struct LogCredit {
    credit_bytes: u64,
    unreported: VecDeque<(WriteSeq, u64)>,
    unreported_bytes: u64,
    /// The last unreported write with a configuration entry, which may have used the log's reserve.
    reserve_used_by: Option<WriteSeq>,
    disk_full: bool,
    /// Whether the remaining disk space is reserved for the next snapshot and log segments.
    space_is_short: bool,
    denials: u64,
    wanted: Option<CreditRequest>,
    log_size_bytes: u64,
    segment_bytes: u64,
}

/// A request to the log for more credit.
#[derive(Clone, Copy, Debug)]
struct CreditRequest {
    bytes: u64,
    /// The log's denial count when the request was made.
    denials: u64,
    /// Whether the request has yet to be sent to the log.
    is_new: bool,
}

/// When the log can accept an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The available credit covers the entry.
    Now,
    /// The entry fits once the log has reported the earlier writes. Later entries must wait too, or small entries would
    /// starve a large one.
    Soon,
    /// The entry fits once the log has allocated a larger segment, which may be slow. Other entries need not wait.
    Later,
    /// The disk has no space for the entry.
    Never,
}

impl LogCredit {
    pub(crate) fn new(report: &LogReport) -> Self {
        Self {
            credit_bytes: report.credit_bytes,
            unreported: VecDeque::new(),
            unreported_bytes: 0,
            reserve_used_by: None,
            disk_full: report.disk_full,
            space_is_short: false,
            denials: report.denials,
            wanted: None,
            log_size_bytes: report.log_size_bytes,
            segment_bytes: report.segment_bytes,
        }
    }

    pub(crate) fn reported(&mut self, report: &LogReport) {
        self.credit_bytes = report.credit_bytes;
        self.disk_full = report.disk_full;
        self.denials = report.denials;
        self.log_size_bytes = report.log_size_bytes;
        self.segment_bytes = report.segment_bytes;
        while let Some((_, bytes)) = self.unreported.pop_front_if(|(seq, _)| *seq <= report.persisted) {
            self.unreported_bytes -= bytes;
        }
        self.reserve_used_by = self.reserve_used_by.filter(|seq| *seq > report.persisted);
        if self.wanted.is_some_and(|wanted| wanted.bytes <= self.credit_bytes) {
            self.wanted = None;
        }
    }

    /// Charges a write against the credit. Returns its cost in bytes.
    pub(crate) fn spent(&mut self, write: &LogWrite) -> u64 {
        let bytes: u64 = write.entries.iter().map(|entry| cost(entry.kind, &entry.payload)).sum();
        if write.entries.iter().any(|entry| entry.kind == EntryKind::Configuration) {
            self.reserve_used_by = Some(write.seq);
        }
        self.unreported.push_back((write.seq, bytes));
        self.unreported_bytes += bytes;
        bytes
    }

    /// The size of the log's files, as last reported.
    pub(crate) const fn log_size_bytes(&self) -> u64 {
        self.log_size_bytes
    }

    /// The size of a segment, as last reported.
    pub(crate) const fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    pub(crate) fn available_bytes(&self) -> u64 {
        self.credit_bytes.saturating_sub(self.unreported_bytes)
    }

    /// Decides when the log can accept an entry of `cost` bytes. `left_bytes` is what earlier entries have left of
    /// [`Self::available_bytes`]. Requests a larger segment if the entry needs one.
    pub(crate) fn admit(&mut self, cost: u64, left_bytes: u64) -> Admission {
        if cost <= left_bytes {
            return Admission::Now;
        }
        if self.disk_full() {
            return Admission::Never;
        }
        if cost <= self.credit_bytes {
            return Admission::Soon;
        }
        match self.wanted {
            Some(wanted) if self.denials > wanted.denials => {
                mark!(CreditDenied);
                Admission::Never
            }
            Some(wanted) if cost <= wanted.bytes => Admission::Later,
            _ => {
                mark!(LargerSegmentRequested);
                self.wanted = Some(CreditRequest { bytes: cost, denials: self.denials, is_new: true });
                Admission::Later
            }
        }
    }

    /// Decides when the log can accept a joint configuration entry.
    pub(crate) fn admit_configuration(&mut self, membership: &Membership) -> Admission {
        let payload = membership.encode().expect("the membership was validated");
        let cost = cost(EntryKind::Configuration, &payload);
        if self.takes_commands() { self.admit(cost, self.available_bytes()) } else { Admission::Never }
    }

    /// Cuts a leader's entries down to those that the credit covers. Entries that are in the log already need no
    /// credit. Returns whether any entries were cut off.
    pub(crate) fn clip(&mut self, entries: &mut Vec<Entry>, raft: &Raft) -> bool {
        let mut left_bytes = self.available_bytes();
        let mut fitting = 0;
        // The log's reserve holds only one configuration entry at a time.
        let mut has_reserve = self.reserve_used_by.is_none();
        for entry in entries.iter() {
            if raft.term_at(entry.id.index) != Ok(entry.id.term) {
                let is_free = entry.kind == EntryKind::Configuration && std::mem::take(&mut has_reserve);
                let cost = match entry.kind {
                    EntryKind::Configuration if !is_free => record_size_bytes(entry.payload.len()),
                    _ => cost(entry.kind, &entry.payload),
                };
                if self.admit(cost, left_bytes) != Admission::Now {
                    break;
                }
                left_bytes -= cost;
            }
            fitting += 1;
        }
        let clipped = fitting < entries.len();
        entries.truncate(fitting);
        clipped
    }

    /// Returns the credit to request from the log, if any. Called at the end of a turn, when every waiting entry has
    /// seen any denial, so that later entries can make a new request.
    pub(crate) fn take_request(&mut self) -> Option<u64> {
        let wanted = self.wanted.as_mut()?;
        if self.denials > wanted.denials {
            self.wanted = None;
            return None;
        }
        std::mem::take(&mut wanted.is_new).then_some(wanted.bytes)
    }

    /// Whether the next segment could not be allocated, or the remaining space is reserved for the next snapshot.
    pub(crate) fn disk_full(&self) -> bool {
        self.disk_full || self.space_is_short
    }

    /// Whether a leader accepts all commands. False while the remaining space is reserved for the next snapshot.
    pub(crate) fn takes_commands(&self) -> bool {
        !self.space_is_short
    }

    /// Whether an entry of `cost` bytes leaves the credit reserved for deletes intact. Deletes may use up all credit.
    pub(crate) fn leaves_the_reserve(&self, cost: u64, left_bytes: u64) -> bool {
        !self.disk_full || left_bytes.saturating_sub(cost) >= DELETES_BYTES
    }

    /// Sets whether the remaining space is reserved for the next snapshot. Returns whether the flag changed.
    pub(crate) fn set_space_is_short(&mut self, is_short: bool) -> bool {
        std::mem::replace(&mut self.space_is_short, is_short) != is_short
    }
}

/// The credit that an entry consumes, in bytes; 0 if the log's reserve covers the entry.
///
/// Everything that charges credit must use this function. If two places disagreed on the cost, a full disk could refuse
/// an entry that fits.
pub(crate) fn cost(kind: EntryKind, payload: &[u8]) -> u64 {
    match kind {
        EntryKind::NoOp => 0,
        // The final configuration of a membership change must always fit.
        EntryKind::Configuration if !Membership::decode(payload).is_ok_and(|held| held.is_joint()) => 0,
        EntryKind::Normal | EntryKind::Configuration => record_size_bytes(payload.len()),
    }
}
