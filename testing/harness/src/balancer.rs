//! A TCP load balancer without health checks.

use std::net::SocketAddr;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Forwards connections to its backends in turn. Like HAProxy, it accepts a connection for a dead backend, and then
/// closes it. It stops with the test's runtime.
pub struct Balancer {
    /// The `HOST:PORT` on which the balancer listens.
    pub address: String,
    is_up: Vec<watch::Sender<bool>>,
}

impl Balancer {
    /// Starts a balancer with all backends connected.
    pub async fn start(backends: &[SocketAddr]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let is_up: Vec<_> = backends.iter().map(|_| watch::Sender::new(true)).collect();
        let backends: Vec<_> = backends.iter().copied().zip(is_up.clone()).collect();
        tokio::spawn(async move {
            for (backend, is_up) in backends.iter().cycle() {
                let (client, _) = listener.accept().await.expect("a connection");
                tokio::spawn(forward(client, *backend, is_up.subscribe()));
            }
        });
        Self { address, is_up }
    }

    /// Connects or disconnects a backend. Disconnecting breaks its connections.
    pub fn set_up(&self, backend: usize, is_up: bool) {
        self.is_up[backend].send_replace(is_up);
    }
}

async fn forward(mut client: TcpStream, backend: SocketAddr, mut is_up: watch::Receiver<bool>) {
    let copy = async {
        let mut backend = TcpStream::connect(backend).await?;
        client.set_nodelay(true)?;
        backend.set_nodelay(true)?;
        copy_bidirectional(&mut client, &mut backend).await
    };
    tokio::select! {
        biased;
        _ = is_up.wait_for(|is_up| !is_up) => {}
        _ = copy => {}
    }
}
