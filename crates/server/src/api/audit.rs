//! What a request leaves in the audit log, and in the count of refusals: who has acted, and what came of it.
//!
//! The file and its lines are in [`crate::observe::audit`].

use std::net::IpAddr;
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::Either;
use lograft_kv::{Access, Effect, Store};
use lograft_node::{ClientRequest, ClientResponse, RequestError, ResponseBody};
use lograft_types::LeaseId;

use super::caller::{Caller, Denial, has_lease};
use super::{Api, ApiError, Certainty};
use crate::budget;
use crate::observe::audit::{Act, Audit};
use lograft_actor::rate_limited_log::RateLimitedLog;

/// Requests that were refused for lack of a right.
#[derive(Debug, Default)]
pub(crate) struct Denials(RateLimitedLog);

impl Denials {
    fn count(&self, error: &ApiError) {
        self.0.tell(
            |others| tracing::warn!(others, code = ?error.code, "a request was refused for lack of a right"),
        );
    }

    /// How many there were.
    pub(crate) fn total(&self) -> u64 {
        self.0.total()
    }
}

impl Api {
    /// Asks the node for a change, and notes it in the audit log: afterwards and, if that is required, before. `change`: what
    /// it is, by its effect; `None` before that is known.
    ///
    /// # Errors
    /// Any of [`lograft_node::RequestError`], or the audit log cannot be written.
    pub(crate) fn audited(
        &self,
        request: ClientRequest,
        timeout: Option<Duration>,
        change: impl Fn(Option<&Effect>) -> Option<Act>,
    ) -> impl Future<Output = Result<ClientResponse, ApiError>> {
        let requested = self.handle.request(request, timeout);
        if self.audit.is_none() {
            return Either::Left(requested.err_into());
        }
        Either::Right(Box::pin(async move {
            self.announce(|| change(None))?;
            let mut unanswered = self.audit.as_deref().and_then(|audit| {
                let change = change(None)?.by(|| self.acting(None));
                Some(PendingAct { audit, from: budget::from(), change: Some(change) })
            });
            let answer = requested.await;
            if let Some(unanswered) = &mut unanswered {
                unanswered.change = None;
            }
            self.note(&answer, change);
            Ok(answer?)
        }))
    }

    /// Notes a change that was made, or may have been, if changes are noted. `change`: what it was, by its effect.
    pub(super) fn note(
        &self,
        answer: &Result<ClientResponse, RequestError>,
        change: impl FnOnce(Option<&Effect>) -> Option<Act>,
    ) {
        let Some(audit) = &self.audit else { return };
        let (effect, revision) = match answer {
            Ok(ClientResponse { body: ResponseBody::Applied(outcome), .. }) => {
                (Some(&outcome.effect), Some(outcome.revision))
            }
            Ok(answer) => (None, Some(answer.header.revision)),
            Err(error) => {
                if ApiError::from(error.clone()).certainty == Some(Certainty::NotApplied) {
                    return;
                }
                (None, None)
            }
        };
        if let Some(change) = change(effect) {
            let guard = answer.as_ref().ok().and_then(|answer| answer.guard.as_deref());
            audit.note(budget::from(), &change.by(|| self.acting(guard)), revision);
        }
    }

    /// Notes that a change is about to be made, if a change must not be made without that.
    ///
    /// # Errors
    /// The audit log cannot be written.
    pub(super) fn announce(&self, change: impl FnOnce() -> Option<Act>) -> Result<(), ApiError> {
        let Some(audit) = &self.audit else { return Ok(()) };
        let Some(change) = change() else { return Ok(()) };
        let noted = audit.begin(budget::from(), &change.by(|| self.acting(None)));
        noted.map_err(|blocker| ApiError::blocked(&blocker))
    }

    /// Who acts, for the audit log: the user by these rights, or else by those that this node knows. A certificate names
    /// somebody who is no user, too, and whoever shows a token that names nobody.
    pub(super) fn acting(&self, guard: Option<&Access>) -> Option<String> {
        let caller = Caller::current()?;
        let known = self.handle.feed().guard();
        let user = guard.or(known.as_deref()).and_then(|access| match caller.user(access) {
            Ok(user) => Some(user.to_owned()),
            Err(Denial::Expired(user, _)) => Some(user),
            Err(_) => None,
        });
        user.or_else(|| match &caller {
            Caller::Certified(name) => Some(name.to_string()),
            Caller::Token(_) | Caller::Unusable(_) => Audit::certified_name(),
        })
    }

    /// Notes a refusal if the caller has asked for the lease of another user. They are told only that there is no such lease.
    pub(super) fn note_foreign_lease(&self, store: &Store, lease: LeaseId, change: Option<Act>) {
        if let Some(audit) = &self.audit
            && store.lease(lease).is_some()
            && !has_lease(store, lease)
        {
            audit.refused(budget::from(), self.acting(None), change);
        }
    }

    /// Counts and notes a request that the rights refuse. `change`: what it would have changed.
    pub(super) fn denied(&self, error: ApiError, change: Option<Act>) -> ApiError {
        self.denied_to(budget::from(), None, error, change)
    }

    /// The same for a user whom the caller does not name any more.
    pub(super) fn denied_to(
        &self,
        from: Option<IpAddr>,
        user: Option<String>,
        error: ApiError,
        change: Option<Act>,
    ) -> ApiError {
        self.denials.count(&error);
        if let Some(audit) = &self.audit {
            audit.refused(from, user.or_else(|| self.acting(None)), change);
        }
        error
    }
}

/// A change under way. If its client hangs up, nobody waits for the answer, and the change is made all the same: then it is
/// noted without its outcome.
struct PendingAct<'a> {
    audit: &'a Audit,
    from: Option<IpAddr>,
    change: Option<Act>,
}

impl Drop for PendingAct<'_> {
    fn drop(&mut self) {
        if let Some(change) = self.change.take() {
            self.audit.note(self.from, &change, None);
        }
    }
}
