//! Admission control: how much of the node a client may use, and what happens when there is too little.
//!
//! A port admits a limited number of [`connections`]. Each request holds one of the [`reservations`], with permits from
//! the pools of its [tenant](tenants), and those draw on the node's [`free_memory`]. The [`rate_limiter`] bounds requests
//! per second, and [`refusals`] counts what any limit has refused. The actor updates the [`node_state`].
//!
//! Clones of the store take memory too. [`old_states`] releases them under pressure, and the [`spool`] lets a backup do
//! without one.

#![forbid(unsafe_code)]

pub mod connections;
pub mod free_memory;
pub mod memory;
pub mod node_state;
pub mod old_states;
pub mod rate_limiter;
pub mod refusals;
pub mod reservations;
pub mod spool;
pub mod tenants;
