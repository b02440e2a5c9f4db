//! Quotes untrusted input in error messages.

use std::fmt::Write as _;

/// The maximum number of bytes of client input that an error message quotes.
pub const MAX_QUOTED_BYTES: usize = 200;

/// Formats client input for an error message: quoted, escaped, and truncated to 200 bytes.
pub fn quote(input: impl AsRef<[u8]>) -> String {
    quote_at_most(input.as_ref(), MAX_QUOTED_BYTES)
}

/// Like [`quote`], but with half the length limit, for a message that shows two inputs.
pub fn quote_half(input: &[u8]) -> String {
    quote_at_most(input, MAX_QUOTED_BYTES / 2)
}

fn quote_at_most(input: &[u8], max_bytes: usize) -> String {
    let mut quoted = String::from('"');
    let mut is_cut = input.len() > max_bytes;
    for char in String::from_utf8_lossy(&input[..input.len().min(max_bytes)]).chars() {
        let length = quoted.len();
        let _ =
            if char == '\'' { quoted.write_char(char) } else { write!(quoted, "{}", char.escape_debug()) };
        if quoted.len() > 1 + max_bytes {
            quoted.truncate(length);
            is_cut = true;
            break;
        }
    }
    quoted + if is_cut { "…\"" } else { "\"" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_input_is_escaped_and_short() {
        assert_eq!(quote("it's \"a\"\n"), r#""it's \"a\"\n""#);
        assert_eq!(quote("x".repeat(200)), format!("\"{}\"", "x".repeat(200)));
        for long in [vec![b'x'; 201], vec![0x7f; 100], vec![0xff; 1 << 20], "é".repeat(150).into_bytes()] {
            let quoted = quote(long);
            assert!(quoted.ends_with("…\"") && quoted.len() <= MAX_QUOTED_BYTES + 5, "{quoted}");
        }
    }
}
