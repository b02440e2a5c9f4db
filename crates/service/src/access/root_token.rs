//! `--root-token-file`: a cluster whose auth is enabled from its first request.
//!
//! Until the node has seen auth enabled, it does not count as caught up, so it is not ready and serves no client. A
//! token is added once in the life of the cluster. After that, the operators decide: the file neither brings back a
//! revoked token nor enables auth again.
//!
//! Below [`Feature::RootTokenOnce`], the state cannot remember a token, and every start makes the ordinary changes that
//! an operator would make.

use std::sync::Arc;

use lograft_kv::{Access, AccessChange, Command, Effect, Outcome, ROOT, Refusal, UserRef};
use lograft_node::health::readiness::NotReady;
use lograft_node::{Consistency, RequestError, ResponseBody};
use lograft_os::clock::now_s;
use lograft_types::level::Feature;

use crate::audit::AuditEvent;
use crate::{Error, RequestContext, Service};

/// What has become of the token in `--root-token-file`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootToken {
    /// It is valid, and auth is enabled.
    Valid,
    /// It was added earlier, and has been revoked.
    Revoked,
    /// It was added earlier, and auth has been disabled.
    AuthDisabled,
}

impl RootToken {
    fn new(access: &Access, sha256: &str) -> Self {
        if !access.enabled {
            Self::AuthDisabled
        } else if access.token(sha256).is_none() {
            Self::Revoked
        } else {
            Self::Valid
        }
    }
}

impl Service {
    /// Gives the user `root` the token with this SHA-256 and enables auth, unless that was done before.
    ///
    /// This method checks no credentials, so it must never be exposed to clients.
    ///
    /// # Errors
    /// Fails without a leader, or if another member makes the same changes. The caller retries.
    pub async fn ensure_root_token(
        &self,
        context: &RequestContext,
        sha256: &str,
    ) -> Result<RootToken, Error> {
        // A member that finds no quorum must still be able to finish its start.
        self.read_for_root_token(sha256, Consistency::Serializable).await?;

        let state = loop {
            let (access, feature_level) = self.read_for_root_token(sha256, Consistency::Linearizable).await?;
            let is_ordinary = !Feature::RootTokenOnce.is_enabled_at(feature_level);
            let Some(command) = next_command(&access, sha256, is_ordinary) else {
                break RootToken::new(&access, sha256);
            };
            // A rise of the level between two ordinary changes would count the token as added while auth is disabled.
            if is_ordinary && self.handle().status().await?.feature_level != feature_level {
                return Err(RequestError::Starting(NotReady::Bootstrapping).into());
            }

            self.check_members_stay_linked().await?;
            let write = self.0.node.write_own(command.clone());
            let describe = |effect: Option<&Effect>| AuditEvent::write(&command, effect);
            let response = self.0.audit.record_change(context, write, describe).await?;
            if let ResponseBody::Applied(Outcome { effect: Effect::Refused(refusal), .. }) = response.body {
                let (Refusal::AccessFull, Command::Access(change)) = (&refusal, command.inner()) else {
                    return Err((&refusal).into());
                };
                // The next round repeats the command.
                self.with_space(context, &command, change, async { Ok(()) }).await?;
            }
        };

        // An operator may disable auth right now, and then only a node that has caught up keeps serving.
        self.0.node.check_quorum().await;
        self.0.node.check_caught_up()?;
        Ok(state)
    }

    /// Whether this node has caught up with the cluster, and authentication is disabled.
    pub fn is_known_to_be_open(&self) -> bool {
        self.0.node.has_caught_up() && self.0.node.auth().is_none()
    }

    /// Reads the state. Lets the node serve if that shows that auth was disabled after the token had been added.
    async fn read_for_root_token(
        &self,
        sha256: &str,
        consistency: Consistency,
    ) -> Result<(Arc<Access>, u32), Error> {
        let (access, feature_level) = self.0.node.read_access(consistency).await?;
        if access.root_tokens.contains(sha256) && !access.enabled {
            self.0.node.stop_awaiting_auth();
        }
        Ok((access, feature_level))
    }
}

/// Returns the next command that is necessary. While auth is enabled, it is made in the name of an operator.
fn next_command(access: &Access, sha256: &str, is_ordinary: bool) -> Option<Command> {
    if access.root_tokens.contains(sha256) {
        return None;
    }

    let change = if is_ordinary {
        next_ordinary_change(access, sha256)?
    } else {
        AccessChange::AddRootToken { sha256: sha256.to_owned(), created_s: now_s() }
    };
    let command = Command::Access(change);
    match access.operators().next() {
        Some((operator, _)) if access.enabled => {
            Some(Command::Authenticated(UserRef::User(operator.clone()), Box::new(command)))
        }
        Some(_) | None => Some(command),
    }
}

fn next_ordinary_change(access: &Access, sha256: &str) -> Option<AccessChange> {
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
