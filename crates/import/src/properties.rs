//! Java's properties. Each key is the prefix, followed by a name with its dots.

use std::num::NonZeroUsize;

use java_properties::{LineContent, PropertiesIter};
use regex::{Captures, Regex};

use crate::documents::{self, PROFILE_NAMES};
use crate::env::check_separator;
use crate::file::{Contents, Invalid};

/// One assignment.
pub(crate) struct Property {
    line: usize,
    name: String,
    value: String,
}

/// Parses a file as `Properties.load` does, and returns its selected documents, or the only one. As in Spring Boot, the
/// comment `#---` or `!---` separates documents, and empty ones do not count.
pub(crate) fn parse(text: &str, selected: &[NonZeroUsize]) -> Result<Vec<Vec<Property>>, Invalid> {
    // The library drops a last line that ends with a backslash.
    let text = join_surrogates(text) + "\n\n";
    let lines: Vec<&str> = text.lines().flat_map(|line| line.split('\r')).collect();
    let line_at = |number: usize| lines.get(number - 1).copied().unwrap_or_default();

    let mut all = Vec::new();
    let mut document = Vec::new();
    for parsed in PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8) {
        let parsed = match parsed.map_err(|error| error.line_number().unwrap_or(1)) {
            Ok(parsed) => parsed,
            // The library also unescapes comments, such as `# see C:\users`.
            Err(line) if line_at(line).trim_start().starts_with(['#', '!']) => continue,
            Err(line) => return Err(Invalid::at(line, r"\u begins no character: write a backslash as \\")),
        };
        let line = parsed.line_number();
        match parsed.consume_content() {
            LineContent::KVPair(name, value) => document.push(Property { line, name, value }),
            LineContent::Comment(_) if matches!(line_at(line).trim_end(), "#---" | "!---") => {
                all.push(std::mem::take(&mut document));
            }
            LineContent::Comment(_) => {}
        }
    }
    all.push(document);
    all.retain(|document| !document.is_empty());

    let chosen = documents::select(all, selected, |document| {
        let profile = document.iter().find(|property| PROFILE_NAMES.contains(&&*property.name));
        documents::description(document[0].line, &document[0].name, profile.map(|profile| &*profile.value))
    })?;
    Ok(if chosen.is_empty() { vec![Vec::new()] } else { chosen })
}

/// Adds the keys of a document. Unlike Java, it refuses a name that occurs twice.
pub(crate) fn add(document: Vec<Property>, contents: &mut Contents) -> Result<(), Invalid> {
    for Property { line, name, value } in document {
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
            add(parse(&text, &[]).unwrap().remove(0), &mut contents).unwrap();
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
