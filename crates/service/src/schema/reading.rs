//! Reads a document as the JSON that a schema asks for.
//!
//! Stored values are text. One counts as a number, a boolean or a list if it is spelled as such, and the schema allows
//! that type in its place. Otherwise it is a string. The mirrors of the clients read it in the same way.
//!
//! The reader visits every part of the schema that a validator could apply to a value, so its limit on steps also bounds
//! the time of the validation.

use lograft_types::nested::{Document, MAX_DEPTH};
use serde_json::{Map, Value};

/// The pairs of a value and a part of the schema that one document may have. That many take about 0.1 s.
const MAX_STEPS: usize = 1 << 20;

/// The parts of a schema, and the patterns among them.
const MAX_PARTS: usize = 4096;
const MAX_PATTERNS: usize = 256;

/// The keywords whose schemas apply to the value itself, and those whose schemas apply to its parts.
const IN_PLACE: [&str; 7] = ["allOf", "anyOf", "oneOf", "not", "if", "then", "else"];
const IN_PLACE_BY_NAME: [&str; 2] = ["dependentSchemas", "dependencies"];
const ANY_MEMBER: [&str; 3] = ["additionalProperties", "unevaluatedProperties", "propertyNames"];
const ITEMS: [&str; 5] = ["prefixItems", "items", "additionalItems", "unevaluatedItems", "contains"];
const BY_NAME: [&str; 4] = ["properties", "patternProperties", "$defs", "definitions"];

/// Returns the schemas under keywords that have one, or a list of them.
fn listed<'s>(schema: &'s Value, keywords: &[&str]) -> impl Iterator<Item = &'s Value> {
    let found = keywords.iter().filter_map(|keyword| schema.get(keyword));
    found.flat_map(|found| found.as_array().map_or(std::slice::from_ref(found), Vec::as_slice))
}

/// Returns the schemas under keywords that have one for each name.
fn named<'s>(schema: &'s Value, keywords: &[&str]) -> impl Iterator<Item = &'s Value> {
    keywords.iter().filter_map(|keyword| schema.get(keyword)?.as_object()).flat_map(Map::values)
}

/// Returns the target of a schema's `$ref`, if it has one.
fn referenced<'s>(root: &'s Value, schema: &Value) -> Result<Option<&'s Value>, String> {
    let Some(reference) = schema.get("$ref").and_then(Value::as_str) else { return Ok(None) };
    let pointer = reference
        .strip_prefix('#')
        .map(|pointer| percent_encoding::percent_decode_str(pointer).decode_utf8_lossy());
    let target = pointer.and_then(|pointer| root.pointer(&pointer));
    target.map(Some).ok_or_else(|| {
        format!("$ref {reference:?} is not in the schema: none is loaded, so copy it into $defs")
    })
}

/// Refuses a schema that the [`Reader`] could not follow, or that is too large.
pub(super) fn check_support(root: &Value) -> Result<(), String> {
    let mut parts = vec![root];
    let mut seen = std::collections::BTreeSet::new();
    let mut patterns = 0;
    let mut reader = Reader::new(root);
    while let Some(schema) = parts.pop() {
        if !seen.insert(std::ptr::from_ref(schema)) {
            continue;
        }
        let is_root = std::ptr::eq(schema, root);
        let unsupported =
            ["$dynamicRef", "$recursiveRef", "$id", "id"].into_iter().take(if is_root { 2 } else { 4 });
        if let Some(keyword) = unsupported.into_iter().find(|keyword| schema.get(keyword).is_some()) {
            return Err(format!(
                "{keyword} is not supported here: refer to the parts of the schema as #/$defs/NAME"
            ));
        }
        patterns +=
            usize::from(schema.get("pattern").is_some()) + named(schema, &["patternProperties"]).count();
        if seen.len() > MAX_PARTS || patterns > MAX_PATTERNS {
            return Err(format!("it may have {MAX_PARTS} parts, and {MAX_PATTERNS} patterns"));
        }
        // A cycle of references may lie behind a key that no document has yet.
        reader.applied(vec![schema])?;
        parts.extend(referenced(root, schema)?);
        parts.extend(listed(schema, &[&IN_PLACE[..], &ANY_MEMBER, &ITEMS].concat()));
        parts.extend(named(schema, &[&IN_PLACE_BY_NAME[..], &BY_NAME].concat()));
    }
    Ok(())
}

pub(super) struct Reader<'s> {
    root: &'s Value,
    steps: usize,
}

impl<'s> Reader<'s> {
    pub(super) const fn new(root: &'s Value) -> Self {
        Self { root, steps: 0 }
    }

    pub(super) fn read(mut self, document: &Document) -> Result<Value, String> {
        self.document(document, vec![self.root])
    }

    fn document(&mut self, document: &Document, schemas: Vec<&'s Value>) -> Result<Value, String> {
        let schemas = self.applied(schemas)?;
        let items =
            document.indexed_items().filter(|_| allows(&schemas, "array") && !allows(&schemas, "object"));
        if let Some(items) = items {
            let items =
                items.into_iter().enumerate().map(|(at, item)| self.document(item, of_item(&schemas, at)));
            return items.collect();
        }
        match document {
            Document::Folder(members) => {
                let members = members
                    .iter()
                    .map(|(name, member)| Ok((name, self.document(member, of_member(&schemas, name))?)));
                members.collect()
            }
            Document::Value(text) => {
                let is_spelled = text.trim() == text && (text == "{}" || !text.starts_with(['{', '"', 'n']));
                let parsed =
                    is_spelled.then(|| text.parse().ok()).flatten().filter(|value| fits(&schemas, value));
                let mut value = parsed.unwrap_or_else(|| text.as_str().into());
                self.json(&mut value, &schemas)?;
                Ok(value)
            }
            Document::List(_) => unreachable!("only an export restores lists"),
        }
    }

    /// Follows the parts of a value that is JSON. A reader of integers refuses `1.0`, which JSON Schema would allow.
    fn json(&mut self, value: &mut Value, schemas: &[&'s Value]) -> Result<(), String> {
        match value {
            Value::Array(items) => items.iter_mut().enumerate().try_for_each(|(at, item)| {
                let schemas = self.applied(of_item(schemas, at))?;
                self.json(item, &schemas)
            }),
            Value::Object(members) => members.iter_mut().try_for_each(|(name, member)| {
                let schemas = self.applied(of_member(schemas, name))?;
                self.json(member, &schemas)
            }),
            Value::Number(_) if allows(schemas, "integer") && !fits(schemas, value) => {
                *value = value.to_string().into();
                Ok(())
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
        }
    }

    /// Adds to some schemas all others that they apply to the same value.
    fn applied(&mut self, schemas: Vec<&'s Value>) -> Result<Vec<&'s Value>, String> {
        let mut unvisited: Vec<_> = schemas.into_iter().map(|schema| (schema, 0)).collect();
        let mut all = Vec::new();
        while let Some((schema, depth)) = unvisited.pop() {
            self.steps += 1;
            if self.steps > MAX_STEPS || depth > MAX_DEPTH {
                return Err(format!(
                    "checking takes over {MAX_STEPS} steps or {MAX_DEPTH} references in a row: simplify the schema"
                ));
            }
            let inner = listed(schema, &IN_PLACE).chain(named(schema, &IN_PLACE_BY_NAME));
            unvisited.extend(inner.chain(referenced(self.root, schema)?).map(|inner| (inner, depth + 1)));
            all.push(schema);
        }
        Ok(all)
    }
}

/// Returns the schemas that may apply to a member of an object.
fn of_member<'s>(schemas: &[&'s Value], name: &str) -> Vec<&'s Value> {
    let mut found = Vec::new();
    for schema in schemas {
        let own = schema.get("properties").and_then(|properties| properties.get(name));
        found.extend(own.into_iter().chain(named(schema, &["patternProperties"])));
        found.extend(listed(schema, &ANY_MEMBER[if own.is_some() { 2 } else { 0 }..]));
    }
    found
}

/// Returns the schemas that may apply to an item of an array.
fn of_item<'s>(schemas: &[&'s Value], at: usize) -> Vec<&'s Value> {
    let mut found = Vec::new();
    for schema in schemas {
        let own = ITEMS[..2].iter().find_map(|keyword| schema.get(keyword)?.get(at));
        let others =
            ITEMS[if own.is_some() { 4 } else { 1 }..].iter().filter_map(|keyword| schema.get(keyword));
        found.extend(own.into_iter().chain(others.filter(|other| !other.is_array())));
    }
    found
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Whether any of the schemas names a type, or a constant of it.
fn allows(schemas: &[&Value], wanted: &str) -> bool {
    schemas.iter().any(|schema| {
        listed(schema, &["type"]).any(|name| name == wanted)
            || listed(schema, &["enum"])
                .chain(schema.get("const"))
                .any(|constant| type_of(constant) == wanted)
    })
}

fn fits(schemas: &[&Value], value: &Value) -> bool {
    allows(schemas, type_of(value)) || value.is_number() && allows(schemas, "number")
}
