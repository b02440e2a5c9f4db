//! What a user's roles allow together, in a form that a binary search can check.
//!
//! It is computed at the user's first check after a change of the roles or users, so the change itself costs nothing
//! more. Nodes may cache different forms, but all of them give the same answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};

use super::{Access, Role, Subject, ranges};
use crate::command::selection::{KeyRange, containing, joined};

/// Up to this many roles of a user are searched one by one, so that all users of a role share its ranges.
const MAX_SEPARATE_ROLES: usize = 4;

/// How many permissions are copied to merge the roles of users who have more: at most 16 MiB. Further users search
/// each of their roles, because memory would otherwise grow with users times permissions.
const MAX_MERGED_PERMISSIONS: usize = 1 << 17;

/// How many combinations of roles are cached for external users.
const MAX_COMBINATIONS: usize = 4096;

/// A set of keys: the union of some lists of sorted, non-adjacent ranges. No list is empty.
#[derive(Default)]
pub(crate) struct KeySet(Vec<Arc<[KeyRange]>>);

impl KeySet {
    fn new(ranges: Vec<KeyRange>) -> Self {
        if ranges.is_empty() { Self::default() } else { Self(vec![joined(ranges).into()]) }
    }

    /// Whether any permission has contributed to the set, even one on an empty range.
    pub(crate) fn has_ranges(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the range that contains `key` and ends last.
    pub(crate) fn range_at(&self, key: &[u8]) -> Option<&KeyRange> {
        let found = self.0.iter().filter_map(|ranges| containing(ranges, key));
        found.max_by_key(|&range| (range.end.is_none(), range.end.as_deref()))
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.range_at(key).is_some()
    }

    pub(crate) fn covers(&self, range: &KeyRange) -> bool {
        let mut next = &range.start;
        while range.contains(next) {
            let Some(found) = self.range_at(next) else { return false };
            let Some(end) = &found.end else { return true };
            next = end;
        }
        true
    }
}

/// The union of a user's roles. The flags are those of [`Role`].
#[derive(Default)]
pub(crate) struct Grants {
    pub(crate) readable: KeySet,
    pub(crate) writable: KeySet,
    pub(crate) operator: bool,
    pub(crate) observer: bool,
    pub(crate) backup: bool,
    pub(crate) lease: bool,
    /// The names of the roles that have a quota, in order.
    pub(crate) quota_roles: Vec<String>,
}

/// The grants that were computed so far. Only the [`Access`] of a store has a cache, because it never changes. A clone
/// may be changed, so it has none. The cache is no part of the state: any two are equal.
#[derive(Default)]
pub(crate) struct GrantCache(Option<Arc<Mutex<Computed>>>);

impl GrantCache {
    pub(crate) fn enabled() -> Self {
        Self(Some(Arc::default()))
    }

    /// Returns the same cache, for a state with the same roles and users.
    pub(crate) fn shared(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Clone for GrantCache {
    fn clone(&self) -> Self {
        Self(None)
    }
}

impl PartialEq for GrantCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for GrantCache {}

impl fmt::Debug for GrantCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("GrantCache").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct Computed {
    users: BTreeMap<String, Arc<Grants>>,
    /// Those of external users, by their roles. One name can come with different roles.
    combinations: BTreeMap<BTreeSet<String>, Arc<Grants>>,
    /// The readable and the writable keys of single roles.
    roles: BTreeMap<String, (KeySet, KeySet)>,
    merged_permissions: usize,
}

impl Computed {
    fn grants(&mut self, access: &Access, user: &Subject<'_>) -> Arc<Grants> {
        match user {
            Subject::Local(name) => {
                if let Some(grants) = self.users.get(&**name) {
                    return Arc::clone(grants);
                }
                let Some(found) = access.users.get(&**name) else { return Arc::default() };
                let grants = self.unite(access, &found.roles);
                self.users.insert(name.to_string(), Arc::clone(&grants));
                grants
            }
            Subject::External(user) => {
                if let Some(grants) = self.combinations.get(&user.roles) {
                    return Arc::clone(grants);
                }
                if self.combinations.len() >= MAX_COMBINATIONS {
                    self.combinations.clear();
                }
                let grants = self.unite(access, &user.roles);
                self.combinations.insert(user.roles.clone(), Arc::clone(&grants));
                grants
            }
        }
    }

    fn unite(&mut self, access: &Access, names: &BTreeSet<String>) -> Arc<Grants> {
        let roles: Vec<&Role> = names.iter().filter_map(|name| access.role(name)).collect();
        let permissions: usize = roles.iter().map(|role| role.keys.len()).sum();
        let is_merged = roles.len() > MAX_SEPARATE_ROLES
            && self.merged_permissions + permissions <= MAX_MERGED_PERMISSIONS;

        let mut grants = Grants::default();
        for name in names {
            let Some(role) = access.role(name) else { continue };
            grants.operator |= role.operator;
            grants.observer |= role.observer;
            grants.backup |= role.backup;
            grants.lease |= role.lease;
            if !role.quota.is_zero() {
                grants.quota_roles.push(name.clone());
            }
            if !is_merged {
                let (readable, writable) =
                    self.roles.entry(name.clone()).or_insert_with(|| key_sets(&[role]));
                grants.readable.0.extend_from_slice(&readable.0);
                grants.writable.0.extend_from_slice(&writable.0);
            }
        }
        if is_merged {
            self.merged_permissions += permissions;
            (grants.readable, grants.writable) = key_sets(&roles);
        }
        Arc::new(grants)
    }
}

/// Returns the keys that the roles may read, and those that they may write.
fn key_sets(roles: &[&Role]) -> (KeySet, KeySet) {
    let permissions = roles.iter().flat_map(|role| &role.keys);
    let readable = ranges(permissions.clone().filter(|keys| keys.read));
    let writable = ranges(permissions.filter(|keys| keys.write));
    (KeySet::new(readable), KeySet::new(writable))
}

impl Access {
    /// Returns what the user's roles allow; nothing if there is no such user.
    pub(crate) fn grants(&self, user: &Subject<'_>) -> Arc<Grants> {
        match &self.cache.0 {
            Some(computed) => computed.lock().expect("computing grants should not panic").grants(self, user),
            None => Computed::default().grants(self, user),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use crate::{Access, KeyPermission, KeyRange, Privilege};

    /// Ranges of keys with one byte, including empty, inverted and endless ones.
    fn range() -> impl Strategy<Value = KeyRange> {
        (0..8_u8, 0..9_u8).prop_map(|(start, end)| KeyRange {
            start: vec![start].into(),
            end: (end < 8).then(|| vec![end].into()),
        })
    }

    proptest! {
        #[test]
        fn a_range_is_allowed_if_each_key_is_allowed_by_some_role(
            roles in vec(vec((range(), any::<bool>()), 0..4), 0..8),
            asked in range(),
        ) {
            let mut access = Access::default();
            for (number, permissions) in roles.iter().enumerate() {
                access.users.entry("u".to_owned()).or_default().roles.insert(number.to_string());
                for (range, read) in permissions.iter().cloned() {
                    let role = access.roles.entry(number.to_string()).or_default();
                    role.keys.push(KeyPermission { range, read, write: !read });
                }
            }
            for (is_read, privilege) in [(true, Privilege::Read(asked.clone())), (false, Privilege::Write(asked.clone()))] {
                let allows = |key: u8| roles.iter().flatten().any(|(range, read)| *read == is_read && range.contains(&[key]));
                let expected = (0..9_u8).filter(|key| asked.contains(&[*key])).all(allows);
                prop_assert_eq!(access.has(&"u".into(), &privilege), expected);
            }
        }
    }
}
