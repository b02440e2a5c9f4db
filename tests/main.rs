//! The integration tests. They form one executable, so that they are linked once, and tests that wait run alongside
//! tests that compute. `scripts/check` runs them, and a filter selects a suite:
//! `cargo test --test integration processes::`.
//!
//! All tests share this process: none may change its environment, working directory or signal handlers. Nodes in
//! this process also share the threads for offloaded work.

mod api;
mod batches;
mod cli;
mod etcd;
mod etcd_differential;
mod faults;
mod in_process;
mod processes;
mod safe_defaults;
mod tidy;
mod upgrade;
