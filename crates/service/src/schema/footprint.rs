//! Estimates the memory of a schema or a document before it is built. The estimates are high rather than low.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use lograft_types::quote;
use regex_automata::nfa::thompson::{self, NFA};
use serde_json::Value;

/// The automaton of one pattern. `.{1,200}` takes about 200 KiB while it is built.
pub(super) const MAX_PATTERN_BYTES: usize = 4 << 20;

/// Each of the caches that a pattern fills as it is used.
pub(super) const PATTERN_CACHE_BYTES: usize = 32 << 10;

/// The first node of a map, which has space for eleven members.
const OBJECT_BYTES: usize = 640;

/// The first allocation of a vector.
const ARRAY_BYTES: usize = 128;

/// A value in a container that may be half empty.
const ELEMENT_BYTES: usize = 2 * size_of::<Value>();

/// A key in the maps from which a document is read, in the document, and in its JSON.
const KEY_BYTES: usize = 384;

/// What an automaton cannot express: the start of a lookaround, or a backreference.
static BACKTRACKING: LazyLock<regex::Regex> = LazyLock::new(|| {
    regex::Regex::new(r"(\()\?<?[=!]|\\[1-9][0-9]*|\\k<[^>]*>|(\\.)").expect("the pattern should be valid")
});

/// A parsed JSON text.
pub(super) fn json_bytes(json: &[u8]) -> usize {
    let mut bytes = json.len();
    let mut is_in_string = false;
    let mut is_escaped = false;
    for &byte in json {
        bytes += match byte {
            _ if is_in_string => 0,
            b'{' => OBJECT_BYTES,
            b'[' => ARRAY_BYTES,
            b',' | b':' => ELEMENT_BYTES,
            _ => 0,
        };
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
    }
    bytes
}

/// The document of some keys, which are in order.
pub(super) fn document_bytes<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> usize {
    let mut bytes = 0;
    let mut previous: &[u8] = &[];
    for (key, value) in pairs {
        let shared = key.iter().zip(previous).take_while(|(one, other)| one == other).count();
        let new_folders = key[shared..].iter().filter(|byte| **byte == b'/').count();
        let parsed_bytes = if matches!(value, [b'[' | b'{', ..]) { json_bytes(value) } else { value.len() };
        bytes += KEY_BYTES + 3 * key.len() + 2 * OBJECT_BYTES * new_folders + value.len() + parsed_bytes;
        previous = key;
    }
    bytes
}

/// The parts of a schema that take more memory than their text shows.
#[derive(Default)]
pub(super) struct Costly<'a> {
    pub(super) patterns: BTreeSet<&'a str>,
    /// The largest part that an error copies.
    pub(super) copied_bytes: usize,
}

impl<'a> Costly<'a> {
    /// Searches all of a schema, because a reference can point anywhere.
    pub(super) fn find(schema: &'a Value) -> Self {
        let mut found = Self::default();
        let mut parts = vec![schema];
        while let Some(part) = parts.pop() {
            parts.extend(part.as_array().into_iter().flatten());
            for (keyword, value) in part.as_object().into_iter().flatten() {
                match (keyword.as_str(), value) {
                    ("pattern", Value::String(pattern)) => {
                        found.patterns.insert(pattern);
                        found.copied_bytes = found.copied_bytes.max(pattern.len());
                    }
                    ("patternProperties", Value::Object(members)) => {
                        found.patterns.extend(members.keys().map(String::as_str));
                    }
                    ("not", _) => {
                        found.copied_bytes = found.copied_bytes.max(json_bytes(value.to_string().as_bytes()));
                    }
                    _ => {}
                }
                parts.push(value);
            }
        }
        found
    }
}

/// A compiled pattern: its automata for both directions, and their caches. Says why if it is too large.
pub(super) fn pattern_bytes(pattern: &str) -> Result<usize, String> {
    let regular = BACKTRACKING.replace_all(pattern, "$1$2");
    let translated = jsonschema_regex::to_standard_regex(&regular).unwrap_or_default();
    let config = thompson::Config::new().nfa_size_limit(Some(MAX_PATTERN_BYTES));
    let automaton_bytes = match NFA::compiler().configure(config).build(&translated) {
        Ok(automaton) => automaton.memory_usage(),
        Err(error) if error.size_limit().is_some() => {
            return Err(format!(
                "the pattern {} is too large: compiled, it exceeds {MAX_PATTERN_BYTES} bytes. Limit the length with \
                 maxLength instead",
                quote(pattern)
            ));
        }
        // The validator decides whether the pattern is valid.
        Err(_) => 0,
    };
    Ok(4 * automaton_bytes + 2 * PATTERN_CACHE_BYTES)
}
