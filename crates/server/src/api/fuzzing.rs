//! For `proof/fuzz`: any message from a client.

use lograft_kv::Command;
use lograft_node::ClientRequest;
use lograft_node::limits::KIB;
use lograft_proto::v1;

use super::txn::{MAX_OPERATIONS, txn_request};
use super::{check, keys};
use crate::fuzzing::LIMITS;

/// Checks that a client's request is accepted if and only if it is within the limits.
fn taken(request: Result<ClientRequest, check::Invalid>, keeps_to_limits: bool) -> Option<ClientRequest> {
    assert_eq!(request.is_ok(), keeps_to_limits, "{request:?}");
    if let Err(invalid) = &request {
        assert!(!invalid.to_string().contains('\n'));
    }
    request.ok()
}

/// The bytes of a field that may be text or bytes, if they are given only once and are not longer than `most`.
fn one_of<'a>(text: &'a str, bytes: &'a [u8], most: usize) -> Option<&'a [u8]> {
    let one = [text.as_bytes(), bytes].into_iter().find(|one| !one.is_empty()).unwrap_or_default();
    (one.len() <= most && (text.is_empty() || bytes.is_empty())).then_some(one)
}

fn key_of<'a>(text: &'a str, bytes: &'a [u8]) -> Option<&'a [u8]> {
    one_of(text, bytes, LIMITS.max_key_bytes).filter(|key| !key.is_empty())
}

pub(crate) fn get(get: v1::GetRequest) -> &'static str {
    let key = key_of(&get.key, &get.key_bytes);
    let Some(request) = taken(keys::get_request(get.clone(), &LIMITS), key.is_some()) else {
        return "refused";
    };
    assert_eq!(Some(request.size_bytes()), key.map(<[u8]>::len));
    "get"
}

pub(crate) fn set(set: v1::SetRequest) -> &'static str {
    let v1::SetRequest { key, key_bytes, value, value_bytes, if_mod_revision, .. } = set.clone();
    let plain = v1::SetRequest { key, key_bytes, value, value_bytes, if_mod_revision, ..Default::default() };
    if set != plain {
        return write(keys::set_request(set, &LIMITS));
    }
    let key = key_of(&set.key, &set.key_bytes);
    let value = one_of(&set.value, &set.value_bytes, LIMITS.max_value_bytes);
    let request = taken(keys::set_request(plain, &LIMITS), key.is_some() && value.is_some());
    let (Some(ClientRequest::Write(command)), Some(key), Some(value)) = (request, key, value) else {
        return "refused";
    };
    assert!(command.encode().len() <= Command::max_encoded_bytes(key.len(), value.len()));
    let if_mod_revision = if_mod_revision.map(lograft_types::Revision::new);
    let copied = bytes::Bytes::copy_from_slice;
    assert_eq!(command, Command::Set { key: copied(key), value: copied(value), if_mod_revision });
    "set"
}

pub(crate) fn delete(delete: v1::DeleteRequest) -> &'static str {
    let v1::DeleteRequest { key, key_bytes, if_mod_revision, .. } = delete.clone();
    let plain = v1::DeleteRequest { key, key_bytes, if_mod_revision, ..Default::default() };
    if delete != plain {
        return write(keys::delete_request(delete, &LIMITS));
    }
    let fits = key_of(&plain.key, &plain.key_bytes).is_some();
    let Some(ClientRequest::Write(command)) = taken(keys::delete_request(plain, &LIMITS), fits) else {
        return "refused";
    };
    assert_eq!(Command::decode(&command.encode()), Ok(command));
    "delete"
}

/// Checks a write that asks for more than a key's value to be changed.
fn write(request: Result<ClientRequest, check::Invalid>) -> &'static str {
    match request {
        Ok(ClientRequest::Write(command)) => {
            let encoded = command.encode();
            assert!(encoded.len() <= largest_encoded(command.size_bytes(), 1), "{} bytes", encoded.len());
            assert_eq!(Command::decode(&encoded), Ok(command));
            "write"
        }
        Ok(other) => panic!("a write is a write: {other:?}"),
        Err(invalid) => {
            assert!(!invalid.to_string().contains('\n'));
            "refused"
        }
    }
}

/// The most bytes of a command with keys and values of `bytes` in all: in base64, with what is around them in each
/// operation, and with the request's id.
const fn largest_encoded(bytes: usize, operations: usize) -> usize {
    bytes * 4 / 3 + operations * 512 + KIB
}

pub(crate) fn list(list: v1::ListRequest) -> &'static str {
    let fits = |text: &str, bytes: &[u8]| one_of(text, bytes, LIMITS.max_key_bytes).is_some();
    let has_start = !(list.start_after.is_empty() && list.start_after_bytes.is_empty());
    let fits = fits(&list.prefix, &list.prefix_bytes)
        && fits(&list.start_after, &list.start_after_bytes)
        && fits(&list.start, &list.start_bytes)
        && fits(&list.end, &list.end_bytes)
        && list.limit <= LIMITS.max_list_keys
        && (0..4).contains(&list.sort)
        && (list.sort == 0 || !has_start);
    let selection = keys::selection(list, &LIMITS);
    assert_eq!(selection.is_ok(), fits, "{selection:?}");
    let Ok(selection) = selection else { return "refused" };
    let limit = selection.limit;
    assert!((1..=LIMITS.max_list_keys).contains(&limit), "a page has a limit: {limit}");
    "list"
}

pub(crate) fn txn(message: v1::TxnRequest) -> &'static str {
    match txn_request(message, &LIMITS) {
        Ok((txn, once, _)) => {
            let (is_write, bytes) = (txn.is_write(), txn.size_bytes());
            let command = keys::marked(Command::Txn(txn), once);
            let encoded = command.encode();
            assert_eq!(Command::decode(&encoded), Ok(command));
            assert!(encoded.len() <= largest_encoded(bytes, MAX_OPERATIONS), "{} bytes", encoded.len());
            if is_write { "txn" } else { "read" }
        }
        Err(invalid) => {
            assert!(!invalid.to_string().is_empty());
            "refused"
        }
    }
}
