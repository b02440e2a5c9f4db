//! Where the keys of a changeset lie, which decides whose share of the history it uses.

use twox_hash::XxHash3_64;

/// Folders count to this depth.
pub(super) const LEVELS: usize = 3;

/// First words are hashed into this many groups.
const HASHED_GROUPS: usize = 64;

/// The number of groups, including that of keys from several groups.
pub(super) const GROUPS: usize = HASHED_GROUPS + 1;

/// What some keys have in common.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place<'k> {
    /// One of the keys.
    pub(super) key: &'k [u8],
    pub(super) shared: Shared,
}

/// How much of one key's place the others share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shared {
    levels: u8,
    group: bool,
}

impl<'k> Place<'k> {
    pub(super) const fn of(key: &'k [u8]) -> Self {
        Self { key, shared: Shared { levels: LEVELS as u8, group: true } }
    }

    /// Adds another key.
    #[must_use]
    pub(super) fn and(self, key: &[u8]) -> Self {
        let other = Place::of(key);
        let levels = self.folders().zip(other.folders()).take_while(|(one, other)| one == other).count();
        // Keys in one folder have the same first word.
        let group = self.shared.group && (levels > 0 || self.group() == other.group());
        Self { shared: Shared { levels: levels as u8, group }, ..self }
    }

    /// Returns the folders that have all keys, outermost first, such as `/app/` and `/app/db/`. For a key without a
    /// folder, its first word stands in, so that `session:17` and `config:limit` are apart too.
    pub(super) fn folders(self) -> impl Iterator<Item = &'k [u8]> {
        let key = self.key;
        let mut ends = (1..key.len()).filter(move |at| key[*at] == b'/').map(|at| at + 1);
        let first =
            ends.next().or_else(|| Some(word(key).end).filter(|end| *end > 0 && key[end - 1] != b'/'));
        first.into_iter().chain(ends).take(self.shared.levels.into()).map(move |end| &key[..end])
    }

    /// Returns the group that eviction goes by below [`Feature::HistoryByFolder`](lograft_types::level::Feature).
    pub(super) fn group(self) -> usize {
        if !self.shared.group {
            return HASHED_GROUPS;
        }
        (XxHash3_64::oneshot(&self.key[word(self.key)]) % HASHED_GROUPS as u64) as usize
    }
}

/// Finds the run of ASCII letters after any leading slash, such as `registry` in `/registry/pods`.
fn word(key: &[u8]) -> std::ops::Range<usize> {
    let start = usize::from(key.starts_with(b"/"));
    start..start + key[start..].iter().take_while(|byte| byte.is_ascii_alphabetic()).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_share_their_common_folders_up_to_three_levels() {
        for (keys, folders) in [
            ("a/b/c/d/e", "a/ a/b/ a/b/c/"),
            ("/a/b", "/a/"),
            ("team-a/x team-a/y/z", "team-a/"),
            ("team-a/x team-b/x", ""),
            ("session:1 session:2", "session"),
            ("app app/x", ""),
            ("17", ""),
            ("/", ""),
        ] {
            let mut rest = keys.split(' ').map(str::as_bytes);
            let first = Place::of(rest.next().unwrap());
            let found: Vec<_> = rest.fold(first, Place::and).folders().collect();
            assert_eq!(found.join(&b' '), folders.as_bytes(), "{keys}");
        }
    }
}
