//! The env format: `NAME=value` lines, as python-dotenv reads them. Nothing is expanded or executed.
//!
//! Readers of such files disagree on details. An import refuses what they commonly read in different ways, and an
//! export writes only what dotenv and a POSIX shell read alike.
//!
//! Names are relative to a prefix, which an export records in a comment on the first line.

use lograft_types::shell::{prefix_flag, quoted};
use serde_json::Value;

use crate::file::{Contents, Invalid};
use crate::{ends_within_name, quote_key};

/// Starts the comment that records the prefix as a JSON string.
const HEADER: &str = "# lograft prefix: ";

/// Variables whose value bash evaluates as arithmetic or as a command, however it is quoted.
const EVALUATED_NAMES: [&str; 14] = [
    "BASHPID",
    "BASH_ENV",
    "HISTCMD",
    "LINENO",
    "MAILCHECK",
    "OPTIND",
    "PROMPT_COMMAND",
    "PS0",
    "PS1",
    "PS2",
    "PS4",
    "RANDOM",
    "SECONDS",
    "SRANDOM",
];

/// Returns the first line of an export.
pub fn header(prefix: &[u8]) -> Result<String, &'static str> {
    let prefix = str::from_utf8(prefix).map_err(|_| "the prefix is not UTF-8")?;
    Ok(format!("{HEADER}{}\n", Value::from(prefix)))
}

/// Returns the assignment of one variable, or why it could not be read back.
pub fn line(name: &[u8], value: &[u8]) -> Result<String, &'static str> {
    let name = str::from_utf8(name).ok().filter(|name| is_name(name));
    let name = name.ok_or("the part after the prefix is not a variable name (letters, digits and _)")?;
    if EVALUATED_NAMES.contains(&name) {
        return Err("a shell would evaluate the value of this variable");
    }
    let value = str::from_utf8(value).map_err(|_| "its value is not UTF-8")?;
    if value.contains('\0') {
        return Err("its value contains a NUL byte");
    }
    let needs_double_quotes = value.contains('\'') || value.contains(r"\\");
    // Only a shell can escape `$` and backticks, and only dotenv can escape within single quotes.
    if needs_double_quotes && value.contains(['$', '`'])
        || has_placeholder(value)
        || value.contains('\r')
        || value.ends_with('\\')
    {
        return Err("a shell and dotenv would not both read its value back, however it is quoted");
    }
    Ok(match needs_double_quotes {
        true => format!("{name}=\"{}\"\n", value.replace('\\', r"\\").replace('"', r#"\""#)),
        false => format!("{name}={}\n", quoted(value)),
    })
}

/// Whether a value has `${…}`, which python-dotenv expands even in single quotes.
fn has_placeholder(value: &str) -> bool {
    value.split_once("${").is_some_and(|(_, rest)| rest.contains('}'))
}

/// Whether a shell accepts this as the name of a variable.
pub fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Parses a file. Each key is `prefix`, or else the prefix that the file records, followed by a name.
pub(crate) fn parse(text: &str, prefix: Option<&[u8]>, contents: &mut Contents) -> Result<(), Invalid> {
    // An editor or git may have changed all line breaks, also those within quotes.
    let text = &text.replace("\r\n", "\n");
    let mut rest = &text[..];
    let mut line = 1;
    let mut variables = Vec::new();
    while !rest.is_empty() {
        let (variable, after) = statement(rest).map_err(|why| Invalid::at(line, why))?;
        variables.extend(variable.map(|variable| (line, variable)));
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }
    let recorded = text.lines().next().and_then(|first| first.strip_prefix(HEADER));
    contents.prefix = match (prefix, recorded) {
        (Some(prefix), _) => prefix.to_vec(),
        (None, Some(recorded)) => serde_json::from_str::<String>(recorded)
            .map_err(|_| Invalid::at(1, "the prefix is not a JSON string"))?
            .into_bytes(),
        (None, None) => {
            return Err(Invalid::new("the names of an env file need a prefix: pass --prefix ('' for none)"));
        }
    };
    // The names of an export whose own prefix had no separator are meant to follow a prefix directly.
    let is_split =
        recorded.is_some_and(|recorded| ends_within_name(recorded.trim_end_matches('"').as_bytes()));
    for (line, (name, value)) in variables {
        if prefix.is_some() && !is_split {
            check_separator(&contents.prefix, name).map_err(|why| Invalid::at(line, why))?;
        }
        contents.add(line, [&contents.prefix, name.as_bytes()].concat(), value.into_bytes())?;
    }
    Ok(())
}

/// Whether a file begins as an export does.
pub(crate) fn is_export(text: &str) -> bool {
    text.starts_with(HEADER)
}

/// Checks that a name does not run into the end of the prefix.
pub(crate) fn check_separator(prefix: &[u8], name: &str) -> Result<(), String> {
    if !ends_within_name(prefix) || name.starts_with('_') {
        return Ok(());
    }
    let key = quote_key(&[prefix, name.as_bytes()].concat());
    let flag = prefix_flag(&[prefix, b"/"].concat());
    Err(format!("the prefix has no final slash, so the key would be {key}: use {flag}"))
}

/// A name and its value.
type Variable<'a> = (&'a str, String);

/// Reads a blank line, a comment, `NAME=value` or `export NAME=value`. Also returns the text of the following lines.
fn statement(text: &str) -> Result<(Option<Variable<'_>>, &str), &'static str> {
    let (line, next_lines) = split_line(text)?;
    let line = line.trim_start_matches(is_blank);
    if line.is_empty() || line.starts_with('#') {
        return Ok((None, next_lines));
    }
    const NO_ASSIGNMENT: &str = "expected NAME=value, with only letters, digits and _ in the name";
    let (name, after_name) = text.split_once('=').ok_or(NO_ASSIGNMENT)?;
    let name = name.trim_start_matches(is_blank);
    let name = name.strip_prefix("export").filter(|name| name.starts_with(is_blank)).unwrap_or(name);
    let name = Some(name.trim_matches(is_blank)).filter(|name| is_name(name)).ok_or(NO_ASSIGNMENT)?;
    let written = after_name.trim_start_matches(is_blank);
    let (value, rest) = match written.chars().next() {
        Some(quote @ ('\'' | '"')) => {
            let (value, after_quote) = unquote(&written[1..], quote)?;
            let (trailer, rest) = split_line(after_quote)?;
            if !without_comment(trailer).is_empty() {
                return Err("text follows the closing quote: quote the whole value once");
            }
            (value, rest)
        }
        Some('#') if written.len() < after_name.len() => {
            return Err("# may start the value or a comment: put the value in quotes, even if it is empty");
        }
        _ => (without_comment(split_line(written)?.0).to_owned(), next_lines),
    };
    if has_placeholder(&value) {
        return Err(
            "${…} is not expanded, but some readers do that even in single quotes: convert the file to JSON",
        );
    }
    if !written.starts_with('\'') && has_expansion(&value) {
        return Err("$ and ` are not expanded: put the value in single quotes");
    }
    Ok((Some((name, value)), rest))
}

const CARRIAGE_RETURN: &str =
    r"a carriage return is within a line or a quoted value: write \r in double quotes";

/// Returns the first line without its line break, and the text after that.
fn split_line(text: &str) -> Result<(&str, &str), &'static str> {
    let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
    let line = line.strip_suffix('\r').unwrap_or(line);
    if line.contains('\r') { Err(CARRIAGE_RETURN) } else { Ok((line, rest)) }
}

/// Removes trailing white space, and a comment, which needs white space before it.
fn without_comment(line: &str) -> &str {
    let comment =
        line.match_indices('#').map(|(at, _)| &line[..at]).find(|before| before.ends_with(is_blank));
    comment.unwrap_or(line).trim_end_matches(is_blank)
}

/// Reads a value up to its closing quote, and returns it with the text after that quote.
fn unquote(text: &str, quote: char) -> Result<(String, &str), &'static str> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        let next = chars.next().ok_or("a quote is not closed")?;
        match next {
            '\r' => return Err(CARRIAGE_RETURN),
            '\\' => {
                let escaped = unescape(chars.as_str(), quote)?;
                value.push(escaped.unwrap_or('\\'));
                if escaped.is_some() {
                    chars.next();
                }
            }
            _ if next == quote => return Ok((value, chars.as_str())),
            _ => value.push(next),
        }
    }
}

/// Returns what a backslash and the first character of `text` stand for; `None` if they stand for themselves.
fn unescape(text: &str, quote: char) -> Result<Option<char>, &'static str> {
    Ok(Some(match (quote, text.as_bytes()) {
        ('\'', [b'\'', b'\r' | b'\n', ..] | [b'\'']) | ('"', [b'\\', b'"', ..]) => {
            return Err("a quoted value cannot end with a backslash: leave out the quotes");
        }
        ('\'', [b'\\', ..]) => {
            return Err(
                r"\\ in single quotes may be one backslash or two: use double quotes, and \\ for each",
            );
        }
        (_, [b'\'', ..]) => '\'',
        ('\'', _) => return Ok(None),
        (_, [b'\\', ..]) => '\\',
        (_, [b'"', ..]) => '"',
        (_, [b'a', ..]) => '\x07',
        (_, [b'b', ..]) => '\x08',
        (_, [b'f', ..]) => '\x0c',
        (_, [b'n', ..]) => '\n',
        (_, [b'r', ..]) => '\r',
        (_, [b't', ..]) => '\t',
        (_, [b'v', ..]) => '\x0b',
        _ => return Ok(None),
    }))
}

/// Whether a shell or Docker Compose would expand or unescape something, outside single quotes.
fn has_expansion(value: &str) -> bool {
    let is_expanded = |next: char| next.is_ascii_alphanumeric() || "_{($".contains(next);
    value.contains('`')
        || value.contains(r"\$")
        || value.match_indices('$').any(|(at, _)| value[at + 1..].starts_with(is_expanded))
}

/// Whether this is white space within a line. For Python, that includes the four ASCII separators.
fn is_blank(c: char) -> bool {
    !matches!(c, '\n' | '\r') && (c.is_whitespace() || matches!(c, '\x1c'..='\x1f'))
}
