//! The keys of locks and elections.
//!
//! A candidate's key is the lock's name, a slash, and the id of the lease that the key is attached to, in hexadecimal.
//! Lograft's clients and etcd's format the id differently. Both forms are candidates in the same queue.
//!
//! A semaphore is the same queue, in which the first candidates hold. Each has its number of slots as its value. Any
//! other value counts as one slot, so no candidate ever shares the lock with more holders than it has asked for.

use crate::LeaseId;

/// The most slots of a semaphore. A candidate lists that many others.
pub const MAX_SLOTS: u32 = 1000;

const SLOTS_PREFIX: &str = "lograft-slots=";

/// Returns the value of a candidate that allows this many holders.
pub fn slots_value(slots: u32) -> String {
    format!("{SLOTS_PREFIX}{slots}")
}

/// Returns how many holders a candidate with this value allows.
pub fn slots(value: &[u8]) -> u32 {
    let number = value.strip_prefix(SLOTS_PREFIX.as_bytes()).and_then(|number| str::from_utf8(number).ok());
    number.and_then(|number| number.parse().ok()).unwrap_or(1).max(1)
}

/// Counts the holders, given the [`slots`] of the candidates in queue order. A candidate holds if its position is within
/// the slots of itself and of all that are ahead of it.
pub fn holders(queue: impl IntoIterator<Item = u32>) -> usize {
    let mut limit = u32::MAX;
    let mut holders = 0;
    for slots in queue {
        limit = limit.min(slots);
        if holders >= limit {
            break;
        }
        holders += 1;
    }
    holders as usize
}

/// Returns the key that Lograft's clients create: the id is unsigned, and padded to 16 digits.
pub fn candidate(name: &str, lease: LeaseId) -> String {
    format!("{name}/{}", suffix(lease))
}

fn suffix(lease: LeaseId) -> String {
    format!("{:016x}", lease.get())
}

/// Returns what follows the slash in the key that etcd creates: the id is signed, and not padded.
pub fn etcd_suffix(lease: LeaseId) -> String {
    let id = lease.get().cast_signed();
    format!("{}{:x}", if id < 0 { "-" } else { "" }, id.unsigned_abs())
}

/// Returns the name of the lock for which `key`, attached to `lease`, is a candidate; `None` for any other key.
pub fn lock_name(key: &[u8], lease: LeaseId) -> Option<&[u8]> {
    let slash = key.iter().rposition(|byte| *byte == b'/').filter(|_| lease != LeaseId::NONE)?;
    let id = &key[slash + 1..];
    // A listing of locks visits every leased key, so rule out most keys before formatting the id.
    let is_number = id.len() <= "-8000000000000000".len() && id.iter().skip(1).all(u8::is_ascii_hexdigit);
    (is_number && (id == suffix(lease).as_bytes() || id == etcd_suffix(lease).as_bytes()))
        .then_some(&key[..slash])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_holds_within_the_smallest_limit_up_to_itself() {
        let cases: [(&[u32], usize); 7] = [
            (&[], 0),
            (&[1, 3], 1),
            (&[3, 1, 3], 1),
            (&[3, 3], 2),
            (&[3, 3, 3, 3], 3),
            (&[3, 3, 2, 3], 2),
            (&[2, 5, 5], 2),
        ];
        for (queue, expected) in cases {
            assert_eq!(holders(queue.iter().copied()), expected, "{queue:?}");
        }
        assert_eq!(slots(slots_value(7).as_bytes()), 7);
        for value in ["", "7", "lograft-slots=0", "lograft-slots=x"] {
            assert_eq!(slots(value.as_bytes()), 1, "{value}");
        }
    }

    #[test]
    fn a_key_is_a_candidate_only_if_it_ends_with_its_lease_id_in_either_form() {
        let name = |key: &'static str, id: i64| lock_name(key.as_bytes(), LeaseId::new(id.cast_unsigned()));
        assert_eq!(candidate("a/b", LeaseId::new(26)), "a/b/000000000000001a");
        for (key, id) in
            [("a/b/000000000000001a", 26), ("a/b/1a", 26), ("a/b/ffffffffffffff01", -255), ("a/b/-ff", -255)]
        {
            assert_eq!(name(key, id), Some(&b"a/b"[..]), "{key}");
        }
        for (key, id) in [("a/1b", 26), ("a/01a", 26), ("a/1A", 26), ("1a", 26), ("a/1a/", 26), ("a/0", 0)] {
            assert_eq!(name(key, id), None, "{key}");
        }
    }
}
