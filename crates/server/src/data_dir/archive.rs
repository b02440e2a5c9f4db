//! Recognizes the formats in which backup jobs store files. age is decrypted, and gzip and zstd are decompressed. The
//! others are named, so that an operator does not take an intact backup for a corrupt one.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use flate2::bufread::GzDecoder;
use lograft_continuous_backup::keys::{self, KeyError, Keys};

/// How many bytes are read to recognize a format: one header of tar.
const HEAD_BYTES: u64 = 512;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Why the contents of a file cannot be read. It is the payload of an [`io::Error`].
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The file has a known format that must be unpacked first. The text names it, and says how.
    #[error("it is {0}")]
    Unsupported(&'static str),
    /// The file cannot be decrypted, or should be encrypted and is not.
    #[error(transparent)]
    Key(KeyError),
    /// The stream in the named format ends early.
    #[error("the {0} data is truncated: the file is incomplete")]
    Truncated(&'static str),
    /// The stream in the named format is invalid, or fails its checksum.
    #[error("the {0} data is corrupt: {1}")]
    Corrupt(&'static str, io::Error),
}

impl ArchiveError {
    /// Returns the payload of `error`, if it is one of these.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

/// The contents of a file, decompressed if necessary.
pub struct Unpacked {
    /// The first bytes: enough to recognize a format, unless the contents are shorter.
    pub head: Vec<u8>,
    /// The bytes after `head`.
    pub rest: Box<dyn Read>,
    /// Whether the file is compressed or encrypted.
    pub is_packed: bool,
}

impl Unpacked {
    /// Starts to read a file.
    ///
    /// # Errors
    /// Fails if `reader` does, or with an [`ArchiveError`]. Reading `rest` fails in the same ways.
    pub fn new(reader: impl Read + 'static, keys: &Keys) -> io::Result<Self> {
        // Jobs apply the two in either order.
        let outer = Self::from_reader(reader, false)?;
        let mut is_encrypted = outer.is_encrypted();
        let inner = outer.decrypt(keys)?.decompress()?;
        is_encrypted |= inner.is_encrypted();
        // A node's snapshot is compressed already.
        let unpacked = inner.decrypt(keys)?.decompress()?;

        if let Some(format) = describe(&unpacked.head) {
            return Err(io::Error::other(ArchiveError::Unsupported(format)));
        }
        if !is_encrypted {
            keys.check_plaintext().map_err(|error| io::Error::other(ArchiveError::Key(error)))?;
        }
        Ok(unpacked)
    }

    fn is_encrypted(&self) -> bool {
        self.head.starts_with(keys::MAGIC)
    }

    fn from_reader(mut reader: impl Read + 'static, is_packed: bool) -> io::Result<Self> {
        Ok(Self { head: read_head(&mut reader)?, rest: Box::new(reader), is_packed })
    }

    fn decompress(self) -> io::Result<Self> {
        if self.head.starts_with(&GZIP_MAGIC) {
            Self::from_reader(Gunzip(Some(GzDecoder::new(BufReader::new(self.into_reader())))), true)
        } else if is_zstd(&self.head) {
            Self::from_reader(Unzstd(zstd::Decoder::new(self.into_reader())?), true)
        } else {
            Ok(self)
        }
    }

    fn decrypt(self, keys: &Keys) -> io::Result<Self> {
        if !self.is_encrypted() {
            return Ok(self);
        }
        let reader =
            keys.open(self.into_reader()).map_err(|error| io::Error::other(ArchiveError::Key(error)))?;
        Self::from_reader(Decrypted(reader), true)
    }

    /// Returns a reader of all the contents.
    pub fn into_reader(self) -> impl Read {
        io::Cursor::new(self.head).chain(self.rest)
    }
}

fn read_head(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    reader.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// Names the format that starts with these bytes, and its remedy.
fn describe(head: &[u8]) -> Option<&'static str> {
    let has = |offset: usize, magic: &[u8]| head.get(offset..).is_some_and(|rest| rest.starts_with(magic));
    Some(match head {
        _ if has(0, &GZIP_MAGIC) || is_zstd(head) => {
            "compressed several times: decompress it first, with `gzip -d` or `zstd -d`"
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] | [0x5d, 0, 0, ..] => {
            "compressed with xz or lzma: decompress it first, with `xz -d`"
        }
        [0x04, 0x22, 0x4d, 0x18, ..] | [0x02, 0x21, 0x4c, 0x18, ..] => {
            "compressed with lz4: decompress it first, with `lz4 -d`"
        }
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] => {
            "compressed with bzip2: decompress it first, with `bzip2 -d`"
        }
        [b'P', b'K', 3, 4, ..] => "a zip archive: extract the file first, with `unzip`",
        [b'7', b'z', 0xbc, 0xaf, ..] => "a 7z archive: extract the file first, with `7z x`",
        _ if has(257, b"ustar\0") || has(257, b"ustar  \0") => {
            "a tar archive: extract the file first, with `tar -xf`"
        }
        _ if has(0, b"age-encryption.org/") || has(0, b"-----BEGIN AGE ") => {
            "encrypted with age: decrypt it first, with `age -d`"
        }
        _ if has(0, b"-----BEGIN PGP ") || is_session_key_packet(head) => {
            "encrypted with OpenPGP: decrypt it first, with `gpg -d`"
        }
        _ if has(0, b"Salted__") => "encrypted with OpenSSL: decrypt it first, with `openssl enc -d`",
        _ => return None,
    })
}

/// The second form is a skippable frame, with which pzstd starts.
const fn is_zstd(head: &[u8]) -> bool {
    matches!(head, [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..])
}

/// Whether the bytes are the tag, length and version of the first packet of an encrypted OpenPGP message (RFC 9580).
const fn is_session_key_packet(head: &[u8]) -> bool {
    matches!(head, [0x84 | 0xc1, _, 3 | 6, ..] | [0x85 | 0xc1, _, _, 3 | 6, ..] | [0x8c | 0xc3, _, 4..=6, ..])
}

/// Reports the faults of encrypted data as [`ArchiveError`]s.
struct Decrypted<R>(R);

impl<R: Read> Read for Decrypted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::InvalidData => {
                io::Error::other(ArchiveError::Key(KeyError::Corrupt(error.to_string())))
            }
            _ => error,
        })
    }
}

/// Reports the faults of a zstd stream as [`ArchiveError`]s.
struct Unzstd<R>(R);

impl<R: Read> Read for Unzstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => io::Error::other(ArchiveError::Truncated("zstd")),
            // The operating system's errors never have this kind.
            ErrorKind::Other if ArchiveError::of(&error).is_none() => {
                io::Error::other(ArchiveError::Corrupt("zstd", error))
            }
            _ => error,
        })
    }
}

/// Decompresses all members of a gzip stream, and reports its faults as [`ArchiveError`]s.
struct Gunzip<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Gunzip<R> {
    fn read_members(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let bytes = member.read(buffer)?;
            if bytes > 0 || buffer.is_empty() {
                return Ok(bytes);
            }
            // Like `gzip -d`, skip the zeros with which block devices pad a file.
            let input = member.get_mut();
            while input.fill_buf()?.first() == Some(&0) {
                input.consume(1);
            }
            let has_more = !input.fill_buf()?.is_empty();
            self.0 = self.0.take().filter(|_| has_more).map(|member| GzDecoder::new(member.into_inner()));
        }
        Ok(0)
    }
}

impl<R: BufRead> Read for Gunzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_members(buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => io::Error::other(ArchiveError::Truncated("gzip")),
            ErrorKind::InvalidInput => io::Error::other(ArchiveError::Corrupt("gzip", error)),
            _ => error,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn zeros_after_a_gzip_member_are_padding_and_other_bytes_are_not() {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(b"data").unwrap();
        let member = encoder.finish().unwrap();
        let read = |parts: &[&[u8]]| {
            io::read_to_string(
                Unpacked::new(io::Cursor::new(parts.concat()), &Keys::default())?.into_reader(),
            )
        };
        assert_eq!(read(&[&member, &member, &[0; 20_000]]).unwrap(), "datadata");
        read(&[&member, &[0; 512], b"something else"]).unwrap_err();
    }

    #[test]
    fn with_a_key_a_file_must_be_encrypted_inside_or_outside_its_compression() {
        let keys = Keys::parse(&Keys::generate()).unwrap();
        let gzip = |data: &[u8]| {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(data).unwrap();
            encoder.finish().unwrap()
        };
        let seal = |data: &[u8]| {
            let mut sealed = keys.seal(Vec::new()).unwrap();
            sealed.write_all(data).unwrap();
            sealed.finish().unwrap()
        };
        let read =
            |file: Vec<u8>, keys: &Keys| Unpacked::new(io::Cursor::new(file), keys).map(|file| file.head);

        for file in [seal(b"data"), seal(&gzip(b"data")), gzip(&seal(b"data"))] {
            assert_eq!(read(file, &keys).unwrap(), b"data");
        }
        for file in [b"data".to_vec(), gzip(b"data")] {
            assert!(read(file.clone(), &keys).unwrap_err().to_string().contains("--accept-plaintext"));
            assert_eq!(read(file, &keys.clone().accepting_plaintext()).unwrap(), b"data");
        }
    }
}
