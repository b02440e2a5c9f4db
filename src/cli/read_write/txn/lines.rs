//! etcdctl's line format of a transaction.
//!
//! ```text
//! mod("lock") = "0"
//! value("owner") != "n2"
//!
//! put lock mine
//!
//! get lock
//! ```
//!
//! The comparisons, the success operations and the failure operations are separated by empty lines. Words are unquoted
//! as in etcdctl, but what that would ignore is refused: surplus words, and a quote that is not closed. A comment does
//! not end a section.
//!
//! An error does not quote the line, because values may be secret.

use bytes::Bytes;
use lograft_client::v1;

use crate::cli::coordinate::lease;

/// A statement has at most this many words.
const MAX_WORDS: usize = 6;

const UNCLOSED: &str = "a quote is not closed";

/// Parses a transaction.
pub(super) fn parse(text: &str) -> Result<v1::TxnRequest, String> {
    let mut txn = v1::TxnRequest::default();
    let mut part = 0;
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        let at = |why: String| format!("line {number}: {why}");
        match part {
            _ if line.is_empty() => part += 1,
            _ if line.starts_with('#') => {}
            0 => txn.compare.push(comparison(line).map_err(at)?),
            1 => txn.success.push(statement(line, &['"', '\''], operation).map_err(at)?),
            2 => txn.failure.push(statement(line, &['"', '\''], operation).map_err(at)?),
            _ => return Err(at("too many sections: expected comparisons, success and failure".to_owned())),
        }
    }
    Ok(txn)
}

/// Splits a line into words, and builds a statement from them. A `#` begins a comment only once the statement is
/// complete, so that `put color #fff` has a value.
fn statement<T>(
    line: &str,
    quotes: &[char],
    build: impl Fn(&[&[u8]]) -> Result<T, String>,
) -> Result<T, String> {
    let mut words: Vec<Vec<u8>> = Vec::new();
    let mut rest = line.trim_ascii_start();
    loop {
        let is_last = rest.is_empty() || words.len() > MAX_WORDS;
        if is_last || rest.starts_with('#') {
            let built = build(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
            if is_last || built.is_ok() {
                return built;
            }
        }

        let (word, after) =
            if rest.starts_with(quotes) { unquote(rest)? } else { bare(rest, word_end(rest)) };
        if word_end(after) > 0 {
            return Err("text follows the closing quote: quote the whole word once".to_owned());
        }
        words.push(word);
        rest = after.trim_ascii_start();
    }
}

fn word_end(text: &str) -> usize {
    text.find(|letter: char| letter.is_ascii_whitespace()).unwrap_or(text.len())
}

fn bare(text: &str, end: usize) -> (Vec<u8>, &str) {
    (text.as_bytes()[..end].to_vec(), &text[end..])
}

/// Reads the quoted string at the start of `text`, and returns it with the text after its closing quote.
fn unquote(text: &str) -> Result<(Vec<u8>, &str), &'static str> {
    let (quote, mut rest) = text.split_at(1);
    if quote != "\"" {
        let (word, after) = rest.split_once(quote).ok_or(UNCLOSED)?;
        return Ok((word.into(), after));
    }

    let mut word = Vec::new();
    loop {
        let end = rest.find(['"', '\\']).ok_or(UNCLOSED)?;
        word.extend_from_slice(&rest.as_bytes()[..end]);
        if rest[end..].starts_with('"') {
            return Ok((word, &rest[end + 1..]));
        }
        rest = unescape(&rest[end + 1..], &mut word)
            .ok_or(r"a backslash in double quotes begins no escape of Go: write \\, or use single quotes")?;
    }
}

/// Appends what the escape at the start of `text` stands for, and returns the text after it.
fn unescape<'a>(text: &'a str, word: &mut Vec<u8>) -> Option<&'a str> {
    let number = |digits: std::ops::Range<usize>, radix| {
        text.get(digits)?.chars().try_fold(0, |number, digit| Some(number * radix + digit.to_digit(radix)?))
    };
    let (byte, length) = match *text.as_bytes().first()? {
        b'a' => (7, 1),
        b'b' => (8, 1),
        b't' => (9, 1),
        b'n' => (10, 1),
        b'v' => (11, 1),
        b'f' => (12, 1),
        b'r' => (13, 1),
        byte @ (b'\\' | b'"') => (byte.into(), 1),
        b'x' => (number(1..3, 16)?, 3),
        b'0'..=b'7' => (number(0..3, 8)?, 3),
        letter @ (b'u' | b'U') => {
            let length = if letter == b'u' { 5 } else { 9 };
            word.extend_from_slice(char::from_u32(number(1..length, 16)?)?.to_string().as_bytes());
            return Some(&text[length..]);
        }
        _ => return None,
    };
    word.push(u8::try_from(byte).ok()?);
    Some(&text[length..])
}

/// Parses a comparison such as `mod("key") = "7"`.
fn comparison(line: &str) -> Result<v1::Compare, String> {
    use v1::compare::{Operand, Result as Relation};
    const QUOTES: &[char] = &['"', '\'', '`'];
    const WRONG: &str = r#"not a comparison: write, for example, mod("key") = "7""#;

    let (target, rest) = line.split_once('(').ok_or(WRONG)?;
    let (key, rest) = if rest.starts_with(QUOTES) {
        unquote(rest)?
    } else {
        bare(rest, rest[..word_end(rest)].rfind(')').ok_or(WRONG)?)
    };
    statement(rest.strip_prefix(')').ok_or(WRONG)?, QUOTES, |words| {
        let [relation, operand] = *words else { return Err(WRONG.to_owned()) };
        let number = || {
            let number = String::from_utf8_lossy(operand).parse();
            number.map_err(|_| format!("{target}(…) must be compared with a number"))
        };
        let operand = match target {
            "value" | "val" => match field(operand) {
                (text, bytes) if bytes.is_empty() => Operand::Value(text),
                (_, bytes) => Operand::ValueBytes(bytes),
            },
            "version" | "ver" => Operand::Version(number()?),
            "create" | "c" => Operand::CreateRevision(number()?),
            "mod" | "m" => Operand::ModRevision(number()?),
            "lease" => Operand::Lease(number()?),
            _ => return Err("only value, version, create, mod and lease can be compared".to_owned()),
        };
        let result = match relation {
            b"=" => Relation::Equal,
            b"!=" => Relation::NotEqual,
            b">" => Relation::Greater,
            b"<" => Relation::Less,
            _ => return Err(WRONG.to_owned()),
        };
        let (key, key_bytes) = field(&key);
        Ok(v1::Compare {
            key,
            key_bytes,
            result: result.into(),
            operand: Some(operand),
            ..Default::default()
        })
    })
}

/// Parses an operation: `put key value`, `get key` or `del key`.
fn operation(words: &[&[u8]]) -> Result<v1::Op, String> {
    use v1::op::Op;
    const WRONG: &str = "not an operation: write put KEY VALUE, get KEY or del KEY, and quote a value with spaces; the only flags \
         are --ttl and --prefix";

    let set = |key, value, ttl_ms| {
        let (key, key_bytes) = field(key);
        let (value, value_bytes) = field(value);
        Op::Set(v1::SetRequest { key, key_bytes, value, value_bytes, ttl_ms, ..Default::default() })
    };
    let op = match *words {
        // A flag is neither a key nor a value.
        [_, word] | [_, word, _] | [_, _, word] if is_flag(word) && words[1] != b"--" => {
            return Err(WRONG.to_owned());
        }
        [_, b"--prefix" | b"--"] | [b"put" | b"set", b"--", _] => return Err(WRONG.to_owned()),
        [b"put" | b"set", key, value]
        | [b"put" | b"set", b"--", key, value]
        | [b"put" | b"set", key, b"--", value] => set(key, value, None),
        [b"put" | b"set", key, value, b"--ttl", ttl] | [b"put" | b"set", b"--ttl", ttl, key, value] => {
            let ttl = lease::ttl(&String::from_utf8_lossy(ttl))?;
            set(key, value, Some(ttl.as_millis().try_into().unwrap_or(u64::MAX)))
        }
        [b"get", key] | [b"get", b"--", key] => {
            let (key, key_bytes) = field(key);
            Op::Get(v1::GetRequest { key, key_bytes, ..Default::default() })
        }
        [b"get", b"--prefix", prefix] | [b"get", prefix, b"--prefix"] => {
            let (prefix, prefix_bytes) = field(prefix);
            Op::List(v1::ListRequest { prefix, prefix_bytes, ..Default::default() })
        }
        [b"del" | b"rm", key] | [b"del" | b"rm", b"--", key] => {
            let (key, key_bytes) = field(key);
            Op::Delete(v1::DeleteRequest { key, key_bytes, ..Default::default() })
        }
        [b"del" | b"rm", b"--prefix", prefix] | [b"del" | b"rm", prefix, b"--prefix"] => {
            let (prefix, prefix_bytes) = field(prefix);
            Op::DeleteRange(v1::DeleteRangeRequest { prefix, prefix_bytes, ..Default::default() })
        }
        _ => return Err(WRONG.to_owned()),
    };
    Ok(v1::Op { op: Some(op) })
}

/// Whether a word is a flag of an operation, here or in etcdctl.
fn is_flag(word: &[u8]) -> bool {
    let name = word.split(|byte| *byte == b'=').next().unwrap_or(word);
    matches!(name, b"--" | b"--ttl" | b"--lease" | b"--ignore-value" | b"--ignore-lease" | b"--prev-kv")
}

/// Returns a word for a text field, or else for its `_bytes` field.
fn field(word: &[u8]) -> (String, Bytes) {
    match str::from_utf8(word) {
        Ok(text) => (text.to_owned(), Bytes::new()),
        Err(_) => (String::new(), Bytes::copy_from_slice(word)),
    }
}

#[cfg(test)]
mod tests {
    use lograft_proto::json::parse_txn;
    use proptest::collection::vec;
    use proptest::prelude::any;
    use proptest::test_runner::TestRunner;

    use super::*;

    fn stored(line: &str) -> Vec<u8> {
        let txn = parse(&format!("\r\n{line}\r\n")).unwrap();
        let Some(v1::op::Op::Set(set)) = &txn.success[0].op else { panic!("{line} is not a put") };
        [set.value.as_bytes(), &set.value_bytes].concat()
    }

    #[test]
    fn the_transaction_syntax_of_etcdctl_is_parsed() {
        let text =
            "mod(\"a key\") > \"0\"\nvalue(b) != ''\n\nput 'a key' \"new value\"\ndel --prefix b/\n\nget b\n";
        let json = r#"{"compare":[{"key":"a key","result":"GREATER","mod_revision":0},
            {"key":"b","result":"NOT_EQUAL","value":""}],
            "success":[{"set":{"key":"a key","value":"new value"}},{"delete_range":{"prefix":"b/"}}],
            "failure":[{"get":{"key":"b"}}]}"#;
        assert_eq!(parse(text), parse_txn(json));
        assert_eq!(parse("\nget a").unwrap().success.len(), 1, "no comparison");
        let commented =
            parse("# free?\nmod(a) = 0 # it's new\n  \n# take it\nput a b # it's mine\n").unwrap();
        assert_eq!((commented.compare.len(), commented.success.len(), commented.failure.len()), (1, 1, 0));
    }

    #[test]
    fn any_value_survives_each_kind_of_quoting() {
        let cases =
            (vec(any::<u8>(), 0..20), r#"[^"'\s-][^\s]{0,12}"#, r"[^'\r\n]{0,12}", r"[^\x00-\x1f]{0,12}");
        let check = |(bytes, word, literal, text): (Vec<u8>, String, String, String)| {
            let hex: String = bytes.iter().map(|byte| format!(r"\x{byte:02x}")).collect();
            let octal: String = bytes.iter().map(|byte| format!(r"\{byte:03o}")).collect();
            assert_eq!(stored(&format!("put k \"{hex}\"")), bytes);
            assert_eq!(stored(&format!("put k \"{octal}\" --ttl 1m # why")), bytes);
            assert_eq!(stored(&format!("put k {word}")), word.as_bytes());
            assert_eq!(stored(&format!("put\tk  '{literal}'")), literal.as_bytes());

            let quoted = serde_json::Value::from(&*text);
            assert_eq!(stored(&format!("put k {quoted}")), text.as_bytes());
            let compare = comparison(&format!("value({quoted}) = {quoted}")).unwrap();
            assert_eq!(
                (&compare.key, compare.operand),
                (&text, Some(v1::compare::Operand::Value(text.clone())))
            );
            Ok(())
        };
        TestRunner::deterministic().run(&cases, check).unwrap();
    }

    #[test]
    fn a_parse_error_reports_its_line() {
        for (text, expected) in [
            ("mod(a = 7", "line 1: not a comparison"),
            ("mod(a) = 7 8", "line 1: not a comparison"),
            ("size(a) = 7", "line 1: only value, version"),
            ("mod(a) = b", "line 1: mod(…) must be compared with a number"),
            ("\nput a", "line 2: not an operation"),
            ("\nput a # no value", "line 2: not an operation"),
            ("\nput a two words", "line 2: not an operation"),
            ("\nput a --ignore-value", "line 2: not an operation"),
            ("\ndel --prefix", "line 2: not an operation"),
            ("\nput a b --ttl 5", "line 2: \"5\" is not a duration"),
            ("\nput a 'b", "line 2: a quote is not closed"),
            ("\nput \"a\"b", "line 2: text follows the closing quote"),
            ("\nput a \"\\d\"", "line 2: a backslash"),
            ("\nput a \"\\400\"", "line 2: a backslash"),
            ("\n\n\nget a", "line 4: too many sections: expected comparisons, success and failure"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
