//! In-process tests of a three-node cluster over loopback: every request through every node, pagination, leader loss,
//! large values, hand-written appends, membership changes, snapshot installation, watches, leases, and tracing.

mod by_hand;
mod examples;
mod http;
mod leases;
mod limits;
mod members;
mod pipelining;
pub(crate) mod reference;
mod requests;
mod snapshots;
mod stopping;
mod traces;
mod ttl;
mod txn;
mod watch;
