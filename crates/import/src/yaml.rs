//! YAML: selects documents, recognizes an export, and finds what its versions read differently.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use lograft_document::{Member, Node, Problem, yaml};
use regex::Regex;

use crate::documents::{self, PROFILE_NAMES};
use crate::file::Invalid;

impl From<Problem> for Invalid {
    fn from(Problem { line, why }: Problem) -> Self {
        Self::at(line, why)
    }
}

/// Whether the first line with contents looks like YAML, and not like `NAME=value`.
pub(crate) fn detect(text: &str) -> bool {
    let first = text
        .lines()
        .map(str::trim)
        .find(|line| !line.is_empty() && !line.starts_with('#'))
        .unwrap_or_default();
    first.starts_with(['-', '%', '"']) || first.split('=').next().is_some_and(|name| name.contains(':'))
}

/// Whether every line has a form that an export writes.
pub(crate) fn looks_exported(text: &str) -> bool {
    static LINE: LazyLock<Regex> = LazyLock::new(|| {
        let scalar = r#"([A-Za-z/][-\w./@]*|"([^"\\]|\\.)*")"#;
        let value = format!(r"({scalar}|-?\d[-+.\deE]*|0x[[:xdigit:]]+|-?\.inf|\.nan|\[.*\]|\{{\}})");
        Regex::new(&format!("^((  )*(- )*{scalar}:( {value})?|(  )+(- )+{value})$")).expect("a valid pattern")
    });
    !text.is_empty() && text.lines().all(|line| LINE.is_match(line))
}

/// Whether readers of YAML 1.1, such as PyYAML, take a string without quotes for a boolean, a number or a date.
pub(crate) fn is_typed_in_1_1(plain: &str) -> bool {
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

/// Whether readers of YAML 1.1 take a number for octal, and so for another one than those of 1.2.
pub(crate) fn is_octal_in_1_1(literal: &str) -> bool {
    let digits = literal.trim_start_matches(['+', '-']);
    digits.starts_with('0')
        && digits.bytes().all(|digit| matches!(digit, b'0'..=b'7'))
        && digits.trim_start_matches('0').len() > 1
}

/// Reads the selected documents, or the only one. Empty documents do not count.
pub(crate) fn parse(text: &str, selected: &[NonZeroUsize]) -> Result<Vec<Node>, Invalid> {
    let chosen = documents::select(yaml::parse(text)?, selected, |document| describe(&document.root))?;
    if chosen.is_empty() {
        return Ok(vec![Node::Map(Vec::new())]);
    }
    chosen
        .into_iter()
        .map(|document| document.refusal.map_or(Ok(document.root), |why| Err(why.into())))
        .collect()
}

fn describe(document: &Node) -> String {
    let Node::Map(members) = document else { return "not a mapping".to_owned() };
    let Some(Member { name, line, .. }) = members.first() else { return "no keys".to_owned() };
    let profile = PROFILE_NAMES.iter().find_map(|name| text_at(document, &format!(".{name}")));
    documents::description(*line, name, profile)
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
