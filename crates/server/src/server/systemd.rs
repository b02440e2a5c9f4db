//! Status notifications to systemd (`Type=notify`). Without systemd, they do nothing.
//!
//! `READY=1` ends `systemctl start`, after which a rollout takes the next member down. A node sends it once it is
//! ready, or once it waits only for other members: see [`lograft_node::health::readiness::ends_start`].

use sd_notify::NotifyState;
use tracing::warn;

/// Notifies systemd that the process is ready. `status` is the text that `systemctl status` shows.
pub fn ready(status: &str) {
    notify(&[NotifyState::Status(status), NotifyState::Ready]);
}

/// Sets the text that `systemctl status` shows.
pub(super) fn status(status: &str) {
    notify(&[NotifyState::Status(status)]);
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
