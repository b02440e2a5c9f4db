//! Shuts a child node down when its parent process exits for any reason.
//!
//! The parent holds the write end of the child's stdin pipe. When the parent exits, even by `kill -9`, the kernel
//! closes that end and the child reads EOF. (`PR_SET_PDEATHSIG` would also work, but setting it between fork and exec
//! takes unsafe code, and it tracks the parent's thread instead of its process.)

use std::io;

use super::signals::PARENT_GONE;

/// Triggers a graceful shutdown when stdin reaches EOF.
pub(crate) fn stop_on_stdin_eof() {
    let watch = || {
        // Treat a read error as EOF.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        PARENT_GONE.notify_one();
    };
    let thread = std::thread::Builder::new().name("parent".to_owned()).spawn(watch);
    if let Err(error) = thread {
        tracing::warn!(
            "cannot watch stdin: {error}: this node will not shut down when its parent process exits"
        );
    }
}
