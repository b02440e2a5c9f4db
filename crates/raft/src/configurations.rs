//! The configurations in the log, each with the index at which it takes effect.
//!
//! A configuration is in force as soon as its entry is appended (Raft §6), so it must be removed together with its
//! entry. The first configuration comes from the snapshot or from bootstrap, and is always committed.

use std::collections::VecDeque;

use lograft_types::{LogIndex, mark};

use super::quorum::Configuration;

/// The configurations by index.
///
/// # Invariants
/// The list is never empty, and its indexes are strictly increasing.
#[derive(Clone, Debug)]
pub(super) struct Configurations(VecDeque<(LogIndex, Configuration)>);

impl Configurations {
    /// # Panics
    /// Panics if `configurations` is empty or its indexes are not strictly increasing.
    pub(super) fn new(configurations: impl IntoIterator<Item = (LogIndex, Configuration)>) -> Self {
        let configurations: VecDeque<_> = configurations.into_iter().collect();
        assert!(!configurations.is_empty(), "a log must have at least one configuration");
        assert!(
            configurations.iter().is_sorted_by(|before, after| before.0 < after.0),
            "configuration indexes must be strictly increasing"
        );
        Self(configurations)
    }

    /// The first index from which a configuration is known.
    pub(super) fn first_index(&self) -> LogIndex {
        self.0.front().expect("a log must have at least one configuration").0
    }

    /// Returns the latest configuration, committed or not, and its index.
    pub(super) fn latest(&self) -> (LogIndex, &Configuration) {
        let (index, configuration) = self.0.back().expect("a log must have at least one configuration");
        (*index, configuration)
    }

    /// Returns the configuration in force at `index`, and the index at which it took effect.
    pub(super) fn at(&self, index: LogIndex) -> Option<(LogIndex, &Configuration)> {
        let found = self.0.iter().rev().find(|(from, _)| *from <= index);
        found.map(|(from, configuration)| (*from, configuration))
    }

    /// Adds the configuration that the entry at `index` holds.
    pub(super) fn append(&mut self, index: LogIndex, configuration: Configuration) {
        assert!(index > self.latest().0, "configuration indexes must be strictly increasing");
        self.0.push_back((index, configuration));
    }

    /// Removes the configurations of the entry at `first` and all entries after it.
    pub(super) fn truncate(&mut self, first: LogIndex) {
        assert!(first > self.first_index(), "cannot truncate the first, committed configuration");
        while self.latest().0 >= first {
            mark!(ConfigurationRolledBack);
            self.0.pop_back();
        }
    }

    /// Discards the configurations that were superseded at or before `through`.
    pub(super) fn compact(&mut self, through: LogIndex) {
        while self.0.get(1).is_some_and(|(next, _)| *next <= through) {
            self.0.pop_front();
        }
    }

    /// Replaces all configurations up to `index` with a snapshot's `configuration`, which took effect at `from`.
    pub(super) fn install(&mut self, index: LogIndex, (from, configuration): (LogIndex, Configuration)) {
        self.0.retain(|(from, _)| *from > index);
        self.0.push_front((from, configuration));
    }
}
