//! The part of the state that describes the cluster: its feature level, the members' client URLs, and its capacity.

use std::sync::Arc;

use lograft_types::{NodeId, level};
use serde::{Deserialize, Serialize};

use crate::line::{Line, Totals};
use crate::store::capacity::Capacity;

/// What the leader has learned from the members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Publication {
    /// The members whose client URLs are known.
    pub members: Vec<PublishedMember>,
    /// The limits on the size of the state.
    #[serde(default, skip_serializing_if = "Capacity::is_unlimited")]
    pub capacity: Capacity,
}

/// What a member advertises to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishedMember {
    /// The member's node id.
    pub id: NodeId,
    /// The member's `--advertise-client-urls`.
    pub client_urls: Vec<String>,
}

/// A feature level in the log or in a snapshot. It names its release, so that an older version can report which one to
/// use. Unknown fields are ignored for the same reason.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredLevel {
    feature_level: u32,
    release: Option<String>,
}

impl StoredLevel {
    pub(crate) fn new(feature_level: u32) -> Self {
        Self { feature_level, release: level::release(feature_level).map(str::to_owned) }
    }

    /// Returns the level, or a message that names the release to use.
    pub(crate) fn supported(&self) -> Result<u32, String> {
        if self.feature_level > level::CURRENT {
            let program = level::program_name(self.release.as_deref());
            return Err(format!("feature level {} needs {program}", self.feature_level));
        }
        Ok(self.feature_level)
    }
}

/// The cluster's part of a store, which is also its snapshot line. Cloning is O(1).
///
/// Invariant: at [`level::BASE`] it has no members, no snapshot line and no effect on the state hash.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterState {
    feature_level: u32,
    /// See [`StoredLevel`].
    release: Option<Arc<str>>,
    members: Arc<[PublishedMember]>,
    #[serde(default, skip_serializing_if = "Capacity::is_unlimited")]
    capacity: Capacity,
    /// The size of the data at which the growth reserve is used up; `None` while the reserve is not in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    reserve_end_bytes: Option<u64>,
    #[serde(skip)]
    totals: Totals,
}

impl Default for ClusterState {
    fn default() -> Self {
        Self {
            feature_level: level::BASE,
            release: None,
            members: Arc::default(),
            capacity: Capacity::default(),
            reserve_end_bytes: None,
            totals: Totals::default(),
        }
    }
}

impl ClusterState {
    /// Derives `release` and `totals` from the other fields.
    pub(crate) fn refreshed(mut self) -> Self {
        self.release = level::release(self.feature_level).map(Arc::from);
        self.totals = Totals::of(&Line::Cluster(self.clone()));
        self
    }

    /// Raises the level. It never falls.
    pub(crate) fn upgrade(&mut self, feature_level: u32) {
        *self = Self { feature_level: self.feature_level.max(feature_level), ..self.clone() }.refreshed();
    }

    /// Replaces what is published. A different capacity has a new growth reserve.
    pub(crate) fn publish(&mut self, Publication { members, capacity }: Publication) {
        let is_same = capacity.memory_bytes == self.capacity.memory_bytes;
        let reserve_end_bytes = if is_same { self.reserve_end_bytes } else { None };
        *self = Self { members: members.into(), capacity, reserve_end_bytes, ..self.clone() }.refreshed();
    }

    pub(crate) const fn reserve_end_bytes(&self) -> Option<u64> {
        self.reserve_end_bytes
    }

    #[inline]
    pub(crate) fn set_reserve_end(&mut self, end_bytes: Option<u64>) {
        if end_bytes != self.reserve_end_bytes {
            *self = Self { reserve_end_bytes: end_bytes, ..self.clone() }.refreshed();
        }
    }

    pub(crate) const fn feature_level(&self) -> u32 {
        self.feature_level
    }

    pub(crate) fn members(&self) -> &[PublishedMember] {
        &self.members
    }

    pub(crate) const fn capacity(&self) -> Capacity {
        self.capacity
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Effect, Store, StoreBlock};

    fn run(store: &mut Store, command: &Command) -> Effect {
        store.apply_command(store.applied().next(), command).effect
    }

    fn publish() -> Command {
        let member = PublishedMember { id: NodeId::new(7), client_urls: vec!["http://n1:2379".to_owned()] };
        Command::Publish(Publication { members: vec![member], ..Publication::default() })
    }

    #[test]
    fn the_level_is_part_of_the_hash_and_never_falls() {
        let mut store = Store::new();
        run(&mut store, &Command::Upgrade { feature_level: level::CURRENT });
        let hash = store.state_hash();
        assert_ne!(hash, Store::new().state_hash());

        run(&mut store, &Command::Upgrade { feature_level: level::BASE });
        assert_eq!(store.state_hash(), hash);
    }

    #[test]
    fn a_snapshot_has_the_level_and_the_client_urls() {
        let mut store = Store::new();
        run(&mut store, &Command::Upgrade { feature_level: 3 });
        run(&mut store, &publish());
        let mut lines = Vec::new();
        store.lines().next(&mut lines);
        let expected =
            r#"{"feature_level":3,"release":"0.4","members":[{"id":7,"client_urls":["http://n1:2379"]}]}"#;
        assert_eq!(str::from_utf8(&lines).unwrap().trim_end(), expected);
        assert_eq!(store.size_bytes(), lines.len() as u64);

        let block = StoreBlock::parse(&lines).unwrap();
        let loaded = Store::assemble([block], store.applied(), store.revision()).unwrap();
        assert_eq!((loaded.feature_level(), loaded.published_members()), (3, store.published_members()));
        assert_eq!(loaded, store);
    }

    #[test]
    fn a_later_level_is_refused_with_the_release_to_use() {
        let fields = r#""feature_level":99,"release":"7.1","unknown":0"#;
        let entry = format!(r#"{{"command":"UPGRADE",{fields}}}"#);
        let error = Command::decode(entry.as_bytes()).unwrap_err();
        assert_eq!(error.to_string(), "feature level 99 needs lograft 7.1");

        let error = StoreBlock::parse(format!("{{{fields}}}\n").as_bytes()).unwrap_err();
        assert!(error.is_newer() && error.to_string().ends_with("needs lograft 7.1"), "{error}");
    }
}
