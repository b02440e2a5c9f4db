//! What the text of a value can stand for.

use std::borrow::Cow;

use lograft_types::Kind;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::MAX_DEPTH;

/// A number in any spelling of JSON, YAML 1.2 or TOML.
#[derive(Clone, Debug, PartialEq)]
pub enum Number<'a> {
    /// The same digits, as JSON spells them.
    Json(Cow<'a, str>),
    /// An infinity or NaN, which JSON lacks.
    NotFinite(f64),
}

impl<'a> Number<'a> {
    /// Reads a number, such as `1.50`, `0xFF`, `+.5` or `.inf`. Leading zeros do not make it octal.
    pub fn parse(text: &'a str) -> Option<Self> {
        if is_json_number(text) {
            return Some(Self::Json(text.into()));
        }
        let sign = if text.starts_with('-') { "-" } else { "" };
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        match unsigned {
            "inf" | ".inf" | ".Inf" | ".INF" => {
                return format!("{sign}inf").parse().ok().map(Self::NotFinite);
            }
            "nan" | ".nan" | ".NaN" | ".NAN" => return Some(Self::NotFinite(f64::NAN)),
            _ => {}
        }
        for (marker, radix) in [("0x", 16), ("0o", 8)] {
            if let Some(digits) = unsigned.strip_prefix(marker) {
                let number = u128::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
                return Some(Self::Json(format!("{sign}{number}").into()));
            }
        }

        let (mantissa, exponent) = unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
        let (whole, fraction) = mantissa.split_at(mantissa.find('.').unwrap_or(mantissa.len()));
        if !mantissa.contains(|letter: char| letter.is_ascii_digit()) || whole.starts_with('-') {
            return None;
        }
        let whole = whole.trim_start_matches('0');
        let whole = if whole.is_empty() { "0" } else { whole };
        let fraction = if fraction == "." { ".0" } else { fraction };
        let json = format!("{sign}{whole}{fraction}{exponent}");
        is_json_number(&json).then(|| Self::Json(json.into()))
    }
}

fn is_json_number(text: &str) -> bool {
    text.starts_with(|first: char| first == '-' || first.is_ascii_digit())
        && text.ends_with(|last: char| last.is_ascii_digit())
        && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Reads a boolean as YAML 1.2 spells it.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" => Some(true),
        "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Whether a text can stand for a value of this kind.
pub(crate) fn is_readable_as(kind: Kind, text: &str) -> bool {
    match kind {
        Kind::Text => true,
        Kind::Number => Number::parse(text).is_some(),
        Kind::Boolean => boolean(text).is_some(),
        Kind::Null => text.is_empty(),
        Kind::Json => json_kind(text) == Some(Kind::Json),
    }
}

/// Whether the text of a plain write keeps the kind of its key. As a number, `01234` would lose a digit, and `nan` is
/// more likely a word.
pub(crate) fn is_inheritable(kind: Kind, text: &str) -> bool {
    let is_text = matches!(text.as_bytes(), [b'0', b'0'..=b'9', ..] | [b'a'..=b'z', ..]);
    is_readable_as(kind, text) && !(kind == Kind::Number && is_text)
}

/// Returns the kind that untyped text can have besides text. It must be spelled as JSON, and is never null.
pub(crate) fn json_kind(text: &str) -> Option<Kind> {
    if matches!(text, "true" | "false") {
        return Some(Kind::Boolean);
    }
    if text.starts_with(['[', '{']) {
        let is_json = serde_json::from_str::<IgnoredAny>(text).is_ok();
        return (is_json && depth(text) <= MAX_DEPTH).then_some(Kind::Json);
    }
    is_json_number(text).then_some(Kind::Number)
}

/// Whether text without a type or a schema is taken for a number, a boolean, a list or an empty mapping. It is if no
/// reader would spell that value differently.
pub fn is_typed(text: &str) -> bool {
    match json_kind(text) {
        Some(Kind::Json) => text == "{}" || text.starts_with('[') && compact(text) == text,
        // `1.0` is the usual spelling of a whole float, so quotes would break more files than they protect.
        Some(_) => is_exact(text.strip_suffix(".0").unwrap_or(text)),
        None => false,
    }
}

/// Whether a literal keeps its spelling in a reader that holds every number as a 64-bit float.
pub fn is_exact(literal: &str) -> bool {
    const MAX_EXACT_INTEGER: f64 = ((1_u64 << 53) - 1) as f64;
    match literal {
        "true" | "false" => true,
        "-0" => false,
        _ => literal
            .parse::<f64>()
            .is_ok_and(|number| number.abs() <= MAX_EXACT_INTEGER && number.to_string() == literal),
    }
}

/// Whether `name` is what an import calls an item of a list of this length.
pub fn is_index(name: &str, length: usize) -> bool {
    name.parse::<usize>().is_ok_and(|index| index < length && index.to_string() == name)
}

/// Returns the strings, literals and punctuation of valid JSON. A parser would respell its numbers.
pub(crate) fn tokens(mut json: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        json = json.trim_start();
        let length = match json.bytes().next()? {
            b'"' => {
                let mut strings = serde_json::Deserializer::from_str(json).into_iter::<IgnoredAny>();
                strings.next()?.ok()?;
                strings.byte_offset()
            }
            b'[' | b']' | b'{' | b'}' | b',' | b':' => 1,
            _ => json.find([']', '}', ',', ' ', '\t', '\r', '\n']).unwrap_or(json.len()),
        };
        let token;
        (token, json) = json.split_at(length);
        Some(token)
    })
}

/// Returns valid JSON without white space and needless escapes, some of which YAML lacks.
pub(crate) fn compact(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for token in tokens(json) {
        match token.contains('\\').then(|| token.parse::<Value>()) {
            Some(Ok(string)) => text += &string.to_string(),
            Some(Err(_)) | None => text += token,
        }
    }
    text
}

fn depth(json: &str) -> usize {
    let mut depth = 0;
    let mut deepest = 0;
    for token in tokens(json) {
        match token {
            "[" | "{" => depth += 1,
            "]" | "}" => depth -= 1,
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}
