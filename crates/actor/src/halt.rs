//! Ends the actor after a fatal error, or after corruption that only a new start can repair.

use lograft_kv::Store;
use lograft_node::{HaltReason, RequestError};
use lograft_os::clock::unix_time_ms;
use lograft_runtime::tasks::blocking;
use tracing::{info, warn};

use crate::jobs::Jobs;
use crate::log_outbox::LogOutbox;
use crate::{Actor, ActorEnd, ClientMessage};

impl Actor {
    /// Stops serving at once. A fatal error leaves the log untouched. After corruption, all threads leave the data
    /// directory, so that this process can open it again.
    pub(super) async fn halt(self, halt: HaltReason) -> ActorEnd {
        let mut incidents = self.node.incidents().clone();
        let reports = self.reports.clone();
        let kind = halt.record(&mut incidents, unix_time_ms());
        if kind.is_some() {
            self.incidents.send_replace(incidents);
        }
        let (log, jobs, store) = self.stop_serving(&halt);
        let Some(kind) = kind else { return ActorEnd::Halted(halt) };
        blocking(move || log.shutdown()).await;
        if let Some(failure) = HaltReason::from_log_report(&reports.borrow()) {
            return ActorEnd::Halted(failure);
        }
        let files = jobs.finish().await;
        if kind.needs_rebuild()
            && let Err(error) = blocking(move || files.dump(&store)).await
        {
            warn!(%error, "cannot keep the corrupt state as evidence");
        }
        ActorEnd::Corrupt(halt)
    }

    /// Fails all open requests, ends all streams, and closes the actor's queues.
    fn stop_serving(mut self, halt: &HaltReason) -> (LogOutbox, Jobs, Store) {
        info!(waiting = self.requests.len() + self.forwards.len(), reason = %halt, "halting the node");
        self.feed.close();
        self.leads.send_replace(false);
        let unknown = RequestError::UnknownOutcome { reason: format!("the node had to stop: {halt}") };
        for request in self.requests.into_values() {
            request.respond.send(Err(unknown.clone()));
        }
        for request in self.forwards.into_values() {
            request.respond.send(Err(unknown.clone()), None);
        }
        self.clients.close();
        while let Ok(message) = self.clients.try_recv() {
            match message {
                ClientMessage::Request(pending) => pending.respond.send(Err(RequestError::ShuttingDown)),
                ClientMessage::Forward(pending) => {
                    pending.respond.send(Err(RequestError::ShuttingDown), None)
                }
                // Drop the status request without a response. Its sender then gets a "shutting down" error.
                ClientMessage::Status(_) | ClientMessage::Repack(..) => {}
                // Drop the report: the next startup or scrub detects the corruption again.
                ClientMessage::Corruption(..) => {}
            }
        }
        (self.log, self.jobs, self.node.store().clone())
    }
}
