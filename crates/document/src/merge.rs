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
}

/// Lays the keys `later` over `below`. Both have the same prefix.
///
/// Typed keys come from a document, and merge like one: mappings are merged, and anything else replaces what is in its
/// place, be that a value, a folder or a whole list. A null removes a mapping, unless one of `schemas` names null there.
///
/// An untyped key is a plain write. It replaces only its own key, whose type it inherits, and can fill an empty mapping
/// or a null.
pub fn overlay<V: Typed>(
    below: &mut BTreeMap<Bytes, V>,
    mut later: BTreeMap<Bytes, V>,
    schemas: &[Arc<Schema>],
) {
    // Decide against the keys as they are, so that the order of the later ones does not matter.
    let mut replaced = Vec::new();
    let mut previous = (Bytes::new(), ValueType::NONE);
    later.retain(|key, new| {
        if new.value_type().is_none() {
            new.set_value_type(below.get(key).map_or(ValueType::NONE, |old| old.value_type().inherited()));
            let names = separators(key, new.value_type()).map(|(at, _)| key.slice(..at));
            replaced.extend(
                names.filter(|name| below.get(name).is_some_and(|old| is_null(old) || is_empty(old))),
            );
            return true;
        }

        for (at, slash) in separators(key, new.value_type()) {
            let is_done =
                previous.0.starts_with(&key[..=at]) && slash_at(&previous.0, previous.1, at) == slash;
            if is_done {
                continue;
            }
            replaced.push(key.slice(..at));
            if slash == Slash::List || contents(below, &key[..at]).any(|(_, slash)| slash == Slash::List) {
                replaced.extend(contents(below, &key[..at]).map(|(key, _)| key.clone()));
            }
        }
        previous = (key.clone(), new.value_type());

        let folder: Vec<_> = contents(below, key).collect();
        let is_folder = !folder.is_empty() && folder.iter().all(|(_, slash)| *slash == Slash::Folder);
        if is_folder && is_empty(new) {
            return false;
        }
        replaced.extend(folder.into_iter().map(|(key, _)| key.clone()));
        let removes = is_null(new)
            && (is_folder || below.get(key).is_some_and(is_empty))
            && !schemas.iter().any(|schema| schema.null_at(key, new.value_type()) == NullRule::Named);
        if removes {
            replaced.push(key.clone());
        }
        !removes
    });

    for key in replaced {
        below.remove(&key);
    }
    below.extend(later);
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
