//! Broadcasts requests to reload the TLS files, which SIGHUP triggers.

use std::sync::LazyLock;

use tokio::sync::watch;

static RELOAD: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Asks all subscribers to reload their files.
pub fn trigger() {
    RELOAD.send_replace(());
}

/// Subscribes to future reload requests.
pub fn subscribe() -> watch::Receiver<()> {
    RELOAD.subscribe()
}
