//! A child that ends with its parent, however the parent ends.
//!
//! The parent holds the writing end of a pipe that is the child's stdin. When the parent is gone the kernel closes that
//! end, even after kill -9, and the child reads the end of its input. (`PR_SET_PDEATHSIG` would do it too, but setting
//! it between fork and exec takes unsafe code, and it follows the parent's thread instead of its process.)

use std::io;

use super::signals::PARENT_GONE;

/// Makes this process stop in order when its stdin ends.
pub(super) fn stop_on_stdin_eof() {
    let watch = || {
        // An error ends the input, too.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        PARENT_GONE.notify_one();
    };
    let thread = std::thread::Builder::new().name("parent".to_owned()).spawn(watch);
    if let Err(error) = thread {
        tracing::warn!("cannot watch stdin: {error}: this node will outlive its parent");
    }
}
