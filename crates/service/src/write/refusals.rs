//! What becomes of a write that the state machine has refused: a precise error, or one more attempt.

use lograft_kv::{Command, Effect, Refusal, UserRef};
use lograft_node::Consistency;
use lograft_types::Reason;

use crate::access::authorizer::Permission;
use crate::access::principal::Denial;
use crate::audit::AuditEvent;
use crate::{Error, Reply, RequestContext, Service, WriteOutcome};

impl Service {
    pub(super) async fn handle_refusal(
        &self,
        context: &RequestContext,
        command: Command,
        refusal: Refusal,
    ) -> Result<Reply<Effect>, Error> {
        let (user_ref, unsigned) = command.split_user();
        let event = || AuditEvent::write(&command, None);
        match (&refusal, unsigned) {
            (Refusal::Forbidden, Command::Revoke { .. }) => {
                let error = Error::from(Denial::LeaseKeys(context.admitted_user.clone())).not_applied();
                Err(self.0.audit.denied(context, error, event()))
            }
            (Refusal::Unauthenticated | Refusal::Forbidden, _) => match self.retry(context, &command).await {
                // An earlier attempt with this request id may have been applied before the user lost the permission.
                Err(error)
                    if matches!(unsigned, Command::Idempotent(..))
                        && error.outcome == Some(WriteOutcome::NotApplied) =>
                {
                    Err(error.maybe_applied_before())
                }
                result => result,
            },
            (Refusal::AccessFull, Command::Access(change)) => loop {
                let reply =
                    self.with_space(context, &command, change, self.propose(context, &command)).await?;
                match &reply.value {
                    Effect::Refused(Refusal::AccessFull) => {}
                    Effect::Refused(Refusal::Unauthenticated | Refusal::Forbidden) => {
                        return self.retry(context, &command).await;
                    }
                    Effect::Refused(refusal) => return Err(self.refusal_error(refusal)),
                    _ => return Ok(reply),
                }
            },
            (Refusal::NoLease(lease), _) if user_ref.is_some() => {
                let view = self.try_view(context, Permission::Authenticated, Consistency::Serializable).await;
                if let Ok(view) = view.map_err(Error::not_applied)? {
                    self.deny_foreign_lease(context, &view, *lease, event()).map_err(Error::not_applied)?;
                }
                Err((&refusal).into())
            }
            _ => Err(self.refusal_error(&refusal)),
        }
    }

    /// Repeats a write during which the auth state has changed. The new state either yields a precise error, or allows
    /// this attempt.
    async fn retry(&self, context: &RequestContext, refused: &Command) -> Result<Reply<Effect>, Error> {
        let (_, unsigned) = refused.split_user();
        let reply = loop {
            self.0.node.barrier(context).await?;
            let command = self.0.authorizer.authorize_write(context, unsigned.clone()).await?;
            let reply = self.propose(context, &command).await?;

            // Any change of an issuer or a binding refuses the writes in flight of all external users.
            let is_external = matches!(command, Command::Authenticated(UserRef::External { .. }, _));
            if !is_external || reply.value != Effect::Refused(Refusal::Unauthenticated) {
                break reply;
            }
        };
        match &reply.value {
            Effect::Refused(refusal @ (Refusal::Unauthenticated | Refusal::Forbidden)) => {
                Err(self.0.audit.denied(context, refusal.into(), AuditEvent::write(refused, None)))
            }
            Effect::Refused(refusal) => Err(self.refusal_error(refusal)),
            _ => Ok(reply),
        }
    }

    /// Converts a refusal, and names this node's limit if a result is too large.
    pub(crate) fn refusal_error(&self, refusal: &Refusal) -> Error {
        let error = Error::from(refusal);
        if *refusal != Refusal::TooLarge {
            return error;
        }
        let max_bytes = self.0.buffer_sizes.large_result_bytes;
        let source = self.0.buffer_sizes.large_result_source();
        let message = format!("{error}. It may return {max_bytes} bytes ({source})");
        Error::rejected(Reason::TxnTooLarge, message)
    }
}
