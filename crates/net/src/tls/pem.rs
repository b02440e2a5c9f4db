//! The reader of all PEM files (RFC 7468).
//!
//! Libraries skip whatever they do not recognize, such as the second of two files that `cat` has joined without a line
//! break. A skipped revocation list admits a revoked client. So this reader finds a block wherever it begins, and
//! rejects a file with the remains of one. Other text between blocks is a comment, and so is a line that begins with
//! `#`.
//!
//! An error gives the line, and never quotes the file: any file may hold a private key.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT;
use lograft_types::text::decode_pem;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::parse_x509_crl;

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";

/// Longer text in place of a label is not quoted.
const MAX_LABEL_BYTES: usize = 32;

/// Encoders wrap base64 at this many characters, or more.
const MIN_LINE_CHARS: usize = 60;

/// What a block holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Certificate,
    Key,
    RevocationList,
    /// What tools write beside a key, and has no effect on trust.
    Accessory,
    Unknown,
}

struct Block<'a> {
    line: usize,
    label: &'a str,
    body: &'a str,
}

/// Returns the certificates of a file, at least one. The file may hold their key too.
pub(super) fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = decode_pem(file);
    let blocks = select(&text, Kind::Certificate, &[Kind::Key, Kind::Accessory])?;
    blocks.iter().map(|block| block.decode().map(CertificateDer::from)).collect()
}

/// Returns the only key of a file. The file may hold certificates too.
pub(super) fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = decode_pem(file);
    // These are the marks of PKCS #8, and of OpenSSL's older format.
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        let why =
            "the key is encrypted with a passphrase, which is not supported: decrypt it with `openssl pkey`";
        return Err(why.to_owned());
    }

    let blocks = select(&text, Kind::Key, &[Kind::Certificate, Kind::Accessory])?;
    let der = blocks[0].decode()?;
    if let Some(other) = blocks[1..].iter().find(|other| other.decode().ok().as_ref() != Some(&der)) {
        return Err(format!("line {}: the file has a second key: keep only one", other.line));
    }
    Ok(match blocks[0].label {
        "RSA PRIVATE KEY" => PrivateKeyDer::Pkcs1(der.into()),
        "EC PRIVATE KEY" => PrivateKeyDer::Sec1(der.into()),
        _ => PrivateKeyDer::Pkcs8(der.into()),
    })
}

/// Returns the serial numbers in all revocation lists of a file, which is either PEM or DER.
pub(super) fn revoked_serials(file: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let text = decode_pem(file);
    if !text.contains(BEGIN) {
        return serials(file).ok_or_else(|| "not a revocation list in PEM or DER format".to_owned());
    }

    let mut all = Vec::new();
    for block in select(&text, Kind::RevocationList, &[])? {
        let malformed = || format!("line {}: the revocation list is truncated or malformed", block.line);
        all.extend(serials(&block.decode()?).ok_or_else(malformed)?);
    }
    Ok(all)
}

/// Reads one or more lists in DER; `None` if there is anything else.
fn serials(mut der: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut serials = Vec::new();
    loop {
        let (rest, list) = parse_x509_crl(der).ok()?;
        serials.extend(list.iter_revoked_certificates().map(|entry| entry.serial().to_bytes_be()));
        der = rest.trim_ascii_start();
        if der.is_empty() {
            return Some(serials);
        }
    }
}

/// Returns the `wanted` blocks, at least one. All others must be `tolerated`.
fn select<'a>(text: &'a str, wanted: Kind, tolerated: &[Kind]) -> Result<Vec<Block<'a>>, String> {
    let mut selected = Vec::new();
    for block in blocks(text)? {
        let kind = block.kind();
        if kind == wanted {
            selected.push(block);
        } else if !tolerated.contains(&kind) {
            return Err(format!(
                "line {}: expected a {}, but found a block of type {}, which would have no effect: convert it, \
                 or move it to a file of its own",
                block.line,
                wanted.name(),
                block.label
            ));
        }
    }
    if selected.is_empty() {
        return Err(format!("no {} found: the file must have one in PEM format", wanted.name()));
    }
    Ok(selected)
}

fn blocks(text: &str) -> Result<Vec<Block<'_>>, String> {
    let mut blocks = Vec::new();
    // Programs in C may write the end of their string.
    let mut rest = text.strip_suffix('\0').unwrap_or(text);
    let mut line = 1;
    while let Some(current) = rest.split_inclusive(['\n', '\r']).next() {
        let start = if trim(current).starts_with('#') { None } else { current.find(BEGIN) };
        let comment = &current[..start.unwrap_or(current.len())];
        check_comment(comment).map_err(|why| format!("line {line}: {why}"))?;

        let mut after = &rest[comment.len()..];
        if start.is_some() {
            let (block, remainder) =
                Block::split(after, line).map_err(|why| format!("line {line}: {why}"))?;
            blocks.push(block);
            after = remainder;
        }
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }
    Ok(blocks)
}

/// Checks that text outside all blocks is neither a part of one, nor DER or UTF-16.
fn check_comment(text: &str) -> Result<(), &'static str> {
    if text.bytes().any(|byte| byte < b'\x07') {
        return Err(
            "found binary data, or UTF-16 that no byte order mark begins: the whole file must be in PEM format",
        );
    }

    let text = trim(text);
    let has_marker = text.contains("--BEGIN ")
        || text.contains("--END ")
        || (text.len() > DASHES.len() && BEGIN.starts_with(text));
    // In base64, all DER documents begin with this letter.
    let is_body = text.starts_with('M')
        && text.len() >= MIN_LINE_CHARS
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte));
    if !text.starts_with('#') && (has_marker || is_body) {
        return Err("found a part of a PEM block, whose BEGIN line is missing or malformed");
    }
    Ok(())
}

/// Also removes a byte order mark, which `cat` leaves in the middle of a file.
fn trim(text: &str) -> &str {
    text.trim_matches(|char: char| char.is_whitespace() || char == '\u{feff}')
}

impl<'a> Block<'a> {
    /// Splits `text`, which starts with [`BEGIN`], into a block and what follows it.
    fn split(text: &'a str, line: usize) -> Result<(Self, &'a str), String> {
        let is_label = |label: &str| {
            label.len() <= MAX_LABEL_BYTES
                && label.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b' ' | b'.' | b'#'))
        };
        let (label, rest) = text[BEGIN.len()..]
            .split_once(DASHES)
            .filter(|(label, _)| is_label(label))
            .ok_or("the BEGIN line of a PEM block is malformed")?;

        let (body, end) = rest.split_at(rest.find(DASHES).unwrap_or(rest.len()));
        let block = Self { line, label, body };
        let name = block.kind().name();
        match end.strip_prefix(&format!("-----END {label}-----")) {
            Some(rest) => Ok((block, rest)),
            None if end.is_empty() => Err(format!("the file is truncated in the middle of a {name}")),
            None => Err(format!("the {name} is truncated: its END line is missing or malformed")),
        }
    }

    fn kind(&self) -> Kind {
        match self.label {
            "CERTIFICATE" => Kind::Certificate,
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" | "ENCRYPTED PRIVATE KEY" => Kind::Key,
            "X509 CRL" => Kind::RevocationList,
            "EC PARAMETERS" | "DH PARAMETERS" | "PUBLIC KEY" | "RSA PUBLIC KEY" => Kind::Accessory,
            "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => Kind::Accessory,
            _ => Kind::Unknown,
        }
    }

    fn decode(&self) -> Result<Vec<u8>, String> {
        let base64: String = self.body.split_whitespace().collect();
        STANDARD_PAD_INDIFFERENT.decode(base64).map_err(|_| {
            let remedy = if self.body.contains(r"\n") { r": replace each \n with a line break" } else { "" };
            format!("line {}: the {} is not valid base64{remedy}", self.line, self.kind().name())
        })
    }
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Self::Certificate => "certificate",
            Self::Key => "key",
            Self::RevocationList => "revocation list",
            Self::Accessory | Self::Unknown => "PEM block",
        }
    }
}

#[cfg(test)]
mod tests;
