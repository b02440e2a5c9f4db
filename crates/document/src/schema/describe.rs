//! What a schema tells people about a setting: its meaning, its choices, and whether it is a secret.

use std::collections::BTreeSet;
use std::ptr;

use lograft_types::{Slash, ValueType};
use serde_json::Value;

use super::Schema;
use super::part::{ANY_TYPE, FRACTION, NULL, Part, TYPES};
use super::place::{Place, Rule};
use crate::MAX_NAMES;
use crate::path::separators;

/// What a schema says about one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description<'s> {
    /// The keyword `description`.
    pub text: Option<&'s str>,
    /// The names of the types that it is meant to have, as JSON Schema spells them.
    pub types: Vec<&'static str>,
    /// The only values that it can have; empty if it can have others.
    pub choices: Vec<&'s Value>,
    /// The keyword `default`.
    pub default: Option<&'s Value>,
}

/// The settings that a schema names in a folder.
#[derive(Debug, Default)]
pub struct Names {
    /// Their keys, without the folder.
    pub keys: Vec<String>,
    /// Whether a limit was reached before all were found.
    pub is_cut: bool,
}

impl Schema {
    /// Describes a key. The result is empty if the schema does not apply to it.
    pub fn describe(&self, key: &[u8], value_type: ValueType) -> Description<'_> {
        let Some(start) = self.root_bytes(key) else { return Description::default() };
        let rule = self.place(&key[start..], value_type, None).rule;
        Description {
            text: rule.annotation(&|part| part.description.as_deref()),
            types: rule.type_names(),
            choices: rule.choices(),
            default: rule.annotation(&|part| part.default.as_deref()),
        }
    }

    /// Lists the settings in a folder. It visits at most `max_names` of them and their folders, with `max_bytes` in all.
    pub fn names(&self, folder: &[u8], max_names: usize, max_bytes: usize) -> Names {
        let mut listing = Listing { names: Names::default(), left: max_names, left_bytes: max_bytes };
        let place = self.root_bytes(folder).map(|start| match folder[start..].strip_suffix(b"/") {
            Some(path) => self.place(path, ValueType::NONE, None),
            None => Place::root(&self.parts, None),
        });
        if let Some(place) = place {
            listing.add_members(&place, "", &[]);
        }
        listing.names
    }

    /// Whether `writeOnly` marks the value of a key, a part of it, or a collection around it.
    ///
    /// Unlike a [`Place`], this follows every part that could apply, so that no doubt reveals a value.
    pub fn is_secret(&self, key: &[u8], value_type: ValueType) -> bool {
        let Some(start) = self.root_bytes(key) else { return false };
        let path = &key[start..];
        let mut applying = self.toward_secrets([0]);
        let mut name_start = 0;
        for (end, _) in separators(path, value_type).chain([(path.len(), Slash::Folder)]) {
            if applying.iter().any(|position| self.parts[*position].is_write_only) {
                return true;
            }
            let name = String::from_utf8_lossy(&path[name_start..end]);
            applying = self
                .toward_secrets(applying.iter().flat_map(|position| self.parts[*position].for_name(&name)));
            name_start = end + 1;
        }
        !applying.is_empty()
    }

    /// Returns the parts that may apply together with `first`, as far as they lead to a secret.
    fn toward_secrets(&self, first: impl IntoIterator<Item = usize>) -> BTreeSet<usize> {
        let mut found = BTreeSet::new();
        let mut unvisited = Vec::from_iter(first);
        while let Some(position) = unvisited.pop() {
            let part = &self.parts[position];
            if part.has_secret && found.insert(position) {
                unvisited.extend(part.in_place());
            }
        }
        found
    }
}

struct Listing {
    names: Names,
    left: usize,
    left_bytes: usize,
}

impl Listing {
    /// `outer` are the mappings around `place`, at which a recursive schema stops. Returns whether it has any member.
    fn add_members(&mut self, place: &Place<'_>, folder: &str, outer: &[&Part]) -> bool {
        let mut mappings = place.rule.parts();
        mappings.retain(|part| !part.properties.is_empty());
        let is_recursive = mappings.iter().any(|part| outer.iter().any(|outer| ptr::eq(*outer, *part)));
        if mappings.is_empty() || is_recursive || folder.matches('/').count() + 1 >= MAX_NAMES {
            return false;
        }

        // Only an import can write a name that is empty or has a slash.
        let names = mappings.iter().flat_map(|part| part.properties.keys());
        let names: BTreeSet<_> = names.filter(|name| !name.is_empty() && !name.contains('/')).collect();
        let outer = [outer, &mappings].concat();
        for name in names {
            let key = format!("{folder}{name}");
            self.names.is_cut |= self.left == 0 || key.len() > self.left_bytes;
            if self.names.is_cut {
                break;
            }
            self.left -= 1;
            self.left_bytes -= key.len();

            let inner = place.inner(name, false, None);
            let is_allowed = inner.rule.holds(&mut |part| part.refused & ANY_TYPE != ANY_TYPE);
            if is_allowed && !self.add_members(&inner, &format!("{key}/"), &outer) {
                self.names.keys.push(key);
            }
        }
        true
    }
}

impl<'s> Rule<'s> {
    fn parts(&self) -> Vec<&'s Part> {
        match self {
            Self::Own(part) => vec![part],
            Self::All(rules) | Self::Any(rules) => rules.iter().flat_map(Self::parts).collect(),
        }
    }

    /// Returns the outermost value of a keyword. Alternatives must agree, or it would describe only one of them.
    fn annotation<T: PartialEq>(&self, keyword: &dyn Fn(&'s Part) -> Option<T>) -> Option<T> {
        match self {
            Self::Own(part) => keyword(part),
            Self::All(rules) => rules.iter().rev().find_map(|rule| rule.annotation(keyword)),
            Self::Any(rules) => {
                let mut found = rules.iter().filter_map(|rule| rule.annotation(keyword));
                let first = found.next()?;
                found.all(|other| other == first).then_some(first)
            }
        }
    }

    fn type_names(&self) -> Vec<&'static str> {
        let named = self.named();
        let has = |types| named & types != 0 && self.admits_type(types);
        let is_listed = |&(types, name, _): &(_, &str, _)| match name {
            "integer" => has(types) && !has(FRACTION),
            "number" => has(FRACTION),
            _ => has(types),
        };
        TYPES.into_iter().filter(is_listed).map(|(_, name, _)| name).collect()
    }

    fn choices(&self) -> Vec<&'s Value> {
        /// A longer list is of no use to a person, and takes quadratic time to check.
        const MAX_CHOICES: usize = 1000;

        let listed: Vec<_> =
            self.parts().into_iter().filter_map(|part| part.choices.as_ref()).flatten().collect();
        let is_open =
            self.holds(&mut |part| part.choices.is_none() && (part.refused | NULL) & ANY_TYPE != ANY_TYPE);
        if is_open || listed.len() > MAX_CHOICES {
            return Vec::new();
        }
        let mut choices = Vec::new();
        for choice in listed.into_iter().chain([&Value::Null]) {
            if self.admits(choice) && !choices.contains(&choice) {
                choices.push(choice);
            }
        }
        choices
    }
}
