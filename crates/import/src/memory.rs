//! Estimates the memory that reading a file takes, so that a server can reserve it first.

use std::collections::BTreeMap;

use lograft_document::MAX_DEPTH;
use yaml_rust2::parser::{Event, Parser};

use crate::Format;
use crate::format::Named;

/// The copies of a file's text: decoded, without comments, parsed, and as keys and values.
const TEXT_COPIES: usize = 6;

/// The memory of one name or value beside its text: its tokens, its node and its record.
const PART_BYTES: usize = 256;

/// The memory of a table of TOML, which is the first node of a B-tree.
const TABLE_BYTES: usize = 1536;

/// Calls `reserve` with an estimate of the memory for [`Import::add_file`](crate::Import::add_file), and again with a
/// higher one if the file may have aliases. It leaves out the keys of a nested file, which `max_file_bytes` limits.
///
/// # Errors
/// Fails if `reserve` does.
pub fn reserve_for_reading<E>(
    name: &str,
    file: &[u8],
    format: Option<Format>,
    mut reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<(), E> {
    let count = |marks: &[u8]| file.iter().filter(|byte| marks.contains(byte)).count();
    let is_toml =
        format.map_or(Named::of(name) == Named::Format(Format::Toml), |format| format == Format::Toml);
    let tables = if is_toml { count(b"[{.") } else { 0 };
    let bytes = TEXT_COPIES * file.len() + PART_BYTES * count(b"\n\r,:=[{-?") + TABLE_BYTES * tables;
    reserve(bytes)?;
    if !file.contains(&b'&') {
        return Ok(());
    }
    reserve(bytes.saturating_add(copied_bytes(&encoding_rs::UTF_8.decode(file).0)))
}

/// Returns how much the anchors and aliases of YAML copy, without expanding them.
fn copied_bytes(text: &str) -> usize {
    let mut parser = Parser::new_from_str(text);
    let mut anchors = BTreeMap::new();
    // The anchor and the size so far of each collection that has not ended.
    let mut open: Vec<(usize, usize)> = Vec::new();
    let mut copied = 0_usize;
    while open.len() <= MAX_DEPTH + 1
        && let Ok((event, _)) = parser.next_token()
    {
        let (anchor, bytes) = match event {
            Event::StreamEnd => break,
            Event::Nothing | Event::StreamStart | Event::DocumentStart | Event::DocumentEnd => continue,
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                open.push((anchor, PART_BYTES));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => open.pop().unwrap_or_default(),
            Event::Scalar(text, _, anchor, _) => (anchor, PART_BYTES + TEXT_COPIES * text.len()),
            Event::Alias(anchor) => {
                let bytes = anchors.get(&anchor).copied().unwrap_or(0);
                copied = copied.saturating_add(bytes);
                (0, bytes)
            }
        };
        if anchor > 0 {
            anchors.insert(anchor, bytes);
            copied = copied.saturating_add(bytes);
        }
        if let Some((_, total)) = open.last_mut() {
            *total = total.saturating_add(bytes);
        }
    }
    copied
}
