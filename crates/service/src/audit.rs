//! The audit trail: changes, backups, logins and denied requests, each with its user.
//!
//! `Audit` decides which events a request produces, and [`AuditLog`] owns the file.

mod event;
mod log;

use std::sync::Arc;

use futures_util::TryFutureExt;
use futures_util::future::Either;
use lograft_kv::{Access, Effect, FederationChange};
use lograft_node::{ClientResponse, RequestError, ResponseBody, WriteBlocker};
use lograft_runtime::rate_limited_log::RateLimitedLog;
use lograft_types::{ConfiguredMember, Reason, Revision};

pub(crate) use event::AuditEvent;
pub use log::AuditLog;

use crate::access::principal::Denial;
use crate::node_client::NodeClient;
use crate::{Error, RequestContext, WriteOutcome};

#[derive(Debug)]
pub(crate) struct Audit {
    log: Option<Arc<AuditLog>>,
    node: Arc<NodeClient>,
    denials: RateLimitedLog,
}

impl Audit {
    pub(crate) fn new(log: Option<Arc<AuditLog>>, node: Arc<NodeClient>) -> Self {
        Self { log, node, denials: RateLimitedLog::default() }
    }

    pub(crate) const fn is_logged(&self) -> bool {
        self.log.is_some()
    }

    /// How many requests were denied.
    pub(crate) fn denials(&self) -> u64 {
        self.denials.total()
    }

    /// How many lines could not be written to the audit log.
    pub(crate) fn failures(&self) -> u64 {
        self.log.as_ref().map_or(0, |log| log.missing())
    }

    /// The reason to reject writes, if the audit log is required and cannot currently be written.
    pub(crate) fn write_blocker(&self) -> Option<WriteBlocker> {
        self.log.as_ref()?.write_blocker()
    }

    /// Awaits `change`, a request to the node that has not been polled yet, and records it in the audit log. With
    /// `--audit-log-required`, it is also recorded beforehand, and is never sent if that fails.
    ///
    /// `describe` builds the audit event. It receives the result of the change, or `None` if the result is not known.
    pub(crate) fn record_change(
        &self,
        context: &RequestContext,
        change: impl Future<Output = Result<ClientResponse, RequestError>>,
        describe: impl Fn(Option<&Effect>) -> Option<AuditEvent>,
    ) -> impl Future<Output = Result<ClientResponse, Error>> {
        let change = change.err_into::<Error>();
        let Some(log) = &self.log else { return Either::Left(change) };
        Either::Right(Box::pin(async move {
            let event = describe(None).map(|event| self.attribute(context, None, event));
            if let Some(event) = &event {
                announce(log, context, event)?;
            }
            let mut pending = PendingEvent { log, context, event, revision: None };
            let result = change.await;
            match &result {
                Ok(response) => {
                    let (effect, revision) = match &response.body {
                        ResponseBody::Applied(outcome) => (Some(&outcome.effect), outcome.revision),
                        _ => (None, response.header.revision),
                    };
                    let auth = response.auth_state.as_deref();
                    pending.event = describe(effect).map(|event| self.attribute(context, auth, event));
                    pending.revision = Some(revision);
                }
                Err(error) if error.outcome == Some(WriteOutcome::NotApplied) => pending.event = None,
                Err(_) => {}
            }
            result
        }))
    }

    /// Records a backup in the audit log, with the revision in `response`.
    pub(crate) fn backup(&self, context: &RequestContext, response: &ClientResponse) -> Result<(), Error> {
        let Some(log) = &self.log else { return Ok(()) };
        let event = self.attribute(context, response.auth_state.as_deref(), AuditEvent::backup());
        announce(log, context, &event)?;
        log.record(context.reservation.remote().address, &event, Some(response.header.revision));
        Ok(())
    }

    /// Records a successful login. If that fails, the client must not get the token.
    pub(crate) fn login(&self, context: &RequestContext, user: &str) -> Result<(), Error> {
        let Some(log) = &self.log else { return Ok(()) };
        let event = AuditEvent::login(user);
        announce(log, context, &event)?;
        log.record(context.reservation.remote().address, &event, None);
        Ok(())
    }

    /// Records that the cluster has replaced a member by `new`. That is already committed, so a required audit log
    /// cannot reject it.
    pub(crate) fn replacement(&self, new: &ConfiguredMember) {
        if let Some(log) = &self.log {
            log.record(None, &AuditEvent::replacement(new), None);
        }
    }

    /// Records a change that the node has made to an issuer by itself. A required audit log cannot reject it, because a
    /// withdrawn key must stop working.
    pub(crate) fn issuer_change(&self, change: &FederationChange, revision: Revision) {
        if let Some(log) = &self.log {
            log.record(None, &AuditEvent::federation_change(change), Some(revision));
        }
    }

    /// Counts and audits a denied request, and returns `error`. `event` describes the action that was attempted.
    pub(crate) fn denied(&self, context: &RequestContext, error: Error, event: Option<AuditEvent>) -> Error {
        self.denials.record(|others| tracing::warn!(others, reason = %error.reason, "request denied"));
        self.record_denial(context, event);
        error
    }

    fn record_denial(&self, context: &RequestContext, event: Option<AuditEvent>) {
        let Some(log) = &self.log else { return };
        let event = event.unwrap_or_default().denied(self.user(context, None), context.audit_line.as_deref());
        log.record_denial(context.reservation.remote().address, event);
    }

    fn attribute(&self, context: &RequestContext, auth: Option<&Access>, event: AuditEvent) -> AuditEvent {
        event.by(|| self.user(context, auth))
    }

    /// Returns the user name to record in the audit log for a request.
    ///
    /// If the credential no longer authenticates, this is the user that it authenticated when the request arrived.
    /// Failing that, it is the client certificate's common name, even if no such user exists.
    fn user(&self, context: &RequestContext, auth: Option<&Access>) -> Option<String> {
        let local = self.node.auth();
        match auth.or(local.as_deref()).map(|access| context.principal.user(access)) {
            Some(Ok(user)) => Some(user.name().to_owned()),
            Some(Err(Denial::Expired(user, _))) => Some(user),
            Some(Err(Denial::External(rejection))) if rejection.user().is_some() => {
                rejection.user().map(str::to_owned)
            }
            Some(Err(_)) | None => {
                let certificate_name = context.reservation.remote().certificate_name.as_deref();
                context.admitted_user.as_deref().or(certificate_name).map(str::to_owned)
            }
        }
    }
}

fn announce(log: &AuditLog, context: &RequestContext, event: &AuditEvent) -> Result<(), Error> {
    log.announce(context.reservation.remote().address, event).map_err(|blocker| {
        Error::rejected(
            Reason::AuditUnavailable,
            format!("not applied: {blocker}: use another node meanwhile"),
        )
    })
}

/// A guard that writes its event to the audit log on drop. A submitted change may be applied even if its client
/// disconnects, and is then recorded without a revision.
struct PendingEvent<'a> {
    log: &'a AuditLog,
    context: &'a RequestContext,
    event: Option<AuditEvent>,
    revision: Option<Revision>,
}

impl Drop for PendingEvent<'_> {
    fn drop(&mut self) {
        if let Some(event) = &self.event {
            self.log.record(self.context.reservation.remote().address, event, self.revision);
        }
    }
}
