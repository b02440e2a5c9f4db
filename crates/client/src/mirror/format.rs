//! The contents of a mirror's file: [`MAGIC`], a version (1 byte), and a body.
//!
//! The body is a CRC-32C (4 bytes, little-endian) of the prefixes and the rest, and then a `ListResponse` in protobuf,
//! with the [`Origin`] and the schemas as further fields. Up to release 0.6, a file had only the body.

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;

use super::Snapshot;
use super::origin::Origin;
use super::schemas::Schemas;
use crate::entry::revision_of;
use crate::{Entry, v1};

/// It has a byte that no text has, so that no setting or note begins with it by chance.
const MAGIC: &[u8] = b"lograft mirror\0";
const VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 4;

#[derive(Message)]
struct SavedSchemas {
    #[prost(message, repeated, tag = "101")]
    listed: Vec<v1::Schema>,
}

pub(super) fn encode(snapshot: &Snapshot, scope: &[u8]) -> Vec<u8> {
    let mut message = encode_list(snapshot.revision, snapshot.iter().map(Entry::to_wire).collect());
    message.extend(snapshot.origin.encode_to_vec());
    message.extend(SavedSchemas { listed: snapshot.schemas.listed.clone() }.encode_to_vec());
    [MAGIC, &[VERSION], &checksum(scope, &message), &message].concat()
}

pub(super) fn decode(bytes: &[u8], prefix: Bytes, scope: &[u8]) -> io::Result<Snapshot> {
    let body = match bytes.strip_prefix(MAGIC) {
        Some([VERSION, body @ ..]) => body,
        Some([_, ..]) => return Err(io::Error::other("it is corrupt, or was written by a newer release")),
        Some([]) | None => bytes,
    };
    let message = match body.split_first_chunk() {
        Some((stored, message)) if *stored == checksum(scope, message) && !message.is_empty() => message,
        Some(_) | None => return Err(io::Error::other("it is corrupt, or belongs to another prefix")),
    };

    let list = v1::ListResponse::decode(message)?;
    let entries = list.kvs.into_iter().map(Entry::from).map(|entry| (entry.key.clone(), entry)).collect();
    Ok(Snapshot {
        prefix,
        origin: Origin::decode(message)?.into(),
        schemas: Schemas::new(SavedSchemas::decode(message)?.listed).into(),
        revision: revision_of(list.header),
        entries,
        stored: None,
    })
}

/// Whether a file is empty, or a mirror of any prefix has written it. Of most files, it reads only the start.
pub(super) fn is_replaceable(mut file: impl Read) -> io::Result<bool> {
    let mut bytes = Vec::new();
    file.by_ref().take(MAGIC.len() as u64).read_to_end(&mut bytes)?;
    if bytes.is_empty() || bytes == MAGIC {
        return Ok(true);
    }

    // A body begins with the tag and length of the list's header, and the tag of its revision.
    if !matches!(bytes.get(CHECKSUM_BYTES..), Some([0x0a, 2..=11, 0x20, ..])) {
        return Ok(false);
    }
    file.read_to_end(&mut bytes)?;
    let message = &bytes[CHECKSUM_BYTES..];
    // Decoding skips unknown fields, so many other files decode too. They do not encode to the same bytes.
    Ok(v1::ListResponse::decode(message)
        .is_ok_and(|list| encode_list(revision_of(list.header), list.kvs) == message))
}

fn encode_list(revision: u64, kvs: Vec<v1::KeyValue>) -> Vec<u8> {
    let header = Some(v1::Header { revision, ..Default::default() });
    v1::ListResponse { header, kvs, ..Default::default() }.encode_to_vec()
}

fn checksum(prefix: &[u8], message: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(prefix), message).to_le_bytes()
}
