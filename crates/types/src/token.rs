//! Tokens: secrets that name a user.
//!
//! Whoever makes a token keeps it. The cluster only ever hears its SHA-256, and it has 256 random bits, so that hash gives
//! nothing away.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest as hash};

/// Tells people, and programs that look for leaked secrets, what it is.
const PREFIX: &str = "lograft_";

/// The length of a token: the prefix, and 256 bits in base64.
const LENGTH: usize = PREFIX.len() + 43;

/// The length of a token's SHA-256 in hexadecimal.
pub const DIGEST_CHARS: usize = 64;

/// So much of it tells a token from all others, for people.
pub const ID_CHARS: usize = 12;

/// Makes a token.
pub fn new() -> String {
    let secret: [u8; 32] = rand::random();
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(secret))
}

/// The SHA-256 of a token, in hexadecimal.
///
/// # Errors
/// This is no token. The message never shows it.
pub fn digest(token: &str) -> Result<String, &'static str> {
    if !token.starts_with(PREFIX) {
        return Err("that is no token: one begins with lograft_");
    }
    if token.len() != LENGTH {
        return Err("the token does not have the length of one: was it cut?");
    }
    let hash = hash(&SHA256, token.as_bytes());
    Ok(hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Whether the SHA-256 of a token can begin like this.
pub fn is_digest_prefix(text: &str) -> bool {
    text.len() <= DIGEST_CHARS && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_have_distinct_digests_and_a_truncated_token_is_rejected() {
        let (one, other) = (new(), new());
        assert_ne!(one, other);
        let known = digest(&one).unwrap();
        assert!(is_digest_prefix(&known) && known.len() == DIGEST_CHARS && Ok(known) != digest(&other));
        assert!(digest(&one[..40]).unwrap_err().contains("was it cut"));
        assert!(digest("secret").is_err());
    }
}
