//! The path of every write: authorize, admit, propose, wait and answer.
//!
//! [`memory`] reserves what the write and its result take. [`refusals`] handles a write that the state machine refuses.

mod memory;
mod refusals;

use futures_util::FutureExt;
use lograft_kv::{Command, Effect, Refusal};
use lograft_node::{ClientResponse, RequestError, ResponseBody};

use crate::audit::AuditEvent;
use crate::{Error, Reply, RequestContext, Service};

impl Service {
    /// Replicates and applies a command on behalf of the caller. A rejection by the state machine is returned as an
    /// error, never as [`Effect::Refused`].
    pub(crate) async fn write(
        &self,
        context: &RequestContext,
        mut command: Command,
    ) -> Result<Reply<Effect>, Error> {
        if let Some(txn) = command.txn_mut() {
            self.limit_result(txn);
        }
        let command = self.0.authorizer.authorize_write(context, command).await?;

        self.charge_write(context, &command)?;
        self.0.traffic.write(context, &command);

        let reply = self.propose(context, &command).await?;
        match reply.value {
            Effect::Refused(refusal) => Box::pin(self.handle_refusal(context, command, refusal)).await,
            _ => Ok(reply),
        }
    }

    /// Submits an authorized command, with a check if it writes under a schema. If this node did not know of that
    /// schema yet, it learns of it from the state machine's refusal.
    async fn propose(&self, context: &RequestContext, command: &Command) -> Result<Reply<Effect>, Error> {
        if self.0.checks.expected_prefix(command).is_none() {
            let reply = self.submit(context, command).await?;
            if !matches!(reply.value, Effect::Refused(Refusal::Unchecked)) {
                return Ok(reply);
            }
        }
        Box::pin(self.submit_checked(context, command)).await
    }

    /// Passes an authorized command to the node, and waits until it is applied.
    pub(crate) async fn submit(
        &self,
        context: &RequestContext,
        command: &Command,
    ) -> Result<Reply<Effect>, Error> {
        let memory = self.reserve_for_write(context, command).await?;

        let request = self.0.node.write(context, command.clone()).inspect(|result| {
            if matches!(
                result,
                Ok(ClientResponse { was_queued: true, .. }) | Err(RequestError::QueuedTooLong { .. })
            ) {
                self.0.traffic.queued(context, command);
            }
        });
        let event = |effect: Option<&Effect>| AuditEvent::write(command, effect);
        let response = match self.0.audit.record_change(context, request, event).await {
            Ok(response) => response,
            Err(error) => {
                memory.release_after(&error);
                return Err(error);
            }
        };

        let ResponseBody::Applied(outcome) = response.body else { return Err(Error::unexpected_response()) };
        memory.keep_for_response(context, &outcome.effect)?;
        Ok(Reply { header: response.header, value: outcome.effect })
    }
}
