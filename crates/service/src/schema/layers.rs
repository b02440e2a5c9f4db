//! Builds the documents of a schema as its readers get them, and finds their violations.
//!
//! A schema has one document for its prefix, and one for each folder of its overrides, laid over the prefix. The first is
//! built once. For a folder, only the members that it touches are built again and swapped in, unless the schema makes
//! their types depend on the others.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use bytes::Bytes;
use lograft_admission::tenants::PoolPermit;
use lograft_document::{Typed, overlay, read};
use lograft_kv::{KeyRange, Schema, Store, StoredValue};
use lograft_types::{LeaseId, ValueType, quote};
use serde_json::{Map, Value};

use super::effort::Effort;
use super::footprint::document_bytes;
use super::meter::{MAX_STEPS, Stop};
use super::validator::Validator;
use super::violations::{self, Names, Violation};
use crate::Error;

/// The documents of one schema in one store.
pub(super) struct Layers<'a> {
    store: &'a Store,
    prefix: &'a [u8],
    validator: &'a Validator,
    effort: &'a Effort,
    /// The document of the prefix, once it is needed.
    base: Option<Built>,
}

/// The violations of one document.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) violations: Vec<Violation>,
    /// Why they are not all, if so.
    pub(super) cut_short: Option<Stop>,
    /// Whether the keys form no document, which hides any other violation.
    pub(super) is_unreadable: bool,
    _memory: Vec<PoolPermit>,
}

struct Built {
    document: Result<Value, Violation>,
    _memory: PoolPermit,
}

struct Entry<'a> {
    value: &'a [u8],
    value_type: ValueType,
}

/// Keys as they are under the schema's prefix.
type Entries<'a> = BTreeMap<Bytes, Entry<'a>>;

impl Typed for Entry<'_> {
    fn value(&self) -> &[u8] {
        self.value
    }

    fn value_type(&self) -> ValueType {
        self.value_type
    }

    fn set_value_type(&mut self, value_type: ValueType) {
        self.value_type = value_type;
    }

    fn set_value(&mut self, value: &'static [u8]) {
        self.value = value;
    }
}

pub(super) fn range(prefix: &[u8]) -> KeyRange {
    KeyRange::prefix(&Bytes::copy_from_slice(prefix))
}

impl Findings {
    fn one(violation: Violation) -> Self {
        Self { violations: vec![violation], ..Self::default() }
    }

    fn unreadable(violation: Violation) -> Self {
        Self { is_unreadable: true, ..Self::one(violation) }
    }
}

impl<'a> Layers<'a> {
    pub(super) fn new(
        store: &'a Store,
        schema: &'a Schema,
        validator: &'a Validator,
        effort: &'a Effort,
    ) -> Self {
        Self { store, prefix: schema.prefix.as_bytes(), validator, effort, base: None }
    }

    /// Checks the document of `folder`, which is either the schema's prefix, or laid over it. One without keys fits.
    pub(super) fn check(&mut self, folder: &[u8]) -> Result<Findings, Error> {
        self.effort.proceed()?;
        let own = range(folder);
        let is_base = folder == self.prefix || self.store.range(&own).next().is_none();
        if is_base && self.store.range(&range(self.prefix)).next().is_none() {
            return Ok(Findings::default());
        }

        let mut base = match self.base.take() {
            Some(base) => base,
            None => self.build(&[range(self.prefix)], None)?,
        };
        let findings = match &mut base.document {
            document if is_base => self.check_base(document),
            Ok(Value::Object(members)) if self.validator.reads_members_alone => {
                self.check_touched(members, folder)
            }
            Ok(_) | Err(_) => self.check_whole(folder),
        };
        self.base = Some(base);
        findings
    }

    fn check_base(&self, document: &Result<Value, Violation>) -> Result<Findings, Error> {
        let mut findings = match document {
            Ok(document) => self.validate(document, self.prefix)?,
            Err(violation) => Findings::unreadable(violation.clone()),
        };
        for (key, stored) in self.store.range(&range(self.prefix)) {
            if stored.lease() != LeaseId::NONE {
                let rule =
                    "only an override may have a lease or a TTL; `cp` and `mv` drop a TTL with --permanent";
                findings.violations.push(Violation::new(&key[self.prefix.len()..], rule));
            }
        }
        Ok(findings)
    }

    fn check_whole(&self, folder: &[u8]) -> Result<Findings, Error> {
        let built = self.build(&[range(self.prefix)], Some(folder))?;
        match built.document {
            Ok(document) => self.validate(&document, folder),
            Err(violation) => Ok(Findings::unreadable(violation)),
        }
    }

    /// Checks a folder with the members of the prefix's document, and leaves those as they were.
    fn check_touched(&self, members: &mut Map<String, Value>, folder: &[u8]) -> Result<Findings, Error> {
        // A name may contain slashes, so its first part decides which keys can belong to the same member.
        let names = self.store.range(&range(folder)).map(|(key, _)| &key[folder.len()..]);
        let heads: BTreeSet<_> = names.filter_map(|name| name.split(|byte| *byte == b'/').next()).collect();
        // Whether indexes make a list depends on all of them.
        if heads.iter().any(|head| head.iter().all(u8::is_ascii_digit)) {
            return self.check_whole(folder);
        }
        let keys = heads.iter().map(|head| Bytes::from([self.prefix, head].concat()));
        let touched: Vec<_> =
            keys.flat_map(|key| [KeyRange::only(&key), range(&[&key, &b"/"[..]].concat())]).collect();
        let built = self.build(&touched, Some(folder))?;
        let added = match built.document {
            Ok(Value::Object(added)) => added,
            Ok(_) => return self.check_whole(folder),
            Err(violation) => return Ok(Findings::unreadable(violation)),
        };

        let mut removed = Map::new();
        for (key, _) in touched.iter().flat_map(|keys| self.store.range(keys)) {
            let path = String::from_utf8_lossy(&key[self.prefix.len()..]);
            let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
            removed.extend(ends.filter_map(|end| members.remove_entry(&path[..end])));
        }
        let added_names: Vec<_> = added.keys().cloned().collect();
        members.extend(added);

        let document = Value::Object(std::mem::take(members));
        let findings = self.validate(&document, folder);
        let Value::Object(used) = document else { unreachable!("it was just made an object") };
        *members = used;
        for name in added_names {
            members.remove(&name);
        }
        members.extend(removed);
        findings
    }

    /// Builds the document of some keys of the prefix, with a folder of overrides laid over them.
    fn build(&self, below: &[KeyRange], folder: Option<&[u8]>) -> Result<Built, Error> {
        let overrides = folder.map(range);
        let pairs = below.iter().chain(&overrides).flat_map(|keys| self.store.range(keys));
        let memory = self.effort.reserve(document_bytes(pairs.map(|(key, stored)| (key, stored.value()))))?;

        let schemas = slice::from_ref(&self.validator.reader);
        let mut entries = self.entries(below, self.prefix);
        if let Some(folder) = folder {
            overlay(self.prefix, &mut entries, self.entries(overrides.as_slice(), folder), schemas);
        }
        let keys = entries.iter().map(|(key, entry)| (&**key, entry.value, entry.value_type));
        let document = match read(self.prefix, keys, schemas) {
            Ok(document) => Ok(document.to_value()),
            Err(unreadable) => Err(self.unreadable(&unreadable.key, unreadable.why, &entries)),
        };
        Ok(Built { document, _memory: memory })
    }

    fn entries(&self, ranges: &[KeyRange], folder: &[u8]) -> Entries<'a> {
        let entry = |(key, stored): (&[u8], &'a StoredValue)| {
            let key = Bytes::from([self.prefix, &key[folder.len()..]].concat());
            (key, Entry { value: stored.value(), value_type: stored.value_type() })
        };
        ranges.iter().flat_map(|keys| self.store.range(keys)).map(entry).collect()
    }

    fn unreadable(&self, key: &[u8], why: &str, entries: &Entries<'_>) -> Violation {
        let start = self.prefix.len();
        let mut violation = Violation::new(key.get(start..).unwrap_or_default(), why);
        if let Some(end) =
            (start..key.len()).find(|end| key[*end] == b'/' && entries.contains_key(&key[..*end]))
        {
            let above = quote(&key[start..end]);
            violation.demand = format!("delete {above} in the same step, as an import with --prune does");
        }
        violation
    }

    fn validate(&self, document: &Value, folder: &[u8]) -> Result<Findings, Error> {
        match self.validator.is_valid(document, self.effort).map_err(|stopped| stopped.why) {
            Ok(true) => return Ok(Findings::default()),
            Ok(false) => {}
            Err(Stop::Failed(error)) => return Err(error),
            Err(Stop::TooComplex | Stop::TooManyErrors) => {
                let rule =
                    format!("checking it takes over {MAX_STEPS} steps, or too many references in a row");
                let demand = "simplify the schema".to_owned();
                return Ok(Findings::one(Violation { demand, ..Violation::new(b"", rule) }));
            }
        }

        let names = Layered { store: self.store, layers: [folder, self.prefix] };
        let mut violations = Vec::new();
        let ((errors, memory), cut_short) = match self.validator.errors(document, self.effort) {
            Ok(all) => (all, None),
            Err(stopped) => {
                // The first error of a union contains all errors of its alternatives.
                let first = self.validator.first_error(document, self.effort);
                if first.is_err() {
                    violations.push(violations::countless(
                        &stopped.last_wrong(document).unwrap_or_default(),
                        &names,
                    ));
                }
                (first.unwrap_or_default(), Some(stopped.why))
            }
        };
        for error in errors {
            self.effort.proceed()?;
            violations.extend(violations::from_error(&error, document, &names));
        }
        if violations.is_empty() {
            violations.push(Violation::new(b"", "the validator has named no rule"));
        }
        Ok(Findings { violations, cut_short, is_unreadable: false, _memory: memory })
    }
}

/// The names of a folder, and of the prefix below it.
struct Layered<'a> {
    store: &'a Store,
    layers: [&'a [u8]; 2],
}

impl Names for Layered<'_> {
    fn is_key(&self, name: &[u8]) -> bool {
        let is_in =
            |layer| self.store.range(&KeyRange::only(&[layer, name].concat().into())).next().is_some();
        self.layers.into_iter().any(is_in)
    }

    fn first_below(&self, folder: &[u8]) -> Option<&[u8]> {
        for layer in self.layers {
            let key = [layer, folder].concat();
            if let Some((first, _)) = self.store.range(&range(&[&key, &b"/"[..]].concat())).next() {
                return Some(&first[layer.len()..]);
            }
            // An override's value hides the folder below.
            if self.store.range(&KeyRange::only(&key.into())).next().is_some() {
                break;
            }
        }
        None
    }
}
