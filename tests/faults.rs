//! Fault injection on real processes: nodes are killed, frozen, restarted and partitioned in one or both directions,
//! under client load. A third-party checker verifies that the clients' histories are linearizable.
//!
//! ```text
//! cargo test --test integration faults::                                     a few rounds
//! LOGRAFT_FAULT_ROUNDS=45 LOGRAFT_FAULT_NODES=both LOGRAFT_FAULT_OPERATIONS=300000 \
//!     cargo test --test integration faults:: -- --nocapture                  the long run: five minutes
//! LOGRAFT_FAULT_SEED=7 cargo test --test integration faults::                another plan
//! ```
//!
//! Throughout, nodes write snapshots and compact their logs, so a node that was down may need a snapshot to catch up.
//!
//! In each round, a fault is injected under load, and the load continues while the cluster heals. Then all nodes must
//! have the same state hash and every acknowledged write. Watch clients must have an exact copy of the keys, and a lock
//! must never have had two holders. The seed determines the plan (which fault, when, on which node, for how long, and
//! the requests), but not how the processes react.

mod bench;
mod check;
mod checker;
mod gates;
mod history;
mod holders;
mod injection;
mod links;
mod liveness;
mod power;
mod rounds;
mod sites;
mod snapshots;
mod sweep;
mod traffic;
mod transports;
mod workload;

use std::str::FromStr;

/// Parses a numeric environment variable; `None` if it is unset.
fn setting<N: FromStr>(name: &str) -> Option<N> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}: set it to a number")))
}
