//! When leadership moves: after a failure, on request, or to a member of higher priority.

pub(crate) mod failure_detector;
pub(crate) mod handover;
pub(crate) mod priorities;
