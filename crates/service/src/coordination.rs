//! The operations on leases, locks and elections.

pub(crate) mod election;
pub(crate) mod keep_alive;
pub(crate) mod key_ttl;
pub(crate) mod lease;
