//! The hash of a store's state, kept up to date in O(1) per command.
//!
//! Nodes that have applied the same entries have the same hash. If two nodes differ at the same index, one is wrong.
//!
//! - A pair's hash is XXH3-128 of 56 bytes: XXH3-128 of the key, XXH3-128 of the value (each 16 bytes),
//!   create_revision, mod_revision and version (each 8 bytes), all little-endian. If the key is attached to a lease,
//!   the lease's id follows (8 bytes). If it has a type, its hash is XXH3-128 of the hash without it (16 bytes) and the
//!   type's bits (8 bytes).
//! - A tombstone's hash is XXH3-128 of 24 bytes: XXH3-128 of the key, and the revision. The compaction revision's hash
//!   is XXH3-128 of its 8 bytes. It is omitted while it is 0.
//! - A lease's hash is XXH3-128 of 32 bytes: its id, the entry that granted it, its time to live, and what was left of
//!   that. If it has an owner, that follows (8 bytes). If it has a `measured_at_ms`, its hash is XXH3-128 of the
//!   hash without it (16 bytes) and that time (8 bytes). The lease clock's hash is XXH3-128 of its line.
//! - A history record's hash is XXH3-128 of 104 bytes: XXH3-128 of the key and of the user, then the revision, the
//!   position in the revision, the time, 1 for a deletion, and of the replaced state its mod_revision (or
//!   `absent_since`), size, type (4 bytes each), create_revision, version and lease. Fields that the record's line lacks
//!   are 0. A retained value adds XXH3-128 of its pair's hash and the record's revision. The hash of the history's
//!   settings is XXH3-128 of their numbers. That of a schema's change is XXH3-128 of its line.
//! - The sum of these hashes, modulo 2^128, represents the set of pairs, records, tombstones and leases: each is added
//!   on insertion and subtracted on removal, in any order.
//! - The state's hash is XXH3-128 of the sum (16 bytes) and the store's revision (8 bytes). So even a key that was
//!   set and deleted again changes the hash.
//!
//! `docs/FORMAT.md` repeats this definition for readers of snapshots, with examples that a test verifies.
//!
//! This definition must never change: nodes of different versions compare their hashes.
//!
//! Caveats: the hash detects accidents, not attacks. Someone who chooses keys and values can construct two maps with
//! the same hash; that defeats only the comparison.

use lograft_types::{LeaseId, Revision, ValueType};
use twox_hash::XxHash3_128;

use crate::leases::types::Lease;
use crate::map::stored_value::StoredValue;

/// The hash of one pair.
pub(crate) fn pair_hash(key: &[u8], stored: &StoredValue) -> u128 {
    let hash = untyped_pair_hash(key, stored);
    match stored.value_type() {
        ValueType::NONE => hash,
        value_type => with_number(hash, value_type.bits().into()),
    }
}

fn untyped_pair_hash(key: &[u8], stored: &StoredValue) -> u128 {
    let mut bytes = [0; 64];
    bytes[..16].copy_from_slice(&XxHash3_128::oneshot(key).to_le_bytes());
    bytes[16..32].copy_from_slice(&stored.value_hash().to_le_bytes());
    bytes[32..40].copy_from_slice(&stored.create_revision.get().to_le_bytes());
    bytes[40..48].copy_from_slice(&stored.mod_revision.get().to_le_bytes());
    bytes[48..56].copy_from_slice(&stored.version.to_le_bytes());
    if stored.lease() == LeaseId::NONE {
        return XxHash3_128::oneshot(&bytes[..56]);
    }
    bytes[56..].copy_from_slice(&stored.lease().get().to_le_bytes());
    XxHash3_128::oneshot(&bytes)
}

/// The hash of a lease.
pub(crate) fn lease_hash(id: LeaseId, lease: &Lease) -> u128 {
    let hash = lease_base_hash(id, lease);
    let hash = match (lease.measured_at_ms, lease.granted_revision.get()) {
        (0, 0) => hash,
        (measured_at_ms, 0) => with_number(hash, measured_at_ms),
        (measured_at_ms, granted_revision) => {
            with_number(with_number(hash, measured_at_ms), granted_revision)
        }
    };
    let external = lease.external.iter().flat_map(|user| std::iter::once(&user.name).chain(&user.roles));
    let hash = external.fold(hash, |hash, name| with_number(hash, crate::owner_id(name)));
    if lease.is_key_ttl { with_number(hash, 1) } else { hash }
}

/// The hash of a lease without its `measured_at_ms`, `granted_revision`, `external` and `is_key_ttl`.
fn lease_base_hash(id: LeaseId, lease: &Lease) -> u128 {
    let mut bytes = [0; 64];
    let since_s = lease.label.as_ref().map_or(0, |label| label.since_s);
    let numbers = [id.get(), lease.granted.get(), lease.ttl_ms, lease.left_ms, lease.owner, since_s];
    for (chunk, number) in bytes.chunks_exact_mut(8).zip(numbers) {
        chunk.copy_from_slice(&number.to_le_bytes());
    }
    if let Some(label) = &lease.label {
        bytes[48..].copy_from_slice(&XxHash3_128::oneshot(label.name.as_bytes()).to_le_bytes());
        return XxHash3_128::oneshot(&bytes);
    }
    XxHash3_128::oneshot(if lease.owner == 0 { &bytes[..32] } else { &bytes[..40] })
}

/// The hash of a tombstone.
pub(crate) fn tombstone_hash(key: &[u8], revision: Revision) -> u128 {
    with_number(XxHash3_128::oneshot(key), revision.get())
}

/// The hash of the tombstone compaction revision.
pub(crate) fn compacted_through_hash(revision: Revision) -> u128 {
    XxHash3_128::oneshot(&revision.get().to_le_bytes())
}

/// The hash of a state, from the sum of the hashes of its parts and its revision.
pub(crate) fn state_hash(sum: u128, revision: Revision) -> u128 {
    with_number(sum, revision.get())
}

/// The hash of 24 bytes: a hash, and a number.
pub(crate) fn with_number(hash: u128, number: u64) -> u128 {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(&hash.to_le_bytes());
    bytes[16..].copy_from_slice(&number.to_le_bytes());
    XxHash3_128::oneshot(&bytes)
}
