//! Comments in JSON, which .NET, TypeScript and many editors allow.

/// Returns the text with spaces in place of its comments, if it is a JSON object that has any. Lines keep their numbers.
pub(crate) fn blank_out(text: &str) -> Option<String> {
    let bytes = text.as_bytes();
    let mut blanked: Option<Vec<u8>> = None;
    let mut has_begun = false;
    let mut at = 0;
    while let Some(first) = bytes.get(at) {
        let rest = &bytes[at..];
        let comment_bytes = match rest {
            [b'/', b'/', ..] | [b'#', ..] => text[at..].find('\n').unwrap_or(rest.len()),
            [b'/', b'*', ..] => text[at + 2..].find("*/")? + 4,
            _ if !has_begun && *first != b'{' && !first.is_ascii_whitespace() => return None,
            _ => {
                has_begun |= *first == b'{';
                at += if *first == b'"' { string_bytes(rest) } else { 1 };
                continue;
            }
        };
        let comment = &mut blanked.get_or_insert_with(|| bytes.to_vec())[at..at + comment_bytes];
        comment.iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
        at += comment_bytes;
    }
    String::from_utf8(blanked.filter(|_| has_begun)?).ok()
}

/// The length of the string with which `text` begins, with its quotes.
fn string_bytes(text: &[u8]) -> usize {
    let mut at = 1;
    while text.get(at).is_some_and(|byte| *byte != b'"') {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    at + 1
}

/// Whether a line begins with a comment.
pub(crate) fn starts_comment(line: &str) -> bool {
    ["//", "/*", "#"].iter().any(|mark| line.trim_start().starts_with(mark))
}
