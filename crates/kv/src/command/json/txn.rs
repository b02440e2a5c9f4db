//! Transactions as JSON.
//!
//! ```text
//! {"command":"TXN",
//!  "compare":[{"key":"a","result":"EQUAL","mod_revision":7},{"start":"b/","end":"b0","result":"EQUAL","version":0}],
//!  "success":[{"command":"SET","key":"a","value":"1"},{"command":"DELETE_RANGE","start":"b/","end":"b0"}],
//!  "failure":[{"command":"GET","key":"a"},{"command":"TXN","compare":[],"success":[],"failure":[]}]}
//! ```
//!
//! The JSON is written without whitespace. Bytes are text or base64, as in other commands: `end64` is `end` in base64.
//! A SET in a transaction may have a `lease` or a `ttl_ms`; `keep_lease` and `keep_value` keep the key's current lease
//! or value.

use std::io::Write as _;

use bytes::Bytes;
use lograft_types::{LeaseId, Revision};
use serde::Deserialize;

use super::raw::{RawValues, take_value};
use super::{
    Command, CommandError, DELETE, Field, SET, Text, decode_bytes, malformed, unknown, with_request_id,
    with_user,
};
use crate::command::UserRef;
use crate::command::selection::{KeyRange, Revisions, Selection, Sort};
use crate::command::txn::{Compare, CompareTarget, Op, Operand, Ordering, Txn};
use crate::leases::types::Attachment;

/// The name of the command.
pub(super) const TXN: &str = "TXN";
const DELETE_RANGE: &str = "DELETE_RANGE";
const GET: &str = "GET";
const LIST: &str = "LIST";

const RESULTS: [(Ordering, &str); 4] = [
    (Ordering::Equal, "EQUAL"),
    (Ordering::NotEqual, "NOT_EQUAL"),
    (Ordering::Greater, "GREATER"),
    (Ordering::Less, "LESS"),
];

const SORTS: [(Sort, &str); 5] = [
    (Sort::Key, "KEY"),
    (Sort::Version, "VERSION"),
    (Sort::CreateRevision, "CREATE_REVISION"),
    (Sort::ModRevision, "MOD_REVISION"),
    (Sort::Value, "VALUE"),
];

/// Appends a transaction without its closing brace.
pub(super) fn append_fields<'a>(txn: &'a Txn, json: &mut Vec<u8>, raw: &mut RawValues<'a>) {
    let Txn { if_lease, compare, success, failure, .. } = txn;
    json.extend_from_slice(br#"{"command":"TXN","compare":"#);
    append_list(compare, append_compare, json);
    json.extend_from_slice(br#","success":"#);
    append_list(success, |op, json| append_op(op, json, raw), json);
    json.extend_from_slice(br#","failure":"#);
    append_list(failure, |op, json| append_op(op, json, raw), json);
    if let Some(lease) = if_lease {
        append_more(json, format_args!(r#""if_lease":{lease}"#));
    }
}

fn append_list<'a, T>(items: &'a [T], mut append: impl FnMut(&'a T, &mut Vec<u8>), json: &mut Vec<u8>) {
    json.push(b'[');
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            json.push(b',');
        }
        append(item, json);
    }
    json.push(b']');
}

fn append_compare(compare: &Compare, json: &mut Vec<u8>) {
    json.push(b'{');
    match &compare.keys {
        CompareTarget::Key(key) => Field::new("key", key).append_to(json),
        CompareTarget::Range(KeyRange { start, end }) => {
            Field::new("start", start).append_to(json);
            end.iter().for_each(|end| append_field(json, "end", end));
        }
    }
    let result = RESULTS.iter().find(|(result, _)| *result == compare.result);
    let (_, result) = result.expect("every comparison operator should have a name");
    append_more(json, format_args!(r#""result":"{result}""#));
    match &compare.operand {
        Operand::Value(value) => append_field(json, "value", value),
        Operand::Version(version) => append_more(json, format_args!(r#""version":{version}"#)),
        Operand::CreateRevision(revision) => {
            append_more(json, format_args!(r#""create_revision":{revision}"#));
        }
        Operand::ModRevision(revision) => append_more(json, format_args!(r#""mod_revision":{revision}"#)),
        Operand::Lease(lease) => append_more(json, format_args!(r#""lease":{lease}"#)),
    }
    json.push(b'}');
}

fn append_op<'a>(op: &'a Op, json: &mut Vec<u8>, raw: &mut RawValues<'a>) {
    let begin = |json: &mut Vec<u8>, name| append(json, format_args!(r#"{{"command":"{name}""#));
    match op {
        Op::Set { key, value, lease, prev_kv } => {
            begin(json, SET);
            append_field(json, "key", key);
            match value {
                Some(value) => raw.append_field(value, json),
                None => append_flag(json, "keep_value", true),
            }
            match lease {
                Attachment::None => {}
                Attachment::Ttl { ttl_ms } => append_more(json, format_args!(r#""ttl_ms":{ttl_ms}"#)),
                Attachment::Kept => append_flag(json, "keep_lease", true),
                Attachment::To(lease) => append_more(json, format_args!(r#""lease":{lease}"#)),
            }
            append_flag(json, "prev_kv", *prev_kv);
        }
        Op::Delete { key, prev_kv } => {
            begin(json, DELETE);
            append_field(json, "key", key);
            append_flag(json, "prev_kv", *prev_kv);
        }
        Op::DeleteRange { range, prev_kv } => {
            begin(json, DELETE_RANGE);
            append_range(json, range);
            append_flag(json, "prev_kv", *prev_kv);
        }
        Op::Get { key } => {
            begin(json, GET);
            append_field(json, "key", key);
        }
        Op::List(selection) => {
            begin(json, LIST);
            append_selection(json, selection);
        }
        Op::Txn(txn) => append_fields(txn, json, raw),
    }
    json.push(b'}');
}

/// Appends the fields of a selection, omitting those with default values.
fn append_selection(json: &mut Vec<u8>, selection: &Selection) {
    let Selection {
        range,
        created,
        modified,
        sort,
        reverse,
        limit,
        max_bytes,
        keys_only,
        count_only,
        revision,
        is_complete,
    } = selection;
    append_range(json, range);
    append_more(json, format_args!(r#""limit":{limit},"max_bytes":{max_bytes}"#));
    let bounds = [
        ("min_create_revision", created.min),
        ("max_create_revision", created.max),
        ("min_mod_revision", modified.min),
        ("max_mod_revision", modified.max),
        ("revision", *revision),
    ];
    for (name, bound) in bounds {
        if let Some(bound) = bound {
            append_more(json, format_args!(r#""{name}":{bound}"#));
        }
    }
    if *sort != Sort::default() {
        let (_, sort) =
            SORTS.iter().find(|(known, _)| known == sort).expect("every sort order should have a name");
        append_more(json, format_args!(r#""sort":"{sort}""#));
    }
    append_flag(json, "reverse", *reverse);
    append_flag(json, "keys_only", *keys_only);
    append_flag(json, "count_only", *count_only);
    append_flag(json, "complete", *is_complete);
}

fn append_range(json: &mut Vec<u8>, range: &KeyRange) {
    append_field(json, "start", &range.start);
    if let Some(end) = &range.end {
        append_field(json, "end", end);
    }
}

fn append_field(json: &mut Vec<u8>, name: &'static str, bytes: &Bytes) {
    json.push(b',');
    Field::new(name, bytes).append_to(json);
}

/// Appends a boolean field only if it is true.
fn append_flag(json: &mut Vec<u8>, name: &str, is_set: bool) {
    if is_set {
        append_more(json, format_args!(r#""{name}":true"#));
    }
}

fn append_more(json: &mut Vec<u8>, field: std::fmt::Arguments<'_>) {
    json.push(b',');
    append(json, field);
}

fn append(json: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    json.write_fmt(text).expect("writing to a Vec cannot fail");
}

/// The union of the fields of all operations.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawOp<'a> {
    #[serde(borrow)]
    command: Text<'a>,
    key: Option<Text<'a>>,
    key64: Option<Text<'a>>,
    value: Option<Text<'a>>,
    value64: Option<Text<'a>>,
    value_bytes: Option<usize>,
    start: Option<Text<'a>>,
    start64: Option<Text<'a>>,
    end: Option<Text<'a>>,
    end64: Option<Text<'a>>,
    limit: Option<u32>,
    max_bytes: Option<usize>,
    min_create_revision: Option<Revision>,
    max_create_revision: Option<Revision>,
    min_mod_revision: Option<Revision>,
    max_mod_revision: Option<Revision>,
    sort: Option<Text<'a>>,
    reverse: Option<bool>,
    keys_only: Option<bool>,
    count_only: Option<bool>,
    revision: Option<Revision>,
    complete: Option<bool>,
    prev_kv: Option<bool>,
    lease: Option<LeaseId>,
    keep_lease: Option<bool>,
    ttl_ms: Option<u64>,
    keep_value: Option<bool>,
    if_lease: Option<LeaseId>,
    large: Option<usize>,
    compare: Option<Vec<RawCompare<'a>>>,
    success: Option<Vec<RawOp<'a>>>,
    failure: Option<Vec<RawOp<'a>>>,
    user: Option<UserRef>,
    request_id: Option<Text<'a>>,
    issued_revision: Option<Revision>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCompare<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key64: Option<Text<'a>>,
    start: Option<Text<'a>>,
    start64: Option<Text<'a>>,
    end: Option<Text<'a>>,
    end64: Option<Text<'a>>,
    result: Text<'a>,
    value: Option<Text<'a>>,
    value64: Option<Text<'a>>,
    version: Option<u64>,
    create_revision: Option<Revision>,
    mod_revision: Option<Revision>,
    lease: Option<LeaseId>,
}

/// Decodes a transaction, and consumes its raw values from `rest`.
///
/// # Errors
/// Fails if the JSON is not a valid transaction.
pub(super) fn decode(json: &[u8], rest: &mut &[u8]) -> Result<Command, CommandError> {
    let mut raw: RawOp<'_> = serde_json::from_slice(json).map_err(|error| malformed(&error))?;
    let user = raw.user.take();
    let id = raw.request_id.take();
    let issued = raw.issued_revision.take();
    let large_result_bytes = raw.large.take();
    match decode_op(raw, rest)? {
        Op::Txn(txn) => {
            with_user(with_request_id(Command::Txn(Txn { large_result_bytes, ..txn }), id, issued)?, user)
        }
        _ => unreachable!("the caller should have checked that the command is TXN"),
    }
}

/// Decodes one operation. A field that does not belong to the operation is an error: ignoring it would change the
/// operation's meaning.
fn decode_op(raw: RawOp<'_>, rest: &mut &[u8]) -> Result<Op, CommandError> {
    let command =
        [SET, DELETE, DELETE_RANGE, GET, LIST, TXN].into_iter().find(|known| *known == raw.command.0);
    let command = command.ok_or_else(|| unknown(&raw.command.0))?;
    let missing = |field| CommandError::Missing { command, field };
    let stray = stray_field(&raw, command);
    let key = decode_bytes(command, "key", raw.key, raw.key64)?;
    let value = decode_bytes(command, "value", raw.value, raw.value64)?;
    let value = take_value(command, value, raw.value_bytes, rest)?;
    let start = decode_bytes(command, "start", raw.start, raw.start64)?;
    let end = decode_bytes(command, "end", raw.end, raw.end64)?;
    if let Some(field) = stray {
        return Err(CommandError::Unexpected { command, field });
    }
    let key = || match &key {
        Some(key) if key.is_empty() => Err(CommandError::EmptyKey),
        Some(key) => Ok(key.clone()),
        None => Err(missing("key")),
    };
    let prev_kv = raw.prev_kv.unwrap_or_default();
    let range = || Ok(KeyRange { start: start.clone().ok_or_else(|| missing("start"))?, end: end.clone() });
    Ok(match command {
        SET => {
            let value = match (value, raw.keep_value.unwrap_or_default()) {
                (Some(_), true) => return Err(CommandError::Unexpected { command, field: "keep_value" }),
                (None, false) => return Err(missing("value")),
                (value, _) => value,
            };
            let lease = match (raw.lease, raw.keep_lease.unwrap_or_default(), raw.ttl_ms) {
                (None, false, Some(ttl_ms)) => Attachment::Ttl { ttl_ms },
                (_, _, Some(_)) => return Err(CommandError::Unexpected { command, field: "ttl_ms" }),
                (Some(_), true, None) => {
                    return Err(CommandError::Unexpected { command, field: "keep_lease" });
                }
                (None, true, None) => Attachment::Kept,
                (Some(LeaseId::NONE) | None, false, None) => Attachment::None,
                (Some(lease), false, None) => Attachment::To(lease),
            };
            Op::Set { key: key()?, value, lease, prev_kv }
        }
        DELETE => Op::Delete { key: key()?, prev_kv },
        GET => Op::Get { key: key()? },
        DELETE_RANGE => Op::DeleteRange { range: range()?, prev_kv },
        LIST => Op::List(Selection {
            range: range()?,
            created: Revisions { min: raw.min_create_revision, max: raw.max_create_revision },
            modified: Revisions { min: raw.min_mod_revision, max: raw.max_mod_revision },
            sort: raw.sort.map_or(Ok(Sort::default()), decode_sort)?,
            reverse: raw.reverse.unwrap_or_default(),
            limit: raw.limit.ok_or_else(|| missing("limit"))?,
            max_bytes: raw.max_bytes.ok_or_else(|| missing("max_bytes"))?,
            keys_only: raw.keys_only.unwrap_or_default(),
            count_only: raw.count_only.unwrap_or_default(),
            revision: raw.revision,
            is_complete: raw.complete.unwrap_or_default(),
        }),
        _ => {
            let compare = raw.compare.ok_or_else(|| missing("compare"))?;
            let success = raw.success.ok_or_else(|| missing("success"))?;
            let failure = raw.failure.ok_or_else(|| missing("failure"))?;
            Op::Txn(Txn {
                if_lease: raw.if_lease,
                large_result_bytes: None,
                compare: compare.into_iter().map(decode_compare).collect::<Result<_, _>>()?,
                success: success.into_iter().map(|op| decode_op(op, rest)).collect::<Result<_, _>>()?,
                failure: failure.into_iter().map(|op| decode_op(op, rest)).collect::<Result<_, _>>()?,
            })
        }
    })
}

/// Returns the first field that is present but not valid for `command`.
fn stray_field(raw: &RawOp<'_>, command: &'static str) -> Option<&'static str> {
    let given = [
        ("key", raw.key.is_some() || raw.key64.is_some(), [SET, DELETE, GET].as_slice()),
        ("value", raw.value.is_some() || raw.value64.is_some() || raw.value_bytes.is_some(), &[SET]),
        ("start", raw.start.is_some() || raw.start64.is_some(), &[DELETE_RANGE, LIST]),
        ("end", raw.end.is_some() || raw.end64.is_some(), &[DELETE_RANGE, LIST]),
        ("limit", raw.limit.is_some(), &[LIST]),
        ("max_bytes", raw.max_bytes.is_some(), &[LIST]),
        ("min_create_revision", raw.min_create_revision.is_some(), &[LIST]),
        ("max_create_revision", raw.max_create_revision.is_some(), &[LIST]),
        ("min_mod_revision", raw.min_mod_revision.is_some(), &[LIST]),
        ("max_mod_revision", raw.max_mod_revision.is_some(), &[LIST]),
        ("sort", raw.sort.is_some(), &[LIST]),
        ("reverse", raw.reverse.is_some(), &[LIST]),
        ("keys_only", raw.keys_only.is_some(), &[LIST]),
        ("count_only", raw.count_only.is_some(), &[LIST]),
        ("revision", raw.revision.is_some(), &[LIST]),
        ("complete", raw.complete.is_some(), &[LIST]),
        ("prev_kv", raw.prev_kv.is_some(), &[SET, DELETE, DELETE_RANGE]),
        ("lease", raw.lease.is_some(), &[SET]),
        ("keep_lease", raw.keep_lease.is_some(), &[SET]),
        ("ttl_ms", raw.ttl_ms.is_some(), &[SET]),
        ("keep_value", raw.keep_value.is_some(), &[SET]),
        ("if_lease", raw.if_lease.is_some(), &[TXN]),
        ("compare", raw.compare.is_some(), &[TXN]),
        ("success", raw.success.is_some(), &[TXN]),
        ("failure", raw.failure.is_some(), &[TXN]),
        ("large", raw.large.is_some(), &[]),
        ("user", raw.user.is_some(), &[]),
        ("request_id", raw.request_id.is_some(), &[]),
        ("issued_revision", raw.issued_revision.is_some(), &[]),
    ];
    given
        .iter()
        .find(|(_, is_given, commands)| *is_given && !commands.contains(&command))
        .map(|(field, ..)| *field)
}

fn decode_sort(Text(name): Text<'_>) -> Result<Sort, CommandError> {
    let known = SORTS.iter().find(|(_, known)| *known == name);
    known.map(|(sort, _)| *sort).ok_or_else(|| CommandError::Order { name: name.into_owned() })
}

fn decode_compare(raw: RawCompare<'_>) -> Result<Compare, CommandError> {
    let key = decode_bytes(TXN, "key", raw.key, raw.key64)?;
    let start = decode_bytes(TXN, "start", raw.start, raw.start64)?;
    let keys = match (key, start, decode_bytes(TXN, "end", raw.end, raw.end64)?) {
        (Some(key), None, None) if key.is_empty() => return Err(CommandError::EmptyKey),
        (Some(key), None, None) => CompareTarget::Key(key),
        (None, Some(start), end) => CompareTarget::Range(KeyRange { start, end }),
        _ => return Err(CommandError::Comparison),
    };
    let result = RESULTS.iter().find(|(_, name)| *name == raw.result.0).ok_or(CommandError::Comparison)?.0;
    let value = decode_bytes(TXN, "value", raw.value, raw.value64)?.map(Operand::Value);
    let numbers = [
        raw.version.map(Operand::Version),
        raw.create_revision.map(Operand::CreateRevision),
        raw.mod_revision.map(Operand::ModRevision),
        raw.lease.map(Operand::Lease),
    ];
    let mut operands = value.into_iter().chain(numbers.into_iter().flatten());
    match (operands.next(), operands.next()) {
        (Some(operand), None) => Ok(Compare { keys, result, operand }),
        (None, _) | (Some(_), Some(_)) => Err(CommandError::Comparison),
    }
}

#[cfg(test)]
mod tests;
