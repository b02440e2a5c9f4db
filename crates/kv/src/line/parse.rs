//! The parser for snapshot lines.

use bytes::Bytes;
use lograft_types::mismatch::Mismatch;
use lograft_types::{LeaseId, Revision, ValueType};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::field::Field;
use super::parse_change::{change_error, take_change, take_field};
use super::{
    AccessLine, CompactedThroughLine, ExpiredDeadlineLine, ExpiredRequestsLine, LeaseClockLine, LeaseLine,
    Line, OwnedLine,
};
use crate::command::effect::VersionedValue;
use crate::map::key::Key;
use crate::map::stored_value::StoredValue;
use crate::store::cluster_state::{ClusterState, StoredLevel};
use crate::text::{Base64, skip};

/// An error in the lines of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    /// The line type is unknown: a newer version wrote it.
    #[error("line {line}: unknown type of line {name:?}")]
    UnknownType {
        /// The line's number in its block, counted from 1.
        line: u64,
        /// The name of the line's first field.
        name: String,
    },
    /// The line type is known, but a field, variant or feature level is not: a newer version wrote it.
    #[error("line {line}: {reason}")]
    UnknownField {
        /// The line's number in its block, counted from 1.
        line: u64,
        /// The parser's message, which names the unknown field or variant.
        reason: String,
    },
    /// The line is invalid, or not in the canonical encoding.
    #[error("line {line}: {reason}")]
    Malformed {
        /// The line's number in its block, counted from 1.
        line: u64,
        /// A description of the problem.
        reason: String,
    },
    /// The lines of a block are not strictly ascending.
    #[error("line {line}: keys are not in strictly ascending order")]
    OutOfOrder {
        /// The line's number in its block, counted from 1.
        line: u64,
    },
    /// The first key of a block does not sort after the last key of the previous block.
    #[error("keys are not in strictly ascending order across blocks")]
    BlocksOutOfOrder,
    /// A key was changed after the store's revision.
    #[error("a key has mod_revision {found}, but the store is at revision {revision}")]
    Revision {
        /// The key's mod_revision.
        found: Revision,
        /// The store's revision.
        revision: Revision,
    },
    /// The history has a gap, or its records contradict each other.
    #[error("invalid history at revision {revision}: a change is missing, repeated or out of order")]
    History {
        /// The first revision that is invalid or missing.
        revision: Revision,
    },
    /// Two request records have the same id, or there are too many records.
    #[error("invalid request records ({found} read): duplicate request id, or too many records")]
    Requests {
        /// The number of records up to and including the first invalid one.
        found: usize,
    },
    /// A key is attached to a lease that does not exist.
    #[error("a key is attached to lease {lease}, which does not exist")]
    NoLease {
        /// The lease.
        lease: LeaseId,
    },
}

impl LineError {
    /// Whether the error points to a newer version rather than to corruption, provided that the checksum is valid.
    pub const fn is_newer(&self) -> bool {
        matches!(self, Self::UnknownType { .. } | Self::UnknownField { .. })
    }
}

/// A line, and its length in bytes.
type ParsedLine = (OwnedLine, usize);

/// Parses the first line of `lines`. `number` is its line number in the block, for error messages.
///
/// # Errors
/// Fails if the line is not exactly as [`Line::append_to`] writes it.
pub(crate) fn parse_line(lines: &[u8], number: u64) -> Result<ParsedLine, LineError> {
    let parse_change = || {
        let mut rest = lines;
        take_change(&mut rest).map(|change| (Line::Change(change), lines.len() - rest.len()))
    };
    let with_key = parse_pair(lines).or_else(parse_change).or_else(|| parse_tombstone(lines));
    with_key.map_or_else(|| parse_other(lines, number), Ok)
}

/// Parses the first line if it holds a key and value. Accepts only the canonical encoding of
/// [`Line::append_to`].
fn parse_pair(lines: &[u8]) -> Option<ParsedLine> {
    let mut rest = lines;
    skip(&mut rest, b"{")?;
    let key = &*Field::take(&mut rest, "key")?;
    let value = take_field(&mut rest, "value")?;
    let metadata = take_metadata(&mut rest).filter(|_| !key.is_empty())?;
    skip(&mut rest, b"}\n")?;
    // A decoder's buffer may be in a larger size class, and shrinking it would not move it.
    let versioned = VersionedValue { value: Bytes::copy_from_slice(&value), ..metadata };
    let length = lines.len() - rest.len();
    Some((Line::Pair(Key::from(key), StoredValue::with_line(key, versioned, length as u64)), length))
}

/// Parses the first line if it holds a tombstone in the canonical encoding.
fn parse_tombstone(lines: &[u8]) -> Option<ParsedLine> {
    let mut rest = lines;
    skip(&mut rest, b"{")?;
    let key = Field::take(&mut rest, "deleted").filter(|key| !key.is_empty())?;
    skip(&mut rest, b",\"revision\":")?;
    let revision = Revision::new(take_number(&mut rest)?);
    skip(&mut rest, b"}\n")?;
    Some((Line::Tombstone(Key::from(&*key), revision), lines.len() - rest.len()))
}

/// Consumes the revisions, version, lease and type of a key, and returns them with an empty value.
pub(super) fn take_metadata(rest: &mut &[u8]) -> Option<VersionedValue> {
    skip(rest, b",\"create_revision\":")?;
    let create_revision = Revision::new(take_number(rest)?);
    skip(rest, b",\"mod_revision\":")?;
    let mod_revision = Revision::new(take_number(rest)?);
    skip(rest, b",\"version\":")?;
    let version = take_number(rest)?;
    let lease = match skip(rest, b",\"lease\":") {
        Some(()) => LeaseId::new(take_number(rest).filter(|lease| *lease > 0)?),
        None => LeaseId::NONE,
    };
    let value_type = match skip(rest, b",\"type\":\"") {
        Some(()) => take_type(rest)?,
        None => ValueType::NONE,
    };
    Some(VersionedValue { value: Bytes::new(), create_revision, mod_revision, version, lease, value_type })
        .filter(is_possible)
}

/// Consumes a type other than [`ValueType::NONE`], and its closing quote.
fn take_type(rest: &mut &[u8]) -> Option<ValueType> {
    let end = memchr::memchr(b'"', rest)?;
    let value_type: ValueType = str::from_utf8(&rest[..end]).ok()?.parse().ok()?;
    *rest = &rest[end + 1..];
    (!value_type.is_none()).then_some(value_type)
}

/// Consumes a decimal number without leading zeros, as [`Line::append_to`] writes it.
pub(super) fn take_number(rest: &mut &[u8]) -> Option<u64> {
    let digits = rest.iter().take(20).take_while(|byte| byte.is_ascii_digit()).count();
    let (digits, after) = rest.split_at(digits);
    *rest = after;
    if digits.is_empty() || (digits.len() > 1 && digits[0] == b'0') {
        return None;
    }
    digits
        .iter()
        .try_fold(0_u64, |number, digit| number.checked_mul(10)?.checked_add(u64::from(digit - b'0')))
}

/// Parses a first line that has no key, or explains why a line with a key was rejected.
fn parse_other(lines: &[u8], number: u64) -> Result<ParsedLine, LineError> {
    let length = lines.iter().position(|byte| *byte == b'\n').map_or(lines.len(), |end| end + 1);
    let line = &lines[..length];
    let parsed = match first_field(line) {
        Some("key" | "key64") | None => Err(rejection::<RawPair>(line)),
        Some("deleted" | "deleted64") => Err(rejection::<RawTombstone>(line)),
        Some("feature_level") => {
            if let Ok(level) = parse_json::<StoredLevel>(line) {
                level.supported().map_err(|reason| LineError::UnknownField { line: number, reason })?;
            }
            parse_json(line).map(ClusterState::refreshed).map(Line::Cluster)
        }
        Some("access") => parse_json(line).map(|AccessLine { access }| Line::Access(access)),
        Some("schema_of") => parse_json(line).map(Line::Schema),
        Some("forgotten") => {
            parse_json(line).map(|CompactedThroughLine { through }| Line::CompactedThrough(through))
        }
        Some("lease_clock_ms") => {
            parse_json(line).map(|LeaseClockLine { lease_clock_ms }| Line::LeaseClock(lease_clock_ms))
        }
        Some("lease") => parse_lease(line),
        Some("forgotten_deadline_s") => parse_json(line)
            .map(|ExpiredDeadlineLine { forgotten_deadline_s }| Line::ExpiredDeadline(forgotten_deadline_s)),
        Some("forgotten_requests") => {
            parse_json(line).map(|ExpiredRequestsLine { through, user }| Line::ExpiredRequests(user, through))
        }
        Some("request") => parse_json(line).map(Line::Request),
        Some("history_limit_bytes") => parse_json(line).map(Line::History),
        Some("change") => Err(change_error(line)),
        // An unknown type takes precedence over any other error in the line.
        Some(name) => return Err(LineError::UnknownType { line: number, name: name.to_owned() }),
    };
    let parsed = parsed.map_err(|mismatch| line_error(number, &mismatch))?;

    let mut again = Vec::with_capacity(length);
    parsed.append_to(&mut again);
    if parsed.is_omitted() || again != line {
        return Err(line_error(
            number,
            &Mismatch::Other("the line is not in the canonical encoding".to_owned()),
        ));
    }
    Ok((parsed, length))
}

/// Tells a line of a newer version from a corrupt one.
fn line_error(line: u64, mismatch: &Mismatch) -> LineError {
    let reason = mismatch.to_string();
    match mismatch {
        Mismatch::UnknownField(_) | Mismatch::UnknownVariant(_) => LineError::UnknownField { line, reason },
        Mismatch::MissingField(_) | Mismatch::InvalidType { .. } | Mismatch::Other(_) => {
            LineError::Malformed { line, reason }
        }
    }
}

/// The name of a line's first field, if it is spelled without escapes.
fn first_field(line: &[u8]) -> Option<&str> {
    let name = line.strip_prefix(b"{\"")?;
    let end = name.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
    let name = name[end..].starts_with(b"\":").then_some(&name[..end])?;
    std::str::from_utf8(name).ok()
}

/// The fields that a pair's line may have.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "only serde's error is used")]
struct RawPair {
    key: Option<String>,
    key64: Option<Base64>,
    value: Option<String>,
    value64: Option<Base64>,
    create_revision: Revision,
    mod_revision: Revision,
    version: u64,
    #[serde(default)]
    lease: LeaseId,
    #[serde(default, rename = "type")]
    value_type: ValueType,
}

/// The fields that a tombstone's line may have.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "only serde's error is used")]
struct RawTombstone {
    deleted: Option<String>,
    deleted64: Option<Base64>,
    revision: Revision,
}

/// Whether the revisions and version are valid for a key. The first change has revision 2.
fn is_possible(&VersionedValue { create_revision, mod_revision, version, .. }: &VersionedValue) -> bool {
    create_revision > Revision::EMPTY_STORE && mod_revision >= create_revision && version > 0
}

fn parse_json<T: DeserializeOwned>(line: &[u8]) -> Result<T, Mismatch> {
    serde_json::from_slice(line).map_err(|error| {
        // The message may quote a field's name, control characters included.
        let other = || Mismatch::Other(error.to_string().replace(char::is_control, "?"));
        Mismatch::unknown_name::<T>(line).unwrap_or_else(other)
    })
}

fn parse_lease(line: &[u8]) -> Result<OwnedLine, Mismatch> {
    let lease: LeaseLine = parse_json(line)?;
    if lease.id == LeaseId::NONE || lease.left_ms > lease.ttl_ms {
        return Err(Mismatch::Other("invalid lease: the id is 0, or left_ms exceeds ttl_ms".to_owned()));
    }
    Ok(Line::Lease(lease.id, lease.into_lease()))
}

/// Describes a line that [`parse_pair`] or [`parse_tombstone`] rejected. `T` has the fields that it may have.
fn rejection<T: DeserializeOwned>(line: &[u8]) -> Mismatch {
    let why = "not in the canonical encoding, or with an impossible key, revision or version";
    parse_json::<T>(line).err().unwrap_or_else(|| Mismatch::Other(why.to_owned()))
}
