//! Tests the client against a scripted node, on a network in memory and a paused clock.
//!
//! Time passes only while every task waits. So a test can tell an immediate reaction from one that a timeout has caused.
//! The tests with real sockets are in `tests/scripted`.

mod keys;
mod locks;
mod mirrors;
mod network;
mod registrations;
mod watches;

use std::rc::Rc;
use std::time::Duration;

use lograft_node::config::limits::Limits;
use lograft_server::scripted_node::Port;
use tokio::time::timeout;

use crate::Client;
use network::MemoryNetwork;

/// Shorter than any pause before a retry.
const MOMENT: Duration = Duration::from_millis(40);
const SECOND: Duration = Duration::from_secs(1);
/// A TTL that outlasts every test, and whose first keep-alive does too.
const HOUR: Duration = Duration::from_secs(3600);

/// Returns a node, a client of it, and the network between them.
async fn node() -> (Port, Client, Rc<MemoryNetwork>) {
    let network = MemoryNetwork::install();
    let port = Port::open(Limits::default()).await;
    let client = connect(&port);
    (port, client, network)
}

fn connect(port: &Port) -> Client {
    Client::connect(&port.address.to_string()).unwrap()
}

/// Awaits a future that must not depend on a timeout or a retry.
async fn at_once<T>(future: impl IntoFuture<Output = T>) -> T {
    timeout(MOMENT, future).await.expect("it should not wait for a timer")
}

async fn text(client: &Client, key: &str) -> Option<String> {
    client.get(key).await.unwrap().map(|entry| entry.text().unwrap().to_owned())
}
