//! Removes expired tokens when a change of the auth state needs their space.
//!
//! Until then a token stays, so that its client learns that it has expired. That also limits the harm of a clock that
//! is ahead: its node removes nothing while there is space, and otherwise only the few tokens that expire first.
//!
//! The node that handles the change chooses the tokens, and removes them with ordinary commands. So the state machine
//! needs no clock, and this works at every feature level.

use futures_util::future::try_join_all;
use lograft_kv::{AccessChange, Command, Effect, Refusal};
use lograft_node::Consistency;
use lograft_os::clock::now_s;
use tokio::time::{Instant, timeout_at};

use crate::audit::AuditEvent;
use crate::{Error, Reason, RequestContext, Service};

/// The most removals in flight.
const MAX_REMOVALS: usize = 64;

impl Service {
    /// Removes expired tokens until `change` fits, in the name of the user of `refused`, the command that carries it.
    /// Then runs `attempt` to repeat that command. Another change may take the space first.
    ///
    /// # Errors
    /// Fails with [`Reason::AuthStateFull`], and removes nothing, if the expired tokens take too little space.
    pub(crate) async fn with_space<T>(
        &self,
        context: &RequestContext,
        refused: &Command,
        change: &AccessChange,
        attempt: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        // Concurrent changes would all choose the same tokens.
        let turn = timeout_at(context.deadline, self.0.token_removal.lock()).await;
        if Instant::now() >= context.deadline {
            let message = "not applied: the node is still removing expired tokens to free space: retry";
            return Err(Error::rejected(Reason::Overloaded, message));
        }

        let (access, _) =
            self.0.node.read_access(Consistency::Linearizable).await.map_err(Error::not_applied)?;
        let Some(expired) = access.tokens_to_evict(change, now_s()) else {
            return Err((&Refusal::AccessFull).into());
        };
        for tokens in expired.chunks(MAX_REMOVALS) {
            let removals =
                tokens.iter().map(|(user, sha256)| self.remove_expired(context, refused, user, sha256));
            try_join_all(removals).await.map_err(Error::not_applied)?;
        }
        let result = attempt.await;
        drop(turn);
        result
    }

    /// Removes a token, unless another node has done so. This counts against no rate limit, because the caller has not
    /// asked for it.
    async fn remove_expired(
        &self,
        context: &RequestContext,
        refused: &Command,
        user: &str,
        sha256: &str,
    ) -> Result<(), Error> {
        let mut command =
            Command::Access(AccessChange::RemoveToken { user: user.to_owned(), sha256: sha256.to_owned() });
        if let (Some(operator), _) = refused.split_user() {
            command = Command::Authenticated(operator.clone(), Box::new(command));
        }
        let write = self.0.node.write_own(command);
        let describe = |effect: Option<&Effect>| {
            (!matches!(effect, Some(Effect::Refused(_)))).then(|| AuditEvent::token_expired(user))
        };
        self.0.audit.record_change(context, write, describe).await.map(drop)
    }
}
