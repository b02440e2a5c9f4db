//! Tests on simulated machines.

#[cfg(target_os = "linux")]
mod dial;
#[cfg(target_os = "linux")]
mod seeds;
