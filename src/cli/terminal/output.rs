//! Output to stdout, and progress bars.

use std::fs::OpenOptions;
use std::io::{ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use indicatif::{ProgressBar, ProgressStyle};
use lograft_types::file::check_symlinks;
use lograft_types::shell::escaped;
pub use lograft_types::shell::{quoted, quoted_bytes, visible};
use tokio::io::Interest;
use tokio::net::unix::pipe;

use crate::cli::args::Format;

use crate::cli::exit::Failure;

/// Set once a write has found that stdout has no reader.
static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Writes text to stdout, like [`print_bytes`].
pub fn print(text: &str) -> Result<(), Failure> {
    print_bytes(text.as_bytes())
}

/// Writes to stdout. If the reader has exited (`lograft list | head`), the output is discarded and the command
/// continues, so that its exit code is the same as with a reader.
pub fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    check_written(stdout.write_all(bytes).and_then(|()| stdout.flush()))
}

/// Like [`print_bytes`], with one system call for each piece. The standard library would end a call at a line break.
pub fn print_pieces<'a>(mut pieces: impl Iterator<Item = &'a [u8]>) -> Result<(), Failure> {
    let stdout = std::io::stdout().as_fd().try_clone_to_owned().map(std::fs::File::from);
    check_written(stdout.and_then(|mut stdout| pieces.try_for_each(|piece| stdout.write_all(piece))))
}

fn check_written(result: std::io::Result<()>) -> Result<(), Failure> {
    match result {
        Ok(()) => Ok(()),
        Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
            IS_CLOSED.store(true, Ordering::Relaxed);
            Ok(())
        }
        Err(error) => Err(Failure::error(format!("cannot write to stdout: {error}"))),
    }
}

/// Whether output has been discarded because stdout has no reader. A command whose only remaining work is to print
/// should stop.
pub fn is_closed() -> bool {
    IS_CLOSED.load(Ordering::Relaxed)
}

/// Writes `bytes` unchanged to a file, or to stdout if the path is "-". Only its owner can read a new file, and an
/// existing one keeps its mode.
pub fn write_file(file: &Path, bytes: &[u8]) -> Result<(), Failure> {
    if file == Path::new("-") {
        return print_bytes(bytes);
    }
    let cannot = |error| Failure::error(format!("cannot write {}: {error}", file.display()));
    let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(file);
    let written = opened.and_then(|mut opened| opened.write_all(bytes));
    written.or_else(|error| check_symlinks(file).and(Err(error))).map_err(cannot)
}

/// Writes keys and values to stdout: unchanged, except that control characters are escaped on a terminal.
pub fn print_stored(format: Format, text: &[u8]) -> Result<(), Failure> {
    if !std::io::stdout().is_terminal() {
        return print_bytes(text);
    }
    print(&for_terminal(format, &String::from_utf8_lossy(text)))
}

/// Escapes control characters, but keeps the line breaks of values.
fn for_terminal(format: Format, text: &str) -> String {
    match format {
        Format::Simple | Format::Table => visible(text, "\n\t"),
        // The JSON serializer already escapes control characters below U+0020.
        Format::Json => escaped(text, "\n", |c| {
            c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")).collect()
        }),
    }
}

/// A progress bar on stderr, hidden if that is not a terminal.
pub fn progress_bar(name: &'static str, length: u64, template: &str) -> ProgressBar {
    let bar = if std::io::stderr().is_terminal() { ProgressBar::new(length) } else { ProgressBar::hidden() };
    let style = ProgressStyle::with_template(template).expect("the progress bar template should be valid");
    bar.set_style(style.progress_chars("=> "));
    bar.set_prefix(name);
    bar
}

/// Waits until the reader of stdout closes the pipe. Never completes if stdout is a file.
pub async fn reader_gone() {
    // Use the unchecked constructor: nothing is written through this handle, so stdout can stay blocking. Making it
    // non-blocking would affect other processes that share it.
    let stdout =
        std::io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    let Ok(stdout) = stdout else { return std::future::pending().await };
    while let Ok(ready) = stdout.ready(Interest::ERROR).await
        && !ready.is_error()
    {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_escaped_but_emoji_and_scripts_stay_whole() {
        let stored = "ad\u{200d}min\u{202e}\u{e0041}";
        assert_eq!(visible(stored, ""), r"ad\u{200d}min\u{202e}\u{e0041}");
        let shown = for_terminal(Format::Json, &serde_json::to_string(stored).unwrap());
        assert!(shown.is_ascii() && serde_json::from_str::<String>(&shown).unwrap() == stored, "{shown}");
        assert_eq!(quoted_bytes("a\u{200b}".as_bytes()), r"$'a\xe2\x80\x8b'");
        for text in ["⚠\u{fe0f}", "👩\u{200d}💻", "\u{6cc}\u{200c}\u{62e}"] {
            assert_eq!(visible(text, ""), text);
        }
    }

    #[test]
    fn terminal_control_characters_in_stored_data_are_escaped() {
        let stored = "a\u{1b}[2J\u{9b}31m\r\u{7}\tb\nü\n";
        let expected = "a\\u{1b}[2J\\u{9b}31m\\r\\u{7}\tb\nü\n";
        assert_eq!(for_terminal(Format::Simple, stored), expected);
        let document = serde_json::to_string(stored).unwrap() + "\n";
        let shown = for_terminal(Format::Json, &document);
        assert!(!shown.trim_end().contains(char::is_control), "{shown:?}");
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), stored, "the same document");
    }

    #[test]
    fn only_its_owner_can_read_a_new_value_file() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        write_file(&path, b"secret").unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0);
    }
}
