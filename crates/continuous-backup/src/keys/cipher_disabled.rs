//! Replaces `cipher.rs` without the Cargo feature `backup-encryption`. No key can exist, so every key file is refused.

use std::convert::Infallible;
use std::io::{self, Write};
use std::marker::PhantomData;

use super::KeyError;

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

/// An encrypting writer, which cannot be constructed.
pub struct StreamWriter<W>(Infallible, PhantomData<W>);

impl<W> StreamWriter<W> {
    pub(super) fn finish(self) -> io::Result<W> {
        match self.0 {}
    }
}

impl<W> Write for StreamWriter<W> {
    fn write(&mut self, _data: &[u8]) -> io::Result<usize> {
        match self.0 {}
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0 {}
    }
}

pub(super) fn encrypt<W>(_keys: &[Key], _output: W) -> io::Result<StreamWriter<W>> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn decrypt<R>(_keys: &[Key], _input: R) -> Result<io::Empty, KeyError> {
    Err(KeyError::Missing)
}
