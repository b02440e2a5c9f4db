//! Converts users, roles and permissions between etcd's form and Lograft's.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bcrypt::HashParts;
use bytes::Bytes;
use lograft_kv::{Access, KeyPermission, KeyRange, ROOT, Role};
use lograft_proto::etcd::authpb::permission::Type;
use lograft_proto::etcd::authpb::{self, Permission};

use crate::keys::key_range;

/// As a key, the smallest one. As the end of a range, no end.
const ZERO: Bytes = Bytes::from_static(&[0]);

/// Whether etcd would grant a permission.
pub fn is_valid(Permission { key, range_end, .. }: &Permission) -> bool {
    !key.is_empty() && !key_range(key.clone(), range_end.clone()).is_empty()
}

/// Converts a permission. One of an unknown type allows nothing.
pub fn parse_permission(Permission { perm_type, key, range_end }: Permission) -> KeyPermission {
    let allows = |single: Type| [single as i32, Type::Readwrite as i32].contains(&perm_type);
    // No key is empty, so a range from the smallest key must also cover the requests for an empty prefix.
    let start = if key == ZERO && !range_end.is_empty() { Bytes::new() } else { key };
    KeyPermission { range: key_range(start, range_end), read: allows(Type::Read), write: allows(Type::Write) }
}

/// Returns `bytes` as text if they are a bcrypt hash up to `max_cost`.
pub(crate) fn parse_password_hash(bytes: &[u8], max_cost: u32) -> Option<String> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| {
            text.is_ascii() && text.parse::<HashParts>().is_ok_and(|hash| hash.get_cost() <= max_cost)
        })
        .map(str::to_owned)
}

/// Decodes the field `hashedPassword` of a request; `None` if it has no bcrypt hash up to `max_cost`.
pub fn parse_hashed_password(base64: &str, max_cost: u32) -> Option<String> {
    parse_password_hash(&STANDARD.decode(base64).ok()?, max_cost)
}

/// Returns a role's permissions by key, without the one that etcd implies for `root`.
pub fn permissions(name: &str, role: &Role) -> Vec<Permission> {
    let is_root = name == ROOT && role.allows_everything();
    let explicit = role.keys.iter().filter(|keys| !is_root || keys.range != KeyRange::default());
    let mut permissions: Vec<_> = explicit.filter_map(permission).collect();
    permissions.sort_by(|one, other| one.key.cmp(&other.key));
    permissions
}

/// Returns `None` for a permission that allows nothing.
fn permission(keys: &KeyPermission) -> Option<Permission> {
    let perm_type = match (keys.read, keys.write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, true) => Type::Write,
        (false, false) => return None,
    };
    let range =
        Some(keys.range.and(&KeyRange { start: ZERO, end: None })).filter(|range| !range.is_empty())?;
    let range_end = if range.key().is_some() { Bytes::new() } else { range.end.unwrap_or(ZERO) };
    Some(Permission { perm_type: perm_type.into(), key: range.start, range_end })
}

/// Returns the users and roles for a snapshot, by name.
///
/// etcd knows only one privilege, the role `root`, so each operator gets that role: they could grant it to themselves
/// anyway. A role or user that has this name without that privilege is renamed.
pub(super) fn export(access: &Access) -> (Vec<authpb::User>, Vec<authpb::Role>) {
    let mut users = access.users.clone();
    let mut roles = access.roles.clone();
    if let Some(limited) = access.roles.get(ROOT).filter(|role| !role.operator) {
        let name = unused_name(&roles);
        for user in users.values_mut() {
            if user.roles.remove(ROOT) {
                user.roles.insert(name.clone());
            }
        }
        roles.remove(ROOT);
        roles.insert(name, limited.clone());
    }
    for (_, user) in users.iter_mut().filter(|(name, _)| access.is_operator(&name.as_str().into())) {
        user.roles.insert(ROOT.to_owned());
    }
    if access.enabled
        && !access.is_operator(&ROOT.into())
        && let Some(limited) = users.remove(ROOT)
    {
        users.insert(unused_name(&access.users), limited);
    }
    // etcd revokes expired leases as this user.
    if access.enabled && !users.contains_key(ROOT) {
        users.entry(ROOT.to_owned()).or_default().roles.insert(ROOT.to_owned());
    }
    let users = users.into_iter().map(|(name, user)| authpb::User {
        name: name.into(),
        // An empty hash matches no password. With `no_password`, etcd would never let the user have one.
        options: Some(authpb::UserAddOptions { no_password: false }),
        password: user.password.unwrap_or_default().into(),
        roles: user.roles.into_iter().collect(),
    });
    let roles = roles
        .into_iter()
        .map(|(name, role)| authpb::Role { key_permission: permissions(&name, &role), name: name.into() });
    (users.collect(), roles.collect())
}

fn unused_name<T>(taken: &BTreeMap<String, T>) -> String {
    let mut name = ROOT.to_owned();
    while taken.contains_key(&name) {
        name += "-limited";
    }
    name
}
