//! Schemas, and changes of many keys.

use lograft_kv::Schema;
use lograft_proto::v1;
use lograft_service::{Apply, Error, KeyChange};
use lograft_types::{Revision, quote};

use super::{bound, either, header, request_id, txn};
use crate::call::Call;

impl Call {
    pub(crate) async fn apply(self, apply: v1::ApplyRequest) -> Result<v1::ApplyResponse, Error> {
        if apply.set_schema.is_some() && !apply.delete_schema.is_empty() {
            return Err(Error::invalid("set_schema and delete_schema are both given: give one of them"));
        }
        let mut schemas = Vec::new();
        for v1::Schema { prefix, json, overrides } in apply.set_schema.into_iter().chain(apply.set_schemas) {
            if json.is_empty() {
                return Err(Error::invalid("the schema is empty"));
            }
            schemas.push(Schema { prefix, overrides, json });
        }
        if !apply.delete_schema.is_empty() {
            schemas.push(Schema::deletion(apply.delete_schema));
        }
        schemas.extend(apply.delete_schemas.into_iter().map(Schema::deletion));

        let expected = apply.if_schemas.into_iter();
        let if_schemas =
            expected.map(|v1::Schema { prefix, json, overrides }| Schema { prefix, overrides, json });

        let request = Apply {
            changes: apply.changes.into_iter().map(key_change).collect::<Result<_, _>>()?,
            compare: apply.compare.into_iter().map(txn::compare).collect::<Result<_, _>>()?,
            schemas,
            if_schemas: if_schemas.collect(),
            message: apply.message,
            dry_run: apply.dry_run,
            request_id: request_id(apply.request_id, apply.issued_revision),
        };
        let reply = self.service().apply(&self.context, request).await?;
        Ok(v1::ApplyResponse { header: header(reply.header), succeeded: reply.value })
    }

    pub(crate) async fn schemas(self, list: v1::SchemasRequest) -> Result<v1::SchemasResponse, Error> {
        let prefix = bound("prefix", (list.prefix, list.prefix_bytes), self.limits())?;
        let reply = self.service().schemas(&self.context, prefix, &list.start_after).await?;
        let schemas = reply.value.items.iter().map(|schema| {
            let Schema { prefix, overrides, json } = Schema::clone(schema);
            v1::Schema { prefix, json, overrides }
        });
        Ok(v1::SchemasResponse {
            header: header(reply.header),
            schemas: schemas.collect(),
            more: reply.value.more,
        })
    }
}

fn key_change(change: v1::KeyChange) -> Result<KeyChange, Error> {
    let value = either("value", (change.value, change.value_bytes))?;
    if change.delete && (!value.is_empty() || change.ttl_ms.is_some()) {
        return Err(Error::invalid("a change with delete has a value or a TTL: give one of them"));
    }
    if change.delete && !change.r#type.is_empty() {
        return Err(Error::invalid("a change with delete has a type: give one of them"));
    }

    let key = either("key", (change.key, change.key_bytes))?;
    let invalid = |error| Error::invalid(format!("key {}: {error}", quote(&key)));
    let value_type = (!change.r#type.is_empty()).then(|| change.r#type.parse().map_err(invalid));
    Ok(KeyChange {
        value_type: value_type.transpose()?,
        key,
        value: (!change.delete).then_some(value),
        ttl_ms: change.ttl_ms,
        if_mod_revision: change.if_mod_revision.map(Revision::new),
    })
}
