//! Finds the entry at which a restore to a time ends.
//!
//! An entry has the time of its leader's clock, which may have been wrong. There are two signs of that: the times run
//! backwards, or an entry is dated after the target has stored it. Such an entry cannot mark the end.
//!
//! Caveat: a clock that is behind by less than the pause since the previous write leaves no sign.

use lograft_kv::time_of;
use lograft_types::{Entry, LogIndex};

use crate::catalog::Catalog;
use crate::object::{Object, Point, decode_entries};
use crate::{Error, unless_corrupt};

/// By how much the clocks of two leaders may differ without a fault.
const LEADER_SKEW_MS: u64 = 1000;
/// By how much a leader's clock may be ahead of the target's, whose dates may be whole seconds.
const TARGET_SKEW_MS: u64 = 5000;
/// The time in which a write reaches the target.
const UPLOAD_MS: u64 = 10_000;
/// The most candidates that are offered. Each costs a replay.
const MAX_CANDIDATES: usize = 4;

/// Where a time lies in a series.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    /// The state after this entry.
    At(LogIndex),
    /// The entries after this one are not available, and may precede the time.
    Interrupted(LogIndex),
    /// A clock was wrong. These are the likely ends.
    Unclear(Vec<LogIndex>),
    /// The series begins later.
    TooEarly,
}

/// The time of an entry.
#[derive(Clone, Copy, Debug)]
struct Stamp {
    index: LogIndex,
    time_ms: u64,
    /// The latest time at which the entry can have been written, by the target's clock.
    latest_ms: u64,
    /// Whether it is known that no entry between the previous stamp and this one has a time of its own.
    is_adjacent: bool,
}

impl Stamp {
    fn of(object: &Object, uses_dates: bool) -> Self {
        let latest_ms = if uses_dates { object.stored_ms.saturating_add(TARGET_SKEW_MS) } else { u64::MAX };
        Self { index: object.index(), time_ms: object.label.point().time_ms, latest_ms, is_adjacent: false }
    }

    const fn is_postdated(&self) -> bool {
        self.time_ms > self.latest_ms
    }
}

/// Whether the target's clock was behind that of every leader, so that its dates do not tell the leaders apart.
pub(crate) fn is_all_postdated(catalog: &Catalog) -> bool {
    catalog.manifests.iter().chain(&catalog.chunks).all(|object| Stamp::of(object, true).is_postdated())
}

/// Returns when the target stored `point`, if that was long after its own time, and after `time_ms`.
pub(crate) fn late_date_ms(catalog: &Catalog, point: Point, time_ms: u64) -> Option<u64> {
    let objects = timeline(catalog);
    let (earlier, rest) = objects.split_at(objects.partition_point(|object| object.index() < point.index));
    let object = rest.first()?;

    // A chunk may span a long time, so it is normally judged by its last entry. If the previous object was late, the
    // clock may have been corrected within this chunk, so the time of `point` is used instead.
    let follows_late = earlier.last().is_some_and(|previous| is_late(previous, previous.label.point()));
    let dated = if follows_late { point } else { object.label.point() };
    (is_late(object, dated) && object.stored_ms > time_ms).then_some(object.stored_ms)
}

/// Whether `object` was stored long after the time of `point`.
const fn is_late(object: &Object, point: Point) -> bool {
    object.stored_ms > point.time_ms.saturating_add(UPLOAD_MS + TARGET_SKEW_MS)
}

/// Finds a time. The names of the objects give its surroundings, and only those chunks are read.
pub(crate) async fn find(catalog: &Catalog, time_ms: u64) -> Result<Moment, Error> {
    let uses_dates = !is_all_postdated(catalog);
    let objects = timeline(catalog);
    let coarse: Vec<_> = objects.iter().map(|object| Stamp::of(object, uses_dates)).collect();
    let boundaries = boundaries(&coarse, time_ms);

    let mut stamps: Vec<Stamp> = Vec::new();
    for (position, (object, stamp)) in objects.iter().zip(coarse).enumerate() {
        let known = stamps.last().map_or(stamp.index, |last| last.index);
        if boundaries.contains(&position) && known < stamp.index {
            for entry in read_entries(catalog, *object, known).await? {
                if let Some(time_ms) = time_of(&entry.payload) {
                    stamps.push(Stamp { index: entry.id.index, time_ms, is_adjacent: true, ..stamp });
                }
            }
        }
        stamps.push(stamp);
    }
    Ok(locate(&stamps, time_ms))
}

/// Reads the entries after `known`, up to the end of `object`, from the first intact chunk that has them all. Returns
/// none if there is no such chunk.
async fn read_entries(catalog: &Catalog, object: Object, known: LogIndex) -> Result<Vec<Entry>, Error> {
    let mut candidates = vec![object];
    candidates.extend(catalog.chunks_after(known).iter().filter(|chunk| **chunk != object));
    candidates.retain(|chunk| chunk.after() <= known && chunk.index() >= object.index());

    for chunk in candidates {
        if let Some((_, mut entries)) = unless_corrupt(catalog.series.read(chunk, decode_entries).await)? {
            entries.retain(|entry| known < entry.id.index && entry.id.index <= object.index());
            return Ok(entries);
        }
    }
    Ok(Vec::new())
}

/// The chunks, and the snapshots that no chunk leads to, with one object for each index.
fn timeline(catalog: &Catalog) -> Vec<Object> {
    let mut objects = catalog.chunks_after(catalog.start().index).to_vec();
    for manifest in &catalog.manifests {
        let is_covered = catalog
            .chunks_after(manifest.index())
            .first()
            .is_some_and(|next| next.after() < manifest.index());
        if !is_covered || manifest.index() == catalog.start().index {
            objects.push(*manifest);
        }
    }
    // Of two chunks with the same end, the later upload may have replaced a corrupt one.
    objects.sort_by_key(|object| {
        (object.index(), object.after() == object.index(), u64::MAX - object.stored_ms)
    });
    objects.dedup_by_key(|object| object.index());
    objects
}

fn locate(stamps: &[Stamp], time_ms: u64) -> Moment {
    let end_before = |position: usize| match stamps.get(position) {
        Some(next) if next.is_adjacent => next.index.prev().unwrap_or_default(),
        Some(_) | None => stamps[position - 1].index,
    };
    let (before, after) = bounds(stamps, time_ms);
    if after == 0 {
        return Moment::TooEarly;
    }
    if before < after {
        let positions = boundaries(stamps, time_ms).into_iter().filter(|position| *position > 0);
        return Moment::Unclear(positions.map(end_before).collect());
    }

    let is_known = stamps.get(after).is_none_or(|next| next.is_adjacent);
    // `lograft backups` prints the last time before a gap as restorable.
    if is_known || stamps[after - 1].time_ms == time_ms {
        Moment::At(end_before(after))
    } else {
        Moment::Interrupted(end_before(after))
    }
}

/// Returns how many stamps are certainly not later than `time_ms`, and how many may be.
fn bounds(stamps: &[Stamp], time_ms: u64) -> (usize, usize) {
    let mut before = 0;
    let mut highest_ms = 0;
    for (position, stamp) in stamps.iter().enumerate() {
        let may_be_slow = stamp.time_ms.saturating_add(LEADER_SKEW_MS) < highest_ms;
        if stamp.time_ms <= time_ms && (!may_be_slow || stamp.latest_ms.max(highest_ms) <= time_ms) {
            before = position + 1;
        }
        if !stamp.is_postdated() {
            highest_ms = highest_ms.max(stamp.time_ms);
        }
    }

    let mut after = stamps.len();
    let mut lowest_ms = u64::MAX;
    for (position, stamp) in stamps.iter().enumerate().skip(before).rev() {
        let may_be_fast = stamp.is_postdated() || stamp.time_ms.saturating_sub(LEADER_SKEW_MS) > lowest_ms;
        if stamp.time_ms > time_ms && !may_be_fast {
            after = position;
        }
        lowest_ms = lowest_ms.min(stamp.time_ms);
    }
    (before, after)
}

/// The positions of the stamps before which a restore might end: the bounds, and where the times pass `time_ms` between them.
fn boundaries(stamps: &[Stamp], time_ms: u64) -> Vec<usize> {
    let (before, after) = bounds(stamps, time_ms);
    let passes =
        |position: &usize| stamps[position - 1].time_ms <= time_ms && time_ms < stamps[*position].time_ms;
    let mut positions = vec![before];
    positions.extend((before + 1..after).filter(passes).take(MAX_CANDIDATES - 2));
    positions.push(after);
    positions.dedup();
    positions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_of_a_wrong_clock_never_marks_the_end() {
        // Entry N was written and stored at 1,000 + 10 N seconds.
        let right = [1010, 1020, 1030, 1040, 1050];
        let fast = [1010, 4620, 4630, 1040, 1050];
        let slow = [1010, 20, 30, 1040, 1050];
        let still_fast = [1010, 1020, 1030, 4640, 4650];
        let at = |index| Moment::At(LogIndex::new(index));
        let unclear = |indexes: &[u64]| Moment::Unclear(indexes.iter().copied().map(LogIndex::new).collect());
        let cases = [
            (right, true, 1009, Moment::TooEarly),
            (right, true, 1020, at(2)),
            (right, true, 9000, at(5)),
            (fast, true, 1025, unclear(&[1, 3])),
            (fast, true, 1041, at(4)),
            (fast, true, 4625, at(5)),
            (slow, true, 1021, unclear(&[1, 3])),
            (slow, true, 1041, at(4)),
            (still_fast, true, 1021, at(2)),
            (still_fast, true, 1045, unclear(&[3, 5])),
            // A copy has lost the dates, so either clock may have been the wrong one.
            (fast, false, 1041, unclear(&[1, 4])),
            (right, false, 1041, at(4)),
        ];
        for (times_s, has_dates, time_s, expected) in cases {
            let stamp = |(index, time_s): (u64, u64)| Stamp {
                index: LogIndex::new(index),
                time_ms: time_s * 1000,
                latest_ms: if has_dates { (1000 + 10 * index) * 1000 + TARGET_SKEW_MS } else { u64::MAX },
                is_adjacent: true,
            };
            let stamps: Vec<_> = (1..).zip(times_s).map(stamp).collect();
            assert_eq!(locate(&stamps, time_s * 1000), expected, "{times_s:?} at {time_s}");
        }
    }
}
