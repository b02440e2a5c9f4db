//! Chooses the permission rules of a cluster, once.
//!
//! A store starts with Lograft's rules, unless it was imported from etcd. A leader that is configured with etcd's
//! records them while the choice is open: auth is disabled, so that nobody's permissions change, and the store is below
//! the level of [`Feature::SettledPermissionRules`]. A new cluster reaches that level with its first entries.

use lograft_kv::{AccessChange, Command, PermissionRules, Store};
use lograft_types::level::Feature;

use crate::settings::LeaderSettings;

/// Whether a leader with these settings has yet to record its rules.
pub(crate) fn is_choice_due(settings: &LeaderSettings, store: &Store) -> bool {
    settings.initial_permission_rules == PermissionRules::Etcd
        && store.access().rules == PermissionRules::Lograft
        && !store.access().enabled
        && !store.is_enabled(Feature::SettledPermissionRules)
}

/// Returns the commands that record the leader's rules, if that is due. They must precede any further upgrade.
pub(crate) fn choice(settings: &LeaderSettings, store: &Store) -> Vec<Command> {
    let mut commands = Vec::new();
    if !is_choice_due(settings, store) {
        return commands;
    }
    if !store.is_enabled(Feature::PermissionRules) {
        commands.push(Command::Upgrade { feature_level: Feature::PermissionRules.level() });
    }
    // The command has no user, so it is refused if an earlier entry enables auth.
    commands.push(Command::Access(AccessChange::SetRules(settings.initial_permission_rules)));
    commands
}

/// Whether a client's write enables auth. It must then wait while the choice is due.
pub(crate) fn enables_auth(payload: &[u8]) -> bool {
    Command::decode(payload)
        .is_ok_and(|command| matches!(command.inner(), Command::Access(AccessChange::Enable)))
}

#[cfg(test)]
mod tests {
    use lograft_kv::ROOT;

    use super::*;

    #[test]
    fn no_leader_changes_rules_that_are_recorded_in_force_or_settled() {
        let user = AccessChange::SetUser { name: ROOT.to_owned(), roles: [ROOT.to_owned()].into() };
        let mut open = Store::new();
        for command in
            [Command::Upgrade { feature_level: Feature::PermissionRules.level() }, Command::Access(user)]
        {
            open.apply_command(open.applied().next(), &command);
        }
        let etcd =
            LeaderSettings { initial_permission_rules: PermissionRules::Etcd, ..LeaderSettings::default() };
        assert!(is_choice_due(&etcd, &open));
        assert!(!is_choice_due(&LeaderSettings::default(), &open));

        for command in [
            Command::Access(AccessChange::SetRules(PermissionRules::Etcd)),
            Command::Access(AccessChange::Enable),
            Command::Upgrade { feature_level: Feature::SettledPermissionRules.level() },
        ] {
            let mut store = open.clone();
            store.apply_command(store.applied().next(), &command);
            assert!(choice(&etcd, &store).is_empty(), "{command:?}");
            assert!(choice(&LeaderSettings::default(), &store).is_empty(), "{command:?}");
        }
    }
}
