//! Shows keys in messages, so that a terminal prints them safely and a user can paste them into a shell.

/// Escapes the characters that could break a table, control a terminal or deceive a reader, except those in `except`.
pub fn visible(text: &str, except: &str) -> String {
    escaped(text, except, |c| c.escape_default().to_string())
}

/// Like [`visible`], with another way to write such a character.
pub fn escaped(text: &str, except: &str, escape: fn(char) -> String) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut previous = ' ';
    for c in text.chars() {
        if is_hidden(previous, c) && !except.contains(c) {
            shown += &escape(c);
            previous = ' ';
        } else {
            shown.push(c);
            previous = c;
        }
    }
    shown
}

/// Whether a character is a control, a line separator, or one that Unicode calls ignorable by default.
fn is_hidden(previous: char, c: char) -> bool {
    match c {
        // Emoji and several scripts need the joiners, and the selectors of emoji style.
        '\u{200c}' | '\u{200d}' | '\u{fe0e}' | '\u{fe0f}' => previous.is_ascii(),
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}' => true,
        '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' => true,
        '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}' => true,
        '\u{fff0}'..='\u{fffb}' | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' => true,
        '\u{e0000}'..='\u{e0fff}' => true,
        _ => c.is_control(),
    }
}

/// Quotes a word for a shell, if it needs that.
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Quotes any bytes for a shell. Control characters and invalid UTF-8 need the `$'…'` form.
pub fn quoted_bytes(word: &[u8]) -> String {
    if let Some(text) = str::from_utf8(word).ok().filter(|text| visible(text, "") == *text) {
        return quoted(text);
    }
    let escape = |byte: &u8| match byte {
        b' '..=b'~' if !b"'\\".contains(byte) => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    format!("$'{}'", word.iter().map(escape).collect::<String>())
}

/// Returns the `--prefix` flag with its value, quoted for a shell.
pub fn prefix_flag(prefix: &[u8]) -> String {
    format!("--prefix{}{}", if prefix.starts_with(b"-") { '=' } else { ' ' }, quoted_bytes(prefix))
}
