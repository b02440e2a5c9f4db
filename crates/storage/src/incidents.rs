//! A node's record of the corruption that it has detected, kept in `incidents.json`.
//!
//! The record outlives a restart, so that the next start can finish a repair, and so that operators see a failing disk.
//! No acknowledged write depends on it: a missing or corrupt file counts as empty.

use std::io;
use std::path::Path;

use lograft_os::Os;
use lograft_types::LogIndex;
use serde::{Deserialize, Serialize};
use tracing::{error, info};

use crate::directory::{is_whole, with_checksum};

/// The name of the file in the data directory.
pub const INCIDENTS_FILE: &str = "incidents.json";

const MAX_FILE_BYTES: usize = 1 << 20;

/// The number of incidents of each kind that are kept.
const KEPT: u64 = 8;

/// How often a node rebuilds its state within [`REBUILD_WINDOW_MS`]. After one more incident it stays out of service.
pub const MAX_REBUILDS: usize = 3;

/// One day.
pub const REBUILD_WINDOW_MS: u64 = 24 * 3_600_000;

/// The state hash after the entry at an index was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexedHash {
    /// The applied index.
    pub index: LogIndex,
    /// The state hash.
    pub hash: u128,
}

/// What was found to be corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IncidentKind {
    /// The state in memory did not match its own hash.
    Memory,
    /// The state differed from that of a majority.
    Divergence,
    /// The states of the members differed, and no majority agreed.
    Disagreement,
    /// The log.
    Log,
    /// A snapshot.
    Snapshot,
    /// `meta.json` or its copy.
    Metadata,
}

impl IncidentKind {
    /// All kinds.
    pub const ALL: [Self; 6] =
        [Self::Memory, Self::Divergence, Self::Disagreement, Self::Log, Self::Snapshot, Self::Metadata];

    /// The name in the status, in metrics and in log lines.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Divergence => "divergence",
            Self::Disagreement => "disagreement",
            Self::Log => "log",
            Self::Snapshot => "snapshot",
            Self::Metadata => "metadata",
        }
    }

    /// Whether the state in memory is wrong, and must be rebuilt.
    pub const fn needs_rebuild(self) -> bool {
        matches!(self, Self::Memory | Self::Divergence)
    }
}

/// One detection of corruption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// What was corrupt.
    pub kind: IncidentKind,
    /// Counts the incidents of this kind, from 1.
    pub number: u64,
    /// When it was detected, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// A description for operators. It contains no key, value or hash.
    pub detail: String,
    /// Whether the corruption was repaired.
    pub is_repaired: bool,
}

/// The latest incidents, oldest first. At most one of each kind is open, that is, not repaired.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incidents {
    incidents: Vec<Incident>,
    /// While a divergence is open: the majority's hash, which the rebuilt state must have.
    pub expected: Option<IndexedHash>,
}

impl Incidents {
    /// Reads the record in `dir`.
    pub fn load<O: Os>(os: &O, dir: &Path) -> Self {
        let json = os.read_file(&dir.join(INCIDENTS_FILE), MAX_FILE_BYTES).ok().filter(|json| is_whole(json));
        json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    /// Atomically replaces the record in `dir`.
    ///
    /// # Errors
    /// Fails on any I/O error.
    pub fn save<O: Os>(&self, os: &O, dir: &Path) -> io::Result<()> {
        os.write_file_atomically(&dir.join(INCIDENTS_FILE), &with_checksum(serde_json::to_vec_pretty(self)?))
    }

    /// The incidents, oldest first.
    pub fn all(&self) -> &[Incident] {
        &self.incidents
    }

    /// The latest incident of a kind.
    pub fn latest(&self, kind: IncidentKind) -> Option<&Incident> {
        self.incidents.iter().rfind(|incident| incident.kind == kind)
    }

    /// Whether corruption of this kind awaits its repair.
    pub fn is_open(&self, kind: IncidentKind) -> bool {
        self.latest(kind).is_some_and(|incident| !incident.is_repaired)
    }

    /// Records and logs a detection, unless an incident of this kind is open. Returns whether it did.
    pub fn detected(&mut self, kind: IncidentKind, detail: String, time_ms: u64) -> bool {
        if self.is_open(kind) {
            return false;
        }
        error!(kind = kind.as_str(), detail, "detected corruption");
        let number = self.latest(kind).map_or(1, |latest| latest.number + 1);
        self.incidents.retain(|old| old.kind != kind || old.number + KEPT > number);
        self.incidents.push(Incident { kind, number, time_ms, detail, is_repaired: false });
        true
    }

    /// Records and logs the repair of the open incident of this kind. Returns whether there was one.
    pub fn repaired(&mut self, kind: IncidentKind) -> bool {
        let Some(open) = self.incidents.iter_mut().find(|open| open.kind == kind && !open.is_repaired) else {
            return false;
        };
        info!(kind = kind.as_str(), detail = open.detail, "repaired corruption");
        open.is_repaired = true;
        self.expected.take_if(|_| kind == IncidentKind::Divergence);
        true
    }

    /// Records that the node starts with a whole log and a new store. The node itself replaces a corrupt snapshot.
    pub fn restarted(&mut self) {
        for kind in [IncidentKind::Memory, IncidentKind::Divergence, IncidentKind::Log] {
            self.repaired(kind);
        }
    }

    /// Whether the state has been wrong so often that the node must stay out of service. Waiting does not change that.
    pub fn is_recurring(&self) -> bool {
        let mut rebuilds = self.incidents.iter().rev().filter(|incident| incident.kind.needs_rebuild());
        let (Some(last), Some(first)) = (rebuilds.next(), rebuilds.nth(MAX_REBUILDS - 1)) else {
            return false;
        };
        !last.is_repaired && last.time_ms.abs_diff(first.time_ms) < REBUILD_WINDOW_MS
    }
}

#[cfg(test)]
mod tests {
    use lograft_mem_os::MemOs;

    use super::*;
    use crate::testing::dir;

    #[test]
    fn only_the_fourth_wrong_state_within_a_day_is_recurring() {
        let mut incidents = Incidents::default();
        for (hour, is_recurring) in [(0, false), (10, false), (20, false), (30, false), (31, true)] {
            for kind in [IncidentKind::Log, IncidentKind::ALL[hour % 2]] {
                assert!(incidents.detected(kind, String::new(), hour as u64 * 3_600_000));
                assert!(!incidents.detected(kind, String::new(), 0), "it is open");
                assert_eq!(incidents.is_recurring(), is_recurring && kind != IncidentKind::Log);
                incidents.repaired(kind);
            }
        }
    }

    #[test]
    fn the_record_is_bounded_and_survives_a_restart_unless_it_is_corrupt() {
        let expected = Some(IndexedHash { index: LogIndex::new(7), hash: u128::MAX });
        let os = MemOs::new();
        let mut incidents = Incidents { expected, ..Incidents::default() };
        for _ in 0..20 {
            incidents.detected(IncidentKind::Log, "a bad sector".to_owned(), 5);
            incidents.repaired(IncidentKind::Log);
        }
        assert!(incidents.all().iter().map(|incident| incident.number).eq(13..=20));
        incidents.save(&os, dir()).unwrap();
        assert_eq!(Incidents::load(&os.crash(0), dir()), incidents);
        os.flip_bit(&dir().join(INCIDENTS_FILE), 800);
        assert_eq!(Incidents::load(&os, dir()), Incidents::default());
    }
}
