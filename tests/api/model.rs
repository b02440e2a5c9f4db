//! A sequential model of the key-value store. It shares no code with the server.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use lograft::proto::v1;
use lograft::proto::v1::compare::{Operand, Result as Relation};
use lograft::proto::v1::op::Op;
use lograft::proto::v1::op_result::Result as OpResult;
use prost::Message;
use prost_reflect::DynamicMessage;
use tonic::Code;

use crate::api::call::Call;

/// The only lease that exists.
pub(crate) const LEASE: u64 = 7;

/// Why a write is not applied. A failed condition also reports the key's `mod_revision`.
pub(crate) type Rejection = (Code, Option<u64>);

#[derive(Clone)]
pub(crate) struct Model {
    pub(crate) revision: u64,
    pub(crate) keys: BTreeMap<Bytes, v1::KeyValue>,
    /// The keys that the last write changed, in the order of its operations.
    changed: Vec<Bytes>,
}

/// Joins the two fields of a key or a value, of which at most one is set.
pub(crate) fn joined(text: &str, bytes: &[u8]) -> Bytes {
    [text.as_bytes(), bytes].concat().into()
}

/// Splits a key or a value into the two fields of a response.
fn split(bytes: &Bytes) -> (String, Bytes) {
    str::from_utf8(bytes).map_or_else(|_| (String::new(), bytes.clone()), |text| (text.into(), Bytes::new()))
}

/// Whether a key is in a range. Empty parts do not restrict the range.
pub(crate) fn in_range(key: &[u8], prefix: &[u8], start: &[u8], end: &[u8]) -> bool {
    key.starts_with(prefix) && key >= start && (end.is_empty() || key < end)
}

impl Model {
    pub(crate) fn new() -> Self {
        Self { revision: 1, keys: BTreeMap::new(), changed: Vec::new() }
    }

    /// Applies a write, and returns its response without a header.
    pub(crate) fn apply(&mut self, call: &Call) -> Result<DynamicMessage, Rejection> {
        let request = &call.message;
        let number =
            |name| request.has_field_by_name(name).then(|| request.get_field_by_name(name)?.as_u64());
        if number("if_lease").flatten().is_some_and(|lease| lease != LEASE) {
            return Err((Code::NotFound, None));
        }
        if matches!(call.name, "Kv/Set" | "Kv/Delete") {
            let text = request.get_field_by_name("key");
            let bytes = request.get_field_by_name("key_bytes");
            let (text, bytes) = text.zip(bytes).expect("a key");
            let key = joined(text.as_str().expect("text"), bytes.as_bytes().expect("bytes"));
            let found = self.keys.get(&key).map_or(0, |kv| kv.mod_revision);
            let holds = match call.header.as_deref() {
                None => number("if_mod_revision").flatten().is_none_or(|revision| revision == found),
                Some("If-Match: *") => found > 0,
                Some("If-None-Match: *") => found == 0,
                Some(header) => header == format!("If-Match: \"{found}\""),
            };
            if !holds {
                return Err((Code::FailedPrecondition, Some(found)));
            }
        }
        let mut next = Self { changed: Vec::new(), ..self.clone() };
        let response = match call.name {
            "Kv/Set" => next.set(&request.transcode_to().expect("a Set"))?.encode_to_vec(),
            "Kv/Delete" => next.delete(&request.transcode_to().expect("a Delete")).encode_to_vec(),
            "Kv/DeleteRange" => next.delete_range(&request.transcode_to().expect("a range")).encode_to_vec(),
            "Kv/Txn" => next.txn(&request.transcode_to().expect("a Txn"), self)?.encode_to_vec(),
            name => panic!("the model does not implement {name}"),
        };
        self.revision += u64::from(next.keys != self.keys);
        self.keys = next.keys;
        self.changed = next.changed;
        Ok(DynamicMessage::decode(call.method.output(), &*response).expect("the method's response"))
    }

    /// The events with which a watch reports the whole state.
    pub(crate) fn initial_events(&self) -> Vec<v1::Event> {
        Self { changed: self.keys.keys().cloned().collect(), ..self.clone() }.events_since(&Self::new())
    }

    /// The events of the last write, given the state before it.
    pub(crate) fn events_since(&self, earlier: &Self) -> Vec<v1::Event> {
        let event = |key: &Bytes| {
            let (r#type, kv) = match (self.keys.get(key), split(key)) {
                (Some(kv), _) => (v1::event::Type::Set, kv.clone()),
                (None, (key, key_bytes)) => (
                    v1::event::Type::Delete,
                    v1::KeyValue { key, key_bytes, mod_revision: self.revision, ..Default::default() },
                ),
            };
            let cause = if r#type == v1::event::Type::Delete { v1::DeleteCause::Deleted.into() } else { 0 };
            v1::Event {
                r#type: r#type.into(),
                kv: Some(kv),
                prev_kv: earlier.keys.get(key).cloned(),
                cause,
                ..Default::default()
            }
        };
        self.changed.iter().map(event).collect()
    }

    fn set(&mut self, set: &v1::SetRequest) -> Result<v1::SetResponse, Rejection> {
        let key = joined(&set.key, &set.key_bytes);
        let prev = self.keys.get(&key).cloned();
        if ![0, LEASE].contains(&set.lease) {
            return Err((Code::NotFound, None));
        }
        if prev.is_none() && (set.keep_value || set.keep_lease) {
            return Err((Code::FailedPrecondition, None));
        }
        let revision = self.revision + 1;
        let new = v1::KeyValue { create_revision: revision, ..Default::default() };
        let mut kv = prev.clone().unwrap_or(new);
        (kv.key, kv.key_bytes) = split(&key);
        kv.mod_revision = revision;
        kv.version += 1;
        if !set.keep_value {
            (kv.value, kv.value_bytes) = split(&joined(&set.value, &set.value_bytes));
        }
        if !set.keep_lease {
            kv.lease = set.lease;
        }
        self.changed.push(key.clone());
        self.keys.insert(key, kv);
        Ok(v1::SetResponse { header: None, prev_kv: prev.filter(|_| set.prev_kv) })
    }

    fn remove(&mut self, key: &Bytes) -> Option<v1::KeyValue> {
        self.keys.remove(key).inspect(|_| self.changed.push(key.clone()))
    }

    fn delete(&mut self, delete: &v1::DeleteRequest) -> v1::DeleteResponse {
        let prev = self.remove(&joined(&delete.key, &delete.key_bytes));
        let deleted = prev.is_some().into();
        v1::DeleteResponse { header: None, deleted, prev_kv: prev.filter(|_| delete.prev_kv) }
    }

    fn delete_range(&mut self, delete: &v1::DeleteRangeRequest) -> v1::DeleteRangeResponse {
        let prefix = joined(&delete.prefix, &delete.prefix_bytes);
        let start = joined(&delete.start, &delete.start_bytes);
        let end = joined(&delete.end, &delete.end_bytes);
        let keys: Vec<_> =
            self.keys.keys().filter(|key| in_range(key, &prefix, &start, &end)).cloned().collect();
        let limit = if delete.limit == 0 { usize::MAX } else { delete.limit as usize };
        let prev: Vec<_> = keys.iter().take(limit).filter_map(|key| self.remove(key)).collect();
        let deleted = prev.len() as u64;
        let prev_kvs = if delete.prev_kv { prev } else { Vec::new() };
        v1::DeleteRangeResponse { header: None, deleted, prev_kvs, more: keys.len() > limit }
    }

    /// All comparisons, also nested ones, see the state `before` the transaction.
    fn txn(&mut self, txn: &v1::TxnRequest, before: &Self) -> Result<v1::TxnResponse, Rejection> {
        let succeeded = txn.compare.iter().all(|compare| before.holds(compare));
        let mut results = Vec::new();
        for op in if succeeded { &txn.success } else { &txn.failure } {
            let result = match op.op.as_ref().expect("an operation") {
                Op::Set(set) => OpResult::Set(self.set(set)?),
                Op::Delete(delete) => OpResult::Delete(self.delete(delete)),
                Op::DeleteRange(delete) => OpResult::DeleteRange(self.delete_range(delete)),
                Op::Get(get) => {
                    let kv = self.keys.get(&joined(&get.key, &get.key_bytes)).cloned();
                    OpResult::Get(v1::GetResponse { header: None, kv })
                }
                Op::List(list) => {
                    let kvs = self.with_prefix(&joined(&list.prefix, &list.prefix_bytes));
                    OpResult::List(v1::ListResponse { kvs, ..Default::default() })
                }
                Op::Txn(inner) => OpResult::Txn(self.txn(inner, before)?),
            };
            results.push(v1::OpResult { result: Some(result) });
        }
        Ok(v1::TxnResponse { header: None, succeeded, results })
    }

    pub(crate) fn with_prefix(&self, prefix: &[u8]) -> Vec<v1::KeyValue> {
        self.keys.iter().filter(|(key, _)| key.starts_with(prefix)).map(|(_, kv)| kv.clone()).collect()
    }

    fn holds(&self, compare: &v1::Compare) -> bool {
        let key = joined(&compare.key, &compare.key_bytes);
        let kvs = if key.is_empty() {
            self.with_prefix(&joined(&compare.prefix, &compare.prefix_bytes))
        } else {
            vec![self.keys.get(&key).cloned().unwrap_or_default()]
        };
        kvs.iter().all(|kv| {
            let value = joined(&kv.value, &kv.value_bytes);
            let ordering = match compare.operand.as_ref().expect("an operand") {
                Operand::Value(_) | Operand::ValueBytes(_) if kv.version == 0 => return false,
                Operand::Value(operand) => value[..].cmp(operand.as_bytes()),
                Operand::ValueBytes(operand) => value.cmp(operand),
                Operand::Version(operand) => kv.version.cmp(operand),
                Operand::CreateRevision(operand) => kv.create_revision.cmp(operand),
                Operand::ModRevision(operand) => kv.mod_revision.cmp(operand),
                Operand::Lease(operand) => kv.lease.cmp(operand),
            };
            match compare.result() {
                Relation::Equal => ordering == Ordering::Equal,
                Relation::NotEqual => ordering != Ordering::Equal,
                Relation::Greater => ordering == Ordering::Greater,
                Relation::Less => ordering == Ordering::Less,
            }
        })
    }
}
