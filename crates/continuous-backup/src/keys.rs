//! The keys of encrypted backups, in the [age](https://age-encryption.org/v1) format.
//!
//! Data is encrypted for every key of a file. So any one of them decrypts it, their order has no meaning, and the members
//! of a cluster can receive a new key one at a time.

#[cfg_attr(not(feature = "backup-encryption"), path = "keys/cipher_disabled.rs")]
mod cipher;

use std::fmt;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;
use std::sync::Arc;

use cipher::Key;
pub(crate) use cipher::MISSING_KEY_REMEDY;
use lograft_types::secret;
use lograft_types::text::Limit;

/// The most keys in a file. The name of an object lists their ids.
pub const MAX_KEYS: usize = 8;

/// The first bytes of encrypted data.
pub const MAGIC: &[u8] = b"age-encryption.org/";

/// The keys of a key file; none by default.
#[derive(Clone, Default)]
pub struct Keys {
    keys: Arc<[Key]>,
    ids: KeyIds,
    accepts_plaintext: bool,
}

/// A set of keys, each as a short hash of its public half. Empty for plaintext.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyIds([u32; MAX_KEYS]);

/// Why data cannot be opened with the given keys.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// There is no key file.
    #[error("it is encrypted with age, and the key is missing: {}", MISSING_KEY_REMEDY)]
    Missing,
    /// The file has other keys.
    #[error("wrong key: it is encrypted, but with none of the keys in --backup-key-file")]
    Wrong,
    /// The data has a passphrase instead of a key.
    #[error("it is encrypted with a passphrase: decrypt it first, with `age -d`")]
    Passphrase,
    /// There is a key, and the data is not encrypted.
    #[error(
        "it is not encrypted, so someone without the key in --backup-key-file or LOGRAFT_BACKUP_KEY_FILE may have \
         written it (if you trust it, pass --accept-plaintext to `restore`, `verify` or `import`)"
    )]
    Plaintext,
    /// The data was changed.
    #[error("the encrypted data is corrupt or truncated: {0}")]
    Corrupt(String),
}

impl Keys {
    /// Reads a key file, as `age-keygen` writes it. Without a path, there are no keys.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or has no key, too many, or anything else. The message never quotes it.
    pub fn load(path: Option<&Path>) -> Result<Self, String> {
        let Some(path) = path else { return Ok(Self::default()) };
        if secret::is_given_as_path(path) {
            return Err("--backup-key-file takes the path of a file, and not the key itself".to_owned());
        }
        let text = lograft_types::file::read_text(path, Limit::SECRET).map_err(|error| error.to_string());
        text.and_then(|text| Self::parse(&text))
            .map_err(|why| format!("cannot use --backup-key-file {}: {why}", path.display()))
    }

    /// Parses the text of a key file.
    ///
    /// # Errors
    /// See [`Self::load`].
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut keys = Vec::new();
        for (line, number) in text.lines().map(str::trim).zip(1..) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            keys.push(Key::parse(line).map_err(|why| format!("line {number} {why}"))?);
        }
        let Some(ids) = KeyIds::new(keys.iter().map(Key::id).collect()) else {
            return Err(format!("it has {} keys, and must have 1 to {MAX_KEYS}", keys.len()));
        };
        Ok(Self { keys: keys.into(), ids, accepts_plaintext: false })
    }

    /// Identifies the keys without revealing them.
    pub const fn ids(&self) -> KeyIds {
        self.ids
    }

    /// Returns a writer that encrypts for all keys. Without any, it passes the data on.
    ///
    /// # Errors
    /// Fails if `output` does.
    pub fn seal<W: Write + Send + 'static>(&self, output: W) -> io::Result<Sealed<W>> {
        if self.keys.is_empty() {
            return Ok(Box::new(BufWriter::with_capacity(0, output)));
        }
        cipher::encrypt(&self.keys, output)
    }

    /// Returns a reader that decrypts `input`. It fails if the data is corrupt or truncated.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn open<R: Read>(&self, input: R) -> Result<impl Read + use<R>, KeyError> {
        cipher::decrypt(&self.keys, input)
    }

    /// Lets [`Self::check_plaintext`] pass, because the operator trusts the data.
    #[must_use]
    pub fn accepting_plaintext(self) -> Self {
        Self { accepts_plaintext: true, ..self }
    }

    /// Checks that data which is not encrypted may be read. Every reader of a backup asks this.
    ///
    /// # Errors
    /// Fails if there is a key. Writing plaintext takes none, and one forged entry can open all data to its author.
    pub fn check_plaintext(&self) -> Result<(), KeyError> {
        if self.keys.is_empty() || self.accepts_plaintext { Ok(()) } else { Err(KeyError::Plaintext) }
    }

    /// Checks that data for the keys `needed` may be read.
    pub(crate) fn check(&self, needed: KeyIds) -> Result<(), String> {
        if needed.is_empty() {
            return self.check_plaintext().map_err(|error| error.to_string());
        }
        if needed.iter().any(|id| self.ids.0.contains(&id)) {
            return Ok(());
        }
        Err(format!("{} (it needs the key {needed})", self.mismatch()))
    }

    fn mismatch(&self) -> KeyError {
        if self.keys.is_empty() { KeyError::Missing } else { KeyError::Wrong }
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ids.fmt(f)
    }
}

impl KeyIds {
    fn new(mut ids: Vec<u32>) -> Option<Self> {
        ids.sort_unstable();
        ids.dedup();
        let mut set = Self::default();
        set.0.get_mut(..ids.len())?.copy_from_slice(&ids);
        (!set.is_empty()).then_some(set)
    }

    fn iter(self) -> impl Iterator<Item = u32> {
        self.0.into_iter().filter(|id| *id != 0)
    }

    /// Whether there is no key.
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// The ids, each as eight hexadecimal digits.
    pub fn names(self) -> Vec<String> {
        self.iter().map(|id| format!("{id:08x}")).collect()
    }

    pub(crate) fn includes(self, other: Self) -> bool {
        other.iter().all(|id| self.0.contains(&id))
    }

    /// The end of an object's name.
    pub(crate) fn suffix(self) -> String {
        if self.is_empty() { String::new() } else { format!(".{}.age", self.names().join(".")) }
    }

    pub(crate) fn from_suffix(suffix: &str) -> Option<Self> {
        if suffix.is_empty() {
            return Some(Self::default());
        }
        let names = suffix.strip_prefix('.')?.strip_suffix(".age")?.split('.');
        let ids = Self::new(names.map(|name| u32::from_str_radix(name, 16).ok()).collect::<Option<_>>()?)?;
        (ids.suffix() == suffix).then_some(ids)
    }
}

impl fmt::Display for KeyIds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().join(" or "))
    }
}

/// See [`Keys::seal`]. The output is incomplete until [`Seal::finish`].
pub type Sealed<W> = Box<dyn Seal<W>>;

/// A writer that may hold data back from its output `W`.
pub trait Seal<W>: Write + Send {
    /// Writes the end of the data, and flushes the output.
    ///
    /// # Errors
    /// Fails if the output does.
    fn finish(self: Box<Self>) -> io::Result<W>;
}

impl<W: Write + Send> Seal<W> for BufWriter<W> {
    fn finish(mut self: Box<Self>) -> io::Result<W> {
        self.flush()?;
        Ok((*self).into_inner()?)
    }
}
