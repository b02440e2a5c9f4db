//! A cluster for an application's tests.

use std::net::SocketAddr;

use lograft_client::Client;
use lograft_server::data_dir::bootstrap_directory;
use tempfile::TempDir;

use crate::node::temporary_directory;
use crate::ports::free_row;
use crate::{Error, Node, NodeBuilder, wait};

/// A cluster for tests, whose members run inside this process. Dropping it stops them and deletes their data.
///
/// Members are numbered from 0. Methods panic if they are given a number that no member has.
///
/// ```
/// # use lograft_embed as lograft;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut cluster = lograft::Cluster::temporary(3).await?;
/// let leader = cluster.leader().await?;
/// cluster.stop(leader).await?;
/// cluster.client().set("greeting", "hello").await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the cluster stops when it is dropped"]
pub struct Cluster {
    client: Client,
    endpoints: String,
    members: Vec<Member>,
    /// Declared after the members, so that it is deleted after they have stopped.
    _directory: TempDir,
}

#[derive(Debug)]
struct Member {
    builder: NodeBuilder,
    node: Option<Node>,
}

impl Cluster {
    /// Starts `size` members on free local ports, and returns when the cluster accepts writes.
    ///
    /// # Errors
    /// Fails if no cluster can have this size, or a member cannot start.
    pub async fn temporary(size: usize) -> Result<Self, Error> {
        let mut cluster = Self::prepare(size)?;
        for member in 0..size {
            cluster.restart(member).await?;
        }
        wait::for_leader(&cluster.nodes(), wait::is_ready_leader).await?;
        Ok(cluster)
    }

    /// Chooses the ports, and creates the data directories.
    fn prepare(size: usize) -> Result<Self, Error> {
        if size == 0 {
            return Err(Error::config("a cluster needs at least one member"));
        }
        let directory = temporary_directory()?;
        let mut members = Vec::new();
        let mut peers = Vec::new();
        let mut endpoints = Vec::new();
        for index in 0..size {
            let first = free_row(2).ok_or_else(|| Error::start("no local port is free"))?;
            let ports = [first, first + 1];
            let [client, peer] = ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            let name = format!("n{index}");
            let mut builder = Node::builder(directory.path().join(&name)).name(&name).client_address(client);
            if size > 1 {
                builder = builder.peer_address(peer);
            }
            members.push(Member { builder, node: None });
            peers.push((name, format!("http://{peer}")));
            endpoints.push(format!("http://{client}"));
        }

        for member in &mut members {
            member.builder = member.builder.clone().initial_cluster(&peers);
            // The cluster is known to be new, so its members need not wait to ask each other.
            bootstrap_directory(&member.builder.config()?).map_err(Error::start)?;
        }

        let endpoints = endpoints.join(",");
        let client = Client::connect(&endpoints).map_err(Error::config)?;
        Ok(Self { client, endpoints, members, _directory: directory })
    }

    /// Returns a client that fails over between all members.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The client URLs of all members in their order, separated by commas. Restarts do not change them.
    pub fn endpoints(&self) -> &str {
        &self.endpoints
    }

    /// Waits until a running member is the leader, and returns its number. A leader that has just lost its quorum
    /// still counts, for about an election timeout.
    ///
    /// # Errors
    /// [`Error::Timeout`] after 30 seconds without a leader, or [`Error::Halted`] if a member has failed.
    pub async fn leader(&self) -> Result<usize, Error> {
        wait::for_leader(&self.nodes(), wait::is_leader).await
    }

    /// Shuts a member down gracefully, if it runs. It keeps its data.
    ///
    /// # Errors
    /// Fails like [`Node::shutdown`].
    pub async fn stop(&mut self, member: usize) -> Result<(), Error> {
        match self.members[member].node.take() {
            Some(node) => node.shutdown().await,
            None => Ok(()),
        }
    }

    /// Stops a member at once, as a crash would, if it runs. It keeps its data.
    pub fn kill(&mut self, member: usize) {
        self.members[member].node = None;
    }

    /// Starts a member again with its data and ports. If it runs, it is stopped first.
    ///
    /// # Errors
    /// Fails like [`Self::stop`] and [`NodeBuilder::start`], or if another program has taken a port.
    pub async fn restart(&mut self, member: usize) -> Result<(), Error> {
        self.stop(member).await?;
        let member = &mut self.members[member];
        member.node = Some(member.builder.clone().start().await?);
        Ok(())
    }

    /// Stops all members, and deletes their data.
    ///
    /// # Errors
    /// Fails like [`Node::shutdown`] if a member has failed. The others stop nevertheless.
    pub async fn shutdown(mut self) -> Result<(), Error> {
        for member in 0..self.members.len() {
            self.stop(member).await?;
        }
        Ok(())
    }

    fn nodes(&self) -> Vec<Option<&Node>> {
        self.members.iter().map(|member| member.node.as_ref()).collect()
    }
}
