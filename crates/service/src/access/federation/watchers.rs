//! The external users who have watches on this node. The state does not list them, so a quota needs this record.

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft_admission::tenants::Tenant;
use lograft_kv::ExternalUser;

/// Each user as they were at their latest watch. All their watches count towards the roles that they had then.
#[derive(Debug, Default)]
pub(crate) struct ExternalWatchers {
    users: BTreeMap<Tenant, Arc<ExternalUser>>,
    /// At this size, the users without a watch are dropped.
    sweep_at: usize,
}

impl ExternalWatchers {
    /// Records a user whose watch has just subscribed. `watches` counts those of a user.
    pub(crate) fn add(&mut self, user: &Arc<ExternalUser>, watches: impl Fn(Tenant) -> usize) {
        self.users.insert(Tenant::user(&user.name), Arc::clone(user));
        if self.users.len() >= self.sweep_at {
            self.users.retain(|tenant, _| watches(*tenant) > 0);
            self.sweep_at = 2 * self.users.len();
        }
    }

    pub(crate) fn with_role(&self, role: &str) -> impl Iterator<Item = Tenant> {
        self.users.iter().filter(move |(_, user)| user.roles.contains(role)).map(|(tenant, _)| *tenant)
    }
}
