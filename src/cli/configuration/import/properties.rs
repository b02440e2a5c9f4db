//! Java's properties. Each key is the prefix, followed by a name with its dots.

use java_properties::{LineContent, PropertiesIter};
use regex::{Captures, Regex};

use super::env::check_separator;
use super::file::{Contents, Invalid};

/// Parses a file as `Properties.load` does, but refuses a name that occurs twice.
pub(super) fn parse(text: &str, contents: &mut Contents) -> Result<(), Invalid> {
    // The library drops a last line that ends with a backslash.
    let text = join_surrogates(text) + "\n\n";
    let is_comment: Vec<bool> = text
        .lines()
        .flat_map(|line| line.split('\r'))
        .map(|line| line.trim_start().starts_with(['#', '!']))
        .collect();

    for parsed in PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8) {
        let parsed = match parsed.map_err(|error| error.line_number().unwrap_or(1)) {
            Ok(parsed) => parsed,
            // The library also unescapes comments, such as `# see C:\users`.
            Err(line) if is_comment.get(line - 1) == Some(&true) => continue,
            Err(line) => return Err(Invalid::at(line, r"\u begins no character: write a backslash as \\")),
        };
        let line = parsed.line_number();
        let LineContent::KVPair(name, value) = parsed.consume_content() else { continue };
        if name.is_empty() {
            return Err(Invalid::at(line, "a name is empty"));
        }
        check_separator(&contents.prefix, &name).map_err(|why| Invalid::at(line, why))?;
        contents.add(line, [&contents.prefix, name.as_bytes()].concat(), value.into_bytes())?;
    }
    Ok(())
}

/// Java escapes a character beyond U+FFFF as two halves, which the library refuses.
fn join_surrogates(text: &str) -> String {
    let escape = Regex::new(r"\\\\|\\u([dD][89abAB][[:xdigit:]]{2})\\u([dD][c-fC-F][[:xdigit:]]{2})");
    let join = |found: &Captures<'_>| {
        let halves =
            found.iter().skip(1).flatten().filter_map(|half| u16::from_str_radix(half.as_str(), 16).ok());
        char::decode_utf16(halves).flatten().next().map_or_else(|| found[0].to_owned(), String::from)
    };
    escape.expect("a valid pattern").replace_all(text, join).into_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::btree_map;
    use proptest::test_runner::TestRunner;

    use super::*;

    #[test]
    fn what_java_escapes_is_read_back() {
        let escape = |text: &str| -> String {
            let escaped = text.encode_utf16().map(|unit| match u8::try_from(unit) {
                Ok(byte) if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
                Ok(byte) if b" :=#!\\".contains(&byte) => format!("\\{}", char::from(byte)),
                _ => format!("\\u{unit:04X}"),
            });
            escaped.collect()
        };
        let round_trip = |pairs: BTreeMap<String, String>| {
            let text: String =
                pairs.iter().map(|(name, value)| format!("{}={}\n", escape(name), escape(value))).collect();
            let mut contents = Contents::default();
            parse(&text, &mut contents).map_err(|invalid| invalid.why).unwrap();
            let imported = contents.records.iter().map(|(key, record)| (&key[..], &record.value[..]));
            assert!(
                imported.eq(pairs.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()))),
                "{text}"
            );
            Ok(())
        };
        TestRunner::deterministic().run(&btree_map("(?s).{1,8}", "(?s).{0,200}", 0..8), round_trip).unwrap();
    }
}
