//! YAML: selects a document, recognizes an export, and writes scalars.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use lograft_document::{Member, Node, Problem, yaml};
use regex::Regex;
use serde_json::Value;

use super::file::Invalid;
use super::quote_key;

const MAX_LISTED_DOCUMENTS: usize = 20;

impl From<Problem> for Invalid {
    fn from(Problem { line, why }: Problem) -> Self {
        Self::at(line, why)
    }
}

/// Whether the first line with contents looks like YAML, and not like `NAME=value`.
pub(super) fn detect(text: &str) -> bool {
    let first = text
        .lines()
        .map(str::trim)
        .find(|line| !line.is_empty() && !line.starts_with('#'))
        .unwrap_or_default();
    first.starts_with(['-', '%', '"']) || first.split('=').next().is_some_and(|name| name.contains(':'))
}

/// Whether every line has a form that an export writes.
pub(super) fn looks_exported(text: &str) -> bool {
    static LINE: LazyLock<Regex> = LazyLock::new(|| {
        let scalar = r#"([A-Za-z/][-\w./@]*|"([^"\\]|\\.)*")"#;
        let value = format!(r"({scalar}|-?\d[-+.\deE]*|\[.*\]|\{{\}})");
        Regex::new(&format!("^((  )*(- )*{scalar}:( {value})?|(  )+(- )+{value})$")).expect("a valid pattern")
    });
    !text.is_empty() && text.lines().all(|line| LINE.is_match(line))
}

/// Whether readers of YAML 1.1, such as PyYAML, take a string without quotes for a boolean, a number or a date.
pub(super) fn is_typed_in_1_1(plain: &str) -> bool {
    static TYPED: LazyLock<Regex> = LazyLock::new(|| {
        let boolean = "[yYnN]|[yY]es|YES|[nN]o|NO|[oO]n|ON|[oO]ff|OFF";
        let number =
            r"[-+]?(0b[01_]+|0x[0-9a-fA-F_]+|[0-9][0-9_]*(:[0-5]?[0-9])*(\.[0-9_]*([eE][-+][0-9]+)?)?)";
        let date = r"[0-9]{4}-[0-9]{2}-[0-9]{2}([Tt ]+[0-9]{1,2}:[0-9]{2}:[0-9]{2}[-+:. 0-9Z]*)?";
        Regex::new(&format!("^({boolean}|{number}|{date})$")).expect("a valid pattern")
    });
    // Most files never need the pattern, which takes longer to compile than they take to read.
    (plain.len() <= 3 || plain.starts_with(|first: char| first.is_ascii_digit() || "+-".contains(first)))
        && TYPED.is_match(plain)
}

/// Reads the selected document, or the only one. Empty documents do not count.
pub(super) fn parse(text: &str, selected: Option<NonZeroUsize>) -> Result<Node, Invalid> {
    let mut documents = yaml::parse(text)?;
    let chosen = |document: yaml::Document| document.refusal.map_or(Ok(document.root), |why| Err(why.into()));
    let problem = match selected.map(NonZeroUsize::get) {
        None if documents.is_empty() => return Ok(Node::Map(Vec::new())),
        None if documents.len() == 1 => return chosen(documents.swap_remove(0)),
        Some(number) if number <= documents.len() => return chosen(documents.swap_remove(number - 1)),
        Some(_) if documents.is_empty() => return Err(Invalid::new("it has no documents")),
        Some(number) => format!("it has no document {number}"),
        None => "it has several documents".to_owned(),
    };
    let mut choices = Vec::new();
    for (index, document) in documents.iter().enumerate().take(MAX_LISTED_DOCUMENTS) {
        choices.push(format!("{} ({})", index + 1, describe(&document.root)));
    }
    if documents.len() > MAX_LISTED_DOCUMENTS {
        choices.push(format!("and {} more", documents.len() - MAX_LISTED_DOCUMENTS));
    }
    Err(Invalid::new(format!("{problem}; select one with --document: {}", choices.join(", "))))
}

/// Tells a document from the others by its line, and its Spring profile or first name.
fn describe(document: &Node) -> String {
    let Node::Map(members) = document else { return "not a mapping".to_owned() };
    let Some(Member { name, line, .. }) = members.first() else { return "no keys".to_owned() };
    let paths = [".spring.config.activate.on-profile", ".spring.profiles"];
    match paths.into_iter().find_map(|path| text_at(document, path)) {
        Some(profile) => format!("line {line}, profile {}", quote_key(profile.as_bytes())),
        None => format!("line {line}, starts with {}", quote_key(name.as_bytes())),
    }
}

/// Follows a path that has a dot before each name. A name may itself contain dots.
fn text_at<'a>(node: &'a Node, path: &str) -> Option<&'a str> {
    match node {
        Node::Text(text) | Node::Plain(text) if path.is_empty() => Some(text.as_str()),
        Node::Map(members) => {
            let path = path.strip_prefix('.')?;
            members.iter().find_map(|member| text_at(&member.value, path.strip_prefix(member.name.as_str())?))
        }
        Node::Null | Node::Bare | Node::Text(_) | Node::Plain(_) | Node::Literal(_) | Node::List(_) => None,
    }
}

/// Writes a string, in quotes unless every version of YAML reads it as one.
pub(super) fn scalar(text: &str) -> String {
    const WORDS: &[&str] =
        &["y", "n", "yes", "no", "on", "off", "true", "false", "null", "inf", "infinity", "nan"];
    // Without branches, the check is vectorized.
    let is_plain_byte =
        |byte: u8| byte.is_ascii_alphanumeric() | matches!(byte, b'_' | b'-' | b'.' | b'/' | b'@');
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.bytes().fold(true, |is_plain, byte| is_plain & is_plain_byte(byte))
        && !WORDS.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_plain { text.to_owned() } else { printable(&Value::from(text).to_string()) }
}

/// Escapes the characters that JSON allows in strings, and YAML does not.
pub(super) fn printable(json: &str) -> String {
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
