//! The keys of locks and elections.
//!
//! A candidate's key is the lock's name, a slash, and the id of the lease that the key is attached to, in hexadecimal.
//! Lograft's clients and etcd's format the id differently. Both forms are candidates in the same queue.

use crate::LeaseId;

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
