//! `--root-token-file`: a cluster whose auth is enabled from its first request.
//!
//! The node makes the ordinary changes that an operator would make. Until it has seen auth enabled, it does not count
//! as caught up, so it is not ready and serves no client.

use lograft_actor::RequestOptions;
use lograft_kv::{Access, AccessChange, Command, Effect, Outcome, ROOT, UserRef};
use lograft_node::{ClientRequest, Consistency, ResponseBody};
use lograft_os::clock::now_s;

use crate::audit::AuditEvent;
use crate::{Error, RequestContext, Service};

impl Service {
    /// Gives the user `root` the token with this SHA-256, unless any user has it, and enables auth. Returns whether
    /// anything was changed.
    ///
    /// This method checks no credentials, so it must never be exposed to clients.
    ///
    /// # Errors
    /// Fails without a leader, or if another member makes the same changes. The caller retries.
    pub async fn ensure_root_token(&self, context: &RequestContext, sha256: &str) -> Result<bool, Error> {
        // The usual path of a request would wait for the node to catch up.
        let request = |request| self.handle().request(request, RequestOptions::default());
        let mut has_changed = false;
        loop {
            let view = request(ClientRequest::View { consistency: Consistency::Linearizable }).await?;
            let ResponseBody::Viewed(store) = view.body else { return Err(Error::unexpected_response()) };
            let Some(command) = next_command(store.access(), sha256) else { break };
            drop(store);

            let write = request(ClientRequest::Write(command.clone()));
            let describe = |effect: Option<&Effect>| AuditEvent::write(&command, effect);
            let response = self.0.audit.record_change(context, write, describe).await?;
            if let ResponseBody::Applied(Outcome { effect: Effect::Refused(refusal), .. }) = response.body {
                return Err((&refusal).into());
            }
            has_changed = true;
        }

        // An operator may disable auth again, and then only a node that has caught up keeps serving.
        self.0.node.check_quorum().await;
        self.0.node.check_caught_up()?;
        Ok(has_changed)
    }
}

/// Returns the next command that is necessary. While auth is enabled, it is made in the name of an operator.
fn next_command(access: &Access, sha256: &str) -> Option<Command> {
    let command = Command::Access(next_change(access, sha256)?);
    match access.operators().next() {
        Some((operator, _)) if access.enabled => {
            Some(Command::Authenticated(UserRef::User(operator.clone()), Box::new(command)))
        }
        Some(_) | None => Some(command),
    }
}

fn next_change(access: &Access, sha256: &str) -> Option<AccessChange> {
    if access.token(sha256).is_some() {
        return (!access.enabled).then_some(AccessChange::Enable);
    }

    let mut roles = access.users.get(ROOT).map(|user| user.roles.clone()).unwrap_or_default();
    if !roles.contains(ROOT) {
        roles.insert(ROOT.to_owned());
        return Some(AccessChange::SetUser { name: ROOT.to_owned(), roles });
    }
    Some(AccessChange::AddToken {
        user: ROOT.to_owned(),
        sha256: sha256.to_owned(),
        created_s: now_s(),
        expires_s: 0,
    })
}
