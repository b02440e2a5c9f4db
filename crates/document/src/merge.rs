//! Lays keys over others: those of a later file over an earlier one, or an override over its settings.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{Kind, Slash, ValueType};

use crate::path::{separators, slash_at};
use crate::{NullRule, Schema};

/// What [`overlay`] needs to know about the value of a key.
pub trait Typed {
    /// The stored bytes.
    fn value(&self) -> &[u8];
    /// The type.
    fn value_type(&self) -> ValueType;
    /// Replaces the type.
    fn set_value_type(&mut self, value_type: ValueType);
    /// Replaces the bytes.
    fn set_value(&mut self, value: &'static [u8]);
}

/// Lays the keys `later` over `below`. All have `prefix`.
///
/// Typed keys come from a document, and merge like one: mappings are merged, and anything else replaces what is in its
/// place, be that a value, a folder or a whole list. A null removes a mapping, unless one of `schemas` names null there.
///
/// An untyped key is a plain write. It replaces only its own key, whose type it inherits, and can fill an empty mapping
/// or a null.
pub fn overlay<V: Typed>(
    prefix: &[u8],
    below: &mut BTreeMap<Bytes, V>,
    later: BTreeMap<Bytes, V>,
    schemas: &[Arc<Schema>],
) {
    let (typed, mut plain): (Vec<_>, Vec<_>) =
        later.into_iter().partition(|(_, new)| !new.value_type().is_none());
    for (key, new) in &mut plain {
        new.set_value_type(below.get(key).map_or(ValueType::NONE, |old| old.value_type().inherited()));
        for (at, _) in folders(prefix, key, new) {
            if below.get(&key[..at]).is_some_and(|old| is_null(old) || is_empty(old)) {
                below.remove(&key[..at]);
            }
        }
    }
    clear_folders(prefix, below, &typed);

    let mut kept = plain;
    let mut removals = Vec::new();
    for (key, new) in typed {
        let is_folder = contents(below, &key).next().is_some() && !is_list(below, &key);
        if is_folder && is_empty(&new) {
            continue;
        }
        remove_contents(below, &key);
        let is_mapping = below.remove(&key).is_some_and(|old| is_empty(&old)) || is_folder;
        let names_null = |schema: &Arc<Schema>| schema.null_at(&key, new.value_type()) == NullRule::Named;
        if is_mapping && is_null(&new) && !schemas.iter().any(names_null) {
            removals.push((key, new));
        } else {
            kept.push((key, new));
        }
    }
    below.extend(kept);

    // A mapping that has lost its last member is empty, but still there.
    for (key, mut null) in removals {
        let Some((at, _)) = folders(prefix, &key, &null).last() else { continue };
        if contents(below, &key[..at]).next().is_none() {
            let slashes =
                (0..at).filter(|at| key[*at] == b'/').map(|at| slash_at(&key, null.value_type(), at));
            null.set_value_type(
                ValueType::new(Kind::Json, slashes).expect("a shorter key should have a type too"),
            );
            null.set_value(b"{}");
            below.insert(key.slice(..at), null);
        }
    }
}

/// Removes what is in the way of the folders of typed keys: a value of the same name, a list, or what a list replaces.
fn clear_folders<V: Typed>(prefix: &[u8], below: &mut BTreeMap<Bytes, V>, later: &[(Bytes, V)]) {
    let mut previous: (&[u8], _) = (b"", ValueType::NONE);
    for (key, new) in later {
        for (at, slash) in folders(prefix, key, new) {
            let is_cleared =
                previous.0.starts_with(&key[..=at]) && slash_at(previous.0, previous.1, at) == slash;
            if is_cleared {
                continue;
            }
            below.remove(&key[..at]);
            if slash == Slash::List || is_list(below, &key[..at]) {
                remove_contents(below, &key[..at]);
            }
        }
        previous = (key, new.value_type());
    }
}

/// Returns the slashes that end the folders of a key below `prefix`.
fn folders<'a, V: Typed>(
    prefix: &[u8],
    key: &'a [u8],
    value: &V,
) -> impl Iterator<Item = (usize, Slash)> + use<'a, V> {
    let start = prefix.len();
    separators(key, value.value_type()).filter(move |(at, _)| *at >= start)
}

fn is_list(keys: &BTreeMap<Bytes, impl Typed>, name: &[u8]) -> bool {
    contents(keys, name).any(|(_, slash)| slash == Slash::List)
}

fn remove_contents(keys: &mut BTreeMap<Bytes, impl Typed>, name: &[u8]) {
    let removed: Vec<_> = contents(keys, name).map(|(key, _)| key.clone()).collect();
    for key in removed {
        keys.remove(&key);
    }
}

/// Returns the keys in the folder or list `name`, each with the slash that follows that name.
fn contents<'a, V: Typed>(
    keys: &'a BTreeMap<Bytes, V>,
    name: &[u8],
) -> impl Iterator<Item = (&'a Bytes, Slash)> + use<'a, V> {
    let at = name.len();
    let folder = [name, b"/"].concat();
    let from_start = keys.range::<[u8], _>((Included(&folder[..]), Unbounded));
    let within = from_start.take_while(move |(key, _)| key.starts_with(&folder));
    let slashes = within.map(move |(key, value)| (key, slash_at(key, value.value_type(), at)));
    slashes.filter(|(_, slash)| *slash != Slash::Name)
}

fn is_null(value: &impl Typed) -> bool {
    value.value_type().kind() == Some(Kind::Null) && value.value().is_empty()
}

fn is_empty(value: &impl Typed) -> bool {
    is_empty_mapping(value.value(), value.value_type())
}

pub(crate) fn is_empty_mapping(value: &[u8], value_type: ValueType) -> bool {
    value == b"{}" && value_type.kind() != Some(Kind::Text)
}
