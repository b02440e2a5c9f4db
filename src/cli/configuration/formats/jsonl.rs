//! Lines of JSON, which can represent every key.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lograft_client::Entry;
use lograft_continuous_backup::format_time;

/// How each line ends.
pub(crate) const LINE_END: &str = "}\n";

/// The value of a key with a deadline is nested, so that the importer of 0.6 refuses the line. It ignores unknown fields,
/// and would make the key permanent.
pub(crate) fn line(entry: &Entry, deadline_ms: Option<u64>) -> String {
    let mut line = Vec::with_capacity(entry.key().len() + entry.value().len() + 64);
    line.push(b'{');
    append_field(&mut line, "key", entry.key());
    line.push(b',');
    if let Some(at) = deadline_ms.map(format_time) {
        line.extend(format!("\"expiring\":{{\"at\":\"{at}\",").as_bytes());
    }
    append_field(&mut line, "value", entry.value());
    if deadline_ms.is_some() {
        line.push(b'}');
    }
    if !entry.value_type().is_none() {
        write!(line, ",\"type\":\"{}\"", entry.value_type()).expect("writing to a Vec cannot fail");
    }
    line.extend(LINE_END.as_bytes());
    String::from_utf8(line).expect("JSON should be UTF-8")
}

/// Appends a member of a JSON object. Bytes that are not UTF-8 become base64, and their name ends in 64.
fn append_field(line: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    line.push(b'"');
    line.extend(name.as_bytes());
    if let Ok(text) = str::from_utf8(bytes) {
        line.extend(b"\":");
        serde_json::to_writer(line, text).expect("a string should serialize");
    } else {
        line.extend(format!("64\":\"{}\"", STANDARD.encode(bytes)).as_bytes());
    }
}
