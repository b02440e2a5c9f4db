//! Log credit: the disk space that the log has reserved for entries, so that an accepted entry always fits.

use std::collections::VecDeque;

use lograft_raft::Raft;
use lograft_storage::{LogReport, record_size_bytes};
use lograft_types::{Entry, EntryKind, LogWrite, Membership, WriteSeq, mark};

/// The log space that only deletes may use once the disk is full and the log cannot grow.
///
/// 256 KiB: a few thousand single-key deletes.
const DELETES_BYTES: u64 = 256 << 10;

/// The last part of [`DELETES_BYTES`], which is for operators: a few hundred commands. Leases may use half of it.
const OPERATORS_BYTES: u64 = 64 << 10;

/// Tracks how many more bytes of entries the log can accept.
///
/// # Invariants
/// - Entries are handed to the log only while [`Self::available_bytes`] covers them. Hard states, a new leader's no-op
///   and non-joint configurations are exempt: the log keeps a separate reserve for them.
/// - A write's size is subtracted from the free space in the log's latest report (the credit) until the log reports the
///   write as durable. The report may already account for the write, so the result can be too low, but never too high.
/// - An entry that is larger than the whole credit waits for a larger segment, without holding up other entries.
#[derive(Debug, Default)]
pub(crate) struct LogCredit {
    /// The log's latest report.
    report: LogReport,
    unreported: VecDeque<(WriteSeq, u64)>,
    unreported_bytes: u64,
    /// The latest log write that contains a configuration entry, until that write is durable. The entry may occupy the
    /// space that the log reserves for configuration entries.
    reserve_used_by: Option<WriteSeq>,
    /// Whether the remaining disk space is reserved for the next snapshot and log segments.
    space_is_short: bool,
    wanted: Option<CreditRequest>,
}

/// A request that the log preallocate more space for entries.
#[derive(Clone, Copy, Debug)]
struct CreditRequest {
    bytes: u64,
    /// The log's count of denied space requests at the time of this request. If the count has risen since, this request
    /// was denied.
    denials: u64,
    /// Whether the request has yet to be sent to the log.
    is_new: bool,
}

/// Whether an entry fits in the log now, after a wait, or not at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    /// The log's preallocated space has enough capacity for the entry now.
    Now,
    /// The entry must wait until the log has flushed the writes in flight and reported its free space again. Later
    /// entries must wait too, or small entries would starve a large one.
    Soon,
    /// The entry fits once the log has allocated a larger segment, which may be slow. Other entries need not wait.
    Later,
    /// The disk has no space for the entry.
    Never,
}

impl LogCredit {
    pub(crate) fn new(report: &LogReport) -> Self {
        Self { report: report.clone(), ..Self::default() }
    }

    pub(crate) fn reported(&mut self, report: &LogReport) {
        self.report = report.clone();
        while let Some((_, bytes)) = self.unreported.pop_front_if(|(seq, _)| *seq <= report.persisted) {
            self.unreported_bytes -= bytes;
        }
        self.reserve_used_by = self.reserve_used_by.filter(|seq| *seq > report.persisted);
        if self.wanted.is_some_and(|wanted| wanted.bytes <= self.report.credit_bytes) {
            self.wanted = None;
        }
    }

    /// Deducts a write's entries from the log's available space. Returns the bytes deducted.
    pub(crate) fn spent(&mut self, write: &LogWrite) -> u64 {
        let bytes: u64 = write.entries.iter().map(|entry| cost(entry.kind, &entry.payload)).sum();
        if write.entries.iter().any(|entry| entry.kind == EntryKind::Configuration) {
            self.reserve_used_by = Some(write.seq);
        }
        self.unreported.push_back((write.seq, bytes));
        self.unreported_bytes += bytes;
        bytes
    }

    /// The total size of the log's files, from the log's latest report.
    pub(crate) const fn log_size_bytes(&self) -> u64 {
        self.report.log_size_bytes
    }

    /// The size of a log segment, from the log's latest report.
    pub(crate) const fn segment_bytes(&self) -> u64 {
        self.report.segment_bytes
    }

    pub(crate) fn available_bytes(&self) -> u64 {
        self.report.credit_bytes.saturating_sub(self.unreported_bytes)
    }

    /// Decides when the log can accept an entry of `cost` bytes, and requests a larger segment if the entry needs one.
    /// `left_bytes` is [`Self::available_bytes`] minus the cost of the earlier entries in the same batch.
    pub(crate) fn reserve(&mut self, cost: u64, left_bytes: u64) -> Fit {
        if cost <= left_bytes {
            return Fit::Now;
        }
        if self.disk_full() {
            return Fit::Never;
        }
        if cost <= self.report.credit_bytes {
            return Fit::Soon;
        }
        match self.wanted {
            Some(wanted) if self.report.denials > wanted.denials => {
                mark!(CreditDenied);
                Fit::Never
            }
            Some(wanted) if cost <= wanted.bytes => Fit::Later,
            _ => {
                mark!(LargerSegmentRequested);
                self.wanted = Some(CreditRequest { bytes: cost, denials: self.report.denials, is_new: true });
                Fit::Later
            }
        }
    }

    /// Decides when the log can accept a joint configuration entry.
    pub(crate) fn reserve_configuration(&mut self, membership: &Membership) -> Fit {
        let payload = membership.encode().expect("a validated membership must encode");
        let cost = cost(EntryKind::Configuration, &payload);
        if self.takes_commands() { self.reserve(cost, self.available_bytes()) } else { Fit::Never }
    }

    /// Truncates the `entries` of a leader's append to those that fit in the log's available space. Entries that are
    /// already in the log need no space. Returns whether any entries were cut off.
    pub(crate) fn clip(&mut self, entries: &mut Vec<Entry>, raft: &Raft) -> bool {
        let mut left_bytes = self.available_bytes();
        let mut fitting = 0;
        // The log's reserved space holds only one configuration entry at a time.
        let mut has_reserve = self.reserve_used_by.is_none();
        for entry in entries.iter() {
            if raft.term_at(entry.id.index) != Ok(entry.id.term) {
                let is_free = entry.kind == EntryKind::Configuration && std::mem::take(&mut has_reserve);
                let cost = match entry.kind {
                    EntryKind::Configuration if !is_free => record_size_bytes(entry.payload.len()),
                    _ => cost(entry.kind, &entry.payload),
                };
                if self.reserve(cost, left_bytes) != Fit::Now {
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

    /// Returns the number of bytes that the log should preallocate, if a request for space has not been sent yet.
    ///
    /// Also clears a request that the log has denied, so that later entries can make a new one. Call this only after
    /// the entries that waited for the denied space have been rejected.
    pub(crate) fn take_request(&mut self) -> Option<u64> {
        let wanted = self.wanted.as_mut()?;
        if self.report.denials > wanted.denials {
            self.wanted = None;
            return None;
        }
        std::mem::take(&mut wanted.is_new).then_some(wanted.bytes)
    }

    /// Whether the disk counts as full: the next log segment could not be allocated, or the remaining space is reserved
    /// for the next snapshot.
    pub(crate) fn disk_full(&self) -> bool {
        self.report.disk_full || self.space_is_short
    }

    /// Whether the leader accepts commands other than deletes. False while the remaining disk space is reserved for
    /// the next snapshot.
    pub(crate) fn takes_commands(&self) -> bool {
        !self.space_is_short
    }

    /// Whether an entry of `cost` bytes fits without using the log space that is reserved for deletes on a full disk.
    pub(crate) fn preserves_delete_reserve(&self, cost: u64, left_bytes: u64) -> bool {
        !self.report.disk_full || left_bytes.saturating_sub(cost) >= DELETES_BYTES
    }

    /// Whether an entry of `cost` bytes fits without using the end of a full log, which is reserved for operators.
    pub(crate) fn preserves_operator_reserve(&self, cost: u64, left_bytes: u64) -> bool {
        !self.report.disk_full || left_bytes.saturating_sub(cost) >= self.end_bytes()
    }

    /// Like [`Self::preserves_operator_reserve`], for the last half of that space.
    pub(crate) fn preserves_half_the_operator_reserve(&self, cost: u64, left_bytes: u64) -> bool {
        !self.report.disk_full || left_bytes.saturating_sub(cost) >= self.end_bytes() / 2
    }

    fn end_bytes(&self) -> u64 {
        OPERATORS_BYTES.min(self.report.segment_bytes / 4)
    }

    /// Sets whether the remaining space is reserved for the next snapshot. Returns whether the flag changed.
    pub(crate) fn set_space_is_short(&mut self, is_short: bool) -> bool {
        std::mem::replace(&mut self.space_is_short, is_short) != is_short
    }
}

/// The log space that an entry consumes, in bytes. No-ops and non-joint configurations cost 0, because the log keeps
/// separate space in reserve for them.
///
/// All log space accounting must use this function. If two callers computed different costs, an entry that fits could
/// be rejected on a full disk.
pub(crate) fn cost(kind: EntryKind, payload: &[u8]) -> u64 {
    match kind {
        EntryKind::NoOp => 0,
        // The non-joint configuration that completes a membership change costs nothing, so that the change can finish
        // even on a full disk.
        EntryKind::Configuration if !Membership::decode(payload).is_ok_and(|held| held.is_joint()) => 0,
        EntryKind::Normal | EntryKind::Configuration => record_size_bytes(payload.len()),
    }
}
