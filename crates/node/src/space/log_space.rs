//! Decides which commands of one batch the leader's log has space for.
//!
//! [`LogCredit`] knows how much space there is. On a full disk, only commands that add no data may use it, and
//! [`DiskReserve`] rations it among those of clients.

use lograft_kv::{AccessChange, Command, Store};
use lograft_types::{EntryKind, Term};

use crate::space::disk_reserve::DiskReserve;
use crate::space::log_credit::{self, Fit, LogCredit};

/// The space for one batch of entries.
pub(crate) struct LogSpace<'a> {
    credit: &'a mut LogCredit,
    reserve: &'a mut Option<DiskReserve>,
    store: &'a Store,
    term: Term,
    /// False if the leader or a quorum has space only for deletes.
    takes_commands: bool,
    left_bytes: u64,
    has_used_reserve: bool,
}

impl<'a> LogSpace<'a> {
    /// Begins a batch. Discards `reserve` if the disk has space again, or the term has changed.
    pub(crate) fn new(
        credit: &'a mut LogCredit,
        reserve: &'a mut Option<DiskReserve>,
        store: &'a Store,
        term: Term,
        takes_commands: bool,
    ) -> Self {
        let has_space = takes_commands && !credit.disk_full();
        reserve.take_if(|reserve| has_space || reserve.term != term);
        let left_bytes = credit.available_bytes();
        Self { credit, reserve, store, term, takes_commands, left_bytes, has_used_reserve: false }
    }

    /// Decides about the encoded write of a client, and takes its space if the answer is [`Fit::Now`].
    pub(crate) fn reserve(&mut self, payload: &[u8]) -> Fit {
        let cost = log_credit::cost(EntryKind::Normal, payload);
        let fit = if self.takes_commands && self.credit.preserves_delete_reserve(cost, self.left_bytes) {
            self.credit.reserve(cost, self.left_bytes)
        } else {
            self.reserve_on_full_disk(payload, cost)
        };
        if fit == Fit::Now {
            self.left_bytes -= cost;
        }
        fit
    }

    fn reserve_on_full_disk(&mut self, payload: &[u8], cost: u64) -> Fit {
        let Some(command) = Command::decode(payload).ok().filter(Command::only_deletes) else {
            return Fit::Never;
        };
        let fit = self.credit.reserve(cost, self.left_bytes);
        if fit != Fit::Now {
            return fit;
        }

        let segment_bytes = if self.credit.disk_full() { self.credit.segment_bytes() } else { 0 };
        let reserve =
            self.reserve.get_or_insert_with(|| DiskReserve::new(self.term, self.store, segment_bytes));
        let preserves_operator_reserve = self.credit.preserves_operator_reserve(cost, self.left_bytes);
        if !reserve.try_spend(self.store, &command, cost, preserves_operator_reserve) {
            return Fit::Never;
        }
        self.has_used_reserve = true;
        Fit::Now
    }

    /// Whether a client's delete was admitted on a full disk.
    pub(crate) const fn has_used_reserve(&self) -> bool {
        self.has_used_reserve
    }

    /// Returns whether a command of the leader itself fits now, and takes its space if so.
    pub(crate) fn reserve_own(&mut self, command: &Command, payload: &[u8]) -> bool {
        let cost = log_credit::cost(EntryKind::Normal, payload);
        // Three kinds of commands are allowed on a full disk:
        // - Deletes and lease revocations, which free space.
        // - The commands that complete a restore or an upgrade, which occur only once.
        // - Lease renewals, which clear a lease's logged deadline. Without the renewal, the lease would expire and need
        //   a revocation entry instead. Each lease needs at most one renewal, because no new deadlines are logged while
        //   the disk is full.
        let occurs_once = matches!(
            command,
            Command::Bump { .. } | Command::Upgrade { .. } | Command::Access(AccessChange::SetRules(_))
        );
        let is_allowed = self.takes_commands
            || command.only_deletes()
            || occurs_once
            || matches!(command, Command::Checkpoint(checkpoint) if checkpoint.is_renewal());
        // Clients decide how many leases expire or are renewed, so those must leave space for operators. But they go
        // further than users' writes, or one user could cost the others their leases. An operator's deletes need the
        // eviction to free any space.
        let fits = self.credit.preserves_half_the_operator_reserve(cost, self.left_bytes)
            || occurs_once
            || matches!(command, Command::EvictHistory { .. });

        if !is_allowed || !fits || self.credit.reserve(cost, self.left_bytes) != Fit::Now {
            return false;
        }
        self.left_bytes -= cost;
        true
    }
}
