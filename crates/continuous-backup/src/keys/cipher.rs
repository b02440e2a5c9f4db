//! Encryption with the `age` crate, for the Cargo feature `backup-encryption`.

#![expect(deprecated, reason = "the age tool of most distributions has no post-quantum keys")]

use std::io::{self, Read, Write};

use age::secrecy::ExposeSecret;
use age::stream::{StreamReader, StreamWriter};
use age::x25519::{Identity, Recipient};
use age::{DecryptError, Decryptor, Encryptor};
use twox_hash::XxHash3_64;

use super::{KeyError, Keys, Seal, Sealed};

pub(crate) const MISSING_KEY_REMEDY: &str = "pass --backup-key-file";

pub(super) struct Key {
    identity: Identity,
    recipient: Recipient,
}

impl Key {
    fn new(identity: Identity) -> Self {
        Self { recipient: identity.to_public(), identity }
    }

    /// The error completes a sentence whose subject is the line.
    pub(super) fn parse(line: &str) -> Result<Self, &'static str> {
        match line.parse::<Identity>() {
            Ok(identity) => Ok(Self::new(identity)),
            Err(_) => Err("is not a secret X25519 key of age: `lograft backup-key` generates one"),
        }
    }

    /// Never 0, which marks an unused slot in [`KeyIds`](super::KeyIds).
    pub(super) fn id(&self) -> u32 {
        (XxHash3_64::oneshot(self.recipient.to_string().as_bytes()) as u32).max(1)
    }
}

impl Keys {
    /// Returns the text of a key file with one new key.
    pub fn generate() -> String {
        let key = Key::new(Identity::generate());
        format!("# id: {:08x}\n{}\n", key.id(), key.identity.to_string().expose_secret())
    }
}

pub(super) fn encrypt<W: Write + Send + 'static>(keys: &[Key], output: W) -> io::Result<Sealed<W>> {
    let recipients = keys.iter().map(|key| &key.recipient as &dyn age::Recipient);
    let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
    Ok(Box::new(encryptor.wrap_output(output)?))
}

impl<W: Write + Send> Seal<W> for StreamWriter<W> {
    fn finish(self: Box<Self>) -> io::Result<W> {
        let mut output = StreamWriter::finish(*self)?;
        output.flush()?;
        Ok(output)
    }
}

pub(super) fn decrypt<R: Read>(keys: &[Key], input: R) -> Result<StreamReader<R>, KeyError> {
    let decryptor = match Decryptor::new(input) {
        Ok(decryptor) if decryptor.is_scrypt() => return Err(KeyError::Passphrase),
        _ if keys.is_empty() => return Err(KeyError::Missing),
        read => read.map_err(|error| KeyError::Corrupt(error.to_string()))?,
    };
    let identities = keys.iter().map(|key| &key.identity as &dyn age::Identity);
    decryptor.decrypt(identities).map_err(|error| match error {
        DecryptError::NoMatchingKeys => KeyError::Wrong,
        error => KeyError::Corrupt(error.to_string()),
    })
}
