//! Clusters and clients for the integration tests and the benchmarks.
//!
//! A [`cluster`] runs on loopback, either [`in_process`] or with a [`process`] for each node. The clients in [`etcd`]
//! and [`http`] never retry, and work over any connection, including TLS and a simulated network.
//!
//! Functions panic if the setup fails or a wait exceeds [`TIMEOUT`]. They return the errors that a test may expect.

#![forbid(unsafe_code)]

pub mod auth;
pub mod balancer;
pub mod cluster;
pub mod copy;
pub mod delay;
pub mod etcd;
pub mod http;
pub mod in_process;
mod ports;
pub mod process;
mod watchers;

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

pub use cluster::set_request;
pub use ports::{free_ports, free_row};
pub use watchers::Watchers;

/// After this time a test fails instead of hanging. No step takes this long, even on the slowest machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sleeps for one polling interval.
pub async fn pause() {
    sleep(POLL_INTERVAL).await;
}

/// Polls a condition until it holds.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let wait = Wait::begin();
    while !holds().await {
        wait.pause(|| format!("waiting until {what}")).await;
    }
}

/// The deadline of a polling loop.
struct Wait(Instant);

impl Wait {
    fn begin() -> Self {
        Self(Instant::now() + TIMEOUT)
    }

    /// Sleeps until the next attempt. After the deadline, panics with the description from `state`.
    async fn pause(&self, state: impl FnOnce() -> String) {
        assert!(Instant::now() < self.0, "timed out: {}", state());
        pause().await;
    }
}

/// Awaits a future, and panics if that takes longer than [`TIMEOUT`].
pub async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}
