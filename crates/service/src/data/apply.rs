//! Applies many changes of keys, and of schemas, in one revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use lograft_kv::{
    Annotation, Attachment, Command, Compare, CompareTarget, Effect, Op, Operand, Ordering, RequestId,
    Schema, Txn,
};
use lograft_types::{MAX_APPLIED_KEYS, MAX_APPLIED_SCHEMAS, Reason, Revision, ValueType, quote};

use super::keys::{txn_effect, with_request_id};
use crate::{Error, Reply, RequestContext, Service, schema, validate};

/// A request to change keys and schemas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Apply {
    /// The changes of keys.
    pub changes: Vec<KeyChange>,
    /// Further conditions.
    pub compare: Vec<Compare>,
    /// The schemas to set or, without any JSON, to delete.
    pub schemas: Vec<Schema>,
    /// What those must replace; one without any JSON must not exist. Empty if there is no such condition.
    pub if_schemas: Vec<Schema>,
    /// Why the change is made, for the history.
    pub message: String,
    /// Only check the conditions and the schemas, which needs no permission to write.
    pub dry_run: bool,
    /// The idempotency key.
    pub request_id: Option<RequestId>,
}

/// One write of an [`Apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: Bytes,
    /// The new value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The type of the new value; `None` for a plain write, which inherits the key's.
    pub value_type: Option<ValueType>,
    /// The TTL of the new value.
    pub ttl_ms: Option<u64>,
    /// The mod_revision that the key must have; 0 if it must not exist.
    pub if_mod_revision: Option<Revision>,
}

impl Service {
    /// Makes all changes, or none. Returns whether the conditions held.
    ///
    /// # Errors
    /// Fails like [`Self::txn`], or if a schema is invalid.
    pub async fn apply(&self, context: &RequestContext, request: Apply) -> Result<Reply<bool>, Error> {
        let Apply { changes, mut compare, mut schemas, if_schemas, message, dry_run, request_id } = request;
        let max_compare = self.limits().max_txn_ops;
        if changes.len() > MAX_APPLIED_KEYS || compare.len() > max_compare {
            let why =
                format!("the request may have {MAX_APPLIED_KEYS} changes and {max_compare} comparisons");
            return Err(Error::rejected(Reason::TooManyOperations, why));
        }
        if changes.is_empty() && schemas.is_empty() {
            return Err(Error::invalid("the request changes neither a key nor a schema"));
        }
        self.check_schema_changes(&mut schemas)?;
        let if_schemas =
            (!if_schemas.is_empty()).then(|| expected_digest(&schemas, if_schemas)).transpose()?;

        // The memory of one operation also covers its condition, because neither has a result.
        let operations = compare.len() + changes.len();
        let mut success = Vec::new();
        for KeyChange { key, value, value_type, ttl_ms, if_mod_revision } in changes {
            compare.extend(if_mod_revision.map(|revision| Compare {
                keys: CompareTarget::Key(key.clone()),
                result: Ordering::Equal,
                operand: Operand::ModRevision(revision),
            }));
            let lease = ttl_ms.map_or(Attachment::None, |ttl_ms| Attachment::Ttl { ttl_ms });
            success.push(match value {
                Some(_) => Op::Set { key, value, lease, value_type, prev_kv: false },
                None => Op::Delete { key, prev_kv: false },
            });
        }
        let mut txn = Txn { compare, success, ..Txn::default() };
        context.reservation.cover_body(validate::contents(&mut txn, operations, 0, self.limits())?)?;
        self.limit_result(&mut txn);

        let command = Command::Txn(txn).annotated(Annotation {
            schemas,
            if_schemas,
            is_brief: true,
            ..validate::message(message)?
        });
        let Reply { header, value } = if dry_run {
            self.rehearse(context, command).await?
        } else {
            self.write(context, with_request_id(command, request_id)?).await?
        };
        if let Effect::Refused(refusal) = &value {
            return Err(self.refusal_error(refusal));
        }
        Ok(Reply { header, value: txn_effect(value)?.succeeded })
    }

    fn check_schema_changes(&self, schemas: &mut [Schema]) -> Result<(), Error> {
        if schemas.len() > MAX_APPLIED_SCHEMAS {
            let why = format!("the request may set or delete {MAX_APPLIED_SCHEMAS} schemas");
            return Err(Error::rejected(Reason::TooManyOperations, why));
        }
        let mut prefixes = BTreeSet::new();
        for schema in schemas {
            schema::check_shape(schema, self.limits())?;
            if !prefixes.insert(&schema.prefix) {
                let prefix = quote(&schema.prefix);
                return Err(Error::invalid(format!("the request changes the schema of {prefix} twice")));
            }
        }
        Ok(())
    }
}

/// Returns the [`Annotation::if_schemas`] that holds if `schemas` replace exactly `expected`.
fn expected_digest(schemas: &[Schema], expected: Vec<Schema>) -> Result<u64, Error> {
    let has_same_length = expected.len() == schemas.len();
    let by_prefix: BTreeMap<_, _> =
        expected.into_iter().map(|schema| (schema.prefix.clone(), Arc::new(schema))).collect();
    let replaced: Option<Vec<_>> = schemas.iter().map(|schema| by_prefix.get(&schema.prefix)).collect();
    let replaced = replaced.filter(|_| has_same_length).ok_or_else(|| {
        Error::invalid("if_schemas must name each prefix whose schema the request changes once, and no other")
    })?;
    Ok(Schema::digest(replaced.into_iter().map(|schema| (!schema.json.is_empty()).then_some(schema))))
}
