//! Who the members are and how that changes, and the other state that the leader keeps about the cluster.

pub(crate) mod client_urls;
pub(crate) mod configurations;
pub(crate) mod disk_probe;
pub(crate) mod join;
pub(crate) mod permission_rules;
pub(crate) mod reconfiguration;
pub(crate) mod rejoin;
pub(crate) mod upgrade;
