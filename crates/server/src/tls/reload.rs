//! SIGHUP tells a node to read its files for TLS again, which others may have replaced.

use std::sync::LazyLock;

use tokio::sync::watch;

static RELOAD: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Tells everybody who has such a file.
pub fn trigger() {
    RELOAD.send_replace(());
}

/// Hears of the next times.
pub fn subscribe() -> watch::Receiver<()> {
    RELOAD.subscribe()
}
