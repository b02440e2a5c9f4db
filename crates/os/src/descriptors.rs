//! Files that are known only by their descriptors.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use crate::platform;

/// Creates a file without a name: in memory on Linux, and elsewhere in the directory for temporary files.
///
/// # Errors
/// Fails on any I/O error.
pub fn anonymous_file() -> io::Result<File> {
    platform::anonymous_file()
}

/// A path that opens `file` again for as long as it stays open. Read at explicit offsets: on macOS, both share their
/// position.
pub fn path_of(file: &impl AsRawFd) -> PathBuf {
    Path::new(platform::DESCRIPTORS_DIR).join(file.as_raw_fd().to_string())
}

/// A path that resolves to the file from which stdin is redirected, if there is one.
pub fn stdin_path() -> PathBuf {
    // There, the entries of `/dev/fd` are not symbolic links.
    #[cfg(target_os = "macos")]
    if let Ok(path) = rustix::fs::getpath(io::stdin()) {
        return path.to_string_lossy().into_owned().into();
    }
    path_of(&io::stdin())
}
