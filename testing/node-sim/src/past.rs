//! Reads of past revisions, checked against the model.
//!
//! A read must equal the model or fail as compacted. It must not fail from the store's `oldest_revision` on, and must
//! fail before an explicit compaction. The model does not predict what is evicted; equal state hashes show that all
//! nodes evict the same.

use std::fmt::Debug;

use bytes::Bytes;
use lograft_fuzz_helpers::chance::Chance;
use lograft_kv::{
    ChangePosition, Command, Compacted, KeyDiff, KeyRange, PastChange, Selection, Store, Version,
};
use lograft_types::Revision;

use super::clients::{draw_selection, key_of};
use super::model::Model;
use super::scenario::Scenario;
use super::{Violation, ensure};

/// Occasionally returns a command that limits or compacts the history. The first limit is set early in a run.
pub(super) fn draw_command(chance: &mut Chance, model: &Model, scenario: &Scenario) -> Option<Command> {
    let limit_bytes = scenario.history_bytes;
    if limit_bytes > 0 && chance.percent(if model.retention().was_limited { 1 } else { 20 }) {
        let limits = [limit_bytes, limit_bytes, limit_bytes.div_ceil(4), limit_bytes * 4];
        return Some(Command::LimitHistory { limit_bytes: chance.pick(&limits) });
    }
    chance.percent(scenario.compact_percent).then(|| {
        // Some revisions are in the future, or already compacted.
        let revision = (model.revision().get() + 3).saturating_sub(chance.below(40));
        Command::Compact { revision: Revision::new(revision), purge: chance.below(2) == 0 }
    })
}

/// Reads the history of one store.
pub(super) struct Reader<'a> {
    pub(super) store: &'a Store,
    pub(super) model: &'a Model,
    pub(super) chance: &'a mut Chance,
    /// The number of keys that clients write.
    pub(super) keys: u64,
}

impl Reader<'_> {
    /// Checks a few random reads.
    pub(super) fn check_sample(&mut self) -> Result<(), Violation> {
        self.check_status()?;
        let key = key_of(self.chance.below(self.keys));
        let range = match self.chance.below(3) {
            0 => KeyRange::only(&key),
            1 => KeyRange::prefix(&key),
            _ => KeyRange::default(),
        };
        let at = self.draw_revision(&range);
        match self.chance.below(4) {
            0 => self.check_get(&key, at),
            1 => {
                let selection = draw_selection(self.chance, &key);
                self.check_page(&selection, at)
            }
            2 => self.check_diff(&range, at),
            _ => {
                let end = Revision::new(at.get() + self.chance.below(10)).min(self.store.revision());
                self.check_changes(&range, at, end)
            }
        }
    }

    /// Checks all retained changes, and a few random reads.
    pub(super) fn check_all(&mut self) -> Result<(), Violation> {
        self.check_changes(&KeyRange::default(), Revision::EMPTY_STORE, self.store.revision())?;
        (0..10).try_for_each(|_| self.check_sample())
    }

    /// Draws a revision, often at a boundary of the history.
    fn draw_revision(&mut self, range: &KeyRange) -> Revision {
        let status = self.store.history_status();
        let present = self.store.revision().get();
        let near = match self.chance.below(6) {
            0 => status.floor.get(),
            1 => status.compacted.get(),
            2 => self.store.oldest_revision(range).get(),
            3 => self.store.compacted_through().get(),
            4 => self.chance.between(status.floor.get(), present),
            _ => self.chance.between(1, present),
        };
        Revision::new((near + self.chance.below(3)).saturating_sub(1).clamp(1, present))
    }

    fn check_status(&self) -> Result<(), Violation> {
        let status = self.store.history_status();
        let expected = self.model.retention_at(self.store.applied());
        ensure!(status.size_bytes <= status.limit_bytes, "the history exceeds its limit: {status:?}");
        ensure!(
            status.compacted == expected.compacted && self.store.time_ms() == expected.time_ms,
            "the history has {status:?} at time {}, expected {expected:?}",
            self.store.time_ms()
        );
        // No run fills the default limit.
        let oldest = self.store.oldest_revision(&KeyRange::default());
        ensure!(
            status.oldest_revision == oldest,
            "all values are readable from {oldest}, despite {status:?}"
        );
        ensure!(
            expected.was_limited || oldest == expected.compacted.max(Revision::EMPTY_STORE),
            "the history before revision {oldest} was evicted needlessly: {status:?}"
        );
        Ok(())
    }

    /// Checks the result of a read of `range` at a revision.
    fn check_read<T: Debug + PartialEq>(
        &self,
        range: &KeyRange,
        at: Revision,
        found: Result<T, Compacted>,
        expected: T,
    ) -> Result<(), Violation> {
        let status = self.store.history_status();
        let present = self.store.revision();
        let Ok(found) = found else {
            let oldest = self.store.oldest_revision(range);
            ensure!(at < oldest, "{range:?} is compacted at revision {at}, but the oldest is {oldest}");
            return Ok(());
        };
        ensure!(at >= status.compacted, "{range:?} is readable at revision {at}, despite {status:?}");
        ensure!(found == expected, "{range:?} at {at} of {present} is {found:?}, expected {expected:?}");
        Ok(())
    }

    fn check_get(&self, key: &Bytes, at: Revision) -> Result<(), Violation> {
        let found = self.store.get_at(key, at).map(|found| found.map(Into::into));
        self.check_read(&KeyRange::only(key), at, found, self.model.get(key, at).cloned())
    }

    fn check_page(&self, selection: &Selection, at: Revision) -> Result<(), Violation> {
        let range = &selection.range;
        self.check_read(range, at, self.store.page_at(selection, at), self.model.list(selection, at))?;
        let counting = Selection { range: range.clone(), count_only: true, ..Selection::default() };
        let count = self.store.page_at(&counting, at).map(|page| page.count);
        self.check_read(range, at, count, Some(self.model.range(range, at).len() as u64))
    }

    fn check_diff(&mut self, range: &KeyRange, from: Revision) -> Result<(), Violation> {
        let to = Revision::new(self.chance.between(from.get(), self.store.revision().get()));
        let diffs: Result<Vec<_>, _> = self.store.diff(range, from, to).and_then(Iterator::collect);
        diffs.iter().flatten().try_for_each(|diff| self.check_versions(diff, from, to))?;
        let found = diffs.map(|diffs| diffs.iter().map(|diff| Bytes::copy_from_slice(&diff.key)).collect());
        let differs = |key: &&Bytes| self.model.get(key, from) != self.model.get(key, to);
        let expected: Vec<_> = self.model.keys_in(range).filter(differs).cloned().collect();
        self.check_read(range, from, found, expected)
    }

    /// Checks the listed changes of a range after revision `from`, up to and including `to`.
    fn check_changes(&self, range: &KeyRange, from: Revision, to: Revision) -> Result<(), Violation> {
        let end = ChangePosition { revision: to.next(), op: 0 };
        let changes: Result<Vec<_>, _> = self.store.changes(range, from, end).collect();
        let changes = changes.map_err(|_| Violation::new(format!("a change of {range:?} is unreadable")))?;
        let backwards = changes.windows(2).find(|pair| pair[0].author.time_ms < pair[1].author.time_ms);
        ensure!(backwards.is_none(), "the time of the history decreases: {backwards:?}");
        for PastChange { position: ChangePosition { revision, .. }, author, diff, .. } in &changes {
            let expected = self.model.author(*revision);
            ensure!(Some(author) == expected, "revision {revision} is by {author:?}, expected {expected:?}");
            self.check_versions(diff, Revision::new(revision.get() - 1), *revision)?;
        }
        let is_complete = self.store.lists_changes_after(range, from);
        let listed_after = if is_complete { from } else { self.store.history_status().floor };
        let expected = self.model.changes(range, listed_after.max(from), to);
        // An incomplete list also has whatever the archive has retained.
        let found = changes.iter().rev().map(|change| (change.position.revision, &*change.diff.key));
        let found = found.filter(|(revision, _)| *revision > listed_after);
        ensure!(
            found.eq(expected.iter().map(|(revision, key)| (*revision, &key[..]))),
            "the changes of {range:?} from {from} to {to} are {changes:?}, expected in reverse {expected:?}"
        );
        Ok(())
    }

    /// Checks a key's states at two revisions. Of a dropped value, only the metadata is compared.
    fn check_versions(&self, diff: &KeyDiff, from: Revision, to: Revision) -> Result<(), Violation> {
        for (found, at) in [(&diff.before, from), (&diff.after, to)] {
            let expected =
                self.model.get(&diff.key, at).map(|stored| Version::Retained(stored.clone().into()));
            let is_equal = match found {
                Some(Version::Dropped(metadata)) => {
                    Some(*metadata) == expected.as_ref().map(Version::metadata)
                }
                Some(Version::Retained(_)) | None => *found == expected,
            };
            ensure!(is_equal, "{:?} at revision {at} is {found:?}, expected {expected:?}", diff.key);
        }
        Ok(())
    }
}
