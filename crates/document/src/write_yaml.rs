//! Writes a document as YAML that versions 1.1 and 1.2 read alike.

use lograft_types::Kind;

use crate::Document;
use crate::document::to_json;
use crate::spelling::{Number, is_typed, tokens};

/// YAML allows 1,024 characters for a name without the marker `?`.
const MAX_IMPLICIT_NAME_BYTES: usize = 1000;

impl Document {
    /// Returns the document as YAML in block style. A list that is the value of one key stays on one line.
    pub fn to_yaml(&self) -> String {
        let mut yaml = String::new();
        self.append_yaml("", &mut yaml);
        yaml
    }

    /// The first line continues the current one, and the others begin with `indent`.
    fn append_yaml(&self, indent: &str, yaml: &mut String) {
        let line = match self {
            Self::Value(text) if is_typed(text) => flow(text),
            Self::Value(text) | Self::Typed(Kind::Text, text) => string(text),
            Self::Typed(Kind::Number, text) => number(text),
            Self::Typed(Kind::Boolean, text) => text.clone(),
            Self::Typed(Kind::Null, _) => "null".to_owned(),
            Self::Typed(Kind::Json, text) => flow(text),
            Self::Folder(members) if members.is_empty() => "{}".to_owned(),
            Self::List(items) if items.is_empty() => "[]".to_owned(),
            Self::Folder(members) => {
                return append_block(members.iter().map(|(name, part)| (Some(&**name), part)), indent, yaml);
            }
            Self::List(items) => return append_block(items.iter().map(|item| (None, item)), indent, yaml),
        };
        *yaml += &line;
        yaml.push('\n');
    }
}

/// Writes the members of a mapping, or the items of a list, which have no names.
fn append_block<'a>(
    parts: impl Iterator<Item = (Option<&'a str>, &'a Document)>,
    indent: &str,
    yaml: &mut String,
) {
    let inner = format!("{indent}  ");
    for (at, (name, part)) in parts.enumerate() {
        if at > 0 {
            *yaml += indent;
        }
        match name.map(string) {
            Some(name) if name.len() > MAX_IMPLICIT_NAME_BYTES => {
                yaml.extend(["? ", &name, "\n", indent, ":"])
            }
            Some(name) => yaml.extend([&name, ":"]),
            None => yaml.push('-'),
        }
        if name.is_some() && part.text().is_none() {
            yaml.extend(["\n", &inner]);
        } else {
            yaml.push(' ');
        }
        part.append_yaml(&inner, yaml);
    }
}

/// Writes a string, in quotes unless every version of YAML reads it as one.
fn string(text: &str) -> String {
    const WORDS: &[&str] =
        &["y", "n", "yes", "no", "on", "off", "true", "false", "null", "inf", "infinity", "nan"];
    // Without branches, the check is vectorized.
    let is_plain_byte =
        |byte: u8| byte.is_ascii_alphanumeric() | matches!(byte, b'_' | b'-' | b'.' | b'/' | b'@');
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.bytes().fold(true, |is_plain, byte| is_plain & is_plain_byte(byte))
        && !WORDS.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_plain { text.to_owned() } else { printable(&to_json(Kind::Text, text)) }
}

/// Writes a number. It keeps its spelling if every version of YAML reads a number there.
fn number(text: &str) -> String {
    let json = match Number::parse(text) {
        Some(Number::Json(json)) => json,
        Some(Number::NotFinite(number)) if number.is_nan() => return ".nan".to_owned(),
        Some(Number::NotFinite(number)) => return if number < 0.0 { "-.inf" } else { ".inf" }.to_owned(),
        None => return string(text),
    };
    // The versions disagree on the value of `0644`, and its author has meant one of them.
    let is_octal = text.bytes().all(|digit| matches!(digit, b'0'..=b'7'));
    let is_hex = text.starts_with("0x") && json.parse::<i64>().is_ok();
    if is_octal || is_hex {
        return text.to_owned();
    }

    // YAML 1.1 reads `1e-7` as a string.
    let Some((mantissa, exponent)) = json.split_once(['e', 'E']) else { return json.into_owned() };
    let point = if mantissa.contains('.') { "" } else { ".0" };
    let sign = if exponent.starts_with(['+', '-']) { "" } else { "+" };
    format!("{mantissa}{point}e{sign}{exponent}")
}

/// Writes compact JSON.
fn flow(json: &str) -> String {
    let is_number = |token: &str| token.starts_with(|first: char| first == '-' || first.is_ascii_digit());
    tokens(json).map(|token| if is_number(token) { number(token) } else { printable(token) }).collect()
}

/// Escapes the characters that JSON allows in strings, and YAML does not.
fn printable(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for letter in json.chars() {
        match letter {
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                text += &format!("\\u{:04x}", letter as u32);
            }
            _ => text.push(letter),
        }
    }
    text
}
