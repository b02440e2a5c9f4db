//! Disk space and memory: how much there is, and who may use it.

pub mod budget;
pub mod buffer_sizes;
pub(crate) mod disk_reserve;
pub(crate) mod history_trimmer;
pub(crate) mod log_credit;
pub(crate) mod log_space;
pub(crate) mod memory_monitor;
pub(crate) mod quota;
