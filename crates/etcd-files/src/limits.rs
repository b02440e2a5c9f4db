//! Finds what etcd allows and Lograft does not. Nothing is dropped: what a node can hold is imported with a warning,
//! and anything else fails the import.

use lograft_kv::{Import, Key, VersionedValue};
use lograft_node::Limits;
use lograft_node::config::limits::{LARGEST_KEY_BYTES, LARGEST_VALUE_BYTES};
use lograft_types::{LeaseId, quote};

use super::EtcdError;

/// A message names at most this many keys or leases.
const MAX_EXAMPLES: usize = 5;

/// Detaches keys from leases that do not exist, and returns a warning if there were any. In etcd, too, such keys never
/// expire.
pub(super) fn detach_missing_leases(state: &mut Import) -> Option<String> {
    let mut orphans = Vec::new();
    for (key, stored) in state.pairs.iter() {
        if stored.lease() != LeaseId::NONE && !state.leases.contains_key(&stored.lease()) {
            orphans.push((Key::from(key), stored.clone()));
        }
    }
    let names = orphans.iter().map(|(key, stored)| format!("{} (lease {})", quote(&**key), stored.lease()));
    let found = describe("keys whose lease is missing", names)?;

    for (key, stored) in orphans {
        state.pairs.replace(&key, Some(VersionedValue { lease: LeaseId::NONE, ..stored.into() }));
    }
    Some(format!("{found}; they are imported without a lease, and do not expire"))
}

/// Returns a warning for each of `limits` that the state exceeds.
///
/// # Errors
/// Fails if the state exceeds a limit that no setting raises.
pub(super) fn check(state: &Import, limits: &Limits) -> Result<Vec<String>, EtcdError> {
    let fatal = [long_keys(state, LARGEST_KEY_BYTES), long_values(state, LARGEST_VALUE_BYTES)];
    let fatal: Vec<String> = fatal.into_iter().flatten().collect();
    if !fatal.is_empty() {
        return Err(EtcdError::TooLarge(fatal.join("; ")));
    }
    let leases = state.leases.len();
    let max_leases = limits.max_leases;
    let warnings = [
        long_keys(state, limits.max_key_bytes)
            .map(|found| format!("{found}; raise --max-key-bytes, or requests that name these keys fail")),
        long_values(state, limits.max_value_bytes).map(|found| {
            format!("{found}; raise --max-value-bytes, or such values can be read but not written")
        }),
        long_leases(state, limits.max_lease_ttl_ms)
            .map(|found| format!("{found}; raise --max-lease-ttl, or no more such leases can be granted")),
        (leases > max_leases)
            .then(|| format!("there are {leases} leases; raise --max-leases, or no lease can be granted")),
    ];
    Ok(warnings.into_iter().flatten().collect())
}

fn long_keys(state: &Import, max_bytes: usize) -> Option<String> {
    let found = state.pairs.iter().filter(|(key, _)| key.len() > max_bytes);
    let found = found.map(|(key, _)| format!("{} ({} bytes)", quote(key), key.len()));
    describe(&format!("keys longer than {max_bytes} bytes"), found)
}

fn long_values(state: &Import, max_bytes: usize) -> Option<String> {
    let found = state.pairs.iter().filter(|(_, stored)| stored.value().len() > max_bytes);
    let found = found.map(|(key, stored)| format!("{} ({} bytes)", quote(key), stored.value().len()));
    describe(&format!("keys with values longer than {max_bytes} bytes"), found)
}

fn long_leases(state: &Import, max_ttl_ms: u64) -> Option<String> {
    let found = state.leases.iter().filter(|(_, lease)| lease.ttl_ms > max_ttl_ms);
    let found = found.map(|(id, lease)| format!("{id} ({} ms)", lease.ttl_ms));
    describe(&format!("leases with a TTL above {max_ttl_ms} ms"), found)
}

/// Consumes `found`, lists its first items and counts the rest; `None` if it is empty.
fn describe(what: &str, mut found: impl Iterator<Item = String>) -> Option<String> {
    let examples: Vec<String> = found.by_ref().take(MAX_EXAMPLES).collect();
    let rest = match found.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!examples.is_empty()).then(|| format!("{what}: {}{rest}", examples.join(", ")))
}
