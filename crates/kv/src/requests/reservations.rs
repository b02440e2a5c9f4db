//! Per-user reservations in the request deduplication table.
//!
//! A quarter of the table is divided equally among the users who have records. A user within that reservation never has
//! records evicted. The rest holds the most recent requests, so idle users cost a busy one little. Reservations are
//! derived from the records and are not stored in snapshots.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::{MAX_REQUESTS, MAX_REQUESTS_BYTES};
use crate::map::ordered_map::OrderedMap;

/// The table's capacity divided by this is reserved. Must never change.
const RESERVED_PART: usize = 4;

/// Each user's usage of the deduplication table, keyed by the hash of the user's name. See the [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct Reservations {
    users: BTreeMap<u64, Usage>,
    /// In which blocks each user has requests: see [`block_key`].
    blocks: OrderedMap<()>,
    /// The limit on the snapshot lines that follows from the capacity.
    pub(super) limit_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    requests: usize,
    bytes: u64,
    newest_block: Option<u64>,
}

impl Reservations {
    /// The maximum total size of the table's snapshot lines.
    pub(super) fn max_bytes(&self) -> u64 {
        self.limit_bytes.unwrap_or(u64::MAX).min(MAX_REQUESTS_BYTES)
    }

    /// Accounts for a new record in the newest block. `bytes` is the length of its snapshot line.
    pub(super) fn add(&mut self, user: u64, block: u64, bytes: u64) {
        let usage = self.users.entry(user).or_default();
        usage.requests += 1;
        usage.bytes += bytes;
        if usage.newest_block.replace(block) != Some(block) {
            self.blocks.insert(&block_key(user, block), ());
        }
    }

    /// Accounts for a record whose snapshot line has a new length.
    pub(super) fn resize(&mut self, user: u64, old_bytes: u64, new_bytes: u64) {
        self.users.entry(user).and_modify(|usage| usage.bytes = usage.bytes - old_bytes + new_bytes);
    }

    /// Accounts for an expired record. If the user has others left in the block, [`Self::keep`] must follow.
    pub(super) fn remove(&mut self, user: u64, block: u64, bytes: u64) {
        self.blocks.remove(&block_key(user, block));
        let usage = self
            .users
            .get_mut(&user)
            .expect("a user with deduplication records should have an entry in the per-user usage table");
        usage.requests -= 1;
        usage.bytes -= bytes;
        if usage.requests == 0 {
            self.users.remove(&user);
        }
    }

    /// Records that the user still has a record in a block from which others have expired.
    pub(super) fn keep(&mut self, user: u64, block: u64) {
        self.blocks.insert(&block_key(user, block), ());
    }

    /// Whether the user is within their reservation. The user must have at least one record.
    pub(super) fn is_within(&self, user: u64) -> bool {
        self.fits(&self.users[&user])
    }

    /// Returns the oldest block with a record of a user who exceeds their reservation.
    pub(super) fn oldest_beyond(&self) -> Option<u64> {
        let oldest = |(user, _): (&u64, &Usage)| {
            let (first, ()) = self.blocks.range_from(Bound::Included(&block_key(*user, 0))).next()?;
            first.last_chunk().copied().map(u64::from_be_bytes)
        };
        self.users.iter().filter(|(_, usage)| !self.fits(usage)).filter_map(oldest).min()
    }

    fn fits(&self, usage: &Usage) -> bool {
        let parts = RESERVED_PART * self.users.len();
        usage.requests <= MAX_REQUESTS / parts && usage.bytes <= self.max_bytes() / parts as u64
    }
}

/// A key that sorts by user first, and then by block.
fn block_key(user: u64, block: u64) -> [u8; 16] {
    (u128::from(user) << 64 | u128::from(block)).to_be_bytes()
}
