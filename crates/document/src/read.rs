//! Puts a document together from keys.
//!
//! The kind of a value comes from the first of these that has one: the type that an import has stated, the type that a
//! plain write has inherited if the schema allows it, and the schema. Otherwise the value stays untyped.

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft_types::{Kind, Slash, ValueType};

use crate::merge::is_empty_mapping;
use crate::path::separators;
use crate::schema::place::Place;
use crate::spelling::{compact, is_index, is_inheritable, is_readable_as};
use crate::{Document, MAX_NAMES, NullRule, Schema};

/// A key for which a nested document has no place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    /// The key, with its prefix.
    pub key: Vec<u8>,
    /// The reason, as a clause about the key.
    pub why: &'static str,
}

/// Returns the document of some keys, given with their values and types, which all have `prefix`.
///
/// Each of `schemas` applies to its own prefix and to the folders of its overrides, wherever those lie relative to
/// `prefix`. A null that the schema does not allow counts as no key.
///
/// # Errors
/// Fails if a key or value is not UTF-8, a key is also a folder, or an untyped key has an empty name.
pub fn read<'a>(
    prefix: &[u8],
    keys: impl IntoIterator<Item = (&'a [u8], &'a [u8], ValueType)>,
    schemas: &[Arc<Schema>],
) -> Result<Document, Unreadable> {
    Reader { schemas, indexes_lists: false }.read(prefix, keys)
}

/// Like [`read`], but a folder of untyped keys is a list if its names count from 0 without a gap. The top stays a folder.
///
/// # Errors
/// As for [`read`].
pub fn read_indexed<'a>(
    prefix: &[u8],
    keys: impl IntoIterator<Item = (&'a [u8], &'a [u8], ValueType)>,
    schemas: &[Arc<Schema>],
) -> Result<Document, Unreadable> {
    Reader { schemas, indexes_lists: true }.read(prefix, keys)
}

/// The keys, nested but not yet interpreted.
pub(crate) enum Tree<'a> {
    Key { key: &'a [u8], text: &'a str, value_type: ValueType },
    Folder(Folder<'a>),
}

#[derive(Default)]
pub(crate) struct Folder<'a> {
    /// The prefix of its keys.
    prefix: &'a [u8],
    pub(crate) members: BTreeMap<&'a str, Tree<'a>>,
    /// What the types of its keys say about it; `None` if none has a type.
    slash: Option<Slash>,
    /// Whether any key below it lacks a stated type.
    needs_schema: bool,
}

impl<'a> Folder<'a> {
    fn add(
        &mut self,
        start: usize,
        key: &'a [u8],
        value: &'a [u8],
        value_type: ValueType,
    ) -> Result<(), &'static str> {
        const KEY_AND_FOLDER: &str = "one of its folders is also a key";
        let path = str::from_utf8(&key[start..]).map_err(|_| "it is not UTF-8")?;
        let text = str::from_utf8(value).map_err(|_| "its value is not UTF-8")?;
        if value_type.is_none() && path.split('/').any(str::is_empty) {
            return Err("it has an empty name before or after a slash");
        }

        let needs_schema = stated_kind(text, value_type).is_none();
        let mut folder = self;
        let mut name_start = 0;
        for (depth, (at, slash)) in separators(path.as_bytes(), value_type).enumerate() {
            if depth + 1 >= MAX_NAMES {
                return Err("it is too deep");
            }
            let empty = || Tree::Folder(Folder { prefix: &key[..=start + at], ..Folder::default() });
            let member = folder.members.entry(&path[name_start..at]).or_insert_with(empty);
            if let Tree::Key { text, value_type, .. } = member
                && is_empty_mapping(text.as_bytes(), *value_type)
            {
                *member = empty();
            }
            let Tree::Folder(inner) = member else { return Err(KEY_AND_FOLDER) };
            if !value_type.is_none() && inner.slash != Some(Slash::List) {
                inner.slash = Some(slash);
            }
            inner.needs_schema |= needs_schema;
            folder = inner;
            name_start = at + 1;
        }
        match folder.members.insert(&path[name_start..], Tree::Key { key, text, value_type }) {
            Some(_) => Err(KEY_AND_FOLDER),
            None => Ok(()),
        }
    }
}

pub(crate) fn stated_kind(text: &str, value_type: ValueType) -> Option<Kind> {
    value_type.kind().filter(|kind| !value_type.is_inherited() && is_readable_as(*kind, text))
}

struct Reader<'s> {
    schemas: &'s [Arc<Schema>],
    indexes_lists: bool,
}

impl Reader<'_> {
    fn read<'a>(
        &self,
        prefix: &[u8],
        keys: impl IntoIterator<Item = (&'a [u8], &'a [u8], ValueType)>,
    ) -> Result<Document, Unreadable> {
        let mut root = Folder::default();
        for (key, value, value_type) in keys {
            root.add(prefix.len(), key, value, value_type)
                .map_err(|why| Unreadable { key: key.to_vec(), why })?;
        }
        let place = self.schemas.iter().find_map(|schema| schema.place_of_folder(prefix, &root));
        Ok(self.mapping(&root, place.as_ref()))
    }

    /// `parent` is the place of the folder that has the tree under `name`.
    fn tree(&self, tree: &Tree<'_>, name: &str, parent: Option<&Place<'_>>, is_item: bool) -> Document {
        match tree {
            Tree::Key { text, value_type, .. } => {
                let kind = stated_kind(text, *value_type).or_else(|| {
                    let inherited = value_type.kind().filter(|kind| is_inheritable(*kind, text));
                    let Some(parent) = parent else { return inherited };
                    parent.inner(name, is_item, None).kind_of(text, inherited)
                });
                match kind {
                    Some(Kind::Json) => Document::Typed(Kind::Json, compact(text)),
                    Some(kind) => Document::Typed(kind, (*text).to_owned()),
                    None => Document::Value((*text).to_owned()),
                }
            }
            Tree::Folder(folder) => {
                let place = match parent {
                    _ if !folder.needs_schema => None,
                    Some(parent) => Some(parent.inner(name, is_item, Some(folder))),
                    None => {
                        self.schemas.iter().find_map(|schema| schema.place_of_folder(folder.prefix, folder))
                    }
                };
                if !self.is_list(folder, place.as_ref()) {
                    return self.mapping(folder, place.as_ref());
                }
                let item = |name: String| self.tree(&folder.members[&*name], &name, place.as_ref(), true);
                Document::List((0..folder.members.len()).map(|index| item(index.to_string())).collect())
            }
        }
    }

    fn is_list(&self, folder: &Folder<'_>, place: Option<&Place<'_>>) -> bool {
        let wants_list = match folder.slash {
            Some(slash) => slash == Slash::List,
            None => place.and_then(Place::wants_list).unwrap_or(self.indexes_lists),
        };
        wants_list && folder.members.keys().all(|name| is_index(name, folder.members.len()))
    }

    fn mapping(&self, folder: &Folder<'_>, place: Option<&Place<'_>>) -> Document {
        let present = folder.members.iter().filter(|(_, tree)| !self.is_refused_null(tree));
        let members = present.map(|(name, tree)| ((*name).to_owned(), self.tree(tree, name, place, false)));
        Document::Folder(members.collect())
    }

    /// A null among the overrides stays, because it has yet to be laid over the settings.
    fn is_refused_null(&self, tree: &Tree<'_>) -> bool {
        let &Tree::Key { key, text, value_type } = tree else { return false };
        let refuses = |schema: &Arc<Schema>| {
            key.starts_with(schema.prefix().as_bytes())
                && matches!(schema.null_at(key, value_type), NullRule::Refused { .. })
        };
        stated_kind(text, value_type) == Some(Kind::Null) && self.schemas.iter().any(refuses)
    }
}
