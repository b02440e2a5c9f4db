//! Reads small files whose paths are given by flags: keys, certificates, tokens and the configuration.

#![expect(
    clippy::disallowed_types,
    reason = "key, certificate, token and configuration files are not node storage, so std::fs is allowed"
)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use crate::text::{self, Limit};

/// The contents of the pipes that this process has read, kept because a pipe can be read only once.
static PIPES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Reads a whole file.
///
/// A regular file is read on every call, so it can be replaced later. Anything else, such as `/dev/stdin`, a FIFO or
/// the shell's `<(command)`, yields its contents only once, so they are kept for the lifetime of the process.
///
/// # Errors
/// Fails on an I/O error, on a dangling symbolic link ([`check_symlinks`]), or if the file exceeds `limit`.
pub fn read(path: &Path, limit: Limit) -> io::Result<Vec<u8>> {
    if path.is_file() {
        return read_to_end(path, limit);
    }
    // Hold the lock while reading, or two threads reading the same pipe would each get only part of its contents.
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(contents) = pipes.get(path) {
        return Ok(contents.clone());
    }
    let contents = read_to_end(path, limit)?;
    // A regular file may have been moved into place since the first check.
    if !path.is_file() {
        pipes.insert(path.to_owned(), contents.clone());
    }
    Ok(contents)
}

/// Reads a whole file as text.
///
/// # Errors
/// Fails if [`read`] fails or the file is not [text].
pub fn read_text(path: &Path, limit: Limit) -> io::Result<String> {
    text::read(read(path, limit)?.as_slice(), limit)
}

fn read_to_end(path: &Path, limit: Limit) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    check_symlinks(path)?;
    File::open(path)?.take(limit.bytes as u64 + 1).read_to_end(&mut contents)?;
    limit.check(contents.len())?;
    Ok(contents)
}

/// Checks that neither the path nor any of its parents is a symbolic link that cannot be resolved. The operating
/// system's errors for such a link are confusing: "No such file" for a name that `ls` lists, or "File exists".
///
/// # Errors
/// Fails on an unresolvable link, with a message that names the link and its target.
pub fn check_symlinks(path: &Path) -> io::Result<()> {
    // Strip any trailing slash, which would make even `readlink` follow the link.
    let path: PathBuf = path.components().collect();
    for link in path.ancestors() {
        let (Ok(target), Err(error)) = (fs::read_link(link), fs::metadata(link)) else { continue };
        let problem = match error.kind() {
            io::ErrorKind::NotFound => "does not exist: mount or create it, or correct the link".to_owned(),
            _ => format!("cannot be resolved: {error}"),
        };
        let message =
            format!("{} is a symbolic link to {}, which {problem}", link.display(), target.display());
        return Err(io::Error::new(error.kind(), message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_pipe_can_be_read_repeatedly() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"secret").unwrap();
        drop(writer);
        let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        assert_eq!(
            [read(&path, Limit::SECRET).unwrap(), read(&path, Limit::SECRET).unwrap()],
            [b"secret"; 2]
        );
    }

    #[test]
    fn an_endless_file_is_rejected() {
        assert!(read(Path::new("/dev/zero"), Limit::SECRET).unwrap_err().to_string().contains("larger than"));
    }
}
