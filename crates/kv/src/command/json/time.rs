//! The leader's time in a log entry: `{"command":"SET","key":"k","value":"v","time_ms":1798761600000}`.
//!
//! The time is always the last field. It applies to its own entry and to the following entries that have none, so the
//! leader adds it only to the first entry of each batch. The history records it, and measures its age by it.

use std::borrow::Cow;

use bytes::Bytes;

use super::{Parts, raw};

const NAME: &[u8] = b",\"time_ms\":";

/// The most bytes that [`with_time`] adds to a command.
pub const MAX_TIME_BYTES: usize = NAME.len() + u64::MAX.ilog10() as usize + 1;

/// Returns an encoded command with a time, in milliseconds since the Unix epoch. Replaces any time that it has.
pub fn with_time(command: &[u8], time_ms: u64) -> Bytes {
    let Parts { json: bare, raw, .. } = Parts::new(command);
    let Some(fields) = bare.trim_ascii_end().strip_suffix(b"}") else {
        return Bytes::copy_from_slice(command);
    };
    [fields, NAME, time_ms.to_string().as_bytes(), b"}", raw].concat().into()
}

/// Splits an entry's JSON into its command and its time, which is 0 if the entry has none.
pub(super) fn split_time(entry: &[u8]) -> (Cow<'_, [u8]>, u64) {
    find_time(entry).map_or((entry.into(), 0), |(fields, time_ms)| ([fields, b"}"].concat().into(), time_ms))
}

/// Returns the time of an entry, if it has one.
pub fn time_of(entry: &[u8]) -> Option<u64> {
    Some(find_time(raw::split(entry).0)?.1)
}

fn find_time(entry: &[u8]) -> Option<(&[u8], u64)> {
    let rest = entry.strip_suffix(b"}")?;
    let (rest, digits) = rest.split_at(rest.iter().rposition(|byte| !byte.is_ascii_digit())? + 1);
    Some((rest.strip_suffix(NAME)?, str::from_utf8(digits).ok()?.parse().ok()?))
}
