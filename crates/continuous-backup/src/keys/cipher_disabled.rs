//! Replaces `cipher.rs` without the Cargo feature `backup-encryption`. No key can exist, so every key file is refused.

use std::convert::Infallible;
use std::io;

use super::{KeyError, Sealed};

pub(crate) const MISSING_KEY_REMEDY: &str =
    "enable the Cargo feature `backup-encryption` and pass --backup-key-file";

pub(super) struct Key(Infallible);

impl Key {
    pub(super) fn parse(_line: &str) -> Result<Self, &'static str> {
        Err("cannot be read without the Cargo feature `backup-encryption`")
    }

    pub(super) fn id(&self) -> u32 {
        match self.0 {}
    }
}

pub(super) fn encrypt<W>(_keys: &[Key], _output: W) -> io::Result<Sealed<W>> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn decrypt<R>(_keys: &[Key], _input: R) -> Result<io::Empty, KeyError> {
    Err(KeyError::Missing)
}
