//! The reader of all text that a user supplies: settings, secrets, transactions and imports.
//!
//! Text is UTF-8, or UTF-16 with a byte order mark. The mark is dropped. Anything else is an error, and so is a NUL,
//! which some parsers take for the end. An error gives the line, and never quotes the text.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// How much is decoded at a time.
const PIECE_BYTES: usize = 64 << 10;

/// The size limit of a kind of file. `docs/reference/limits.md` lists them.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// What is limited, such as "a settings file".
    pub name: &'static str,
    /// The largest size. For text, that is its size in UTF-8.
    pub bytes: usize,
}

impl Limit {
    /// A node's TOML file, or etcd's YAML file.
    pub const SETTINGS: Self = Self { name: "a settings file", bytes: 1 << 20 };
    /// A token, a password, backup keys or S3 credentials.
    pub const SECRET: Self = Self { name: "a file with a secret", bytes: 1 << 20 };
    /// Certificates, a key or revocation lists. A bundle of all public CAs has about 250 KiB.
    pub const TLS: Self = Self { name: "a TLS file", bytes: 16 << 20 };

    /// Checks a size.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::FileTooLarge`] if it exceeds the limit.
    pub fn check(self, size_bytes: usize) -> io::Result<()> {
        if size_bytes <= self.bytes {
            return Ok(());
        }
        let message = format!("it is larger than {} bytes, the limit for {}", self.bytes, self.name);
        Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
    }
}

/// Decodes a stream as it is read, so that a wrong file is refused early.
pub struct TextReader<R> {
    source: BufReader<R>,
    /// `None` after the end of the source.
    decoder: Option<Decoder>,
    piece: String,
    /// How much of `piece` was returned.
    taken_bytes: usize,
    /// The line on which `piece` ends.
    line: usize,
}

impl<R: Read> TextReader<R> {
    /// Wraps a stream.
    pub fn new(source: R) -> Self {
        Self {
            source: BufReader::with_capacity(PIECE_BYTES, source),
            decoder: Some(UTF_8.new_decoder()),
            piece: String::with_capacity(PIECE_BYTES),
            taken_bytes: 0,
            line: 1,
        }
    }

    /// Appends the next line to `text`, with its line break. Returns false at the end.
    ///
    /// # Errors
    /// Fails if the stream does, if it is not text, or if `text` would exceed `limit`.
    pub fn read_line(&mut self, text: &mut String, limit: Limit) -> io::Result<bool> {
        let start = text.len();
        while let Some(piece) = self.peek()? {
            let part = piece.split_inclusive('\n').next().unwrap_or(piece);
            limit.check(text.len() + part.len())?;
            text.push_str(part);
            self.taken_bytes += part.len();
            if text.ends_with('\n') {
                break;
            }
        }
        Ok(text.len() > start)
    }

    /// Appends all that is left to `text`.
    ///
    /// # Errors
    /// See [`Self::read_line`].
    pub fn read_rest(&mut self, text: &mut String, limit: Limit) -> io::Result<()> {
        while self.read_line(text, limit)? {}
        limit.check(text.len())
    }

    /// Returns some of the next text; `None` at the end.
    fn peek(&mut self) -> io::Result<Option<&str>> {
        while self.taken_bytes == self.piece.len() {
            let Some(decoder) = &mut self.decoder else { return Ok(None) };
            let bytes = self.source.fill_buf()?;
            let is_last = bytes.is_empty();
            self.piece.clear();
            self.taken_bytes = 0;
            let (result, read) =
                decoder.decode_to_string_without_replacement(bytes, &mut self.piece, is_last);
            self.source.consume(read);

            let nul = self.piece.find('\0');
            self.line += self.piece[..nul.unwrap_or(self.piece.len())].matches('\n').count();
            let problem = match result {
                _ if nul.is_some() => {
                    "has a NUL, as in a binary file, or in UTF-16 without a byte order mark"
                }
                DecoderResult::Malformed(..) => "is neither UTF-8 nor UTF-16 with a byte order mark",
                DecoderResult::InputEmpty | DecoderResult::OutputFull => {
                    self.decoder.take_if(|_| is_last);
                    continue;
                }
            };
            let message = format!("line {} {problem}: save the text as UTF-8", self.line);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(Some(&self.piece[self.taken_bytes..]))
    }
}

impl<R> std::fmt::Debug for TextReader<R> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("TextReader").field("line", &self.line).finish_non_exhaustive()
    }
}

/// Reads a whole stream.
///
/// # Errors
/// See [`TextReader::read_line`].
pub fn read(source: impl Read, limit: Limit) -> io::Result<String> {
    let mut text = String::new();
    TextReader::new(source).read_rest(&mut text, limit)?;
    Ok(text)
}

/// Decodes a PEM file, whose comments may be in any encoding. Undecodable bytes become U+FFFD, which is not base64.
pub fn decode_pem(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Yields one byte at a time, as a pipe may.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..1])
        }
    }

    #[test]
    fn each_encoding_gives_the_same_text() {
        let text = "a: é\r\n☃ 😀\n".repeat(10_000) + "\u{feff}end";
        let marked = format!("\u{feff}{text}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(read(bytes, Limit::SETTINGS).unwrap(), text);
            assert_eq!(read(Trickle(bytes), Limit::SETTINGS).unwrap(), text);
        }
    }

    #[test]
    fn what_is_not_text_is_refused_with_its_line() {
        for (bytes, expected) in [
            (&b"a\nZ\xfcrich\n"[..], "line 2 is neither UTF-8"),
            (b"a\n\n\xc3", "line 3 is neither UTF-8"),
            (b"\xff\xfea\0b", "line 1 is neither UTF-8"),
            (b"\xff\xfe\n\0\x00\xd8a\0", "line 2 is neither UTF-8"),
            (b"a: 1\n\0b: 2\n", "line 2 has a NUL"),
            (b"a\0=\0b\0", "line 1 has a NUL"),
        ] {
            let error = read(bytes, Limit::SETTINGS).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn an_endless_stream_is_refused_at_the_limit() {
        for byte in [b'a', b'\n'] {
            assert!(read(io::repeat(byte).take(1 << 20), Limit::SETTINGS).is_ok());
            let error = read(io::repeat(byte), Limit::SETTINGS).unwrap_err();
            assert!(error.to_string().ends_with("the limit for a settings file"), "{error}");
        }
    }
}
