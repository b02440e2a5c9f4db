//! How far a rollout has come, judged by the present versions of the settings. The record may lag behind those.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::board::{Attempt, Board, Layers, Phase, Presence, Version};

/// Where a rollout stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Some instances are still to take the newest settings.
    Running,
    /// All instances are healthy on the newest settings.
    Finished,
    /// Some instances will not become so without a change or a retry.
    Stopped,
}

impl State {
    /// The word for it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Finished => "finished",
            Self::Stopped => "stopped",
        }
    }
}

/// How far a rollout has come.
#[derive(Debug, Serialize)]
pub struct Progress {
    /// Where it stands.
    pub state: State,
    /// What it is waiting for, or why it has stopped.
    pub reason: String,
    /// The last revision on which all instances were healthy.
    pub good_revision: Option<u64>,
    /// In the order of their names.
    pub instances: Vec<Row>,
}

/// One instance.
#[derive(Debug, Serialize)]
pub struct Row {
    /// Its name.
    pub name: String,
    /// The revision of the settings that it runs; 0 before its start.
    pub revision: u64,
    /// Where it stands.
    pub state: Standing,
    /// Why it is held or unhealthy.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// Where one instance stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// It is healthy on the newest settings.
    Current,
    /// Its program has not been healthy for long enough yet.
    Starting,
    /// It takes a change in its turn.
    Trying,
    /// It is still to take the newest settings.
    Waiting,
    /// It does not take them, because they have failed or are invalid.
    Held,
    /// It is unhealthy on them, or while it is held.
    Unhealthy,
}

impl Standing {
    /// The word for it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::Starting => "starting",
            Self::Trying => "trying",
            Self::Waiting => "waiting",
            Self::Held => "held",
            Self::Unhealthy => "unhealthy",
        }
    }
}

impl Board {
    /// The prefix of the settings; `None` if there is no such rollout.
    pub(crate) fn prefix(&self) -> Option<&str> {
        let announced = self.instances.values().next().map(|presence| &presence.prefix);
        announced.or(self.record.as_ref().map(|record| &record.prefix)).map(String::as_str)
    }

    /// The prefixes of all overrides that the board names.
    pub(crate) fn overrides(&self) -> BTreeSet<&String> {
        let layers = self.instances.values().map(|presence| &presence.layers);
        layers
            .chain(self.attempts().map(|attempt| &attempt.suspects))
            .flat_map(|layers| layers.overrides.keys())
            .collect()
    }

    /// `present` has the versions of the prefix and of all overrides that the board names.
    pub fn progress(&self, present: &Layers) -> Progress {
        let failed: Vec<_> = self
            .attempts()
            .filter(|attempt| present.includes(&attempt.suspects))
            .filter_map(|attempt| Some((attempt, self.explain(attempt, self.failure(attempt)?))))
            .collect();
        let mut instances: Vec<_> =
            self.instances.values().map(|presence| self.row(presence, present, &failed)).collect();
        instances.sort_by(|one, other| one.name.cmp(&other.name));

        let count = |wanted: &[Standing]| instances.iter().filter(|row| wanted.contains(&row.state)).count();
        let summary = format!("{} of {} instances are current", count(&[Standing::Current]), instances.len());
        let stuck = instances.iter().find(|row| matches!(row.state, Standing::Held | Standing::Unhealthy));
        let good = self.record.as_ref().map(|record| record.good);
        let (state, reason) = match failed.iter().find(|(attempt, _)| attempt.suspects.overrides.is_empty()) {
            Some((_, why)) => (State::Stopped, why.clone()),
            None if instances.is_empty() => (State::Stopped, "no instance is running".to_owned()),
            None if count(&[Standing::Starting, Standing::Trying, Standing::Waiting]) > 0 => {
                (State::Running, summary)
            }
            None if let Some(row) = stuck => {
                (State::Stopped, format!("{} is {}: {}", row.name, row.state.name(), row.reason))
            }
            None if good.is_some_and(|good| good.version == present.base) => (State::Finished, summary),
            None => (State::Running, summary),
        };
        Progress { state, reason, good_revision: good.map(|good| good.revision), instances }
    }

    fn explain(&self, attempt: &Attempt, why: &str) -> String {
        let revision = self.shared_revision(&attempt.suspects, attempt.revision);
        format!("revision {revision} has failed on {}: {why}", attempt.instance)
    }

    fn row(&self, presence: &Presence, present: &Layers, failed: &[(&Attempt, String)]) -> Row {
        let own =
            |prefix: &String| (prefix.clone(), present.overrides.get(prefix).copied().unwrap_or_default());
        let overrides: BTreeMap<String, Version> = presence.layers.overrides.keys().map(own).collect();
        let target = Layers { base: present.base, overrides };
        let failure = failed.iter().find(|(attempt, _)| self.holds_back(attempt, &target, &presence.layers));

        let (state, reason) = match (&presence.phase, &presence.problem) {
            (Phase::Trying, _) => (Standing::Trying, ""),
            (Phase::Starting | Phase::Settling, _) => (Standing::Starting, ""),
            (Phase::Healthy, _) if presence.layers == target => (Standing::Current, ""),
            (Phase::Unhealthy(why), _) if presence.layers == target || failure.is_some() => {
                (Standing::Unhealthy, why.as_str())
            }
            (Phase::Healthy | Phase::Unhealthy(_), problem) => match (failure, problem) {
                (Some((_, why)), _) => (Standing::Held, why.as_str()),
                (None, Some(problem)) if !problem.layers.contradicts(present) => {
                    (Standing::Held, problem.why.as_str())
                }
                (None, Some(problem)) if problem.layers.base.is_empty() => {
                    (Standing::Waiting, problem.why.as_str())
                }
                (None, Some(_) | None) => (Standing::Waiting, ""),
            },
        };
        let revision = self.shared_revision(&presence.layers, presence.revision);
        Row { name: presence.name.clone(), revision, state, reason: reason.to_owned() }
    }
}
