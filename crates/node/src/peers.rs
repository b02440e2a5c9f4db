//! What a node receives from its peers, and the checks that the sender is the member that it claims to be.

pub(crate) mod dismissal;
pub(crate) mod handshakes;
pub(crate) mod identity;
pub(crate) mod log_history;
pub(crate) mod messages;
pub(crate) mod stale_directory;
