//! Validates the writes under a schema.
//!
//! The node that receives such a write rehearses it in a view, validates the result on an offload thread, and adds a
//! [`Check`](lograft_kv::Check). The state machine refuses the write if the schema or its keys have changed since, and
//! the node then starts again. Its own writers take turns, so only those at other members can come between.

mod documents;
#[cfg(feature = "schemas")]
mod reading;
#[cfg(all(test, feature = "schemas"))]
mod tests;
#[cfg(feature = "schemas")]
mod validator;
#[cfg(not(feature = "schemas"))]
#[path = "schema/no_validator.rs"]
mod validator;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{Command, Effect, KeyRange, Op, Refusal, Rehearsal, RequestMark, Schema, Schemas, Txn};
use lograft_node::config::limits::MAX_LIST_BYTES;
use lograft_node::{Consistency, Limits};
use lograft_os::sync::lock;
use lograft_types::level::Feature;
use lograft_types::{MAX_SCHEMA_BYTES, Reason, quote};
use tokio::time::{Instant, sleep, timeout_at};

use crate::access::authorizer::Permission;
use crate::node_client::view::View;
use crate::offload::search;
use crate::{Error, Listed, Reply, RequestContext, Service, validate};
use documents::Validators;

/// With this many turns, a node forgets the idle ones, which bounds the compiled schemas that it keeps.
const MAX_TURNS: usize = 64;

/// A node that has come between the check and the write of another pauses for up to this many of its own attempts.
/// Otherwise the writers at the leader, who are the quickest, would always come first.
const COURTESY: u32 = 4;

/// What a node remembers between the writes under schemas.
#[derive(Default)]
pub(crate) struct Checks {
    /// The schemas of the last view that a check has used.
    known: Mutex<Schemas>,
    /// By prefix.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Turn>>>>,
}

#[derive(Default)]
struct Turn {
    validators: Validators,
    /// [`Store::outdated_checks`](lograft_kv::Store::outdated_checks) at the last attempt.
    outdated_checks: u64,
    last_attempt: Duration,
}

impl Checks {
    /// Returns the first prefix for which a command probably needs a check.
    pub(crate) fn expected_prefix(&self, command: &Command) -> Option<String> {
        let known = lock(&self.known);
        let schema = command
            .schemas()
            .first()
            .or_else(|| known.written_by(command).first().map(|schema| &***schema))?;
        Some(schema.prefix.clone())
    }

    fn turn(&self, command: &Command) -> Arc<tokio::sync::Mutex<Turn>> {
        let prefix = self.expected_prefix(command).unwrap_or_default();
        let mut turns = lock(&self.turns);
        if turns.len() >= MAX_TURNS && !turns.contains_key(&prefix) {
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        Arc::clone(turns.entry(prefix).or_default())
    }
}

/// Checks what a schema's request alone shows.
pub(crate) fn check_shape(schema: &Schema, limits: &Limits) -> Result<(), Error> {
    let Schema { prefix, overrides, json } = schema;
    for (field, folder) in [("prefix", prefix), ("overrides", overrides)] {
        validate::bound(field, folder.as_bytes(), limits)?;
        if !folder.ends_with('/') && (field == "prefix" || !folder.is_empty()) {
            return Err(Error::invalid(format!(
                "the {field} of a schema must end with a slash, unlike {}",
                quote(folder)
            )));
        }
    }
    if json.len() > MAX_SCHEMA_BYTES {
        let why = format!("the schema is {} bytes, the limit is {MAX_SCHEMA_BYTES}", json.len());
        return Err(Error::rejected(Reason::InvalidSchema, why));
    }
    Ok(())
}

impl Service {
    /// Lists the schemas that have keys with a prefix, from after the prefix `start_after`. It leaves out those whose
    /// prefix the caller may not read.
    ///
    /// # Errors
    /// Fails if the caller is not authenticated, or no leader responds in time.
    pub async fn schemas(
        &self,
        context: &RequestContext,
        prefix: Bytes,
        start_after: &str,
    ) -> Result<Reply<Listed<Arc<Schema>>>, Error> {
        let view = self.view(context, Permission::Authenticated, Consistency::Linearizable).await?;
        let range = KeyRange::prefix(&prefix);
        let is_listed = |schema: &&Arc<Schema>| {
            *schema.prefix > *start_after && schema.ranges().any(|own| !own.and(&range).is_empty())
        };
        let mut page = Listed { items: Vec::new(), more: false };
        let mut size_bytes = 0;
        for schema in view.readable_schemas().filter(is_listed) {
            page.more = size_bytes + schema.size_bytes() > MAX_LIST_BYTES && !page.items.is_empty();
            if page.more {
                break;
            }
            size_bytes += schema.size_bytes() + crate::data::keys::PAIR_OVERHEAD_BYTES;
            page.items.push(Arc::clone(schema));
        }
        view.reply(context, size_bytes, page).await
    }

    /// Returns what a transaction would do, for a caller who may read its keys and those of its schemas.
    pub(crate) async fn rehearse(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Reply<Effect>, Error> {
        let Command::Txn(txn) = command.inner() else { unreachable!("only a transaction has a dry run") };
        let mut reads = Txn { compare: txn.compare.clone(), ..Txn::default() };
        txn.for_each_operation(&mut |operation| {
            if let Op::Set { key, .. } | Op::Delete { key, .. } = operation {
                reads.success.push(Op::Get { key: key.clone() });
            }
        });
        let view = self.scan(context, Permission::Txn(&reads), Consistency::Linearizable).await?;
        if !view.keys.is_enabled(Feature::Annotations) {
            return Err((&Refusal::UpgradeRequired).into());
        }
        let written = view.schemas(ForValidation(())).written_by(&command);
        let prefixes = written.iter().map(|schema| schema.prefix.as_bytes());
        for prefix in prefixes.chain(command.schemas().iter().flat_map(Schema::prefixes)) {
            let range = KeyRange::prefix(&Bytes::copy_from_slice(prefix));
            self.0.authorizer.authorize_in(context, view.keys.enabled_access(), Permission::Read(&range))?;
        }
        let header = view.header;
        let effect = self.validate(context, view, command, &mut Validators::default()).await?.effect;
        Ok(Reply { header, value: effect })
    }

    /// Submits a command with a check, as often as it takes.
    pub(crate) async fn submit_checked(
        &self,
        context: &RequestContext,
        command: &Command,
    ) -> Result<Reply<Effect>, Error> {
        let error = match self.attempt_checked(context, command).await {
            Ok(reply) => return Ok(reply),
            Err(Failure::Other(error)) => return Err(error),
            Err(Failure::UnlessApplied(error)) => error,
        };
        // A write that was applied may no longer fit. Without a check, the state machine returns only its record.
        let reply = self.submit(context, command).await?;
        if matches!(reply.value, Effect::Refused(Refusal::Unchecked)) { Err(error) } else { Ok(reply) }
    }

    async fn attempt_checked(
        &self,
        context: &RequestContext,
        command: &Command,
    ) -> Result<Reply<Effect>, Failure> {
        let checks = &self.0.checks;
        let too_late = || Failure::Other((&Refusal::Unchecked).into());
        let turn = checks.turn(command);
        let mut turn = timeout_at(context.deadline, turn.lock()).await.map_err(|_| too_late())?;
        let mut command = command.clone();
        let mut has_waited = false;
        // A write that is submitted at the last moment would have an unknown outcome.
        while Instant::now() + turn.last_attempt.min(context.request_timeout / 10) < context.deadline {
            let begun = Instant::now();
            let view = self.try_view(context, Permission::Authenticated, Consistency::Linearizable).await;
            let view = view.map_err(|error| Failure::Other(error.not_applied()))?;
            let view = view.map_err(|denial| Failure::Other(Error::from(denial).not_applied()))?;
            lock(&checks.known).clone_from(view.schemas(ForValidation(())));

            let outdated_checks = std::mem::replace(&mut turn.outdated_checks, view.outdated_checks());
            if !std::mem::replace(&mut has_waited, true) && outdated_checks < turn.outdated_checks {
                drop(view);
                let pause = (turn.last_attempt * COURTESY).min(context.request_timeout / 10);
                sleep(pause.mul_f64(rand::random())).await;
                continue;
            }

            let mark =
                RequestMark::for_command(command.split_user().0.map_or("", |user| user.user()), &command);
            let may_be_retry = mark.is_some_and(|mark| view.may_have_applied(&mark));
            let invalid = if may_be_retry { Failure::UnlessApplied } else { Failure::Other };
            let rehearsal = self.validate(context, view, command.clone(), &mut turn.validators).await;
            let Verdict { effect, check } = rehearsal.map_err(invalid)?;
            // The refusal may not last until the write is applied, and nothing has been validated.
            if let Effect::Refused(refusal) = effect {
                return Err(invalid(self.refusal_error(&refusal)));
            }
            command.set_check(check);
            let reply = self.submit(context, &command).await.map_err(Failure::Other)?;
            turn.last_attempt = begun.elapsed();
            if !matches!(reply.value, Effect::Refused(Refusal::Unchecked)) {
                return Ok(reply);
            }
        }
        Err(too_late())
    }

    /// Rehearses a command, and fails if a schema does not allow its result.
    async fn validate(
        &self,
        context: &RequestContext,
        view: View,
        command: Command,
        validators: &mut Validators,
    ) -> Result<Verdict, Error> {
        let max_bytes = self.limits().max_request_bytes;
        let mut moved = std::mem::take(validators);
        let work = move || {
            let Rehearsal { store, effect, check } = view.rehearse(ForValidation(()), &command);
            let is_refused = matches!(effect, Effect::Refused(_));
            let result = if is_refused { Ok(()) } else { moved.check(&view, &store, &command, max_bytes) };
            (result.map(|()| Verdict { effect, check }), moved)
        };
        let result;
        (result, *validators) = search(context, usize::MAX, work).await?;
        result
    }
}

/// A rehearsal whose result fits its schemas, or is a refusal.
struct Verdict {
    effect: Effect,
    check: lograft_kv::Check,
}

enum Failure {
    /// The write must not be applied now, but an earlier attempt may have been.
    UnlessApplied(Error),
    /// Any other error.
    Other(Error),
}

/// Only this module can create one, and with it look at keys that the caller may not read.
pub(crate) struct ForValidation(());
