//! Status notifications to systemd (`Type=notify`). Without systemd, they do nothing.
//!
//! `READY=1` ends `systemctl start`, after which a rollout takes the next member down. A node sends it once it is
//! ready, or once it waits only for other members: see [`lograft_node::health::readiness::ends_start`].

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;

use socket2::{Domain, SockAddr, Socket, Type};
use tracing::warn;

/// Notifies systemd that the process is ready. `status` is the text that `systemctl status` shows.
pub fn ready(status: &str) {
    notify(&format!("STATUS={status}\nREADY=1\n"));
}

/// Sets the text that `systemctl status` shows.
pub(super) fn status(status: &str) {
    notify(&format!("STATUS={status}\n"));
}

/// Notifies systemd that the process is shutting down.
pub fn stopping() {
    notify("STOPPING=1\n");
}

fn notify(message: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(socket, message) {
        warn!(%error, "cannot send a status notification to systemd");
    }
}

fn send(socket: OsString, message: &str) -> io::Result<usize> {
    // The name of an abstract socket begins with a zero byte, which the variable spells as `@`.
    let mut name = socket.into_vec();
    if let Some(first @ b'@') = name.first_mut() {
        *first = 0;
    }
    let address = SockAddr::unix(OsString::from_vec(name))?;
    Socket::new(Domain::UNIX, Type::DGRAM, None)?.send_to(message.as_bytes(), &address)
}
