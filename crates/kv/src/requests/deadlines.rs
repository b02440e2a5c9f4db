//! Expires the records of requests that their clients no longer retry.
//!
//! The id of such a request states a [deadline](lograft_types::request_id). The table remembers the latest deadline that
//! it has expired, and refuses an unknown id with that deadline or an earlier one. So no request is applied twice,
//! whatever the clocks of the client and the leader show. Ids without a deadline are not affected.

use std::ops::Bound;
use std::sync::Arc;

use lograft_types::{mark, request_id};

use super::Requests;
use crate::line::{Line, RequestRecord, Totals};

/// One command visits about this many records, which takes a few milliseconds. Must never change.
const VISITED_RECORDS: usize = 4096;

impl Requests {
    /// Whether a record with this id may have expired because of its deadline.
    pub(crate) fn is_too_late(&self, scoped_id: &str) -> bool {
        self.expired_deadline_s > 0 && is_due(scoped_id, self.expired_deadline_s)
    }

    pub(crate) const fn expired_deadline_s(&self) -> u64 {
        self.expired_deadline_s
    }

    /// The block with the earliest deadline, unless that is after `through_s`. The newest block never expires.
    pub(crate) fn first_due(&self, through_s: u64) -> Option<u64> {
        let (key, ()) = self.by_deadline.range_from(Bound::Unbounded).next()?;
        let deadline_s = u64::from_be_bytes(*key.first_chunk()?);
        let block = u64::from_be_bytes(*key.last_chunk()?);
        (deadline_s <= through_s).then_some(block)
    }

    /// Expires records with a deadline up to `through_s`, and returns how many records it has visited.
    pub(crate) fn expire_deadlines(&mut self, through_s: u64) -> usize {
        let mut visited = 0;
        let mut latest_s = 0;
        while visited < VISITED_RECORDS
            && let Some(block) = self.first_due(through_s)
        {
            mark!(RequestsExpired);
            let records = self.remove_block(block).expect("a block with a deadline should be in the table");
            let (expired, spared): (Vec<_>, Vec<_>) =
                records.iter().partition(|record| is_due(&record.id, through_s));
            visited += records.len();
            latest_s = expired.iter().filter_map(|record| deadline_s(&record.id)).fold(latest_s, u64::max);

            self.forget(&expired);
            for record in &spared {
                Arc::make_mut(&mut self.reservations).keep(record.user(), block);
            }
            self.insert_block(spared.into_iter().cloned().collect());
        }
        // Not `through_s`: a leader whose clock is far ahead would make the cluster refuse ids until that time.
        self.set_expired_deadline(latest_s);
        visited
    }

    /// Raises the deadline up to which records may have expired to at least `deadline_s`.
    pub(crate) fn set_expired_deadline(&mut self, deadline_s: u64) {
        self.totals.subtract(Totals::of(&Line::ExpiredDeadline(self.expired_deadline_s)));
        self.expired_deadline_s = self.expired_deadline_s.max(deadline_s);
        self.totals.add(Totals::of(&Line::ExpiredDeadline(self.expired_deadline_s)));
    }
}

/// A key that sorts a block by its earliest deadline first, and then by its number; `None` if it has no deadline.
pub(super) fn block_key(records: &[RequestRecord]) -> Option<[u8; 16]> {
    let earliest_s = records.iter().filter_map(|record| deadline_s(&record.id)).min()?;
    Some((u128::from(earliest_s) << 64 | u128::from(records[0].block())).to_be_bytes())
}

fn is_due(scoped_id: &str, through_s: u64) -> bool {
    deadline_s(scoped_id).is_some_and(|deadline_s| deadline_s <= through_s)
}

fn deadline_s(scoped_id: &str) -> Option<u64> {
    request_id::deadline_s(scoped_id.rsplit_once('\0').map_or(scoped_id, |(_, id)| id))
}

#[cfg(test)]
mod tests;
