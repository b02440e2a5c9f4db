//! Compiles a JSON Schema, or says why it cannot be used, and runs it on documents.

use std::sync::Arc;

use jsonschema::error::ValidationErrorKind as Kind;
use jsonschema::{Draft, PatternOptions, ReferencingError, ValidationError};
use lograft_admission::tenants::PoolPermit;
use lograft_kv::Schema;
use lograft_types::{Reason, quote};
use serde_json::Value;

use super::effort::Effort;
use super::footprint::{Costly, MAX_PATTERN_BYTES, PATTERN_CACHE_BYTES, json_bytes, pattern_bytes};
use super::formats;
use super::meter::{self, Metered, Stopped};
use crate::Error;

/// The estimated memory of all patterns of a schema. The largest schema that 0.7 accepts is within it.
const MAX_PATTERNS_BYTES: usize = 256 << 20;

/// How often one match of a pattern with a lookaround or a backreference may backtrack. That takes a few milliseconds.
pub(super) const MAX_BACKTRACKS: usize = 100_000;

/// A schema is held as JSON, by its reader, and by its validator, whose parts are larger.
const SCHEMA_COPIES: usize = 4;

/// The tables of a validator, however small its schema is.
const VALIDATOR_BYTES: usize = 16 << 10;

/// An error of the validator, and the violation that is made of it.
const ERROR_BYTES: usize = 768;

/// The keywords that can refuse an object, which a document is.
const RULES: [&str; 20] = [
    "$dynamicRef",
    "$recursiveRef",
    "$ref",
    "additionalProperties",
    "allOf",
    "anyOf",
    "const",
    "dependencies",
    "dependentRequired",
    "dependentSchemas",
    "enum",
    "if",
    "maxProperties",
    "minProperties",
    "not",
    "oneOf",
    "patternProperties",
    "properties",
    "propertyNames",
    "unevaluatedProperties",
];

/// The keywords that only describe, as far as [`Draft::is_known_keyword`] leaves them out.
const ANNOTATIONS: [&str; 8] =
    ["default", "deprecated", "description", "examples", "id", "readOnly", "title", "writeOnly"];

/// The keywords with which one member can decide what applies to another.
const CONDITIONS: [&str; 7] =
    ["$dynamicRef", "$recursiveRef", "anyOf", "dependencies", "dependentSchemas", "if", "oneOf"];

/// How many parts of a schema are searched for those.
const MAX_FOLLOWED: usize = 64;

pub(super) struct Validator {
    /// Reads untyped text, and merges overrides.
    pub(super) reader: Arc<lograft_document::Schema>,
    /// Whether each member of a document is read in the same way, whatever the other members are.
    pub(super) reads_members_alone: bool,
    compiled: jsonschema::Validator<Metered>,
    error_bytes: usize,
}

impl Validator {
    /// Returns the validator, and the reservation of its memory.
    pub(super) fn new(schema: &Schema, effort: &Effort) -> Result<(Self, PoolPermit), Error> {
        let unusable = |why: String| unusable(schema, &why);
        if cfg!(panic = "abort") {
            return Err(unusable(
                "a check could not be stopped in a build with panic = \"abort\"".to_owned(),
            ));
        }
        let (json, mut memory) = parse(schema, effort)?;

        let Costly { patterns, copied_bytes } = Costly::find(&json);
        let mut patterns_bytes = 0;
        for pattern in patterns {
            effort.proceed()?;
            patterns_bytes += pattern_bytes(pattern).map_err(unusable)?;
            if patterns_bytes > MAX_PATTERNS_BYTES {
                return Err(unusable(format!(
                    "its patterns are too large: compiled, they exceed {MAX_PATTERNS_BYTES} bytes. Limit lengths \
                     with maxLength instead"
                )));
            }
        }
        memory
            .merge(effort.reserve(VALIDATOR_BYTES + (SCHEMA_COPIES - 1) * memory.amount() + patterns_bytes)?);

        // The automaton that searches backwards can be larger than the one that was measured.
        let patterns = PatternOptions::fancy_regex()
            .backtrack_limit(MAX_BACKTRACKS)
            .size_limit(4 * MAX_PATTERN_BYTES)
            .dfa_size_limit(PATTERN_CACHE_BYTES);
        let options = formats::add(jsonschema::options_for().offline().with_pattern_options(patterns));
        let compiled = options.build(&json).map_err(|error| unusable(explain(&error)))?;
        let reader = lograft_document::Schema::new(&schema.prefix, &schema.overrides, &schema.json);
        let reader = Arc::new(reader.map_err(unusable)?);
        let reads_members_alone = is_unconditional(&json, &json, &mut { MAX_FOLLOWED });
        Ok((Self { reader, reads_members_alone, compiled, error_bytes: ERROR_BYTES + copied_bytes }, memory))
    }

    pub(super) fn is_valid(&self, document: &Value, effort: &Effort) -> Result<bool, Stopped> {
        Ok(meter::run(document, effort, 0, |root| self.compiled.is_valid(root))?.0)
    }

    /// Returns all errors, and the reservation of their memory.
    pub(super) fn errors<'a>(&'a self, document: &'a Value, effort: &Effort) -> Result<Errors<'a>, Stopped> {
        meter::run(document, effort, self.error_bytes, |root| self.compiled.iter_errors(root).collect())
    }

    /// Like [`Self::errors`], but stops at the first.
    pub(super) fn first_error<'a>(
        &self,
        document: &'a Value,
        effort: &Effort,
    ) -> Result<Errors<'a>, Stopped> {
        meter::run(document, effort, self.error_bytes, |root| {
            Vec::from_iter(self.compiled.validate(root).err())
        })
    }
}

type Errors<'a> = (Vec<ValidationError<'a>>, Vec<PoolPermit>);

/// Whether it is certain that the same parts of a schema apply to every document. Follows `left` parts at most.
fn is_unconditional(root: &Value, part: &Value, left: &mut usize) -> bool {
    let is_resource = !std::ptr::eq(root, part) && (part["$id"].is_string() || part["id"].is_string());
    if *left == 0 || is_resource || CONDITIONS.iter().any(|keyword| part.get(keyword).is_some()) {
        return false;
    }
    *left -= 1;
    let mut inner: Vec<_> = part["allOf"].as_array().into_iter().flatten().collect();
    if let Some(reference) = part["$ref"].as_str() {
        // A longer pointer could lead through another resource.
        let pointer = reference.strip_prefix('#').filter(|pointer| pointer.matches('/').count() == 2);
        let Some(target) = pointer.and_then(|pointer| root.pointer(pointer)) else { return false };
        inner.push(target);
    }
    inner.into_iter().all(|inner| is_unconditional(root, inner, left))
}

fn unusable(schema: &Schema, why: &str) -> Error {
    let message = format!("not applied: cannot use the schema of {}: {why}", quote(&schema.prefix));
    Error::rejected(Reason::InvalidSchema, message)
}

fn parse(schema: &Schema, effort: &Effort) -> Result<(Value, PoolPermit), Error> {
    let memory = effort.reserve(json_bytes(schema.json.as_bytes()))?;
    let json = serde_json::from_str(&schema.json);
    Ok((json.map_err(|error| unusable(schema, &format!("it is not JSON: {error}")))?, memory))
}

/// Refuses a new schema that checks nothing by mistake. One that is already stored stays usable.
pub(super) fn check_purpose(schema: &Schema, effort: &Effort) -> Result<(), Error> {
    if let Some(folder) = [&schema.prefix, &schema.overrides].into_iter().find(|folder| folder.contains('*'))
    {
        let why = format!(
            "the * in {} is not a wildcard, so no key would be checked: set a schema for each prefix, and give the \
             overrides as the folder above those of the instances",
            quote(folder)
        );
        return Err(unusable(schema, &why));
    }

    let (json, _memory) = parse(schema, effort)?;
    let Value::Object(members) = &json else { return Ok(()) };
    let has_rule = RULES.iter().any(|rule| members.contains_key(*rule)) || json["required"].is_array();
    if members.is_empty() || has_rule {
        return Ok(());
    }
    let is_keyword = |name: &str| {
        Draft::default().is_known_keyword(name)
            || ANNOTATIONS.contains(&name)
            || name.starts_with('$')
            || name.starts_with("x-")
    };
    let names_draft =
        json["$schema"].as_str().is_some_and(|uri| Draft::from_schema_uri(uri) != Draft::Unknown);
    let found = match members.keys().find(|name| !is_keyword(name)) {
        Some(name) => format!("{} is not a keyword of JSON Schema", quote(name)),
        None if names_draft || members.contains_key("type") => return Ok(()),
        None => "it has no rule such as \"properties\"".to_owned(),
    };
    let why = format!(
        "it would check nothing, because {found}. Is it a settings file? To allow any settings, use the schema {{}}"
    );
    Err(unusable(schema, &why))
}

/// Says why a schema does not compile.
fn explain(error: &ValidationError<'_>) -> String {
    let place = quote(format!("#{}", error.instance_path()));
    match error.kind() {
        Kind::Referencing(ReferencingError::Unretrievable { uri, .. }) => format!(
            "{} is not in the schema, and none is loaded: copy it into $defs, with that address as its $id",
            quote(uri)
        ),
        Kind::Referencing(ReferencingError::UnknownSpecification { specification }) => {
            format!("its $schema {} is none of the drafts 4, 6, 7, 2019-09 and 2020-12", quote(specification))
        }
        Kind::Referencing(error) => format!("a reference cannot be resolved: {}", quote(error.to_string())),
        Kind::Format { format } if format == "regex" => format!(
            "at {place}: the pattern {} is not a regular expression as ECMAScript defines them",
            quote(error.instance().as_str().unwrap_or_default())
        ),
        _ => {
            let cause = super::violations::causes(error).into_iter().next().unwrap_or(error);
            let place = quote(format!("#{}", cause.instance_path()));
            format!("at {place}: {}, according to the schema's draft", super::violations::demand(cause))
        }
    }
}
