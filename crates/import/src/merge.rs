//! Lays one file of an import over the earlier ones, and refuses one that would not override what it means to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lograft_document::overlay;
use lograft_types::Slash;

use crate::file::{Contents, Record};
use crate::nulls::Rules;
use crate::parents::{keys_in, slash_at};
use crate::{quote_key, shared_prefix};

impl Contents {
    /// Adds the records of a later file.
    pub(crate) fn merge(&mut self, mut later: Self, rules: &Rules<'_>) -> Result<(), String> {
        for (name, null) in later.nulls.iter().filter(|(name, null)| null.is_bare && !later.excludes(name)) {
            let is_member = |(key, record): (&Bytes, &Record)| {
                slash_at(key, record.value_type, name.len()) == Slash::Folder
            };
            if keys_in(&self.records, name).any(is_member) {
                return Err(null.bare_refusal(&self.name));
            }
        }
        if later.has_names {
            self.forget_replaced_lists(&later);
            self.check_spellings(&later)?;
        }

        // A null that has removed a mapping has no record, but still counts until a later file fills its place.
        self.nulls.retain(|name, _| {
            let mut places = (0..=name.len()).filter(|end| name.get(*end).is_none_or(|next| *next == b'/'));
            !places.any(|end| later.records.contains_key(&name[..end]))
                && keys_in(&later.records, name).next().is_none()
        });
        self.nulls.append(&mut later.nulls);
        self.omitted.retain(|key, _| !later.records.contains_key(key));
        overlay(shared_prefix(&self.prefix, &later.prefix), &mut self.records, later.records, &rules.parsed);
        self.omitted.extend(later.omitted.into_iter().filter(|(key, _)| !self.records.contains_key(key)));
        self.is_nested |= later.is_nested;

        if self.name != later.name {
            self.name = format!("{} with {}", self.name, later.name);
            self.records.values_mut().for_each(|record| record.line = None);
        }
        Ok(())
    }

    /// Spring spells a list as `origins[0]`, `origins[1]` and so on, or as one untyped `origins`. A later file that has
    /// any of those replaces them all.
    fn forget_replaced_lists(&mut self, later: &Self) {
        fn list_name<'a>(key: &'a [u8], record: &Record) -> Option<&'a [u8]> {
            let index = (0..key.len()).find(|at| starts_index(&key[*at..]));
            index.map(|at| &key[..at]).or(record.value_type.is_none().then_some(key))
        }
        let replaced: BTreeSet<_> =
            later.records.iter().filter_map(|(key, record)| list_name(key, record)).collect();
        self.records.retain(|key, record| {
            let is_kept = later.records.contains_key(key)
                || list_name(key, record).is_none_or(|name| !replaced.contains(name));
            if !is_kept {
                self.nulls.remove(key);
            }
            is_kept
        });
    }

    /// Fails if a name that is new in the later file is another spelling of one that only the earlier files have.
    fn check_spellings(&self, later: &Self) -> Result<(), String> {
        let mut new = BTreeMap::new();
        for (name, key, record) in later.names_missing_in(self) {
            new.entry(normalized(name)).or_insert((key, record.line));
        }
        if new.is_empty() {
            return Ok(());
        }
        for (name, old_key, _) in self.names_missing_in(later) {
            if let Some((key, line)) = new.get(&normalized(name)) {
                let line = line.map_or(String::new(), |line| format!(", line {line}"));
                return Err(format!(
                    "nothing was imported: {}{line}: {} spells a name differently than {} in {}, so it would not \
                     override it: spell both alike",
                    later.name,
                    quote_key(key),
                    quote_key(old_key),
                    self.name
                ));
            }
        }
        Ok(())
    }

    /// Returns the keys, folders and lists that `other` does not have in the same spelling, each with one of its records.
    /// The name of a list keeps its `[`.
    fn names_missing_in<'a>(&'a self, other: &Self) -> Vec<(&'a [u8], &'a Bytes, &'a Record)> {
        let mut names = Vec::new();
        let mut previous: &[u8] = &[];
        for (key, record) in &self.records {
            if other.records.contains_key(key) || self.excludes(key) {
                continue;
            }
            for end in self.prefix.len()..=key.len() {
                let name = match key.get(end) {
                    None => &key[..],
                    Some(_) if previous.starts_with(&key[..=end]) => continue,
                    Some(b'/') => &key[..end],
                    Some(_) if starts_index(&key[end..]) => &key[..=end],
                    Some(_) => continue,
                };
                if !other.has_name(name) {
                    names.push((name, key, record));
                }
            }
            previous = key;
        }
        names
    }

    fn has_name(&self, name: &[u8]) -> bool {
        let start = Bytes::from(if name.ends_with(b"[") { name.to_vec() } else { [name, b"/"].concat() });
        let next = self.records.range(start.clone()..).next();
        self.records.contains_key(name) || next.is_some_and(|(key, _)| key.starts_with(&start))
    }
}

/// Whether text begins with an index such as `[0]`, which ends a name. A pattern such as `[0-9]+` does not.
fn starts_index(text: &[u8]) -> bool {
    let Some(rest) = text.strip_prefix(b"[") else { return false };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    digits > 0 && matches!(rest[digits..], [b']'] | [b']', b'.' | b'[' | b'/', ..])
}

/// The form that the spellings of Spring and .NET have in common.
fn normalized(name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name.strip_suffix(b"[").unwrap_or(name)).to_lowercase();
    name.replace("__", "/").replace(['.', ':', '['], "/").replace(']', "")
}
