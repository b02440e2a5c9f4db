//! The configurations that the log knows, each with the index from which it is in force.
//!
//! A configuration is in force as soon as its entry is appended (Raft §6), so it must be removed together with its
//! entry. The first one comes from the database file, or from the first start of the cluster; it is committed.

use std::collections::VecDeque;

use lograft_types::{LogIndex, mark};

use super::quorum::Configuration;

/// The configurations by index.
///
/// # Invariants
/// There is at least one, and the indexes rise strictly.
#[derive(Clone, Debug)]
pub(super) struct Configurations(VecDeque<(LogIndex, Configuration)>);

impl Configurations {
    /// # Panics
    /// Without a configuration, or if their indexes do not rise.
    pub(super) fn new(configurations: impl IntoIterator<Item = (LogIndex, Configuration)>) -> Self {
        let configurations: VecDeque<_> = configurations.into_iter().collect();
        assert!(!configurations.is_empty(), "a log knows at least one configuration");
        assert!(
            configurations.iter().is_sorted_by(|before, after| before.0 < after.0),
            "the indexes of configurations rise"
        );
        Self(configurations)
    }

    /// The first index from which a configuration is known.
    pub(super) fn first_index(&self) -> LogIndex {
        self.0.front().expect("there is at least one").0
    }

    /// The last one, committed or not, and its index.
    pub(super) fn latest(&self) -> (LogIndex, &Configuration) {
        let (index, configuration) = self.0.back().expect("there is at least one");
        (*index, configuration)
    }

    /// The configuration in force at an index, and the index since which it is.
    pub(super) fn at(&self, index: LogIndex) -> Option<(LogIndex, &Configuration)> {
        let found = self.0.iter().rev().find(|(from, _)| *from <= index);
        found.map(|(from, configuration)| (*from, configuration))
    }

    /// Adds the configuration that the entry at `index` holds.
    pub(super) fn append(&mut self, index: LogIndex, configuration: Configuration) {
        assert!(index > self.latest().0, "the indexes of configurations rise");
        self.0.push_back((index, configuration));
    }

    /// Removes the configurations of the entry at `first` and all entries after it.
    pub(super) fn truncate(&mut self, first: LogIndex) {
        assert!(first > self.first_index(), "the first configuration is committed and stays");
        while self.latest().0 >= first {
            mark!(ConfigurationRolledBack);
            self.0.pop_back();
        }
    }

    /// Forgets the configurations that ended at or before `through`.
    pub(super) fn compact(&mut self, through: LogIndex) {
        while self.0.get(1).is_some_and(|(next, _)| *next <= through) {
            self.0.pop_front();
        }
    }

    /// Replaces everything up to `index` with what a database file says is in force there: `configuration`, since
    /// `from`.
    pub(super) fn install(&mut self, index: LogIndex, (from, configuration): (LogIndex, Configuration)) {
        self.0.retain(|(from, _)| *from > index);
        self.0.push_front((from, configuration));
    }
}
