//! Tests on simulated machines.

mod dial;
mod seeds;
