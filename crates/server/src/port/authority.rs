//! Lets a gRPC call have any `:authority`, as etcd does.
//!
//! Clients send lists of endpoints there, socket paths, or nothing. The HTTP/2 library resets such a stream before any
//! handler sees it. So every value that is no valid authority is replaced with [`PLACEHOLDER`] in the byte stream, and
//! [`check`] refuses the request unless it is a gRPC call. This module finds the header blocks, and [`hpack`] edits
//! them.
//!
//! # Invariants
//! This runs on every port, after TLS and before a request is authenticated. The fuzz target `authority` checks that:
//!
//! - A connection that gets no placeholder is not changed.
//! - The result does not depend on how the bytes are split into reads.
//! - Only one incomplete header block is held back, and no more of it than the library would buffer.
//!
//! The library still validates all that it receives, so a client gains nothing that it could not have sent itself.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod hpack;
pub(super) mod reader;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::mem;
use std::ops::Range;

use axum::http::Request;
use lograft_admission::reservations::MAX_HEAD_BYTES;
use lograft_api::grpc::is_grpc;
use lograft_service::{Error, Reason};

/// A valid authority that names no host. It is short, because it may take the place of a single byte.
const PLACEHOLDER: &str = "!";

/// The client's connection preface, and the length of a frame's header (RFC 9113 §3.4, §4.1).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;

// The HTTP/2 library closes a connection with a larger frame, or with more frames in a header block.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
const MAX_BLOCK_FRAMES: usize = 7;

// Frame types and flags (RFC 9113 §6.2, §6.10).
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// Refuses a request whose authority was replaced, unless it is a gRPC call.
///
/// # Errors
/// [`Reason::ForbiddenOrigin`] for such a request.
pub(super) fn check<B>(request: &Request<B>) -> Result<(), Error> {
    let is_replaced = request.uri().authority().is_some_and(|authority| authority.as_str() == PLACEHOLDER);
    if is_replaced && !is_grpc(request) {
        return Err(Error::rejected(
            Reason::ForbiddenOrigin,
            "the :authority header is invalid: send HOST:PORT",
        ));
    }
    Ok(())
}

/// Follows the bytes that a client sends, however they are split. See the [module](self).
#[derive(Debug, Default)]
pub(super) struct AuthorityRepair {
    /// How much of the preface has arrived.
    preface_bytes: usize,
    /// The remaining bytes of a frame that has no headers.
    skip_bytes: usize,
    /// An incomplete frame header or header block.
    held: Vec<u8>,
    table: hpack::Table,
    /// Set after [`Stop::Malformed`].
    is_done: bool,
}

/// Why the next bytes cannot be read.
enum Stop {
    Incomplete,
    /// They are not HTTP/2. The library serves another protocol or closes the connection, so the rest is left to it.
    Malformed,
}

impl AuthorityRepair {
    /// Takes the next bytes of the connection, and returns those for the library. If borrowed, they are a prefix of
    /// `bytes`.
    pub(super) fn apply<'a>(&mut self, bytes: &'a [u8]) -> Cow<'a, [u8]> {
        if self.held.is_empty() {
            let (repaired, used) = self.scan(bytes);
            self.held.extend_from_slice(&bytes[used..]);
            return repaired;
        }

        let mut held = mem::take(&mut self.held);
        held.extend_from_slice(bytes);
        let (repaired, used) = self.scan(&held);
        let repaired = repaired.into_owned();
        // A new buffer, so that an idle connection keeps no large one.
        self.held = if used == 0 { held } else { held[used..].to_vec() };
        Cow::Owned(repaired)
    }

    /// Whether the incomplete header block is so far beyond the limit that the connection must be closed. The library
    /// would answer with 431, but only after it has buffered up to seven frames.
    pub(super) const fn is_overfull(&self) -> bool {
        self.held.len() > 2 * MAX_HEAD_BYTES
    }

    /// Repairs as much of `bytes` as is complete. Also returns how many bytes that is.
    fn scan<'a>(&mut self, bytes: &'a [u8]) -> (Cow<'a, [u8]>, usize) {
        let mut edits = Edits::new(bytes);
        let mut used = 0;
        while used < bytes.len() {
            match self.step(&mut edits, used) {
                Ok(len) => used += len,
                Err(Stop::Incomplete) => break,
                Err(Stop::Malformed) => self.is_done = true,
            }
        }
        (edits.finish(used), used)
    }

    /// Reads the preface, frame or header block at `start`. Returns how many bytes it has used.
    fn step(&mut self, edits: &mut Edits<'_>, start: usize) -> Result<usize, Stop> {
        let bytes = &edits.original[start..];
        if self.is_done {
            return Ok(bytes.len());
        }
        if let Some(expected) = PREFACE.get(self.preface_bytes) {
            self.preface_bytes += 1;
            return if bytes[0] == *expected { Ok(1) } else { Err(Stop::Malformed) };
        }

        if self.skip_bytes == 0 {
            let head = Head::read(bytes)?;
            if head.kind == HEADERS {
                let (block, len) = read_block(head, bytes)?;
                if let Cow::Owned(repaired) = self.table.repair(&block).ok_or(Stop::Malformed)? {
                    write_block(head, &repaired, edits.replace(start..start + len));
                }
                return Ok(len);
            }
            self.skip_bytes = HEAD_BYTES + head.payload_bytes;
        }
        let len = self.skip_bytes.min(bytes.len());
        self.skip_bytes -= len;
        Ok(len)
    }
}

/// The header of a frame.
#[derive(Clone, Copy)]
struct Head {
    payload_bytes: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Head {
    fn read(bytes: &[u8]) -> Result<Self, Stop> {
        let [a, b, c, kind, flags, stream @ ..] =
            *bytes.first_chunk::<HEAD_BYTES>().ok_or(Stop::Incomplete)?;
        let payload_bytes = u32::from_be_bytes([0, a, b, c]) as usize;
        // The highest bit of the stream id is reserved.
        Ok(Self { payload_bytes, kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff })
    }

    fn write(self, output: &mut Vec<u8>) {
        output.extend_from_slice(&(self.payload_bytes as u32).to_be_bytes()[1..]);
        output.extend_from_slice(&[self.kind, self.flags]);
        output.extend_from_slice(&self.stream.to_be_bytes());
    }

    /// The part of this frame's payload that belongs to the header block.
    fn fragment(self, mut payload: &[u8]) -> Option<&[u8]> {
        if self.kind == HEADERS && self.flags & PADDED != 0 {
            let (padding, rest) = payload.split_first()?;
            payload = &rest[..rest.len().checked_sub(usize::from(*padding))?];
        }
        if self.kind == HEADERS && self.flags & PRIORITY != 0 {
            payload = payload.get(PRIORITY_BYTES..)?;
        }
        Some(payload)
    }
}

/// Returns the header block of the frames at the start of `bytes`, and the length of those frames.
fn read_block(first: Head, bytes: &[u8]) -> Result<(Cow<'_, [u8]>, usize), Stop> {
    let mut fragments: Vec<&[u8]> = Vec::new();
    let mut head = first;
    let mut end = 0;
    loop {
        if head.payload_bytes > MAX_PAYLOAD_BYTES {
            return Err(Stop::Malformed);
        }
        let start = end + HEAD_BYTES;
        end = start + head.payload_bytes;
        let payload = bytes.get(start..end).ok_or(Stop::Incomplete)?;
        let fragment = head.fragment(payload).ok_or(Stop::Malformed)?;
        if first.flags & END_HEADERS != 0 {
            return Ok((Cow::Borrowed(fragment), end));
        }

        fragments.push(fragment);
        if head.flags & END_HEADERS != 0 {
            return Ok((Cow::Owned(fragments.concat()), end));
        }
        if fragments.len() == MAX_BLOCK_FRAMES {
            return Err(Stop::Malformed);
        }
        head = Head::read(&bytes[end..])?;
        if head.kind != CONTINUATION || head.stream != first.stream {
            return Err(Stop::Malformed);
        }
    }
}

/// Writes the frames of a header block, without padding and priority, which the library ignores.
fn write_block(first: Head, block: &[u8], output: &mut Vec<u8>) {
    let mut head = Head { flags: first.flags & END_STREAM, ..first };
    let mut left = block.len();
    for fragment in block.chunks(MAX_PAYLOAD_BYTES) {
        left -= fragment.len();
        if left == 0 {
            head.flags |= END_HEADERS;
        }
        head.payload_bytes = fragment.len();
        head.write(output);
        output.extend_from_slice(fragment);
        head = Head { kind: CONTINUATION, flags: 0, ..first };
    }
}

/// Replaces ranges of bytes, from left to right. Nothing is copied unless something is replaced.
struct Edits<'a> {
    original: &'a [u8],
    /// What has become of the first `done_bytes` of the original.
    edited: Vec<u8>,
    done_bytes: usize,
}

impl<'a> Edits<'a> {
    fn new(original: &'a [u8]) -> Self {
        Self { original, edited: Vec::new(), done_bytes: 0 }
    }

    /// Leaves out `range`, and returns the buffer to which to append its replacement.
    fn replace(&mut self, range: Range<usize>) -> &mut Vec<u8> {
        self.edited.extend_from_slice(&self.original[self.done_bytes..range.start]);
        self.done_bytes = range.end;
        &mut self.edited
    }

    /// What has become of the original up to `end`.
    fn finish(mut self, end: usize) -> Cow<'a, [u8]> {
        if self.done_bytes == 0 {
            return Cow::Borrowed(&self.original[..end]);
        }
        self.edited.extend_from_slice(&self.original[self.done_bytes..end]);
        Cow::Owned(self.edited)
    }
}
