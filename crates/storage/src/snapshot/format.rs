//! The frame of a snapshot: its header, block end lines and trailer. No I/O; `docs/FORMAT.md` describes the lines.
//!
//! Each of these lines has one canonical encoding, and decoding accepts no other, so every bit is significant.

use lograft_types::mismatch::Mismatch;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use lograft_types::{ClusterId, EntryId, LogIndex, MAX_MEMBERSHIP_BYTES, Membership, Revision, Term};

use crate::outline::{LogOutline, MAX_OUTLINE_BYTES};
use crate::state::plausible;

/// The format that this program writes, and the newest that it reads.
pub const SNAPSHOT_FORMAT: u32 = 2;
/// The longest header line: the largest configuration and outline, plus space for the other fields.
pub(super) const MAX_HEADER_BYTES: usize = MAX_MEMBERSHIP_BYTES + MAX_OUTLINE_BYTES + 512;
/// The longest last line of a block.
pub(super) const MAX_BLOCK_END_BYTES: usize =
    r#"{"block":18446744073709551615,"keys":18446744073709551615,"crc32c":4294967295}"#.len() + 1;
/// What every header begins with; the number of the format follows.
const FORMAT_FIELD: &[u8] = b"{\"format\":";

/// Identifies a snapshot: two files with the same id have the same plain bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotId {
    /// The snapshot's last included index.
    pub index: LogIndex,
    /// The CRC-32C in the trailer, which covers the whole file.
    pub crc32c: u32,
}

impl SnapshotId {
    /// The CRC-32C of every byte of the file, the end of the trailer included.
    pub(super) fn whole_file_crc(self) -> u32 {
        crc32c::crc32c_append(self.crc32c, uncovered(self.crc32c).as_bytes())
    }
}

/// The end of the trailer, which its CRC does not cover.
fn uncovered(crc32c: u32) -> String {
    format!(",\"crc32c\":{crc32c}}}\n")
}

/// The metadata in a snapshot's first line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The cluster that the snapshot belongs to.
    pub cluster: ClusterId,
    /// The last entry that was applied to the state; its index is at least 1.
    pub last: EntryId,
    /// The store's revision.
    pub revision: Revision,
    /// The hash of the state.
    pub state_hash: u128,
    /// The configuration as of that entry.
    pub configuration: Membership,
    /// The number of keys in the state.
    pub keys: u64,
    /// The outline of the entries up to `last`. It omits those with which a new cluster reaches its level.
    pub outline: LogOutline,
}

/// Why a frame line cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    /// A newer version of Lograft wrote the line.
    Newer(String),
    Corrupt(String),
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawHeader {
    format: u32,
    cluster: ClusterId,
    index: LogIndex,
    term: u64,
    revision: Revision,
    state_hash: String,
    configuration: Membership,
    keys: u64,
    #[serde(default, skip_serializing_if = "LogOutline::is_empty")]
    outline: LogOutline,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    needs: Option<Needs>,
}

/// What a reader needed, according to some commits before release 0.1. It has no effect.
#[derive(Serialize, Deserialize)]
struct Needs {
    level: u32,
    version: String,
}

impl Defect {
    pub(super) fn newer_format_version(format: u64) -> Self {
        Self::Newer(format!(
            "the snapshot has format {format}, but this version supports formats up to {SNAPSHOT_FORMAT}"
        ))
    }
}

impl SnapshotHeader {
    /// Encodes the header's line.
    ///
    /// # Panics
    /// Panics if the header is invalid, which is a bug in the caller.
    pub(super) fn encode(&self) -> Vec<u8> {
        let checked = self.check();
        assert!(checked.is_ok(), "cannot encode an invalid snapshot header: {checked:?}");
        line(&RawHeader {
            format: SNAPSHOT_FORMAT,
            cluster: self.cluster,
            index: self.last.index,
            term: self.last.term.get(),
            revision: self.revision,
            state_hash: format!("{:032x}", self.state_hash),
            configuration: self.configuration.clone(),
            keys: self.keys,
            outline: self.outline.clone(),
            needs: None,
        })
    }

    /// Decodes the first line of a file.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Defect> {
        if let Some(format) = newer_format(bytes) {
            return Err(Defect::newer_format_version(format));
        }
        let raw: RawHeader = parse("the header", bytes).map_err(|defect| {
            match Mismatch::unknown_name::<RawHeader>(bytes) {
                // The first block's checksum was valid, so an unknown name comes from a newer version.
                Some(unknown) => Defect::Newer(format!("the header: {unknown}")),
                None => defect,
            }
        })?;
        let corrupt = |what: &str| Defect::Corrupt(format!("the header has {what}"));
        if raw.format != SNAPSHOT_FORMAT {
            return Err(corrupt("an invalid format version"));
        }
        let header = Self {
            cluster: raw.cluster,
            last: EntryId::new(Term::new(raw.term), raw.index),
            revision: raw.revision,
            state_hash: u128::from_str_radix(&raw.state_hash, 16)
                .map_err(|_| corrupt("an invalid state hash"))?,
            configuration: raw.configuration,
            keys: raw.keys,
            outline: raw.outline,
        };
        header.check().map_err(Defect::Corrupt)?;
        if raw.state_hash != format!("{:032x}", header.state_hash) {
            return Err(corrupt("a non-canonical state hash"));
        }
        Ok(header)
    }

    fn check(&self) -> Result<(), String> {
        plausible(self.last)?;
        if self.last.index == LogIndex::ZERO || self.last.term == Term::ZERO {
            return Err(format!("the last included entry {} is invalid", self.last));
        }
        if self.configuration.index > self.last.index {
            return Err(format!(
                "the configuration has index {}, after the last entry {} that the snapshot includes",
                self.configuration.index, self.last
            ));
        }
        if !self.outline.fits_snapshot(self.last) {
            return Err("the outline of the log is invalid".to_owned());
        }
        self.configuration.check().map_err(|error| error.to_string())
    }
}

/// Whether these bytes look like the beginning of a snapshot.
pub fn has_snapshot_prefix(bytes: &[u8]) -> bool {
    bytes.starts_with(FORMAT_FIELD)
}

/// Returns the format number at the beginning of a file, if it is newer than this program's.
pub(super) fn newer_format(bytes: &[u8]) -> Option<u64> {
    let rest = bytes.strip_prefix(FORMAT_FIELD)?;
    let digits = rest.iter().position(|byte| !byte.is_ascii_digit())?;
    let format = std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()?;
    (format > u64::from(SNAPSHOT_FORMAT)).then_some(format)
}

/// A backup's time and version, in a line after the trailer. The stamp is not part of the snapshot, which holds only
/// the state so that every node writes the same bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupStamp {
    /// When the backup was taken, in UTC, as in RFC 3339.
    pub taken_at: String,
    /// The Lograft version of the node that produced the backup.
    pub version: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StampLine {
    backup: BackupStamp,
    /// The CRC-32C of the line before `,"crc32c":`.
    crc32c: u32,
}

impl BackupStamp {
    /// Encodes the stamp as the line that follows the snapshot.
    pub fn encode(&self) -> Vec<u8> {
        let mut stamp = StampLine { backup: self.clone(), crc32c: 0 };
        let bytes = line(&stamp);
        stamp.crc32c = crc32c::crc32c(&bytes[..bytes.len() - uncovered(0).len()]);
        line(&stamp)
    }

    /// Decodes the last line of a file; `None` if it is no stamp.
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<Self>, Defect> {
        if !bytes.starts_with(b"{\"backup\":") {
            return Ok(None);
        }
        let StampLine { backup, .. } = parse("the backup stamp", bytes)?;
        if backup.encode() == bytes {
            Ok(Some(backup))
        } else {
            Err(Defect::Corrupt("the checksum of the backup stamp is wrong".to_owned()))
        }
    }
}

/// The last line of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BlockEnd {
    /// The block's number, counted from 0.
    pub(super) block: u64,
    /// The number of keys in the block.
    pub(super) keys: u64,
    /// The CRC-32C of the block's bytes before this line. The first block begins with the header.
    pub(super) crc32c: u32,
}

impl BlockEnd {
    pub(super) fn encode(&self) -> Vec<u8> {
        line(self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Defect> {
        parse("the end of a block", bytes)
    }
}

/// The last line of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Trailer {
    pub(super) end: End,
    /// The CRC-32C of every byte of the file before `,"crc32c":` in this line.
    pub(super) crc32c: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct End {
    /// The number of keys in the snapshot.
    pub(super) keys: u64,
    /// The number of bytes before the trailer.
    pub(super) bytes: u64,
    /// Where each block begins.
    pub(super) blocks: Vec<u64>,
}

impl Trailer {
    /// Encodes the trailer of a file. `crc32c_before` is the CRC of all bytes before it.
    pub(super) fn encode(end: End, crc32c_before: u32) -> (Self, Vec<u8>) {
        let mut trailer = Self { end, crc32c: 0 };
        trailer.crc32c = trailer.expected_crc(crc32c_before);
        let bytes = line(&trailer);
        (trailer, bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Defect> {
        parse("the trailer", bytes)
    }

    /// The CRC that this trailer should have. `crc32c_before` is the CRC of all bytes before it.
    pub(super) fn expected_crc(&self, crc32c_before: u32) -> u32 {
        let bytes = line(self);
        let covered = bytes.len() - uncovered(self.crc32c).len();
        crc32c::crc32c_append(crc32c_before, &bytes[..covered])
    }
}

fn line(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(value).expect("a snapshot's framing lines should serialize to JSON");
    bytes.push(b'\n');
    bytes
}

/// Parses a line, accepting only the canonical encoding that [`line()`] produces.
fn parse<T: Serialize + DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, Defect> {
    // The parser's message may quote a field name from the file, so replace control characters.
    let describe = |error: serde_json::Error| error.to_string().replace(char::is_control, "?");
    let value: T = serde_json::from_slice(bytes)
        .map_err(|error| Defect::Corrupt(format!("{what}: {}", describe(error))))?;
    if line(&value) == bytes {
        Ok(value)
    } else {
        Err(Defect::Corrupt(format!("{what} is not canonically encoded")))
    }
}
