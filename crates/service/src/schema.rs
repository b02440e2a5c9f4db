//! Validates the writes under a schema.
//!
//! The node that receives such a write rehearses it in a view, validates the result on an offload thread, and adds a
//! [`Check`](lograft_kv::Check). The state machine refuses the write if the schema or its keys have changed since, and
//! the node then starts again. Writers [take turns](turns), so that none has to do so for long.

#[cfg(feature = "schemas")]
mod cache;
pub(crate) mod describe;
#[cfg(feature = "schemas")]
mod documents;
#[cfg(not(feature = "schemas"))]
#[path = "schema/no_validator.rs"]
mod documents;
mod effort;
#[cfg(feature = "schemas")]
mod footprint;
#[cfg(feature = "schemas")]
mod formats;
#[cfg(feature = "schemas")]
mod layers;
#[cfg(feature = "schemas")]
mod meter;
#[cfg(feature = "schemas")]
mod refusal;
#[cfg(all(test, feature = "schemas"))]
mod tests;
mod turns;
#[cfg(feature = "schemas")]
mod validator;
#[cfg(feature = "schemas")]
mod violations;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lograft_admission::free_memory::{FreeMemory, Tenure};
use lograft_admission::tenants::Pool;
use lograft_kv::{
    Check, Command, Effect, KeyRange, Op, Refusal, Rehearsal, RequestMark, Schema, Schemas, Store, Txn,
};
use lograft_node::config::limits::{MAX_LIST_BYTES, MIB};
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{Consistency, Limits};
use lograft_os::sync::lock;
use lograft_types::level::Feature;
use lograft_types::{Reason, Revision, quote, schema_text};
use tokio::time::{Instant, timeout_at};

use crate::access::authorizer::Permission;
use crate::node_client::view::View;
use crate::offload::search;
use crate::{Error, Listed, Reply, RequestContext, Service, validate};
use documents::Validators;
use effort::Effort;
use turns::Turns;

/// The memory of the checks while none is free. It is enough for a document of a few thousand keys.
const CHECKS_FLOOR_BYTES: usize = 4 * MIB;

/// The validators that a node keeps take a sixteenth of its memory limit, and at most this.
const MAX_VALIDATORS_BYTES: usize = 64 * MIB;

/// What a node remembers between the writes under schemas.
pub(crate) struct Checks {
    /// The schemas of the last view that a check has used.
    known: Mutex<Schemas>,
    turns: Turns,
    validators: Arc<Validators>,
    memory: Arc<FreeMemory>,
    /// The memory of the checks that are running.
    pool: Arc<Pool>,
}

impl Checks {
    pub(crate) fn new(memory: &Arc<FreeMemory>, sizes: &BufferSizes) -> Self {
        // A result may take a 64th of the memory limit.
        let validators_bytes = sizes.result_bytes.saturating_mul(4).min(MAX_VALIDATORS_BYTES);
        Self {
            known: Mutex::default(),
            turns: Turns::default(),
            validators: Arc::new(Validators::new(memory, validators_bytes)),
            memory: Arc::clone(memory),
            pool: memory.pool(Tenure::Brief, FreeMemory::ANY_BYTES, CHECKS_FLOOR_BYTES),
        }
    }

    /// Returns the first prefix for which a command probably needs a check.
    pub(crate) fn expected_prefix(&self, command: &Command) -> Option<String> {
        let known = lock(&self.known);
        let written = || known.written_by(command).first().map(|schema| &***schema);
        Some(command.schemas().first().or_else(written)?.prefix.clone())
    }
}

/// A rehearsed command, and what its check needs.
#[cfg_attr(not(feature = "schemas"), allow(dead_code, reason = "only a validator looks at the keys"))]
struct Write<'a> {
    command: &'a Command,
    before: &'a Store,
    after: &'a Store,
    /// Whether the caller may read all keys with a prefix.
    may_read: &'a dyn Fn(&[u8]) -> bool,
    /// The revision at which an earlier attempt was found to fit, under the same schemas and with the same branches.
    checked_at: Option<Revision>,
    /// The size limit of a document.
    max_bytes: usize,
    effort: &'a Effort,
}

impl Write<'_> {
    /// The schemas whose keys the command may write, and those that it sets.
    fn schemas(&self) -> Vec<&Arc<Schema>> {
        let schemas = self.after.schemas();
        let mut found = schemas.written_by(self.command);
        found.retain(|schema| !self.sets(schema));
        let set = self.command.schemas().iter().filter_map(|set| schemas.get(&set.prefix));
        found.extend(set.filter(|schema| self.sets(schema)));
        found
    }

    fn sets(&self, schema: &Schema) -> bool {
        self.command.schemas().contains(schema)
    }
}

/// Checks what a schema's request alone shows. Drops the white space of a schema that is too large with it.
pub(crate) fn check_shape(schema: &mut Schema, limits: &Limits) -> Result<(), Error> {
    let Schema { prefix, overrides, json } = schema;
    for (field, folder) in [("prefix", &*prefix), ("overrides", &*overrides)] {
        validate::bound(field, folder.as_bytes(), limits)?;
        if !folder.ends_with('/') && (field == "prefix" || !folder.is_empty()) {
            return Err(Error::invalid(format!(
                "the {field} of a schema must end with a slash, unlike {}",
                quote(folder)
            )));
        }
    }
    let stored = schema_text::within_limit(std::mem::take(json));
    *json = stored.map_err(|why| Error::rejected(Reason::InvalidSchema, why))?;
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
        let effect = self.validate(context, view, command, None).await?.effect;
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
        // A write that was applied may no longer fit. Without a check, the state machine returns only its record. The
        // other members also stop waiting for a write that has lost.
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
        // The margin is capped, so that one slow write does not make later writes with short deadlines fail untried.
        let max_margin = context.deadline.saturating_duration_since(Instant::now()) / 10;
        let turn = checks.turns.of(checks.expected_prefix(command).unwrap_or_default());
        let mut turn = timeout_at(context.deadline, turn.lock()).await.map_err(|_| too_late())?;
        let mut command = command.clone();
        let mut has_waited = false;
        let mut outdated = None;
        // A write that is submitted at the last moment would have an unknown outcome.
        while Instant::now() + turn.last_attempt.min(max_margin) < context.deadline {
            let begun = Instant::now();
            let view = self.try_view(context, Permission::Authenticated, Consistency::Linearizable).await;
            let view = view.map_err(|error| Failure::Other(error.not_applied()))?;
            let view = view.map_err(|denial| Failure::Other(Error::from(denial).not_applied()))?;
            lock(&checks.known).clone_from(view.schemas(ForValidation(())));

            let ahead = turn.awaited(view.store(ForValidation(())).retries_ahead(&command));
            if !has_waited && !ahead.is_empty() {
                drop(view);
                turn.give_way(self, context, ahead).await;
                has_waited = true;
                continue;
            }

            let user = command.split_user().0.map_or("".into(), |user| user.subject());
            let mark = RequestMark::for_command(&user, &command);
            let is_known = outdated.is_some() || mark.is_some_and(|mark| view.may_have_applied(&mark));
            let invalid = if is_known { Failure::UnlessApplied } else { Failure::Other };
            let rehearsal = self.validate(context, view, command.clone(), outdated).await;
            let Verdict { effect, check } = rehearsal.map_err(|error| {
                if Instant::now() < context.deadline { invalid(error) } else { Failure::Other(error) }
            })?;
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
            outdated = Some(check);
            has_waited = false;
        }
        Err(too_late())
    }

    /// Rehearses a command, and fails if a schema does not allow its result. `outdated` is the check of the last attempt.
    async fn validate(
        &self,
        context: &RequestContext,
        view: View,
        command: Command,
        outdated: Option<Check>,
    ) -> Result<Verdict, Error> {
        let checks = &self.0.checks;
        let validators = Arc::clone(&checks.validators);
        let max_bytes = self.limits().max_request_bytes;
        let (effort, _interest) = Effort::new(&checks.memory, &checks.pool, context.reservation.tenant());
        let work = move || {
            let before = view.store(ForValidation(()));
            let Rehearsal { store, effect, check } = before.rehearse(view.user(), &command);
            let write = Write {
                command: &command,
                before,
                after: &store,
                may_read: &|prefix| view.may_read(prefix),
                checked_at: outdated.and_then(|outdated| outdated.revision_if_like(check)),
                max_bytes,
                effort: &effort,
            };
            if !matches!(effect, Effect::Refused(_)) {
                documents::check(&write, &validators)?;
            }
            Ok(Verdict { effect, check })
        };
        let verdict = timeout_at(context.deadline, search(context, usize::MAX, work)).await;
        verdict.map_err(|_| effort::timed_out())??
    }
}

/// A rehearsal whose result fits its schemas, or is a refusal.
struct Verdict {
    effect: Effect,
    check: Check,
}

enum Failure {
    /// The write must not be applied now, but an earlier attempt may have been, or has lost.
    UnlessApplied(Error),
    /// Any other error.
    Other(Error),
}

/// Only this module can create one, and with it look at keys that the caller may not read.
pub(crate) struct ForValidation(());
