//! The errors of running a node.

/// Why a node does not run. Requests fail with the [client's error](lograft_client::Error) instead.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid. The message names it by its flag in `lograft serve`.
    #[error("invalid settings: {0}")]
    Config(String),
    /// The data directory, an address or a file is unusable, or the cluster has refused the node.
    #[error("the node cannot start: {0}")]
    Start(String),
    /// The node has stopped after a fatal error, such as a failed disk or a panic.
    #[error("the node has halted: {0}")]
    Halted(String),
    /// The node was removed from its cluster.
    #[error("the node was removed from its cluster: delete its data directory")]
    Removed,
    /// The wait for something, such as a leader, took too long.
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
}

impl Error {
    pub(crate) fn config(why: impl ToString) -> Self {
        Self::Config(why.to_string())
    }

    pub(crate) fn start(why: impl ToString) -> Self {
        Self::Start(why.to_string())
    }
}
