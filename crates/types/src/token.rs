//! Bearer tokens: secrets that authenticate a user.
//!
//! The client that generates a token keeps it; the cluster stores only its SHA-256. A token has 256 random bits, so it
//! cannot be recovered from that hash.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest as hash};

/// The prefix of every token, which makes it recognizable to people and to secret scanners.
pub(crate) const PREFIX: &str = "lograft_";

/// The length of a token: the prefix, and 256 bits in base64.
const LENGTH: usize = PREFIX.len() + 43;

/// The length of a token's SHA-256 in hexadecimal.
pub const DIGEST_CHARS: usize = 64;

/// The length of a token's id: the prefix of its hexadecimal digest that is shown to users.
pub const ID_CHARS: usize = 12;

/// Generates a random token.
pub fn new() -> String {
    let secret: [u8; 32] = rand::random();
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(secret))
}

/// The SHA-256 of a token, in hexadecimal.
///
/// # Errors
/// Fails if the token has the wrong prefix or length. The message never includes the token.
pub fn digest(token: &str) -> Result<String, &'static str> {
    if !token.starts_with(PREFIX) {
        return Err("invalid token: tokens begin with lograft_");
    }
    if token.len() != LENGTH {
        return Err("invalid token: wrong length; it may be truncated");
    }
    let hash = hash(&SHA256, token.as_bytes());
    Ok(hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Whether `text` is a valid prefix of a token digest: at most 64 lowercase hexadecimal digits.
pub fn is_digest_prefix(text: &str) -> bool {
    text.len() <= DIGEST_CHARS && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Reads a token from a file.
///
/// # Errors
/// Fails if the file cannot be read or is empty. Without its token, a client would act as the user of its certificate.
pub fn read(path: &Path) -> Result<String, String> {
    let text = crate::file::read_text(path, crate::text::Limit::SECRET)
        .map_err(|error| format!("cannot read {}: {error}", crate::secret::file_name(path)))?;
    match text.trim() {
        "" => Err(format!("the token file {} is empty", path.display())),
        token => Ok(token.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_have_distinct_digests_and_a_truncated_token_is_rejected() {
        let one = new();
        let other = new();
        assert_ne!(one, other);
        let known = digest(&one).unwrap();
        assert!(is_digest_prefix(&known) && known.len() == DIGEST_CHARS && Ok(known) != digest(&other));
        assert!(digest(&one[..40]).unwrap_err().contains("wrong length"));
        assert!(digest("secret").is_err());
    }
}
