//! Requests for keys, and conversion between wire and domain.
//!
//! On the wire a key or a value is text in one field or bytes in another. A request may use either, a response uses the
//! field for text if it can.

use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{
    Attachment, Command, Compare, CompareTarget, Effect, KeyRange, KeyValue, Once, Op, OpEffect, Operand,
    Ordering, Outcome, Page, Revisions, Selection, Sort, Txn, TxnEffect, VersionedValue,
};
use lograft_node::limits::Limits;
use lograft_node::{ClientRequest, ClientResponse, Consistency, Header, ResponseBody};
use lograft_types::{LeaseId, Revision};
use tracing::Instrument;

use super::check::{self, Invalid};
use super::convert::header;
use super::error::ApiError;
use super::lease::lease_id;
use super::{Api, offload, search_cost_bytes, span};
use crate::budget;
use lograft_proto::v1;

impl Api {
    /// Reads one key.
    ///
    /// # Errors
    /// A broken limit, or no leader in time.
    pub async fn get(
        &self,
        get: v1::GetRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::GetResponse, ApiError> {
        let span = span("Get", get.key.len() + get.key_bytes.len());
        let until = self.deadline(timeout);
        if get.serializable {
            self.settle_rights().await;
        }
        let request = get_request(get, self.limits())?;
        let key = read_key(&request);
        let answer = self.handle.request(request, timeout).instrument(span).await?;
        self.may_read(answer.guard.as_deref(), key.iter().map(KeyRange::only))?;
        self.room_for(answer.body.size_bytes(), until).await?;
        get_response(answer)
    }

    /// Stores a value.
    ///
    /// # Errors
    /// A broken limit, a condition that does not hold, or any of [`lograft_node::RequestError`].
    pub fn set(
        &self,
        set: v1::SetRequest,
        timeout: Option<Duration>,
    ) -> impl Future<Output = Result<v1::SetResponse, ApiError>> {
        let span = span("Set", set.key.len() + set.key_bytes.len());
        let (asked, prev_kv) = (set.if_mod_revision, set.prev_kv);
        let request = set_request(set, self.limits());
        async move {
            if prev_kv && request.is_ok() {
                self.room_for(self.limits().max_value_bytes, self.deadline(timeout)).await?;
            }
            let written = self.write(request?, timeout).instrument(span);
            set_response(written.await?, asked)
        }
    }

    /// Removes a key.
    ///
    /// # Errors
    /// A broken limit, a condition that does not hold, or any of [`lograft_node::RequestError`].
    pub async fn delete(
        &self,
        delete: v1::DeleteRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::DeleteResponse, ApiError> {
        let span = span("Delete", delete.key.len() + delete.key_bytes.len());
        let (asked, prev_kv) = (delete.if_mod_revision, delete.prev_kv);
        let request = delete_request(delete, self.limits())?;
        if prev_kv {
            self.room_for(self.limits().max_value_bytes, self.deadline(timeout)).await?;
        }
        let answer = self.write(request, timeout).instrument(span).await?;
        delete_response(answer, asked)
    }

    /// Lists keys in order.
    ///
    /// # Errors
    /// A broken limit, or no leader in time.
    pub async fn list(
        &self,
        list: v1::ListRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::ListResponse, ApiError> {
        let span = span("List", list.prefix.len() + list.prefix_bytes.len());
        let until = self.deadline(timeout);
        let consistency = consistency(list.serializable);
        if list.serializable {
            self.settle_rights().await;
        }
        let selection = selection(list, self.limits())?;
        self.may_ask_for(&selection.range).await?;
        let _place = budget::for_list(self.tenant(), until).await?;
        let request = if selection.is_search() {
            ClientRequest::View { consistency }
        } else {
            ClientRequest::List { selection: Box::new(selection.clone()), consistency }
        };
        let answer = self.handle.request(request, timeout).instrument(span).await?;
        self.may_read(answer.guard.as_deref(), [&selection.range])?;
        let page = match answer.body {
            ResponseBody::Listed(page) => page,
            ResponseBody::Viewed(store) => {
                let is_count = selection.is_plain_count();
                let cost_bytes = if is_count { 0 } else { search_cost_bytes(&store, &selection.range) };
                self.search(cost_bytes, until, move || store.page(&selection)).await?
            }
            _ => return Err(ApiError::misfit()),
        };
        let bytes = page.size_bytes();
        self.room_for(bytes, until).await?;
        Ok(offload(self.tenant(), bytes, move || list_response(answer.header, &page)).await)
    }
}

/// What a client gives as text or as bytes.
pub(super) fn given(field: &'static str, text: String, bytes: Bytes) -> Result<Bytes, Invalid> {
    match (text.is_empty(), bytes.is_empty()) {
        (false, false) => Err(Invalid::TextAndBytes { field }),
        (false, true) => Ok(text.into()),
        (true, _) => Ok(bytes),
    }
}

/// Stored bytes, in the field for text or in the one for bytes.
pub(super) fn told(bytes: &Bytes) -> (String, Bytes) {
    str::from_utf8(bytes)
        .map_or_else(|_| (String::new(), bytes.clone()), |text| (text.to_owned(), Bytes::new()))
}

/// The key that a client gives.
pub(super) fn key(text: String, bytes: Bytes, limits: &Limits) -> Result<Bytes, Invalid> {
    let key = given("key", text, bytes)?;
    check::key(&key, limits)?;
    Ok(key)
}

/// The value that a client gives.
pub(super) fn value(text: String, bytes: Bytes, limits: &Limits) -> Result<Bytes, Invalid> {
    let value = given("value", text, bytes)?;
    check::value_bytes(value.len(), limits)?;
    Ok(value)
}

/// Something that keys are compared with. It may be empty.
pub(super) fn key_like(
    field: &'static str,
    text: String,
    bytes: Bytes,
    limits: &Limits,
) -> Result<Bytes, Invalid> {
    let bytes = given(field, text, bytes)?;
    check::key_like(field, &bytes, limits)?;
    Ok(bytes)
}

/// Converts a Get.
///
/// # Errors
/// [`Invalid`] if it breaks a limit.
pub fn get_request(get: v1::GetRequest, limits: &Limits) -> Result<ClientRequest, Invalid> {
    let key = key(get.key, get.key_bytes, limits)?;
    Ok(ClientRequest::Get { key, consistency: consistency(get.serializable) })
}

/// Converts a Set.
///
/// # Errors
/// [`Invalid`] if it breaks a limit.
pub fn set_request(mut set: v1::SetRequest, limits: &Limits) -> Result<ClientRequest, Invalid> {
    let once = once(std::mem::take(&mut set.request_id), set.issued_revision)?;
    let only_if = OnlyIf::new(set.if_mod_revision.take(), set.if_lease.take())?;
    let command = match set_op(set, limits)? {
        Op::Set { key, value: Some(value), lease: Attachment::None, prev_kv }
            if only_if.is_plain(prev_kv) =>
        {
            Command::Set { key, value, if_mod_revision: only_if.mod_revision }
        }
        set => Command::Txn(only_if.txn(set)),
    };
    Ok(ClientRequest::Write(marked(command, once)))
}

/// Converts a Set without its conditions.
pub(super) fn set_op(set: v1::SetRequest, limits: &Limits) -> Result<Op, Invalid> {
    let lease = match (set.lease, set.keep_lease) {
        (0, false) => Attachment::None,
        (0, true) => Attachment::Kept,
        (lease, false) => Attachment::To(LeaseId::new(lease)),
        (_, true) => {
            return Err(Invalid::Lease("lease and keep_lease are both given: give one of them".into()));
        }
    };
    let key = key(set.key, set.key_bytes, limits)?;
    let value = value(set.value, set.value_bytes, limits)?;
    if set.keep_value && !value.is_empty() {
        return Err(Invalid::Lease("a value and keep_value are both given: give one of them".into()));
    }
    Ok(Op::Set { key, value: (!set.keep_value).then_some(value), lease, prev_kv: set.prev_kv })
}

/// What must hold for a Set or a Delete to be applied.
struct OnlyIf {
    mod_revision: Option<Revision>,
    lease: Option<LeaseId>,
}

impl OnlyIf {
    fn new(if_mod_revision: Option<u64>, if_lease: Option<u64>) -> Result<Self, Invalid> {
        let lease = if_lease.map(lease_id).transpose()?;
        Ok(Self { mod_revision: if_mod_revision.map(Revision::new), lease })
    }

    /// Whether a command can do it that is no transaction. Only a transaction can ask for the previous value, which is
    /// otherwise neither remembered, nor sent to another node, nor a matter of the right to read.
    fn is_plain(&self, prev_kv: bool) -> bool {
        self.lease.is_none() && !prev_kv
    }

    /// The transaction with this one operation. If the key's mod_revision is another one, it says which.
    fn txn(self, op: Op) -> Txn {
        let (Op::Set { key, .. } | Op::Delete { key, .. }) = &op else {
            unreachable!("other operations have no condition of their own")
        };
        let is_it = |revision| Compare {
            keys: CompareTarget::Key(key.clone()),
            result: Ordering::Equal,
            operand: Operand::ModRevision(revision),
        };
        let found = Selection {
            range: KeyRange::only(key),
            limit: 1,
            max_bytes: usize::MAX,
            keys_only: true,
            ..Selection::default()
        };
        Txn {
            if_lease: self.lease,
            compare: self.mod_revision.map(is_it).into_iter().collect(),
            success: vec![op],
            failure: vec![Op::List(found)],
        }
    }
}

/// The id of a request, if it has one.
pub(super) fn once(id: String, issued_revision: u64) -> Result<Option<Once>, Invalid> {
    let issued = (issued_revision > 0).then(|| Revision::new(issued_revision));
    if id.is_empty() {
        let lacks = |_| Invalid::RequestId("an issued_revision needs a request_id".into());
        return issued.map_or(Ok(None), |issued| Err(lacks(issued)));
    }
    check::request_id(&id)?;
    Ok(Some(Once { id, issued }))
}

/// Marks a command that may come again.
pub(crate) fn marked(command: Command, once: Option<Once>) -> Command {
    match once {
        Some(once) => Command::Once(once, Box::new(command)),
        None => command,
    }
}

/// Converts a Delete.
///
/// # Errors
/// [`Invalid`] if it breaks a limit.
pub fn delete_request(delete: v1::DeleteRequest, limits: &Limits) -> Result<ClientRequest, Invalid> {
    let once = once(delete.request_id, delete.issued_revision)?;
    let only_if = OnlyIf::new(delete.if_mod_revision, delete.if_lease)?;
    let key = key(delete.key, delete.key_bytes, limits)?;
    let command = if only_if.is_plain(delete.prev_kv) {
        Command::Delete { key, if_mod_revision: only_if.mod_revision }
    } else {
        Command::Txn(only_if.txn(Op::Delete { key, prev_kv: delete.prev_kv }))
    };
    Ok(ClientRequest::Write(marked(command, once)))
}

/// The key of a Get.
fn read_key(request: &ClientRequest) -> Option<Bytes> {
    if let ClientRequest::Get { key, .. } = request { Some(key.clone()) } else { None }
}

/// How fresh a read must be.
pub(super) fn consistency(serializable: bool) -> Consistency {
    if serializable { Consistency::Serializable } else { Consistency::Linearizable }
}

/// Which keys a List returns.
///
/// # Errors
/// [`Invalid`] if it breaks a limit, or wants the next page of a list that is not sorted by key.
pub fn selection(list: v1::ListRequest, limits: &Limits) -> Result<Selection, Invalid> {
    use v1::list_request::Sort as Wire;
    let sort = match Wire::try_from(list.sort) {
        Ok(Wire::Key) => Sort::Key,
        Ok(Wire::Version) => Sort::Version,
        Ok(Wire::CreateRevision) => Sort::CreateRevision,
        Ok(Wire::ModRevision) => Sort::ModRevision,
        Err(_) => return Err(Invalid::List("this version does not know what the list is to be sorted by")),
    };
    let limit = check::list_limit(list.limit.into(), limits)?;
    let start_after = key_like("start_after", list.start_after, list.start_after_bytes, limits)?;
    let mut range = key_range(
        (list.prefix, list.prefix_bytes),
        (list.start, list.start_bytes),
        (list.end, list.end_bytes),
        limits,
    )?;
    if !start_after.is_empty() {
        if sort != Sort::Key {
            return Err(Invalid::List("start_after needs a list that is sorted by key"));
        }
        let rest = if list.reverse {
            KeyRange { end: Some(start_after), ..KeyRange::default() }
        } else {
            KeyRange::after(&Bytes::new(), &start_after)
        };
        range = range.and(&rest);
    }
    let revisions = |min, max| {
        let bound = |revision| (revision != 0).then(|| Revision::new(revision));
        Revisions { min: bound(min), max: bound(max) }
    };
    Ok(Selection {
        range,
        created: revisions(list.min_create_revision, list.max_create_revision),
        modified: revisions(list.min_mod_revision, list.max_mod_revision),
        sort,
        reverse: list.reverse,
        limit,
        max_bytes: limits.max_list_bytes,
        keys_only: list.keys_only,
        count_only: list.count_only,
    })
}

/// The keys that begin with `prefix`, from `start` on and before `end`, each given as text or as bytes. Empty ones do not
/// matter.
pub(super) fn key_range(
    prefix: (String, Bytes),
    start: (String, Bytes),
    end: (String, Bytes),
    limits: &Limits,
) -> Result<KeyRange, Invalid> {
    let bound = |field, (text, bytes)| key_like(field, text, bytes, limits);
    let (prefix, start, end) = (bound("prefix", prefix)?, bound("start", start)?, bound("end", end)?);
    Ok(KeyRange::prefix(&prefix).and(&KeyRange { start, end: (!end.is_empty()).then_some(end) }))
}

/// The response to a Get.
///
/// # Errors
/// [`ApiError`] if the node's response does not fit.
pub fn get_response(response: ClientResponse) -> Result<v1::GetResponse, ApiError> {
    let ResponseBody::Got(found) = response.body else { return Err(ApiError::misfit()) };
    Ok(v1::GetResponse { header: Some(header(response.header)), kv: found.as_ref().map(key_value) })
}

/// The response to a Set. `asked`: the write's condition.
///
/// # Errors
/// [`ApiError`] if the condition did not hold.
pub fn set_response(response: ClientResponse, asked: Option<u64>) -> Result<v1::SetResponse, ApiError> {
    let OpEffect::Set { prev } = applied(response.body, asked)? else { return Err(ApiError::misfit()) };
    Ok(v1::SetResponse { header: Some(header(response.header)), prev_kv: prev.as_ref().map(key_value) })
}

/// The response to a Delete. `asked`: the write's condition.
///
/// # Errors
/// [`ApiError`] if the condition did not hold.
pub fn delete_response(response: ClientResponse, asked: Option<u64>) -> Result<v1::DeleteResponse, ApiError> {
    let OpEffect::Deleted { existed, prev } = applied(response.body, asked)? else {
        return Err(ApiError::misfit());
    };
    let (header, prev_kv) = (Some(header(response.header)), prev.as_ref().map(key_value));
    Ok(v1::DeleteResponse { header, deleted: existed.into(), prev_kv })
}

/// The response to a List.
pub fn list_response(of: Header, page: &Page) -> v1::ListResponse {
    v1::ListResponse { header: Some(header(of)), ..page_response(page) }
}

/// The same without a header.
pub(super) fn page_response(page: &Page) -> v1::ListResponse {
    let kvs = page.items.iter().map(key_value).collect();
    v1::ListResponse { header: None, kvs, more: page.more, count: page.count }
}

/// The effect of a Set or a Delete whose condition held, whether it was a transaction or not.
fn applied(body: ResponseBody, asked: Option<u64>) -> Result<OpEffect, ApiError> {
    let ResponseBody::Applied(Outcome { effect, .. }) = body else { return Err(ApiError::misfit()) };
    let failed = |found| Err(ApiError::condition_failed(asked.map(Revision::new), found));
    match effect {
        Effect::Set { .. } => Ok(OpEffect::Set { prev: None }),
        Effect::Deleted { prev } => Ok(OpEffect::Deleted { existed: prev.is_some(), prev: None }),
        Effect::ConditionFailed { found } => failed(found),
        Effect::Refused(refusal) => Err(ApiError::refused(&refusal)),
        Effect::Txn(TxnEffect { succeeded, mut effects }) => match (succeeded, effects.pop()) {
            (true, Some(effect)) => Ok(effect),
            (false, Some(OpEffect::Listed(page))) => {
                failed(page.items.first().map_or(Revision::new(0), |found| found.stored.mod_revision))
            }
            _ => Err(ApiError::misfit()),
        },
        Effect::Granted { .. } | Effect::Revoked { .. } | Effect::Noted => Err(ApiError::misfit()),
    }
}

pub(super) fn key_value(kv: &KeyValue) -> v1::KeyValue {
    with_key(&kv.key, &kv.stored)
}

pub(super) fn with_key(key: &Bytes, stored: &VersionedValue) -> v1::KeyValue {
    let ((key, key_bytes), (value, value_bytes)) = (told(key), told(&stored.value));
    v1::KeyValue {
        key,
        value,
        create_revision: stored.create_revision.get(),
        mod_revision: stored.mod_revision.get(),
        version: stored.version,
        lease: stored.lease.get(),
        key_bytes,
        value_bytes,
    }
}

#[cfg(test)]
mod tests;
