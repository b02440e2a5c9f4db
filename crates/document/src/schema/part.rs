//! Reads the keywords of a schema that tell types apart, and those that describe a value to people.

use std::collections::BTreeMap;
use std::ptr;
use std::sync::OnceLock;

use fancy_regex::{Regex, RegexBuilder};
use referencing::{Draft, Error, Registry, Resolver, uri};
use serde_json::Value;

/// The base of a schema without an `$id`.
const BASE_URI: &str = "json-schema:///";

/// The memory of one compiled pattern. A larger one counts as undecided.
const PATTERN_BYTES: usize = 1 << 20;

/// How often one match of a pattern with lookaround may backtrack.
const PATTERN_STEPS: usize = 100_000;

/// A set of JSON's types, as bits. Integers and other numbers have one each.
pub(super) type Types = u8;

pub(super) const STRING: Types = 1;
pub(super) const INTEGER: Types = 2;
pub(super) const FRACTION: Types = 4;
const BOOLEAN: Types = 8;
pub(super) const NULL: Types = 16;
pub(super) const ARRAY: Types = 32;
pub(super) const OBJECT: Types = 64;
pub(super) const ANY_TYPE: Types = 127;

/// Each type with its name, and the keywords that apply only to it.
pub(super) const TYPES: [(Types, &str, &[&str]); 7] = [
    (STRING, "string", &["minLength", "maxLength", "pattern", "format"]),
    (INTEGER, "integer", &[]),
    (
        INTEGER | FRACTION,
        "number",
        &["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"],
    ),
    (BOOLEAN, "boolean", &[]),
    (NULL, "null", &[]),
    (ARRAY, "array", &["items", "prefixItems", "contains", "minItems", "maxItems", "uniqueItems"]),
    (OBJECT, "object", &["properties", "patternProperties", "additionalProperties", "required"]),
];

pub(super) fn type_of(value: &Value) -> Types {
    match value {
        Value::String(_) => STRING,
        Value::Number(number) if number.is_f64() => FRACTION,
        Value::Number(_) => INTEGER,
        Value::Bool(_) => BOOLEAN,
        Value::Null => NULL,
        Value::Array(_) => ARRAY,
        Value::Object(_) => OBJECT,
    }
}

/// One schema within a schema. It refers to others by their positions.
#[derive(Debug, Default)]
pub(super) struct Part {
    /// The types that it rules out.
    pub(super) refused: Types,
    /// The types that it lists, or else those that its keywords are about.
    pub(super) named: Types,
    /// `enum` or `const`.
    pub(super) choices: Option<Vec<Value>>,
    pub(super) pattern: Option<Box<Pattern>>,
    pub(super) required: Vec<String>,
    /// `allOf` and the references.
    pub(super) all: Vec<usize>,
    /// `anyOf` and `oneOf`.
    pub(super) alternatives: Vec<Vec<usize>>,
    /// `if`, `then` and `else`.
    pub(super) condition: Option<[usize; 3]>,
    /// What applies if a member is present.
    pub(super) dependents: Vec<(String, usize)>,
    pub(super) properties: BTreeMap<String, usize>,
    pub(super) pattern_properties: Vec<(Pattern, usize)>,
    pub(super) other_properties: Option<usize>,
    /// It applies only if no other part has described the member.
    pub(super) unevaluated_properties: Option<usize>,
    pub(super) first_items: Vec<usize>,
    pub(super) other_items: Option<usize>,
    /// `contains` and `unevaluatedItems`, which may apply to any item.
    some_items: Vec<usize>,
    pub(super) description: Option<Box<str>>,
    pub(super) default: Option<Box<Value>>,
    pub(super) is_write_only: bool,
    /// Whether it, or a part that can be reached from it, is write-only.
    pub(super) has_secret: bool,
}

impl Part {
    /// The parts that may apply to the same value.
    pub(super) fn in_place(&self) -> impl Iterator<Item = usize> {
        let branches = self.condition.iter().flat_map(|[_, branches @ ..]| branches);
        let dependents = self.dependents.iter().map(|(_, position)| position);
        self.all.iter().chain(self.alternatives.iter().flatten()).chain(branches).chain(dependents).copied()
    }

    /// The parts that may apply to the member `name`, or to the item with that index.
    pub(super) fn for_name(&self, name: &str) -> Vec<usize> {
        let matching =
            self.pattern_properties.iter().filter(|(pattern, _)| pattern.is_match(name) != Some(false));
        let mut found: Vec<_> = self
            .properties
            .get(name)
            .into_iter()
            .chain(matching.map(|(_, position)| position))
            .copied()
            .collect();
        if found.is_empty() {
            found.extend(self.other_properties.or(self.unevaluated_properties));
        }
        if let Ok(index) = name.parse::<usize>() {
            found.extend(self.first_items.get(index).copied().or(self.other_items));
            found.extend(&self.some_items);
        }
        found
    }

    /// The parts that may apply to any member or item.
    fn for_contents(&self) -> impl Iterator<Item = usize> {
        let members =
            self.properties.values().chain(self.pattern_properties.iter().map(|(_, position)| position));
        let members = members.chain(&self.other_properties).chain(&self.unevaluated_properties);
        members.chain(&self.first_items).chain(&self.other_items).chain(&self.some_items).copied()
    }
}

/// A regular expression, which is compiled on its first use. Most are never needed.
#[derive(Debug)]
pub(super) struct Pattern {
    source: String,
    compiled: OnceLock<Option<Box<Regex>>>,
}

impl Pattern {
    fn new(source: &str) -> Self {
        Self { source: source.to_owned(), compiled: OnceLock::new() }
    }

    /// Returns `None` if the pattern is invalid, or exceeds a limit.
    pub(super) fn is_match(&self, text: &str) -> Option<bool> {
        let compile = || {
            let mut builder = RegexBuilder::new(&jsonschema_regex::to_rust_regex(&self.source).ok()?);
            builder.backtrack_limit(PATTERN_STEPS).delegate_size_limit(PATTERN_BYTES);
            builder.delegate_dfa_size_limit(PATTERN_BYTES / 16).build().ok().map(Box::new)
        };
        self.compiled.get_or_init(compile).as_ref()?.is_match(text).ok()
    }
}

/// Returns all parts that can be reached from the root, which comes first.
pub(super) fn parse(mut root: Value) -> Result<Vec<Part>, Error> {
    // The library would try to load a meta-schema that it does not know.
    if Draft::default().detect(&root) == Draft::Unknown
        && let Some(keywords) = root.as_object_mut()
    {
        keywords.remove("$schema");
    }
    let draft = Draft::default().detect(&root);
    let resource = draft.create_resource_ref(&root);
    let registry = Registry::new().draft(draft).add(BASE_URI, resource)?.prepare()?;
    let resolver = registry.resolver(uri::from_str(BASE_URI)?).in_subresource(resource)?;

    // References can form long chains, so the parts wait in a list rather than on the stack.
    let mut graph = Graph::default();
    graph.position(Source { schema: &root, resolver, draft });
    let mut parts = Vec::new();
    while let Some(source) = graph.sources.get(parts.len()).cloned() {
        let schema = source.schema;
        // People mean these even beside a reference, where the early drafts ignore them.
        parts.push(Part {
            description: schema["description"].as_str().map(Box::from),
            default: schema.get("default").cloned().map(Box::new),
            is_write_only: schema["writeOnly"] == true,
            ..graph.part(&source)?
        });
    }
    mark_secrets(&mut parts);
    Ok(parts)
}

/// Sets [`Part::has_secret`].
fn mark_secrets(parts: &mut [Part]) {
    let mut users = vec![Vec::new(); parts.len()];
    for (position, part) in parts.iter().enumerate() {
        for inner in part.in_place().chain(part.for_contents()) {
            users[inner].push(position);
        }
    }
    let mut unmarked: Vec<_> = (0..parts.len()).filter(|position| parts[*position].is_write_only).collect();
    while let Some(position) = unmarked.pop() {
        parts[position].has_secret = true;
        unmarked.append(&mut users[position]);
    }
}

/// A schema with all that is needed to follow its references.
#[derive(Clone)]
struct Source<'r> {
    schema: &'r Value,
    resolver: Resolver<'r>,
    draft: Draft,
}

#[derive(Default)]
struct Graph<'r> {
    sources: Vec<Source<'r>>,
    positions: BTreeMap<*const Value, usize>,
}

impl<'r> Graph<'r> {
    fn position(&mut self, source: Source<'r>) -> usize {
        *self.positions.entry(ptr::from_ref(source.schema)).or_insert_with(|| {
            self.sources.push(source);
            self.sources.len() - 1
        })
    }

    fn part(&mut self, source: &Source<'r>) -> Result<Part, Error> {
        let Source { schema, resolver, draft } = source;
        let mut references = Vec::new();
        for keyword in ["$ref", "$dynamicRef", "$recursiveRef"] {
            if let Some(reference) = schema[keyword].as_str() {
                let (schema, resolver, draft) = resolver.lookup(reference)?.into_inner();
                references.push(self.position(Source { schema, resolver, draft }));
            }
        }
        // The early drafts ignore the keywords beside a reference.
        if !references.is_empty() && matches!(draft, Draft::Draft4 | Draft::Draft6 | Draft::Draft7) {
            return Ok(Part { all: references, ..Part::default() });
        }

        let mut inner = |schema: &'r Value| {
            let draft = draft.detect(schema);
            let resolver = resolver.in_subresource(draft.create_resource_ref(schema));
            self.position(Source {
                schema,
                resolver: resolver.unwrap_or_else(|_| source.resolver.clone()),
                draft,
            })
        };
        let listed = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
        let named = |keyword: &str| schema[keyword].as_object().into_iter().flatten();
        let (first_items, other_items) =
            if schema["items"].is_array() { ("items", "additionalItems") } else { ("prefixItems", "items") };

        let mut part = own_keywords(schema);
        part.all = references.into_iter().chain(listed("allOf").map(&mut inner)).collect();
        for keyword in ["anyOf", "oneOf"].into_iter().filter(|keyword| schema[keyword].is_array()) {
            part.alternatives.push(listed(keyword).map(&mut inner).collect());
        }
        // A missing branch is null here, which has no keywords.
        part.condition =
            schema.get("if").map(|_| ["if", "then", "else"].map(|keyword| inner(&schema[keyword])));
        let dependents = named("dependentSchemas").chain(named("dependencies"));
        part.dependents = dependents.map(|(name, schema)| (name.clone(), inner(schema))).collect();
        part.properties = named("properties").map(|(name, schema)| (name.clone(), inner(schema))).collect();
        part.pattern_properties =
            named("patternProperties").map(|(name, schema)| (Pattern::new(name), inner(schema))).collect();
        part.other_properties = schema.get("additionalProperties").map(&mut inner);
        part.unevaluated_properties = schema.get("unevaluatedProperties").map(&mut inner);
        part.first_items = listed(first_items).map(&mut inner).collect();
        part.other_items = schema.get(other_items).map(&mut inner);
        part.some_items = ["contains", "unevaluatedItems"]
            .iter()
            .filter_map(|keyword| schema.get(keyword))
            .map(&mut inner)
            .collect();
        Ok(part)
    }
}

/// Reads the keywords that contain no other schema.
fn own_keywords(schema: &Value) -> Part {
    let choices =
        schema.get("const").map(|only| vec![only.clone()]).or_else(|| schema["enum"].as_array().cloned());
    let listed = schema["type"].as_array().map_or(std::slice::from_ref(&schema["type"]), Vec::as_slice);
    let mut stated = 0;
    let mut implied = 0;
    for (types, name, keywords) in TYPES {
        if listed.iter().any(|listed| listed == name) {
            stated |= types;
        }
        if keywords.iter().any(|keyword| schema.get(keyword).is_some()) {
            implied |= types;
        }
    }
    let chosen = choices.iter().flatten().fold(0, |types, choice| types | type_of(choice));

    let required = schema["required"].as_array().into_iter().flatten();
    Part {
        refused: match stated {
            _ if *schema == false => Types::MAX,
            0 => 0,
            stated => !stated,
        },
        named: if stated | chosen == 0 { implied } else { stated | chosen },
        choices,
        pattern: schema["pattern"].as_str().map(|source| Box::new(Pattern::new(source))),
        required: required.filter_map(|name| name.as_str().map(str::to_owned)).collect(),
        ..Part::default()
    }
}
