//! Binary values that follow their command's JSON as raw bytes.
//!
//! ```text
//! {"command":"SET","key":"k","value_bytes":5000} NUL <the value>
//! ```
//!
//! JSON cannot contain a NUL byte, so the first one ends it. The values of a transaction follow each other without
//! separators: those of `success` and then those of `failure`, depth first.
//!
//! The values contain no NUL either: otherwise a client could put log records into them, which recovery would find
//! after a torn write. They use Consistent Overhead Byte Stuffing (Cheshire and Baker, 1999), which adds at most one
//! byte in 254. A byte `n` precedes `n - 1` bytes of the value, and stands for a NUL after them, unless `n` is 255 or
//! the value is complete.

use std::borrow::Cow;

use bytes::Bytes;

use super::time::{time_of, with_time};
use super::{Command, CommandError, malformed};

/// Shorter values stay base64, which costs them little.
pub(super) const MIN_RAW_BYTES: usize = 64;

/// The most bytes after one length byte.
pub(super) const MAX_RUN_BYTES: usize = 254;

/// The values to append to the JSON.
pub(super) struct RawValues<'a> {
    min_bytes: usize,
    values: Vec<&'a [u8]>,
}

impl<'a> RawValues<'a> {
    /// Collects the binary values that have at least `min_bytes`.
    pub(super) const fn new(min_bytes: usize) -> Self {
        Self { min_bytes, values: Vec::new() }
    }

    pub(super) const fn accepts(&self, value: &[u8]) -> bool {
        value.len() >= self.min_bytes
    }

    /// Adds a value, and returns its length.
    pub(super) fn push(&mut self, value: &'a [u8]) -> usize {
        self.values.push(value);
        value.len()
    }

    pub(super) fn append_to(self, json: &mut Vec<u8>) {
        if !self.values.is_empty() {
            json.push(0);
            self.values.into_iter().for_each(|value| stuff(value, json));
        }
    }
}

/// Splits an entry into its JSON and the rest, which is empty or begins with the NUL.
pub(super) fn split(entry: &[u8]) -> (&[u8], &[u8]) {
    entry.split_at(memchr::memchr(0, entry).unwrap_or(entry.len()))
}

/// Consumes the next value of `rest`, which has `len` bytes.
pub(super) fn take_value(len: usize, rest: &mut &[u8]) -> Result<Bytes, CommandError> {
    unstuff(rest, len).map(Bytes::from).ok_or_else(wrong_length)
}

pub(super) fn stuff(mut value: &[u8], out: &mut Vec<u8>) {
    while let Some(&first) = value.first() {
        if first == 0 {
            // Sparse data would pay for a search and a copy at every byte.
            out.push(1);
            value = &value[1..];
            continue;
        }
        let window = &value[..value.len().min(MAX_RUN_BYTES)];
        let nul = memchr::memchr(0, window);
        let run = &window[..nul.unwrap_or(window.len())];
        out.push(run.len() as u8 + 1);
        out.extend_from_slice(run);
        value = &value[run.len() + usize::from(nul.is_some())..];
    }
}

fn unstuff(rest: &mut &[u8], len: usize) -> Option<Vec<u8>> {
    let mut value = Vec::with_capacity(len.min(rest.len()));
    while value.len() < len {
        let run = usize::from(rest.split_off_first()?.checked_sub(1)?);
        value.extend_from_slice(rest.split_off(..run)?);
        if run < MAX_RUN_BYTES && value.len() < len {
            value.push(0);
        }
    }
    (value.len() == len).then_some(value)
}

pub(super) fn wrong_length() -> CommandError {
    malformed("the bytes after the JSON do not match its value_bytes")
}

/// Returns an entry with its raw values moved into the JSON, as base64. An invalid entry is returned as it is.
pub fn entry_as_json(entry: &[u8]) -> Cow<'_, [u8]> {
    let Some(Ok(command)) = entry.contains(&0).then(|| Command::decode(entry)) else { return entry.into() };
    let json = command.encode_with(RawValues::new(usize::MAX));
    Vec::from(time_of(entry).map(|time_ms| with_time(&json, time_ms)).unwrap_or(json)).into()
}
