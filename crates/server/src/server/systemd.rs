//! Status notifications to systemd (`Type=notify`). Without systemd, they do nothing.
//!
//! The process reports readiness without waiting for other members. Otherwise `systemctl start` would block, and a
//! script that starts the machines one after another would never reach the next one.

use sd_notify::NotifyState;
use tracing::warn;

/// Notifies systemd that the process is ready. `status` is the text that `systemctl status` shows.
pub fn ready(status: &str) {
    notify(&[NotifyState::Status(status), NotifyState::Ready]);
}

/// Notifies systemd that the process is shutting down.
pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot send a status notification to systemd");
    }
}
