//! One node inside this process.

use std::path::PathBuf;

use lograft_actor::ActorEnd;
use lograft_client::Client;
use tempfile::TempDir;

use crate::thread::NodeThread;
use crate::{Error, NodeBuilder, wait};

/// A node that runs on its own threads inside this process.
///
/// Dropping it stops the node at once, and blocks until its threads have ended. No acknowledged write is lost, but
/// pending requests fail, so prefer [`Self::shutdown`].
///
/// ```
/// # use lograft_embed as lograft;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = lograft::Node::temporary().await?;
/// node.client().set("greeting", "hello").await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the node stops when it is dropped"]
pub struct Node {
    client: Client,
    endpoint: String,
    thread: NodeThread,
    /// Declared after the thread, so that it is deleted after the node has stopped.
    _temporary: Option<TempDir>,
}

impl Node {
    pub(crate) fn new(thread: NodeThread, endpoint: String, client: Client) -> Self {
        Self { client, endpoint, thread, _temporary: None }
    }

    /// Starts a single node on free local ports, and returns when it accepts writes. Its data is deleted with it.
    ///
    /// # Errors
    /// Fails if the system's temporary directory is unusable, or the node cannot start.
    pub async fn temporary() -> Result<Self, Error> {
        let directory = temporary_directory()?;
        let started = Self::builder(directory.path().join("data")).start().await?;
        let node = Self { _temporary: Some(directory), ..started };
        wait::for_leader(&[Some(&node)], wait::is_ready_leader).await?;
        Ok(node)
    }

    /// Configures a node that keeps its data in `data_dir`, which is created if needed.
    pub fn builder(data_dir: impl Into<PathBuf>) -> NodeBuilder {
        NodeBuilder::new(data_dir.into())
    }

    /// Returns a client of this node alone.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The URL at which clients on this machine reach the node, such as `http://127.0.0.1:41873`.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Waits until the node stops by itself, which a healthy member never does. Cancelling the wait has no effect.
    ///
    /// # Errors
    /// [`Error::Halted`] or [`Error::Removed`], or [`Error::Start`] if a repair has failed.
    pub async fn stopped(&self) -> Result<(), Error> {
        match self.thread.ended().await? {
            // Corruption ends a node only during a shutdown. The next start repairs it.
            ActorEnd::ShutDown | ActorEnd::Corrupt(_) | ActorEnd::Replaced => Ok(()),
            ActorEnd::Removed(_) => Err(Error::Removed),
            ActorEnd::Halted(reason) => Err(Error::Halted(reason.to_string())),
        }
    }

    /// Transfers leadership, answers pending requests, and releases the ports and the data directory.
    ///
    /// # Errors
    /// Fails like [`Self::stopped`] if the node has failed, before or during the shutdown.
    pub async fn shutdown(self) -> Result<(), Error> {
        self.thread.begin_stop();
        self.stopped().await
    }
}

pub(crate) fn temporary_directory() -> Result<TempDir, Error> {
    TempDir::with_prefix("lograft-").map_err(Error::start)
}
