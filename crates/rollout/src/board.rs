//! What the instances of a rollout tell each other, under `rollouts/NAME/`:
//!
//! | Key | Value | Lifetime |
//! |---|---|---|
//! | `record` | [`Record`] | permanent |
//! | `instances/ID` | [`Presence`] | that of the process |
//! | `turn/LEASE` | none: the queue of a lock | until the end of the turn |
//!
//! The values are JSON, which releases of different age share, so a new field needs a default. They name settings only
//! by their [`Version`], never by values or hashes, because more users may read a rollout than its settings.

use std::collections::BTreeMap;

use lograft_import::quote_key;
use serde::{Deserialize, Serialize};

/// The keys of one rollout.
#[derive(Clone, Debug)]
pub struct Keys {
    /// The prefix of all of them.
    pub folder: String,
}

impl Keys {
    /// Returns those of the rollout with this name.
    pub fn new(name: &str) -> Self {
        Self { folder: format!("rollouts/{name}/") }
    }

    /// The key of its [`Record`].
    pub fn record(&self) -> String {
        format!("{}record", self.folder)
    }

    /// The key of an instance's [`Presence`].
    pub fn presence(&self, id: &str) -> String {
        format!("{}instances/{id}", self.folder)
    }

    /// The name of its lock.
    pub fn turn(&self) -> String {
        format!("{}turn", self.folder)
    }
}

/// Identifies a state of a prefix without the history. A write raises the revision, and a deletion lowers the count, so two
/// states with the same version have the same keys and values.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct Version {
    /// The latest revision at which one of the keys was written.
    pub written: u64,
    /// The number of keys.
    pub keys: u64,
}

impl Version {
    /// Counts a key that was last written at `revision`.
    pub fn add(&mut self, revision: u64) {
        self.written = self.written.max(revision);
        self.keys += 1;
    }

    /// Whether there is no key.
    pub const fn is_empty(self) -> bool {
        self.keys == 0
    }
}

/// The versions of an instance's prefix and overrides. They are empty for settings from a mirror's file.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct Layers {
    /// The version of the prefix.
    pub base: Version,
    /// The version of each prefix of overrides.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub overrides: BTreeMap<String, Version>,
}

impl Layers {
    /// Finds the versions from the stored keys, each with its revision.
    pub fn new<'a>(
        prefix: &str,
        overrides: &[String],
        stored: impl Iterator<Item = (&'a [u8], u64)>,
    ) -> Self {
        let mut base = Version::default();
        let mut overrides: BTreeMap<_, _> = overrides.iter().map(|prefix| (prefix.clone(), base)).collect();
        for (key, revision) in stored {
            let has = |prefix: &str| key.starts_with(prefix.as_bytes());
            if has(prefix) {
                base.add(revision);
            } else if let Some((_, version)) = overrides.iter_mut().find(|(prefix, _)| has(prefix)) {
                version.add(revision);
            }
        }
        Self { base, overrides }
    }

    /// What is to blame if these settings fail where `good` ones have worked: the base, and the overrides that differ.
    pub fn suspects(&self, good: &Self) -> Self {
        let mut suspects = self.clone();
        suspects
            .overrides
            .retain(|prefix, version| good.overrides.get(prefix).copied().unwrap_or_default() != *version);
        suspects
    }

    /// Whether these settings have all of the `suspects`.
    pub fn includes(&self, suspects: &Self) -> bool {
        self.base == suspects.base
            && suspects.overrides.iter().all(|(prefix, version)| self.overrides.get(prefix) == Some(version))
    }

    /// Whether a prefix that both have is in different versions.
    pub fn contradicts(&self, other: &Self) -> bool {
        let differs = |(prefix, version)| self.overrides.get(prefix).is_some_and(|own| own != version);
        self.base != other.base || other.overrides.iter().any(differs)
    }
}

/// A version of the prefix, and a revision at which it had that version.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Mark {
    /// The revision.
    pub revision: u64,
    /// The version.
    pub version: Version,
}

/// The state of a rollout. Every write of it is conditional on the revision that its writer has read.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Record {
    /// The prefix of the settings.
    pub prefix: String,
    /// The last settings that all instances have taken.
    pub good: Mark,
    /// The newest settings that an instance has seen.
    pub latest: Mark,
    /// Whether a version between `good` and `latest` has failed, and no retry was requested since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// The attempts that are under way or have failed, while they [matter](Board::matters).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<Attempt>,
}

/// An instance records this before it tries a change, and removes it after a success. Meanwhile no other instance tries
/// the same, so an attempt that ends its own process needs no further write to count as a failure.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Attempt {
    /// The id of the instance's [`Presence`].
    pub id: String,
    /// The name of that instance.
    pub instance: String,
    /// What is to blame if it fails.
    pub suspects: Layers,
    /// The revision of the settings that it tries.
    pub revision: u64,
    /// A revision that has the overrides on which it ran before.
    pub good_revision: u64,
    /// Why it has failed, if its instance could report that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// One running instance.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Presence {
    /// The name that people see.
    pub name: String,
    /// The prefix of its settings.
    pub prefix: String,
    /// How its program fares.
    pub phase: Phase,
    /// The revision of the settings that it runs; 0 before its start.
    pub revision: u64,
    /// The versions of those settings.
    pub layers: Layers,
    /// The version of the prefix that the program was last given. Later ones made no difference to it.
    pub loaded: Version,
    /// Why it cannot take the newest settings, if so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

/// How the program of an instance fares.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The program has not passed its check yet.
    Starting,
    /// It has passed its check, but not for long enough.
    Settling,
    /// It takes a change in its turn.
    Trying,
    /// It has passed its check for long enough.
    Healthy,
    /// It fails its check, for this reason.
    Unhealthy(String),
}

/// Why an instance cannot take the newest settings.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The settings that are invalid. Empty if they cannot be read.
    pub layers: Layers,
    /// The reason, which quotes no value.
    pub why: String,
}

/// Where a new instance finds its first settings. `None` stands for the present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The revision at which to read the prefix.
    pub revision: Option<u64>,
    /// The version that the prefix must have there.
    pub version: Version,
    /// The revision at which to read the overrides.
    pub overrides_revision: Option<u64>,
}

/// The keys of a rollout at one revision.
#[derive(Clone, Debug, Default)]
pub struct Board {
    /// `None` until a program has been healthy.
    pub record: Option<Record>,
    /// The revision of the last write of the record's key; 0 if there is none.
    pub record_revision: u64,
    /// By id.
    pub instances: BTreeMap<String, Presence>,
}

impl Board {
    /// Reads the keys of a rollout, each with its value and revision.
    ///
    /// # Errors
    /// Fails if a key has a value that is not a rollout's, which must not be overwritten.
    pub fn parse<'a>(
        keys: &Keys,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8], u64)>,
    ) -> Result<Self, String> {
        let record_key = keys.record();
        let instances = keys.presence("");
        let mut board = Self::default();
        for (key, value, revision) in pairs {
            let foreign = |_| format!("{} was not written by a rollout: delete it", quote_key(key));
            if key == record_key.as_bytes() {
                let record: Record = serde_json::from_slice(value).map_err(foreign)?;
                board.record_revision = revision;
                // An import may bring a record along whose revisions are those of another cluster.
                board.record = Some(record).filter(|record| record.latest.revision <= revision);
            } else if let Some(id) = key.strip_prefix(instances.as_bytes()) {
                let presence = serde_json::from_slice(value).map_err(foreign)?;
                board.instances.insert(String::from_utf8_lossy(id).into_owned(), presence);
            }
        }
        Ok(board)
    }

    /// Returns the board for an instance of `prefix`.
    ///
    /// # Errors
    /// Fails if instances of another prefix use the same name.
    pub fn for_prefix(mut self, prefix: &str) -> Result<Self, String> {
        if let Some(other) = self.instances.values().find(|presence| presence.prefix != prefix) {
            let prefix = quote_key(other.prefix.as_bytes());
            return Err(format!("instances on the settings {prefix} use this rollout: choose another name"));
        }
        self.record.take_if(|record| record.prefix != prefix);
        Ok(self)
    }

    /// The attempts that the record has.
    pub fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.record.iter().flat_map(|record| &record.attempts)
    }

    /// Why an attempt has failed; `None` while it is under way.
    pub fn failure<'a>(&self, attempt: &'a Attempt) -> Option<&'a str> {
        match &attempt.failure {
            Some(why) => Some(why),
            None if self.instances.contains_key(&attempt.id) => None,
            None => Some("it was killed or cut off during its attempt"),
        }
    }

    /// Whether a healthy program has been given this version of the prefix.
    pub fn has_tested(&self, version: Version) -> bool {
        self.instances.values().any(|presence| presence.phase == Phase::Healthy && presence.loaded == version)
    }

    /// Whether the prefix has failed since it was last good. A later version may still have the value that was at fault.
    pub fn has_failed(&self) -> bool {
        let is_of_prefix = |attempt: &&Attempt| attempt.suspects.overrides.is_empty();
        self.record.as_ref().is_some_and(|record| record.has_failed)
            || self.attempts().filter(is_of_prefix).any(|attempt| self.failure(attempt).is_some())
    }

    /// Whether an attempt holds back an instance that would go from its `good` settings to `target`.
    pub fn holds_back(&self, attempt: &Attempt, target: &Layers, good: &Layers) -> bool {
        // If each instance could blame its own overrides, a bad change of the prefix would reach all of them.
        let is_ambiguous = attempt.suspects.base == target.base
            && self.record.as_ref().is_some_and(|record| record.good.version != target.base)
            && !self.has_tested(target.base)
            && !target.suspects(good).overrides.is_empty();
        is_ambiguous || target.includes(&attempt.suspects)
    }

    /// Whether an attempt is still of use when the settings have these `layers`. A failed override outlasts a change of
    /// the prefix, so that no new instance starts on it.
    pub fn matters(&self, attempt: &Attempt, layers: &Layers) -> bool {
        let is_failed_override = !attempt.suspects.overrides.is_empty() && self.failure(attempt).is_some();
        let base = if is_failed_override { attempt.suspects.base } else { layers.base };
        !Layers { base, ..layers.clone() }.contradicts(&attempt.suspects)
    }

    /// Instances that have read the same settings at different revisions are shown with the one that the record has.
    pub fn shared_revision(&self, layers: &Layers, read_at: u64) -> u64 {
        let mut marks = self.record.iter().flat_map(|record| [record.latest, record.good]);
        let Some(mark) = marks.find(|mark| mark.version == layers.base) else { return read_at };
        layers.overrides.values().map(|version| version.written).fold(mark.revision, u64::max)
    }

    /// Where a new instance starts whose newest settings have these `layers`; `None` if it starts on those.
    ///
    /// It takes the last good version of the prefix, but its present overrides unless an attempt suspects them: they may
    /// have been set just before its start, and give it its own address or region.
    pub fn origin(&self, layers: &Layers) -> Option<Origin> {
        let good = self.record.as_ref()?.good;
        let revision = (good.version != layers.base).then_some(good.revision);
        let suspecting = self.attempts().filter(|attempt| {
            !attempt.suspects.overrides.is_empty()
                && layers.includes(&Layers { base: layers.base, ..attempt.suspects.clone() })
        });
        let overrides_revision = suspecting.map(|attempt| attempt.good_revision).min();
        (revision.is_some() || overrides_revision.is_some()).then_some(Origin {
            revision,
            version: good.version,
            overrides_revision,
        })
    }

    /// Returns the record without its failed attempts; `None` if there are none.
    pub fn retried(&self) -> Option<Record> {
        let mut record = self.record.clone()?;
        record.attempts.retain(|attempt| self.failure(attempt).is_none());
        record.has_failed = false;
        (Some(&record) != self.record.as_ref()).then_some(record)
    }
}
