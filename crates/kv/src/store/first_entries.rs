//! What a store may hold and apply below [`level::OLDEST`], during the first entries of its cluster.
//!
//! Release 0.4 has other rules for those levels, and this version does not. So it accepts only what has the same result
//! under both. That includes every ordinary write, which may well precede the entry that raises the level.
//!
//! The lists here never grow: a later command names its feature, and has no effect below that level.

use lograft_types::level::{self, TooOld};

use super::Store;
use crate::access::AccessChange;
use crate::command::Command;

/// Up to this many logins, the limits of all levels agree.
const FEW_LOGINS: usize = 64;

impl Store {
    /// Whether the cluster's first entries have raised the level to [`level::OLDEST`] or beyond.
    pub const fn has_oldest_level(&self) -> bool {
        self.feature_level() >= level::OLDEST
    }

    /// Checks that this version can continue from a state that was loaded.
    ///
    /// # Errors
    /// Fails if the cluster has run at a lower level. A new cluster publishes nothing before it has left those.
    pub fn check_level(&self) -> Result<(), TooOld> {
        let has_published = !self.published_members().is_empty() || !self.capacity().is_unlimited();
        if has_published && !self.has_oldest_level() { Err(TooOld) } else { Ok(()) }
    }

    /// Checks that this version would apply the next entry of a log as every other one does.
    ///
    /// # Errors
    /// Fails if the result depends on a rule of a lower level. The entry must then not be applied.
    pub fn check_level_for(&self, command: &Command) -> Result<(), TooOld> {
        if self.has_oldest_level() {
            return Ok(());
        }
        let is_base = self.feature_level() == level::BASE;
        let differs = match command.inner() {
            Command::Publish(_) => true,
            Command::Txn(txn) => is_base && txn.is_large(),
            Command::Access(change) => is_base && self.differs_at_base(change),
            _ => false,
        };
        if differs { Err(TooOld) } else { Ok(()) }
    }

    fn differs_at_base(&self, change: &AccessChange) -> bool {
        let access = self.access();
        match change {
            AccessChange::SetRules(_)
            | AccessChange::Logout { .. }
            | AccessChange::SetRateLimit(_)
            | AccessChange::RemoveRateLimit(_) => true,
            AccessChange::Disable | AccessChange::RemoveUser { .. } | AccessChange::SetPassword { .. } => {
                access.users.values().any(|user| user.password.is_some())
            }
            AccessChange::Login { .. } => access.logins.len() >= FEW_LOGINS,
            _ => false,
        }
    }
}

impl Command {
    /// Whether [`Store::check_level_for`] could refuse a client's command, which must then wait for the level.
    pub fn awaits_oldest_level(&self) -> bool {
        match self.inner() {
            Self::Txn(txn) => txn.is_large(),
            command => matches!(command, Self::Access(_)),
        }
    }
}

#[cfg(test)]
mod tests {
    use lograft_types::{LogIndex, Revision};

    use super::*;
    use crate::{Capacity, PermissionRules, Publication, StoreBlock, Txn};

    fn store_after(commands: &[Command]) -> Store {
        let mut store = Store::new();
        for command in commands {
            store.apply_command(store.applied().next(), command);
        }
        store
    }

    fn upgrade(feature_level: u32) -> Command {
        Command::Upgrade { feature_level }
    }

    fn publish() -> Command {
        Command::Publish(Publication { members: Vec::new(), capacity: Capacity::new(1 << 30) })
    }

    #[test]
    fn an_entry_is_refused_only_at_the_levels_whose_rules_differ_for_it() {
        let name = || "ann".to_owned();
        let user = Command::Access(AccessChange::AddUser { name: name(), password: Some("hash".to_owned()) });
        let remove = Command::Access(AccessChange::RemoveUser { name: name() });
        assert_eq!(Store::new().check_level_for(&remove), Ok(()), "no user has a password");

        for (command, first_level) in [
            (Command::Txn(Txn::default()), 1),
            (Command::Access(AccessChange::Enable), 1),
            (Command::Txn(Txn { large_result_bytes: Some(1), ..Txn::default() }), 2),
            (Command::Access(AccessChange::SetRules(PermissionRules::Etcd)), 2),
            (Command::Access(AccessChange::Logout { user: name(), sha256: String::new() }), 2),
            (Command::Access(AccessChange::SetPassword { user: name(), password: None }), 2),
            (Command::Access(AccessChange::Disable), 2),
            (remove, 2),
            (publish(), 3),
        ] {
            for feature_level in level::BASE..=level::CURRENT {
                let checked = store_after(&[user.clone(), upgrade(feature_level)]).check_level_for(&command);
                assert_eq!(checked.is_ok(), feature_level >= first_level, "{command:?} at {feature_level}");
            }
            assert!(first_level == 1 || command == publish() || command.awaits_oldest_level(), "{command:?}");
        }
    }

    #[test]
    fn a_state_is_refused_if_its_cluster_has_run_at_a_lower_level() {
        let member = r#"{"id":7,"client_urls":["http://n1:2379"]}"#;
        for (feature_level, members, expected) in
            [(2, "", Ok(())), (2, member, Err(TooOld)), (3, member, Ok(()))]
        {
            let release = level::release(feature_level).unwrap();
            let line =
                format!(r#"{{"feature_level":{feature_level},"release":"{release}","members":[{members}]}}"#);
            let block = StoreBlock::parse((line + "\n").as_bytes()).unwrap();
            let store = Store::assemble([block], LogIndex::new(1), Revision::EMPTY_STORE).unwrap();
            assert_eq!(store.check_level(), expected, "{members} at {feature_level}");
        }
    }
}
