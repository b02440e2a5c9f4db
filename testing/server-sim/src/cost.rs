//! A fixed load on a cluster without faults, whose instructions `scripts/instructions` counts.
//!
//! A benchmark on a shared machine cannot distinguish a 3 % change from noise. This load executes the same instructions
//! on every run, from the client through all three nodes.

use std::thread;

use clap::ValueEnum;
use futures_util::future::join_all;
use lograft_client::{RawClient, v1};
use lograft_node::Tuning;
use lograft_node::config::settings::NodeSettings;
use tracing::Level;

use crate::cluster::{Cluster, NETWORK};
use crate::trace::{Lines, Trace};
use crate::{Violation, get_request, set_request};

/// How many connections the clients share if their calls are pipelined.
const SHARED_CONNECTIONS: usize = 8;
const CLIENTS: usize = 256;
/// Each client reads or writes each of its own keys once.
const KEYS_OF_CLIENT: usize = 40;
const VALUE_BYTES: usize = 256;
/// A page is short, so that copying its values does not hide the cost of the request.
const PAGE_KEYS: u32 = 4;

/// How many operations are counted.
pub const OPERATIONS: usize = CLIENTS * KEYS_OF_CLIENT;

/// The operation that all clients send to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// Overwrite keys
    Set,
    /// Read keys, linearizably
    Get,
    /// List short pages of keys, linearizably
    List,
}

/// Fills a cluster with keys, then performs [`OPERATIONS`] operations.
///
/// The client library pipelines the concurrent calls of a connection. For `unary` calls, each client therefore has its
/// own connection.
///
/// # Errors
/// Fails if the cluster does not serve the operations.
pub fn play(operation: Operation, unary: bool, seed: u64) -> Result<(), Violation> {
    let run = move || {
        let mut cluster = Cluster::new(seed, Trace::at(Level::INFO, Lines::default()), NETWORK);
        cluster.settings = NodeSettings::default();
        cluster.tuning = Tuning::default();
        cluster.bootstrap(3);
        let leader = cluster.until("a leader", Cluster::leader)?;
        let connections = if unary { CLIENTS } else { SHARED_CONNECTIONS };
        let connections: Vec<_> = (0..connections).map(|_| cluster.client(&[leader])).collect();
        load(&mut cluster, &connections, Operation::Set)?;
        begin_counting();
        load(&mut cluster, &connections, operation)?;
        // Leak the cluster, so that node shutdown is not counted.
        std::mem::forget(cluster);
        Ok(())
    };
    let simulation = thread::Builder::new().stack_size(16 << 20).spawn(run);
    simulation.expect("the system can start a thread").join().expect("nothing panics")
}

/// Marks the start of the measurement: callgrind zeroes its counters at a function of this name.
#[inline(never)]
fn begin_counting() {
    std::hint::black_box("the counters are zeroed");
}

fn list_request(start_after: String) -> v1::ListRequest {
    v1::ListRequest { prefix: "keys/".to_owned(), start_after, limit: PAGE_KEYS, ..Default::default() }
}

fn load(cluster: &mut Cluster, connections: &[RawClient], operation: Operation) -> Result<(), Violation> {
    let client = |number: usize| {
        let connection = connections[number % connections.len()].clone();
        async move {
            let value = "v".repeat(VALUE_BYTES);
            for key in (0..KEYS_OF_CLIENT).map(|own| format!("keys/{own:05}/{number:05}")) {
                match operation {
                    Operation::Set => drop(connection.set(set_request(&key, &value)).await?),
                    Operation::Get => drop(connection.get(get_request(&key)).await?),
                    Operation::List => drop(connection.list(list_request(key)).await?),
                }
            }
            Ok::<_, lograft_client::Error>(())
        }
    };
    let ended = cluster.wait("the load", join_all((0..CLIENTS).map(client)))?;
    ended.into_iter().try_for_each(|ended| ended.map_err(|error| Violation(error.to_string())))
}
