//! Get, Set, Delete, DeleteRange and List.

use bytes::Bytes;
use lograft_kv::{Attachment, KeyRange, KeyValue, Page, Revisions, Selection, Sort};
use lograft_node::Limits;
use lograft_node::config::limits::MAX_LIST_BYTES;
use lograft_proto::{TTL_GUARD_LEASE, v1};
use lograft_service::{DeleteRange, Error, PageLimit, Reply, WriteOptions};
use lograft_types::{LeaseId, Revision};

use super::{bound, consistency, either, header, key_range, key_value, optional_revision, request_id};
use crate::call::Call;

impl Call {
    pub(crate) async fn get(self, get: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        let key = either("key", (get.key, get.key_bytes))?;
        let consistency = consistency(get.serializable);
        let reply = match optional_revision(get.revision) {
            Some(revision) => self.service().get_at(&self.context, key, revision, consistency).await?,
            None => self.service().get(&self.context, key, consistency).await?,
        };
        Ok(v1::GetResponse { header: header(reply.header), kv: reply.value.as_ref().map(key_value) })
    }

    pub(crate) async fn set(self, mut set: v1::SetRequest) -> Result<v1::SetResponse, Error> {
        let options = WriteOptions {
            if_mod_revision: set.if_mod_revision.map(Revision::new),
            if_lease: set.if_lease.map(LeaseId::new),
            request_id: request_id(std::mem::take(&mut set.request_id), set.issued_revision),
            prev_kv: set.prev_kv,
            message: std::mem::take(&mut set.message),
        };
        let (key, value, lease) = set_arguments(set)?;
        let reply = self.service().set(&self.context, key, value, lease, options).await?;
        Ok(v1::SetResponse { header: header(reply.header), prev_kv: reply.value.as_ref().map(key_value) })
    }

    pub(crate) async fn delete(self, delete: v1::DeleteRequest) -> Result<v1::DeleteResponse, Error> {
        let options = WriteOptions {
            if_mod_revision: delete.if_mod_revision.map(Revision::new),
            if_lease: delete.if_lease.map(LeaseId::new),
            request_id: request_id(delete.request_id, delete.issued_revision),
            prev_kv: delete.prev_kv,
            message: delete.message,
        };
        let key = either("key", (delete.key, delete.key_bytes))?;
        let Reply { header: reply_header, value } =
            self.service().delete(&self.context, key, options).await?;
        Ok(v1::DeleteResponse {
            header: header(reply_header),
            deleted: value.deleted,
            prev_kv: value.prev.first().map(key_value),
        })
    }

    pub(crate) async fn delete_range(
        self,
        mut delete: v1::DeleteRangeRequest,
    ) -> Result<v1::DeleteRangeResponse, Error> {
        let request = DeleteRange {
            limit: delete.limit,
            prev_kv: delete.prev_kv,
            if_lease: delete.if_lease.map(LeaseId::new),
            request_id: request_id(std::mem::take(&mut delete.request_id), delete.issued_revision),
            message: std::mem::take(&mut delete.message),
            range: deleted_range(delete, self.limits())?,
        };
        let Reply { header: reply_header, value } =
            self.service().delete_range(&self.context, request).await?;
        let bytes = value.prev.iter().map(KeyValue::size_bytes).sum();
        let response = move || v1::DeleteRangeResponse {
            header: header(reply_header),
            more: value.more,
            ..range_deleted(value.deleted, &value.prev)
        };
        Ok(self.offload(bytes, response).await)
    }

    pub(crate) async fn list(self, list: v1::ListRequest) -> Result<v1::ListResponse, Error> {
        let consistency = consistency(list.serializable);
        let revision = optional_revision(list.revision);
        let limit = PageLimit::new(list.limit, list.large_page && !list.count_only);
        let selection = selection(list, self.limits())?;
        let Reply { header: reply_header, value } = if revision.is_some() || limit == PageLimit::Large {
            self.service().list_at(&self.context, selection, revision, limit, consistency).await?
        } else {
            self.service().list(&self.context, selection, consistency).await?
        };
        Ok(self
            .offload(value.size_bytes(), move || v1::ListResponse {
                header: header(reply_header),
                ..page(&value)
            })
            .await)
    }
}

/// Extracts the key, the value (`None` with `keep_value`) and the lease of a Set.
pub(super) fn set_arguments(set: v1::SetRequest) -> Result<(Bytes, Option<Bytes>, Attachment), Error> {
    let lease = match (set.lease, set.keep_lease, set.ttl_ms) {
        (0, false, None) => Attachment::None,
        (0, true, None) => Attachment::Kept,
        (lease, false, None) => Attachment::To(LeaseId::new(lease)),
        (_, true, None) => {
            return Err(Error::invalid("lease and keep_lease are both given: give one of them"));
        }
        (0, false, Some(ttl_ms)) | (TTL_GUARD_LEASE, true, Some(ttl_ms)) => Attachment::Ttl { ttl_ms },
        (_, _, Some(_)) => {
            return Err(Error::invalid("a TTL is given with lease or keep_lease: give one of them"));
        }
    };
    let key = either("key", (set.key, set.key_bytes))?;
    let value = either("value", (set.value, set.value_bytes))?;
    if set.keep_value && !value.is_empty() {
        return Err(Error::invalid("a value and keep_value are both given: give one of them"));
    }
    Ok((key, (!set.keep_value).then_some(value), lease))
}

/// The range of a DeleteRange. An empty request is rejected, so that an unset variable cannot delete all keys.
pub(super) fn deleted_range(delete: v1::DeleteRangeRequest, limits: &Limits) -> Result<KeyRange, Error> {
    let prefix = (delete.prefix, delete.prefix_bytes);
    let start = (delete.start, delete.start_bytes);
    let end = (delete.end, delete.end_bytes);
    if [&prefix, &start, &end].iter().all(|(text, bytes)| text.is_empty() && bytes.is_empty()) {
        return Err(Error::invalid(
            "no range is given: set prefix, start or end; to delete every key, set start to one zero byte (%00 in \
             a URL, \"\\u0000\" in JSON)",
        ));
    }
    key_range(prefix, start, end, limits)
}

pub(super) fn selection(list: v1::ListRequest, limits: &Limits) -> Result<Selection, Error> {
    use v1::list_request::Sort as Wire;
    let sort = match Wire::try_from(list.sort) {
        Ok(Wire::Key) => Sort::Key,
        Ok(Wire::Version) => Sort::Version,
        Ok(Wire::CreateRevision) => Sort::CreateRevision,
        Ok(Wire::ModRevision) => Sort::ModRevision,
        Err(_) => {
            return Err(Error::invalid(
                "unknown sort field: expected KEY, VERSION, CREATE_REVISION or MOD_REVISION",
            ));
        }
    };
    let start_after = bound("start_after", (list.start_after, list.start_after_bytes), limits)?;
    let prefix = (list.prefix, list.prefix_bytes);
    let start = (list.start, list.start_bytes);
    let mut range = key_range(prefix, start, (list.end, list.end_bytes), limits)?;
    if !start_after.is_empty() {
        if sort != Sort::Key {
            return Err(Error::invalid("start_after needs a list that is sorted by key"));
        }
        range = range.and(&match list.reverse {
            true => KeyRange { end: Some(start_after), ..KeyRange::default() },
            false => KeyRange::after(&Bytes::new(), &start_after),
        });
    }
    Ok(Selection {
        range,
        created: Revisions {
            min: optional_revision(list.min_create_revision),
            max: optional_revision(list.max_create_revision),
        },
        modified: Revisions {
            min: optional_revision(list.min_mod_revision),
            max: optional_revision(list.max_mod_revision),
        },
        sort,
        reverse: list.reverse,
        limit: list.limit,
        max_bytes: MAX_LIST_BYTES,
        keys_only: list.keys_only,
        count_only: list.count_only,
        ..Selection::default()
    })
}

/// Converts a page of keys to a List response without a header.
pub(super) fn page(page: &Page) -> v1::ListResponse {
    v1::ListResponse {
        header: None,
        kvs: page.items.iter().map(key_value).collect(),
        more: page.more,
        count: page.count,
    }
}

/// The result of a DeleteRange without a header.
pub(super) fn range_deleted(deleted: u64, prev: &[KeyValue]) -> v1::DeleteRangeResponse {
    v1::DeleteRangeResponse { deleted, prev_kvs: prev.iter().map(key_value).collect(), ..Default::default() }
}
