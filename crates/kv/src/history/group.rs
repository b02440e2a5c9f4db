//! Groups of keys, among which the history divides its limit.

use itertools::Itertools;
use twox_hash::XxHash3_64;

/// First words are hashed into this many groups, which bounds the cost of finding the largest.
const HASHED_GROUPS: usize = 64;

/// The number of groups, including [`Group::MIXED`].
pub(super) const GROUPS: usize = HASHED_GROUPS + 1;

/// The keys whose first word has the same hash. The first word is the run of ASCII letters after any leading slash,
/// such as `app` in `app/limit` or `registry` in `/registry/pods`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group(pub(super) usize);

impl Group {
    /// The group of changesets whose keys belong to several groups.
    pub(super) const MIXED: Self = Self(HASHED_GROUPS);

    pub(super) fn for_key(key: &[u8]) -> Self {
        let name = key.strip_prefix(b"/").unwrap_or(key);
        let letters = name.iter().take_while(|byte| byte.is_ascii_alphabetic()).count();
        Self((XxHash3_64::oneshot(&name[..letters]) % HASHED_GROUPS as u64) as usize)
    }

    pub(super) fn for_keys<'k>(keys: impl Iterator<Item = &'k [u8]>) -> Self {
        keys.map(Self::for_key).all_equal_value().unwrap_or(Self::MIXED)
    }
}
