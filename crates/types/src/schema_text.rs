//! The size of a schema, which does not count the white space between its tokens.

use crate::MAX_SCHEMA_BYTES;

/// Returns the text to store: `json` itself, or without its white space if only that is within the limit.
///
/// # Errors
/// Says how large the schema is, if it exceeds [`MAX_SCHEMA_BYTES`] even so.
pub fn within_limit(json: String) -> Result<String, String> {
    if json.len() <= MAX_SCHEMA_BYTES {
        return Ok(json);
    }
    let compact = compact(&json);
    match compact.len() {
        // An empty text would delete the schema.
        0 => Err("the schema is empty".to_owned()),
        1..=MAX_SCHEMA_BYTES => Ok(compact),
        bytes => Err(format!(
            "the schema is {bytes} bytes without its white space, the limit is {MAX_SCHEMA_BYTES}: remove its \
             descriptions, or split the prefix"
        )),
    }
}

fn compact(json: &str) -> String {
    let mut compact = String::new();
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut follows_space = false;
    for char in json.chars() {
        if !is_in_string && matches!(char, ' ' | '\t' | '\n' | '\r') {
            follows_space = true;
            continue;
        }
        // Joining `1 2` would turn a syntax error into a number.
        let is_word = |char: char| char.is_alphanumeric() || matches!(char, '.' | '-' | '+');
        if follows_space && is_word(char) && compact.ends_with(is_word) {
            compact.push(' ');
        }
        compact.push(char);
        follows_space = false;
        is_in_string ^= char == '"' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
    }
    compact
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn white_space_is_dropped_only_between_tokens_and_only_if_necessary() {
        let json = r#"{ "a \" b\\" : [ 1 , "c d", 2 3 ] }"#;
        assert_eq!(within_limit(json.to_owned()).unwrap(), json);

        let padding = " ".repeat(MAX_SCHEMA_BYTES + 1);
        assert_eq!(within_limit(format!("{json}{padding}")).unwrap(), r#"{"a \" b\\":[1,"c d",2 3]}"#);
        assert!(within_limit(format!("\"{padding}\"")).unwrap_err().contains("262147 bytes"));
        assert!(within_limit(padding).is_err());
    }
}
