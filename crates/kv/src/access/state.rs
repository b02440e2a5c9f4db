//! A store's roles and users, with derived data that is recomputed on each change.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::access::{Access, AccessChange, GrantCache, ROOT, Resources, Role, owner_id};
use crate::command::effect::Refusal;
use crate::command::selection::KeyRange;
use crate::line::{Line, Totals};

/// The auth state of a store. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub(crate) struct AuthState {
    access: Arc<Access>,
    /// The hash and length of the `access` snapshot line.
    totals: Totals,
    /// The roles with a quota, by name.
    quotas: Arc<BTreeMap<String, Quota>>,
}

impl AuthState {
    /// The quota of a role, if it has one.
    pub(crate) fn quota(&self, role: &str) -> Option<&Quota> {
        self.quotas.get(role)
    }

    pub(crate) const fn access(&self) -> &Arc<Access> {
        &self.access
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }

    pub(crate) fn new(access: Access) -> Self {
        Self::with_cache(access, GrantCache::enabled())
    }

    fn with_cache(mut access: Access, cache: GrantCache) -> Self {
        access.cache = cache;
        let quotas = Arc::new(quotas(&access));
        let access = Arc::new(access);
        let totals = Totals::of(&Line::Access(Arc::clone(&access)));
        Self { access, totals, quotas }
    }

    /// Returns the auth state with `change` applied.
    ///
    /// # Errors
    /// Fails if the change is invalid, or grows the state beyond [its limit](Access::max_bytes_for). An imported state
    /// may be larger.
    pub(crate) fn changed(&self, change: &AccessChange, feature_level: u32) -> Result<Self, Refusal> {
        let keeps_grants = matches!(
            change,
            AccessChange::Login { .. } | AccessChange::Logout { .. } | AccessChange::Federation(_)
        );
        let cache = if keeps_grants { self.access.cache.shared() } else { GrantCache::enabled() };
        let changed = Self::with_cache(Access::clone(&self.access).with_at(change, feature_level)?, cache);
        let max_bytes = self.access.max_bytes_for(change, feature_level);
        let is_full = changed.totals.size_bytes > max_bytes
            && changed.access.limited_bytes() > self.access.limited_bytes().max(max_bytes);
        if is_full { Err(Refusal::AccessFull) } else { Ok(changed) }
    }

    /// Returns the state in which the present tokens of the user [`ROOT`] count as added by a file.
    pub(crate) fn with_root_tokens_recorded(&self) -> Self {
        let mut access = Access::clone(&self.access);
        if let Some(root) = access.users.get(ROOT) {
            access.root_tokens.extend(root.tokens.keys().cloned());
        }
        Self::new(access)
    }
}

/// The precomputed data needed to check a command against a role's quota.
#[derive(Debug)]
pub(crate) struct Quota {
    pub(crate) role: String,
    pub(crate) limit: Resources,
    /// The keys that the role may write, as sorted, non-adjacent ranges.
    pub(crate) writable: Vec<KeyRange>,
    /// The lease owner ids of the role's local users.
    pub(crate) owners: Vec<u64>,
}

fn quotas(access: &Access) -> BTreeMap<String, Quota> {
    let limited = access.roles.iter().filter(|(_, role)| !role.quota.is_zero());
    let quota = |(name, role): (&String, &Role)| {
        (
            name.clone(),
            Quota { role: name.clone(), limit: role.quota, writable: role.writable(), owners: Vec::new() },
        )
    };
    let mut quotas: BTreeMap<_, _> = limited.map(quota).collect();
    if !quotas.is_empty() {
        for (name, user) in &access.users {
            let owner = owner_id(name);
            for role in &user.roles {
                if let Some(quota) = quotas.get_mut(role) {
                    quota.owners.push(owner);
                }
            }
        }
    }
    quotas
}
