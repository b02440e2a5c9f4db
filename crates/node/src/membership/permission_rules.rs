//! Chooses the permission rules of a cluster, once.
//!
//! A store starts with Lograft's rules, unless it was imported from etcd. A leader that is configured with etcd's
//! records them while the choice is open: auth is disabled, so that nobody's permissions change, and the cluster's first
//! entries have not enabled [`Feature::SettledPermissionRules`] yet.

use lograft_kv::{AccessChange, Command, PermissionRules, Store};
use lograft_types::level::Feature;

use crate::config::settings::NodeSettings;

/// The only level at which every release accepts the command, and still considers the choice open.
const CHOICE_LEVEL: u32 = Feature::PermissionRules.level();

/// Returns the commands that record the leader's rules, if that is due. They must precede any further upgrade.
pub(crate) fn choice(settings: &NodeSettings, store: &Store) -> Vec<Command> {
    let is_due = settings.initial_permission_rules == PermissionRules::Etcd
        && store.access().rules == PermissionRules::Lograft
        && !store.access().enabled
        && !store.is_enabled(Feature::SettledPermissionRules);
    let mut commands = Vec::new();
    if !is_due {
        return commands;
    }
    if store.feature_level() < CHOICE_LEVEL {
        commands.push(Command::Upgrade { feature_level: CHOICE_LEVEL });
    }
    // The command has no user, so it is refused if an earlier entry enables auth.
    commands.push(Command::Access(AccessChange::SetRules(settings.initial_permission_rules)));
    commands
}

#[cfg(test)]
mod tests {
    use lograft_kv::ROOT;

    use super::*;

    #[test]
    fn no_leader_changes_rules_that_are_recorded_in_force_or_settled() {
        let user = AccessChange::SetUser { name: ROOT.to_owned(), roles: [ROOT.to_owned()].into() };
        let mut open = Store::new();
        for command in [Command::Upgrade { feature_level: CHOICE_LEVEL }, Command::Access(user)] {
            open.apply_command(open.applied().next(), &command);
        }
        let etcd =
            NodeSettings { initial_permission_rules: PermissionRules::Etcd, ..NodeSettings::default() };
        assert!(!choice(&etcd, &open).is_empty());
        assert!(choice(&NodeSettings::default(), &open).is_empty());

        for command in [
            Command::Access(AccessChange::SetRules(PermissionRules::Etcd)),
            Command::Access(AccessChange::Enable),
            Command::Upgrade { feature_level: Feature::SettledPermissionRules.level() },
        ] {
            let mut store = open.clone();
            store.apply_command(store.applied().next(), &command);
            assert!(choice(&etcd, &store).is_empty(), "{command:?}");
            assert!(choice(&NodeSettings::default(), &store).is_empty(), "{command:?}");
        }
    }
}
