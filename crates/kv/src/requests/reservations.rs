//! How much of the remembered requests each user has.
//!
//! A quarter of the memory is divided equally among those who have any. What a user has within that share, nobody pushes out.
//! The rest goes to whoever has written last, so idle users cost a busy one little. All of this follows from the requests: it
//! has no line in a database file.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::{MAX_REQUESTS, MAX_REQUESTS_BYTES};
use crate::ordered_map::OrderedMap;

/// All shares together are the memory divided by this. The same on every node, for ever.
const RESERVED_PART: usize = 4;

/// See the [module](self). Users are known by the hashes of their names.
#[derive(Clone, Debug, Default)]
pub(super) struct Reservations {
    users: BTreeMap<u64, Usage>,
    /// In which blocks each user has requests: see [`block_key`].
    blocks: OrderedMap<()>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    requests: usize,
    bytes: u64,
    newest_block: Option<u64>,
}

impl Reservations {
    /// A request with a line of so many bytes is remembered in the newest block.
    pub(super) fn add(&mut self, user: u64, block: u64, bytes: u64) {
        let usage = self.users.entry(user).or_default();
        usage.requests += 1;
        usage.bytes += bytes;
        if usage.newest_block.replace(block) != Some(block) {
            self.blocks.insert(&block_key(user, block), ());
        }
    }

    /// A request is forgotten, as are all others of its user in this block.
    pub(super) fn remove(&mut self, user: u64, block: u64, bytes: u64) {
        self.blocks.remove(&block_key(user, block));
        let usage = self.users.get_mut(&user).expect("it was added");
        usage.requests -= 1;
        usage.bytes -= bytes;
        if usage.requests == 0 {
            self.users.remove(&user);
        }
    }

    /// Whether a user who has requests has no more than a share.
    pub(super) fn is_within(&self, user: u64) -> bool {
        self.fits(&self.users[&user])
    }

    /// The oldest block with a request of a user who has more than that.
    pub(super) fn oldest_beyond(&self) -> Option<u64> {
        let oldest = |(user, _): (&u64, &Usage)| {
            let (first, ()) = self.blocks.range_from(Bound::Included(&block_key(*user, 0))).next()?;
            first.last_chunk().copied().map(u64::from_be_bytes)
        };
        self.users.iter().filter(|(_, usage)| !self.fits(usage)).filter_map(oldest).min()
    }

    fn fits(&self, usage: &Usage) -> bool {
        let parts = RESERVED_PART * self.users.len();
        usage.requests <= MAX_REQUESTS / parts && usage.bytes <= MAX_REQUESTS_BYTES / parts as u64
    }
}

/// A key that sorts by user first, and then by block.
fn block_key(user: u64, block: u64) -> [u8; 16] {
    (u128::from(user) << 64 | u128::from(block)).to_be_bytes()
}
