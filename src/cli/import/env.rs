//! The env format: `NAME=value` lines, quoted as in a POSIX shell. Nothing is expanded or executed.
//!
//! Names are relative to a prefix, which an export records in a comment on the first line.

use std::iter::Peekable;
use std::str::Chars;

use serde_json::Value;

use super::file::{Contents, Invalid};
use crate::cli::output::quoted;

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
pub(in crate::cli) fn header(prefix: &[u8]) -> Result<String, &'static str> {
    let prefix = str::from_utf8(prefix).map_err(|_| "the prefix is not UTF-8")?;
    Ok(format!("{HEADER}{}\n", Value::from(prefix)))
}

/// Returns the assignment of one variable, or why a shell could not read it back.
pub(in crate::cli) fn line(name: &[u8], value: &[u8]) -> Result<String, &'static str> {
    let name = str::from_utf8(name).ok().filter(|name| is_name(name));
    let name = name.ok_or("the part after the prefix is not a variable name (letters, digits and _)")?;
    if EVALUATED_NAMES.contains(&name) {
        return Err("a shell would evaluate the value of this variable");
    }
    let value = str::from_utf8(value).map_err(|_| "its value is not UTF-8")?;
    if value.contains('\0') {
        return Err("its value contains a NUL byte");
    }
    Ok(format!("{name}={}\n", quoted(value)))
}

fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Parses a file. Each key is `prefix`, or else the prefix that the file records, followed by a name.
pub(super) fn parse(text: &str, prefix: Option<&[u8]>, contents: &mut Contents) -> Result<(), Invalid> {
    let mut scanner = Scanner { chars: text.chars().peekable(), line: 1 };
    let mut variables = Vec::new();
    while scanner.skip_to_assignment() {
        let line = scanner.line;
        variables.push((line, scanner.assignment().map_err(|why| Invalid::at(line, why))?));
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
    for (line, (name, value)) in variables {
        contents.add(line, [&contents.prefix, name.as_bytes()].concat(), value.into_bytes())?;
    }
    Ok(())
}

/// Reads characters, and counts lines.
struct Scanner<'a> {
    chars: Peekable<Chars<'a>>,
    line: usize,
}

impl Scanner<'_> {
    fn next_if(&mut self, wanted: impl Fn(char) -> bool) -> Option<char> {
        let next = self.chars.next_if(|c| wanted(*c))?;
        self.line += usize::from(next == '\n');
        Some(next)
    }

    fn next(&mut self) -> Option<char> {
        self.next_if(|_| true)
    }

    fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.next_if(&wanted)).collect()
    }

    /// Skips blank lines and comments. Returns false at the end of the file.
    fn skip_to_assignment(&mut self) -> bool {
        loop {
            self.take_while(|c| c.is_ascii_whitespace());
            if self.next_if(|c| c == '#').is_none() {
                return self.chars.peek().is_some();
            }
            self.take_while(|c| c != '\n');
        }
    }

    /// Reads `NAME=value` or `export NAME=value`.
    fn assignment(&mut self) -> Result<(String, String), &'static str> {
        let in_name = |c: char| c != '=' && !c.is_ascii_whitespace();
        let mut name = self.take_while(in_name);
        if name == "export" && !self.take_while(is_blank).is_empty() {
            name = self.take_while(in_name);
        }
        if !is_name(&name) || self.next() != Some('=') {
            return Err("expected NAME=value, with only letters, digits and _ in the name");
        }
        let value = self.value()?;
        self.take_while(is_blank);
        match self.chars.peek() {
            None | Some('\n' | '#') => Ok((name, value)),
            Some(_) => Err("a value with spaces needs quotes"),
        }
    }

    /// Reads one shell word.
    fn value(&mut self) -> Result<String, &'static str> {
        const UNCLOSED: &str = "a quote is not closed";
        let (mut value, mut in_double_quotes) = (String::new(), false);
        while let Some(next) = self.next_if(|c| in_double_quotes || !c.is_ascii_whitespace()) {
            match next {
                '"' => in_double_quotes = !in_double_quotes,
                '\'' if !in_double_quotes => {
                    value += &self.take_while(|c| c != '\'');
                    self.next().ok_or(UNCLOSED)?;
                }
                '\\' => match self.next_if(|c| !in_double_quotes || "$`\"\\\n".contains(c)) {
                    Some('\n') => {}
                    escaped => value.push(escaped.unwrap_or('\\')),
                },
                '$' | '`' => return Err("$ and ` are not expanded: put the value in single quotes"),
                _ => value.push(next),
            }
        }
        if in_double_quotes { Err(UNCLOSED) } else { Ok(value) }
    }
}

/// Whether this is white space within a line. That includes the carriage return of a Windows line ending.
fn is_blank(c: char) -> bool {
    c != '\n' && c.is_ascii_whitespace()
}
