//! A TCP load balancer without health checks.

use std::net::SocketAddr;
use std::pin::pin;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Forwards connections to its backends in turn. Like HAProxy, it accepts a connection for a dead backend, and then
/// closes it. It stops with the test's runtime.
pub struct Balancer {
    /// The `HOST:PORT` on which the balancer listens.
    pub address: String,
    is_up: Vec<watch::Sender<bool>>,
    is_stalled: watch::Sender<bool>,
}

impl Balancer {
    /// Starts a balancer with all backends connected.
    pub async fn start(backends: &[SocketAddr]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let is_up: Vec<_> = backends.iter().map(|_| watch::Sender::new(true)).collect();
        let backends: Vec<_> = backends.iter().copied().zip(is_up.clone()).collect();
        let (is_stalled, stalls) = watch::channel(false);
        tokio::spawn(async move {
            for (backend, is_up) in backends.iter().cycle() {
                let (client, _) = listener.accept().await.expect("a connection");
                tokio::spawn(forward(client, *backend, is_up.subscribe(), stalls.clone()));
            }
        });
        Self { address, is_up, is_stalled }
    }

    /// Stops or resumes forwarding. The connections stay open, as in a short network outage.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.send_replace(is_stalled);
    }

    /// Connects or disconnects a backend. Disconnecting breaks its connections.
    pub fn set_up(&self, backend: usize, is_up: bool) {
        self.is_up[backend].send_replace(is_up);
    }
}

async fn forward(
    mut client: TcpStream,
    backend: SocketAddr,
    mut is_up: watch::Receiver<bool>,
    mut is_stalled: watch::Receiver<bool>,
) {
    let copy = async {
        let mut backend = TcpStream::connect(backend).await?;
        client.set_nodelay(true)?;
        backend.set_nodelay(true)?;
        let mut copy = pin!(copy_bidirectional(&mut client, &mut backend));
        loop {
            let is_forwarding = !*is_stalled.borrow_and_update();
            tokio::select! {
                biased;
                Ok(()) = is_stalled.changed() => {}
                copied = &mut copy, if is_forwarding => return copied,
                else => return Ok((0, 0)),
            }
        }
    };
    tokio::select! {
        biased;
        _ = is_up.wait_for(|is_up| !is_up) => {}
        _ = copy => {}
    }
}
