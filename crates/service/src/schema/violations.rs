//! Turns the validator's errors into violations, which name a key and quote no value.

use std::hash::{DefaultHasher, Hash, Hasher};

use jsonschema::ValidationError;
use jsonschema::error::{TypeKind, ValidationErrorKind as Kind};
use lograft_types::quote;
use serde_json::Value;

use super::validator::MAX_BACKTRACKS;

/// Longer demands are cut, so that a refusal has space for several.
const MAX_DEMAND_BYTES: usize = 320;

/// The part of a demand that lists the allowed choices.
const MAX_CHOICES_BYTES: usize = 240;

/// Why a document does not fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// The key or folder, without the document's prefix.
    pub(super) name: Vec<u8>,
    /// The rule, in words that reveal nothing of the schema but its keyword.
    pub(super) rule: String,
    /// What the schema demands there; may be empty.
    pub(super) demand: String,
    /// Equal in two documents if the same part breaks the same rule. Unless that part is a folder, its value is equal too.
    pub(super) identity: u64,
}

impl Violation {
    pub(super) fn new(name: &[u8], rule: impl Into<String>) -> Self {
        let rule = rule.into();
        Self { name: name.to_vec(), identity: hash((name, &rule)), rule, demand: String::new() }
    }
}

/// Shows where a document's keys end, and their values begin.
pub(super) trait Names {
    fn is_key(&self, name: &[u8]) -> bool;

    /// Returns the first name that begins with `folder` and a slash.
    fn first_below(&self, folder: &[u8]) -> Option<&[u8]>;
}

fn hash(facts: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    facts.hash(&mut hasher);
    hasher.finish()
}

/// Returns a name as a step of a JSON Pointer.
pub(super) fn escape(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

/// Returns the violation that stands for errors which could not be collected, one of which is at `pointer`.
pub(super) fn countless(pointer: &str, names: &impl Names) -> Violation {
    Violation::new(&Place::find(pointer, names).name, "it has too many violations to list")
}

/// Returns the violations that an error of `document` stands for.
pub(super) fn from_error(
    error: &ValidationError<'_>,
    document: &Value,
    names: &impl Names,
) -> Vec<Violation> {
    let mut found = Vec::new();
    for cause in causes(error) {
        let pointer = cause.instance_path().as_str();
        if let Kind::AdditionalProperties { unexpected } | Kind::UnevaluatedProperties { unexpected } =
            cause.kind()
        {
            let escaped = unexpected.iter().map(|name| escape(name));
            found.extend(escaped.map(|name| violation(cause, &format!("{pointer}/{name}"), document, names)));
        } else {
            found.push(violation(cause, pointer, document, names));
        }
    }
    found
}

fn violation(error: &ValidationError<'_>, pointer: &str, document: &Value, names: &impl Names) -> Violation {
    let Place { mut name, first_key, within } = Place::find(pointer, names);
    let is_folder = within.is_none() && (pointer.is_empty() || first_key.is_some());

    let mut demand = match (error.kind(), first_key) {
        (Kind::Required { property: Value::String(missing) }, _) if is_folder => {
            name = joined(&name, pointer.is_empty(), missing);
            "it is missing".to_owned()
        }
        (Kind::AdditionalProperties { .. } | Kind::UnevaluatedProperties { .. }, _) if within.is_none() => {
            "there is no such setting".to_owned()
        }
        (Kind::Type { .. }, Some(key)) if is_folder => {
            let folder = quote(std::mem::replace(&mut name, key.to_vec()));
            format!("its slash makes a folder of {folder}, and {}", demand(error))
        }
        _ => demand(error),
    };
    // Even the names within a value are parts of the value.
    if let Some((key_pointer, index)) = within
        && document.pointer(key_pointer).is_some_and(Value::is_array)
    {
        demand = format!("within item {index}, {demand}");
    }

    let value = if is_folder { None } else { document.pointer(pointer) };
    let missing = if let Kind::Required { property } = error.kind() { Some(property) } else { None };
    let identity = hash((pointer, error.schema_path().as_str(), missing, value));
    Violation { name, rule: format!("rule: {}", error.kind().keyword()), demand, identity }
}

fn joined(folder: &[u8], is_root: bool, name: &str) -> Vec<u8> {
    if is_root { name.into() } else { [folder, b"/", name.as_bytes()].concat() }
}

/// Where a JSON Pointer leads among the keys.
struct Place<'a> {
    /// The last key or folder on its way.
    name: Vec<u8>,
    /// The first key below that.
    first_key: Option<&'a [u8]>,
    /// If it continues into the key's value: its part up to there, and its next step.
    within: Option<(&'a str, &'a str)>,
}

impl<'a> Place<'a> {
    fn find(pointer: &'a str, names: &'a impl Names) -> Self {
        let mut place = Self { name: Vec::new(), first_key: None, within: None };
        let mut followed_bytes = 0;
        for step in pointer.split('/').skip(1) {
            let name = joined(&place.name, followed_bytes == 0, &step.replace("~1", "/").replace("~0", "~"));
            let first_key = names.first_below(&name);
            if first_key.is_none() && !names.is_key(&name) {
                place.within = Some((&pointer[..followed_bytes], step));
                break;
            }
            place = Self { name, first_key, within: None };
            followed_bytes += 1 + step.len();
        }
        place
    }
}

fn alternatives<'e>(error: &'e ValidationError<'_>) -> &'e [Vec<ValidationError<'static>>] {
    match error.kind() {
        Kind::AnyOf { context } | Kind::OneOfNotValid { context } => context,
        _ => &[],
    }
}

/// Whether an alternative of `union` has failed because it is for other values or types altogether.
fn is_for_other_values(errors: &[ValidationError<'_>], union: &ValidationError<'_>) -> bool {
    let mut own = errors.iter().filter(|inner| inner.instance_path() == union.instance_path());
    own.any(|inner| add_choices(inner, &mut Vec::new()))
}

/// Returns the error of an alternative of `union` whose tag differs, and the name of the tag.
fn other_tag<'e>(
    errors: &'e [ValidationError<'static>],
    union: &ValidationError<'_>,
) -> Option<(&'e ValidationError<'static>, &'e str)> {
    errors.iter().find_map(|inner| {
        let is_constant = match inner.kind() {
            Kind::Constant { .. } => true,
            Kind::Enum { options } => options.as_array().is_some_and(|options| options.len() == 1),
            _ => false,
        };
        let below = inner.instance_path().as_str().strip_prefix(union.instance_path().as_str())?;
        let name = below.strip_prefix('/')?;
        (is_constant && !name.contains('/')).then_some((inner, name))
    })
}

/// Looks into the alternatives of an optional value or a union, if only one of them has the value's type and tag.
pub(super) fn causes<'e, 'v>(error: &'e ValidationError<'v>) -> Vec<&'e ValidationError<'v>> {
    let mut fitting: Vec<_> = alternatives(error).iter().collect();
    fitting.retain(|errors| !is_for_other_values(errors, error));
    if fitting.len() > 1 {
        fitting.retain(|errors| other_tag(errors, error).is_none());
    }
    match fitting[..] {
        [only] if !only.is_empty() => only.iter().flat_map(causes).collect(),
        _ => vec![error],
    }
}

/// Adds the values or types that a rule allows. Returns false if it demands more than a choice among those.
fn add_choices(error: &ValidationError<'_>, choices: &mut Vec<String>) -> bool {
    match error.kind() {
        Kind::Constant { expected_value } => choices.push(expected_value.to_string()),
        Kind::Enum { options } => {
            choices.extend(options.as_array().into_iter().flatten().map(Value::to_string))
        }
        Kind::Type { kind: TypeKind::Single(name) } => choices.push(format!("of type {name}")),
        Kind::Type { kind: TypeKind::Multiple(names) } => {
            choices.extend(names.iter().map(|name| format!("of type {name}")));
        }
        Kind::AnyOf { context } | Kind::OneOfNotValid { context } => {
            return context.iter().all(|errors| {
                // An alternative's constants say more than its type.
                let own = errors.iter().filter(|inner| inner.instance_path() == error.instance_path());
                let best = own.max_by_key(|inner| match inner.kind() {
                    Kind::Constant { .. } | Kind::Enum { .. } => 2,
                    Kind::Type { .. } => 1,
                    _ => 0,
                });
                best.is_some_and(|best| add_choices(best, choices))
            });
        }
        _ => return false,
    }
    true
}

/// Returns the name and the choices of a tag, if that is what each alternative of a union refuses.
fn tag_choices<'e>(union: &'e ValidationError<'_>) -> Option<(&'e str, Vec<String>)> {
    let mut tag = None;
    let mut choices = Vec::new();
    for errors in alternatives(union).iter().filter(|errors| !is_for_other_values(errors, union)) {
        let (error, name) = other_tag(errors, union)?;
        // A name that the schema does not have could be part of a value.
        let is_in_schema = error.schema_path().as_str().contains(&format!("/properties/{name}/"));
        if !is_in_schema || tag.is_some_and(|tag| tag != name) {
            return None;
        }
        tag = Some(name);
        add_choices(error, &mut choices);
    }
    Some((tag?, choices))
}

fn one_of(choices: &[String]) -> String {
    let mut shown: Vec<&str> = Vec::new();
    let mut bytes = 0;
    for (position, choice) in choices.iter().enumerate() {
        if shown.contains(&choice.as_str()) {
            continue;
        }
        bytes += choice.len() + 2;
        if bytes > MAX_CHOICES_BYTES && !shown.is_empty() {
            return format!("{} or one of {} more", shown.join(", "), choices.len() - position);
        }
        shown.push(choice);
    }
    match shown.split_last() {
        Some((last, [])) => (*last).to_owned(),
        Some((last, others)) => format!("{} or {last}", others.join(", ")),
        None => "absent".to_owned(),
    }
}

/// Says what the schema demands, without quoting the value.
pub(super) fn demand(error: &ValidationError<'_>) -> String {
    let mut choices = Vec::new();
    let text = if add_choices(error, &mut choices) {
        format!("the value must be {}", one_of(&choices))
    } else if let Some((tag, choices)) = tag_choices(error) {
        format!("its {} must be {}", quote(tag), one_of(&choices))
    } else {
        match error.kind() {
            Kind::AdditionalProperties { .. } | Kind::UnevaluatedProperties { .. } => {
                "it has an unknown field".to_owned()
            }
            Kind::AdditionalItems { .. } | Kind::UnevaluatedItems { .. } => {
                "it has too many items".to_owned()
            }
            Kind::PropertyNames { error } => {
                format!("a name in it is not allowed: {}", error.masked_with("it"))
            }
            Kind::FalseSchema => "it is not allowed".to_owned(),
            Kind::BacktrackLimitExceeded { .. } => {
                format!("matching its pattern takes over {MAX_BACKTRACKS} steps")
            }
            Kind::FromUtf8 { .. } => "the decoded value is not UTF-8".to_owned(),
            _ => error.masked_with("the value").to_string(),
        }
    };

    // A schema's text is a client's input.
    let end = text.floor_char_boundary(MAX_DEMAND_BYTES);
    let ellipsis = if end < text.len() { "…" } else { "" };
    text[..end].replace(char::is_control, " ") + ellipsis
}
