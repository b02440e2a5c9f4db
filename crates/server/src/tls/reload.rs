//! SIGHUP tells a node to read its files for TLS again, which others may have replaced.

use std::sync::LazyLock;

use tokio::sync::watch;

static TOLD: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Tells everybody who has such a file.
pub fn tell() {
    TOLD.send_replace(());
}

/// Hears of the next times.
pub fn listen() -> watch::Receiver<()> {
    TOLD.subscribe()
}
