//! Bounded waits for a leader or a port.

use std::time::Duration;

use lograft_client::v1::StatusResponse;
use tokio::time::{sleep, timeout};

use crate::ports::is_free;
use crate::{Error, Node};

/// Long enough for several elections on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
const PORT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) fn is_leader(status: &StatusResponse) -> bool {
    status.role == "leader"
}

/// Whether this is the status of a leader that accepts every kind of request.
pub fn is_ready_leader(status: &StatusResponse) -> bool {
    // Until all members have agreed on a feature level, the cluster rejects some writes.
    let level = status.feature_level;
    let is_agreed = level > 0 && status.members.iter().all(|member| member.feature_level == level);
    is_leader(status) && status.all_pinned && is_agreed
}

/// Returns the index of the first running node whose status passes `leads`.
pub(crate) async fn for_leader(
    nodes: &[Option<&Node>],
    leads: fn(&StatusResponse) -> bool,
) -> Result<usize, Error> {
    let found = async {
        loop {
            for (index, node) in nodes.iter().enumerate() {
                let Some(node) = node else { continue };
                let client = node.client();
                tokio::select! {
                    biased;
                    Err(error @ Error::Halted(_)) = node.stopped() => return Err(error),
                    status = client.raw().status() => {
                        if status.as_ref().is_ok_and(leads) {
                            return Ok(index);
                        }
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, found).await.map_err(|_| Error::Timeout("a leader"))?
}

/// Waits until a stopped node's ports are free. Between fork and exec, a child process holds copies of its listeners.
pub(crate) async fn for_ports(ports: [u16; 2]) {
    let freed = async {
        while !ports.into_iter().all(|port| port == 0 || is_free(port)) {
            sleep(POLL_INTERVAL).await;
        }
    };
    // The start reports a port that stays in use.
    let _ = timeout(PORT_TIMEOUT, freed).await;
}
