//! The type that a key can carry beside its value, so that an imported document can be put together again.
//!
//! The state machine stores a type and never compares it with the value. `crates/document` gives it its meaning.

use std::fmt;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// How many of a key's slashes, counted from its end, a type can describe. All earlier ones are [`Slash::Folder`].
pub const MAX_TYPED_SLASHES: u32 = 18;

const KINDS: [Kind; 5] = [Kind::Text, Kind::Number, Kind::Boolean, Kind::Null, Kind::Json];
const SLASHES: [(Slash, char); 3] = [(Slash::Folder, 'f'), (Slash::Name, 'n'), (Slash::List, 'l')];

/// No type, each kind as stated, and each kind as inherited.
const CODES: u32 = 1 + 2 * KINDS.len() as u32;
const _: () = assert!(3_u32.pow(MAX_TYPED_SLASHES).checked_mul(CODES).is_some());

/// What the text of a value stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A string.
    Text,
    /// A number, as JSON, YAML or TOML spells it.
    Number,
    /// A boolean, in any letter case.
    Boolean,
    /// Null. The value is empty.
    Null,
    /// A list or a mapping, as JSON.
    Json,
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Number => "number",
            Self::Boolean => "boolean",
            Self::Null => "null",
            Self::Json => "json",
        }
    }
}

/// What a slash in a key stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slash {
    /// It ends the name of a mapping.
    Folder,
    /// It belongs to a name, as in `example.org/team`.
    Name,
    /// It ends the name of a list, and the index of an item follows.
    List,
}

/// The [`Kind`] of a key's value, and the meaning of its slashes.
///
/// An import *states* a type. A plain write *inherits* that of the key, which readers then use only if the text and the
/// schema allow it. Slashes are counted from the end of the key, so that a copy to another prefix keeps their meaning.
///
/// As text, it is `none`, or a kind, then `?` if it is inherited, then `:` and a letter for each of the last slashes
/// unless all are folders: `number`, `text?`, `text:n`, `boolean:lf`. Neither that form nor [`Self::bits`] may ever
/// change, because logs, snapshots and the state hash contain them.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ValueType(u32);

impl ValueType {
    /// The type of a key that no import of a nested document has written.
    pub const NONE: Self = Self(0);

    /// Returns a stated type. `slashes` are those at the end of the key, in order. Returns `None` if more than
    /// [`MAX_TYPED_SLASHES`] of them remain after the leading folders.
    pub fn new(kind: Kind, slashes: impl IntoIterator<Item = Slash>) -> Option<Self> {
        let mut layout = 0_u32;
        for slash in slashes {
            layout = 3 * layout + slash as u32;
            if layout >= 3_u32.pow(MAX_TYPED_SLASHES) {
                return None;
            }
        }
        Some(Self(layout * CODES + 1 + kind as u32))
    }

    /// Whether this is [`Self::NONE`].
    pub const fn is_none(&self) -> bool {
        self.0 == 0
    }

    /// The kind; `None` without a type.
    pub fn kind(self) -> Option<Kind> {
        let position = (self.0 % CODES).checked_sub(1)?;
        Some(KINDS[position as usize % KINDS.len()])
    }

    /// Whether a plain write has taken this type over from an earlier value.
    pub const fn is_inherited(self) -> bool {
        self.0 % CODES > KINDS.len() as u32
    }

    /// Returns the type that a key has after a plain write.
    #[must_use]
    pub const fn inherited(self) -> Self {
        if self.is_none() || self.is_inherited() { self } else { Self(self.0 + KINDS.len() as u32) }
    }

    /// Whether two types differ at most in whether they are inherited.
    pub const fn is_like(self, other: Self) -> bool {
        self.inherited().0 == other.inherited().0
    }

    /// Returns the meaning of the slash that has `later` further slashes after it.
    pub fn slash(self, later: usize) -> Slash {
        if later >= MAX_TYPED_SLASHES as usize {
            return Slash::Folder;
        }
        SLASHES[(self.0 / CODES / 3_u32.pow(later as u32) % 3) as usize].0
    }

    /// Returns the type for a copy of the key `source` at `target`. Only the slashes in their common end keep their
    /// meaning.
    #[must_use]
    pub fn copied(self, source: &[u8], target: &[u8]) -> Self {
        let common = source.iter().rev().zip(target.iter().rev()).take_while(|(one, other)| one == other);
        let slashes = common.filter(|(byte, _)| **byte == b'/').take(MAX_TYPED_SLASHES as usize).count();
        Self(self.0 % (CODES * 3_u32.pow(slashes as u32)))
    }

    /// The type as a number, which is 0 for [`Self::NONE`].
    pub const fn bits(self) -> u32 {
        self.0
    }

    /// The type as the field of a response, which is empty for [`Self::NONE`].
    pub fn to_field(self) -> String {
        if self.is_none() { String::new() } else { self.to_string() }
    }
}

impl fmt::Display for ValueType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.kind().map_or("none", Kind::name))?;
        if self.is_inherited() {
            formatter.write_str("?")?;
        }
        let Some(first) = (self.0 / CODES).checked_ilog(3) else { return Ok(()) };
        formatter.write_str(":")?;
        (0..=first as usize).rev().try_for_each(|later| SLASHES[self.slash(later) as usize].1.fmt(formatter))
    }
}

impl fmt::Debug for ValueType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// A text is not exactly what [`ValueType`] displays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown type: expected text, number, boolean, null, json or none, or the type of an exported key")]
pub struct UnknownType;

impl FromStr for ValueType {
    type Err = UnknownType;

    fn from_str(text: &str) -> Result<Self, UnknownType> {
        if text == "none" {
            return Ok(Self::NONE);
        }
        let (head, letters) = text.split_once(':').unwrap_or((text, ""));
        let name = head.strip_suffix('?').unwrap_or(head);
        let kind = KINDS.into_iter().find(|kind| kind.name() == name).ok_or(UnknownType)?;
        let slash = |letter| SLASHES.iter().find(|(_, known)| *known == letter).map(|(slash, _)| *slash);
        let is_canonical = !text.ends_with(':') && !letters.starts_with('f');
        if !is_canonical || letters.chars().any(|letter| slash(letter).is_none()) {
            return Err(UnknownType);
        }
        let stated = Self::new(kind, letters.chars().filter_map(slash)).ok_or(UnknownType)?;
        Ok(if name == head { stated } else { stated.inherited() })
    }
}

impl Serialize for ValueType {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ValueType {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> ValueType {
        text.parse().unwrap()
    }

    #[test]
    fn the_text_and_the_bits_of_a_type_are_fixed() {
        let longest = format!("json?:{}", "l".repeat(18));
        let known = [("none", 0), ("text", 1), ("json", 5), ("text?", 6), ("text:n", 12), ("boolean:lf", 69)];
        for (text, bits) in known.into_iter().chain([(&*longest, 4_261_625_378)]) {
            assert_eq!((parsed(text).bits(), &*parsed(text).to_string()), (bits, text));
        }
        for other in
            ["", "Text", "none?", "none:n", "text:", "text:fn", "text:x", "text??", &format!("{longest}l")]
        {
            assert_eq!(other.parse::<ValueType>(), Err(UnknownType), "{other}");
        }
    }

    #[test]
    fn a_plain_write_keeps_the_kind_and_the_slashes() {
        for kind in KINDS {
            let stated = ValueType::new(kind, [Slash::Folder, Slash::List, Slash::Name]).unwrap();
            let inherited = stated.inherited().inherited();
            assert!(inherited.is_inherited() && !stated.is_inherited() && stated.is_like(inherited));
            assert_eq!(inherited.kind(), Some(kind));
            assert_eq!([0, 1, 2, 99].map(|later| inherited.slash(later) as u8), [1, 2, 0, 0]);
        }
        assert_eq!(ValueType::NONE.inherited(), ValueType::NONE);
    }

    #[test]
    fn a_copy_keeps_the_slashes_of_the_common_end() {
        for (target, expected) in [("b/list/0/x/y", "text?:lfn"), ("b/x/y", "text?:n"), ("b/z", "text?")] {
            assert_eq!(parsed("text?:lfn").copied(b"a/list/0/x/y", target.as_bytes()), parsed(expected));
        }
    }
}
