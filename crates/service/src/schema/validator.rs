//! Compiles a JSON Schema, and validates documents with it.

use std::net::IpAddr;

use jsonschema::error::ValidationErrorKind as Kind;
use jsonschema::{PatternOptions, ValidationError};
use lograft_types::nested::Document;
use serde_json::{Number, Value};

use super::documents::Violation;
use super::reading::{self, Reader};

/// The memory of one compiled pattern, and of its cache.
const PATTERN_BYTES: usize = 256 << 10;

/// The formats with which schemars describes Rust's integers.
const INTEGERS: [(&str, i128, i128); 10] = [
    ("int8", i8::MIN as i128, i8::MAX as i128),
    ("int16", i16::MIN as i128, i16::MAX as i128),
    ("int32", i32::MIN as i128, i32::MAX as i128),
    ("int64", i64::MIN as i128, i64::MAX as i128),
    ("int", i64::MIN as i128, i64::MAX as i128),
    ("uint8", 0, u8::MAX as i128),
    ("uint16", 0, u16::MAX as i128),
    ("uint32", 0, u32::MAX as i128),
    ("uint64", 0, u64::MAX as i128),
    ("uint", 0, u64::MAX as i128),
];

/// What pydantic writes and reads. JSON Schema's own formats refuse `PT0.5S`, and a time without a zone.
const WIDER_FORMATS: [(&str, &str); 2] = [
    (
        "duration",
        r"^-?P([0-9]+Y)?([0-9]+M)?([0-9]+W)?([0-9]+D)?(T([0-9]+H)?([0-9]+M)?([0-9]+([.][0-9]+)?S)?)?$",
    ),
    ("time", r"^([01][0-9]|2[0-3])(:[0-5][0-9]){2}([.][0-9]+)?(Z|[+-]([01][0-9]|2[0-3]):[0-5][0-9])?$"),
];

pub(super) struct Validator {
    schema: Value,
    compiled: jsonschema::Validator,
}

impl Validator {
    pub(super) fn new(json: &str) -> Result<Self, String> {
        let schema: Value = serde_json::from_str(json).map_err(|error| format!("it is not JSON: {error}"))?;
        reading::check_support(&schema)?;

        // Unlike the default engine, this one takes linear time.
        let patterns = PatternOptions::regex().size_limit(PATTERN_BYTES).dfa_size_limit(PATTERN_BYTES);
        let mut options =
            jsonschema::options().offline().with_pattern_options(patterns).should_validate_formats(true);
        for name in ["ip", "ipvanyaddress"] {
            options = options.with_format(name, |text: &str| text.parse::<IpAddr>().is_ok());
        }
        for (name, pattern) in WIDER_FORMATS {
            let pattern = regex::Regex::new(pattern).expect("the pattern should be valid");
            options = options
                .with_format(name, move |text: &str| pattern.is_match(text) && !text.ends_with(['P', 'T']));
        }
        for (name, least, most) in INTEGERS {
            let fits = move |number: &Number| {
                number.as_i128().is_some_and(|number| (least..=most).contains(&number))
            };
            options = options.with_number_format(name, fits);
        }
        let compiled =
            options.build(&schema).map_err(|error| format!("at \"#{}\": {error}", error.instance_path()))?;
        Ok(Self { schema, compiled })
    }

    pub(super) fn check(&self, document: &Document) -> Result<(), Violation> {
        let value = Reader::new(&self.schema).read(document).map_err(|why| Violation::new(b"", why))?;
        self.compiled.validate(&value).map_err(|error| violation(cause(&error), document))
    }
}

/// Looks into the alternatives of an optional value or a union, if only one of them has the value's type and tag.
fn cause<'e, 'v>(error: &'e ValidationError<'v>) -> &'e ValidationError<'v> {
    let (Kind::AnyOf { context } | Kind::OneOfNotValid { context }) = error.kind() else { return error };
    let depth = error.instance_path().iter().count();
    let is_other_type = |inner: &ValidationError<'_>| {
        let inner_depth = inner.instance_path().iter().count();
        matches!(inner.kind(), Kind::Type { .. }) && inner_depth == depth
            || matches!(inner.kind(), Kind::Constant { .. }) && inner_depth == depth + 1
    };
    let mut fitting =
        context.iter().filter(|errors| !errors.iter().any(is_other_type)).filter_map(|errors| errors.first());
    match (fitting.next(), fitting.next(), &context[..]) {
        (Some(only), None, _) => cause(only),
        // The other alternative of an optional value is null.
        (None, _, [one, other]) if other.iter().all(|inner| matches!(inner.kind(), Kind::Type { .. })) => {
            one.first().unwrap_or(error)
        }
        _ => error,
    }
}

fn violation(error: &ValidationError<'_>, document: &Document) -> Violation {
    let mut names = Vec::new();
    let mut part = document;
    for segment in error.instance_path().iter() {
        let Document::Folder(members) = part else { break };
        let name = segment.to_string();
        let Some(member) = members.get(&name) else { break };
        names.push(name);
        part = member;
    }

    // The path may continue into a value that is JSON, where even the names are parts of the value.
    let depth = names.len();
    let is_folder = matches!(part, Document::Folder(_));
    let demand = match error.kind() {
        Kind::Required { property: Value::String(name) } if is_folder => {
            names.push(name.clone());
            "it is missing".to_owned()
        }
        Kind::AdditionalProperties { unexpected } | Kind::UnevaluatedProperties { unexpected } => {
            names.extend(unexpected.first().filter(|_| is_folder).cloned());
            if is_folder { "there is no such setting" } else { "it has an unknown field" }.to_owned()
        }
        Kind::PropertyNames { .. } | Kind::UnevaluatedItems { .. } | Kind::AdditionalItems { .. } => {
            String::new()
        }
        _ => error.masked_with("the value").to_string(),
    };
    let item =
        error.instance_path().iter().nth(depth).and_then(|index| index.to_string().parse::<usize>().ok());
    let demand = match item {
        Some(index) if !is_folder && !demand.is_empty() => format!("within item {index}, {demand}"),
        Some(_) | None => demand,
    };
    Violation { name: names.join("/").into(), rule: format!("rule: {}", error.kind().keyword()), demand }
}
