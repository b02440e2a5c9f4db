//! Confirms the denials on a stream of watches with a quorum, without blocking the stream.
//!
//! A lagging node may not have applied a permission yet, and clients do not retry a denied watch. So a denial is final
//! only after a read barrier that began later. One barrier serves all denials before it.

use std::future::pending;

use futures_util::future::BoxFuture;

use super::lagging;
use crate::{Error, Service};

/// The number of a stream's read barrier, counted from 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket(u64);

/// The read barriers of one stream, which run one at a time.
pub(super) struct Confirmations {
    service: Service,
    completed: u64,
    running: Option<BoxFuture<'static, Result<(), Error>>>,
}

impl Confirmations {
    pub(super) const fn new(service: Service) -> Self {
        Self { service, completed: 0, running: None }
    }

    /// Returns the first barrier that has not begun yet.
    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.completed + u64::from(self.running.is_some()) + 1)
    }

    /// Returns whether the barrier of `ticket` has completed. If not, ensures that a barrier runs.
    pub(super) fn redeem(&mut self, ticket: Ticket) -> bool {
        let is_completed = self.completed >= ticket.0;
        if !is_completed && self.running.is_none() {
            let service = self.service.clone();
            self.running = Some(Box::pin(async move { service.0.node.confirm().await }));
        }
        is_completed
    }

    /// Waits for the running barrier, or forever if there is none. Cancel safe.
    ///
    /// # Errors
    /// Fails without a quorum. The client then resumes its watches on another node.
    pub(super) async fn completed(&mut self) -> Result<(), Error> {
        let Some(running) = &mut self.running else { return pending().await };
        let result = running.await;
        self.running = None;
        result.map_err(|_| lagging())?;
        self.completed += 1;
        Ok(())
    }
}
