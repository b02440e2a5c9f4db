//! What systemd is told by the process that it has started (`Type=notify`). Without systemd, this does nothing.
//!
//! A process is ready once it does all that it can do alone. If it waited for other machines, systemd would wait with it,
//! and whoever starts one machine after the other would never reach the next one.

use sd_notify::NotifyState;
use tracing::warn;

/// The process is ready. `status`: what it does now, for `systemctl status`.
pub fn ready(status: &str) {
    notify(&[NotifyState::Status(status), NotifyState::Ready]);
}

/// The process stops.
pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "systemd cannot be told how the process is");
    }
}
