//! Keeps secrets out of error messages, which end up in logs and bug reports.
//!
//! A parser that expects a secret never quotes its input. This module is for secrets in the wrong place, such as a key
//! where the name of its file belongs. It recognizes them by their form, which a bare password does not have.

use std::ops::Range;
use std::path::Path;

/// What a message has in place of a secret.
const REDACTED: &str = "[redacted]";

/// The prefixes of tokens and of backup keys.
const PREFIXES: [&str; 2] = [crate::token::PREFIX, "AGE-SECRET-KEY-"];

/// The fewest characters after one of [`PREFIXES`] that count as a secret, which may be truncated.
const MIN_RANDOM_CHARS: usize = 20;

/// The length of an S3 secret key, which is the shortest secret in base64.
const MIN_BASE64_CHARS: usize = 40;

/// Replaces the PEM blocks, tokens and backup keys in a message, and the user and query of its URLs.
pub fn redact(message: &str) -> String {
    let mut message = message.to_owned();
    for find in [pem_block, prefixed_secret, url_user, url_query] {
        let mut redacted = String::new();
        let mut rest = message.as_str();
        while let Some(secret) = find(rest) {
            redacted += &rest[..secret.start];
            redacted += REDACTED;
            rest = &rest[secret.end..];
        }
        message = redacted + rest;
    }
    message
}

/// Whether a value that should be a name, a number or an address looks like a secret instead.
pub fn is_likely(value: &str) -> bool {
    let has_password = value.split_once('@').is_some_and(|(user, _)| user.contains(':'));
    value.trim().contains('\n')
        || has_password
        || value.as_bytes().windows(MIN_BASE64_CHARS).any(is_random_base64)
        || redact(value) != value
}

/// Whether `path` seems to be a secret itself, and not the name of its file.
pub fn is_given_as_path(path: &Path) -> bool {
    is_likely(&path.to_string_lossy()) && !path.exists()
}

/// Names a file in an error message.
pub fn file_name(path: &Path) -> String {
    if is_given_as_path(path) {
        return format!("{REDACTED} (give the path of a file, and not its contents)");
    }
    path.display().to_string()
}

/// Removes the value from serde's error about a wrong type. It may be a password, or a whole document in a string.
pub fn without_json_value(message: &str) -> String {
    let start = ["invalid type: ", "invalid value: "].iter().filter_map(|phrase| message.find(phrase)).min();
    if let Some(start) = start
        && let Some(end) = message.rfind(", expected ")
        && let Some(found) = message.get(start..end)
        && let Some((kind, _)) = found.split_once(['"', '`'])
    {
        return format!("{}{}{}", &message[..start], kind.trim_end(), &message[end..]);
    }
    message.to_owned()
}

/// A block without an end extends to the end of the text.
fn pem_block(text: &str) -> Option<Range<usize>> {
    let start = text.find("-----BEGIN")?;
    let rest = text[start..].split_once("-----END").and_then(|(_, label)| label.split_once("-----"));
    Some(start..text.len() - rest.map_or(0, |(_, rest)| rest.len()))
}

fn prefixed_secret(text: &str) -> Option<Range<usize>> {
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let first = |prefix: &str| {
        text.match_indices(prefix).find_map(|(start, _)| {
            let after = &text.as_bytes()[start + prefix.len()..];
            let random = &after[..after.iter().take_while(|byte| is_part(byte)).count()];
            // The names of metrics have the prefix of tokens, but no capitals.
            let is_secret = random.len() >= MIN_RANDOM_CHARS && random.iter().any(u8::is_ascii_uppercase);
            is_secret.then(|| start..start + prefix.len() + random.len())
        })
    };
    PREFIXES.into_iter().filter_map(first).min_by_key(|secret| secret.start)
}

/// The user extends to the last `@`, because passwords are often pasted without escapes.
fn url_user(text: &str) -> Option<Range<usize>> {
    urls(text).find_map(|(start, url)| Some(start..start + url.rfind('@')?))
}

fn url_query(text: &str) -> Option<Range<usize>> {
    urls(text).find_map(|(start, url)| {
        let url = url.trim_end_matches(['"', '\'', ':', ')']);
        Some(start + url.find('?')? + 1..start + url.len())
    })
}

/// The position and the text of each URL that has a host, without its scheme.
fn urls(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let starts = text.match_indices("://").map(|(at, separator)| at + separator.len());
    let urls = starts.map(|start| (start, text[start..].split(' ').next().unwrap_or_default()));
    urls.filter(|(_, url)| !url.starts_with('/'))
}

/// Paths have the alphabet of base64 too, but far fewer capitals.
fn is_random_base64(text: &[u8]) -> bool {
    let count = |is_counted: fn(&u8) -> bool| text.iter().filter(|byte| is_counted(byte)).count();
    text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(byte))
        && count(u8::is_ascii_uppercase) >= text.len() / 4
        && count(u8::is_ascii_lowercase) >= text.len() / 5
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_everything_but_its_secrets() {
        let tokens = format!("no user \"{}\" or {}.", crate::token::new(), crate::token::new());
        for (message, expected) in [
            (tokens.as_str(), "no user \"[redacted]\" or [redacted]."),
            ("read -----BEGIN KEY-----\\nMIG\\n-----END KEY-----: no file", "read [redacted]: no file"),
            ("read -----BEGIN KEY-----\nMIG", "read [redacted]"),
            ("é AGE-SECRET-KEY-1QQQQQQQQQQQQQQQQQQQQQQ é", "é [redacted] é"),
            ("\"s3://id:a/b@c@bucket/p\" is wrong", "\"s3://[redacted]@bucket/p\" is wrong"),
            ("\"s3://bucket?secret=a\": wrong", "\"s3://bucket?[redacted]\": wrong"),
        ] {
            assert_eq!(redact(message), expected);
        }
        for harmless in ["lograft_clients_certificate_expires_seconds", "file:///a@b, http://n1:2379 a@b?"] {
            assert_eq!(redact(harmless), harmless);
        }
    }

    #[test]
    fn a_missing_file_is_named_unless_its_name_is_a_secret() {
        for path in
            ["root.token", "/Users/JohnDoe/Library/ApplicationSupport/MyApp/Certs/key", "/run/a@b/key"]
        {
            assert_eq!(file_name(Path::new(path)), path);
        }
        for secret in [
            &crate::token::new(),
            "[default]\naws_secret_access_key = hunter2",
            "/home/ann/LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCk1JR0hBZ0VB",
        ] {
            assert!(file_name(Path::new(secret)).starts_with(REDACTED), "{secret}");
        }
    }

    #[test]
    fn a_json_error_names_the_type_without_the_value() {
        for (json, found) in [(r#""a`b, expected c""#, "string"), ("1234", "integer"), ("[]", "sequence")] {
            let error = serde_json::from_str::<bool>(json).unwrap_err().to_string();
            let message = without_json_value(&error);
            assert!(message.starts_with(&format!("invalid type: {found}, expected a boolean")), "{message}");
        }
    }
}
