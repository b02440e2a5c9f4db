//! Makes text from the network safe to log or print.

/// Escapes line breaks and other unprintable characters, and truncates the result to about `max_bytes`.
pub fn sanitize(text: &str, max_bytes: usize) -> String {
    let mut safe = String::new();
    for character in text.chars() {
        if safe.len() >= max_bytes {
            safe.push('…');
            break;
        }
        match character {
            '"' | '\'' | '\\' => safe.push(character),
            _ => safe.extend(character.escape_debug()),
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_on_one_short_line() {
        assert_eq!(sanitize("n2\r\n\x1b[2J\u{2028}\u{202e}", 64), r"n2\r\n\u{1b}[2J\u{2028}\u{202e}");
        assert_eq!(sanitize("\"ä\" isn't \\n", 64), "\"ä\" isn't \\n");
        assert_eq!(sanitize("abc", 3), "abc");
        assert_eq!(sanitize("ääää", 3), "ää…");
    }
}
