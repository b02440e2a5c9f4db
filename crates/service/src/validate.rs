//! Validates requests against the limits. A size equal to its limit is allowed.
//!
//! Every operation validates its own arguments. A front end calls these functions directly in two cases: to get an
//! error that uses the field names of its wire format, and to check a size before the data has arrived.

use lograft_kv::{Annotation, Attachment, CompareTarget, KeyRange, Op, Operand, RequestId, Selection, Txn};
use lograft_node::config::limits::{LARGEST_VALUE_BYTES, Limits, MAX_LIST_BYTES, MAX_LIST_KEYS};
use lograft_types::{LeaseId, MAX_PRIORITY, MemberChange, Reason, check_name, check_peer_urls};

use crate::{Error, MAX_QUOTED_BYTES, quote};

/// A log entry and the fixed memory of a request have space for this many operations.
const FREE_OPERATIONS: usize = 512;

/// Each further operation counts as this many bytes of values.
const OPERATION_BYTES: usize = 384;

/// The memory that an operation takes besides its keys and values: the copies of the command, its encoding and its
/// result.
const OPERATION_MEMORY_BYTES: usize = 1024;

/// How deeply transactions may be nested, including the outermost. Far below what the JSON parser of the log accepts.
const MAX_DEPTH: usize = 16;

/// The maximum number of membership changes in one request, which equals the maximum cluster size.
pub const MAX_MEMBER_CHANGES: usize = 64;

/// The maximum length of a request id. 128 bytes fit a name and a hexadecimal hash. The limit is low because the
/// cluster stores up to a million request ids.
pub const MAX_REQUEST_ID_BYTES: usize = 128;

/// The longest message of a change.
pub const MAX_MESSAGE_BYTES: usize = 1024;

/// Checks the message of a change, and returns it as an annotation.
pub(crate) fn message(message: String) -> Result<Annotation, Error> {
    if message.len() > MAX_MESSAGE_BYTES {
        return Err(Error::invalid(format!(
            "the message is {} bytes, the limit is {MAX_MESSAGE_BYTES}",
            message.len()
        )));
    }
    Ok(Annotation { message, ..Annotation::default() })
}

/// Checks the length of a key prefix or range bound, which may be empty. `field` is its name in the error.
///
/// # Errors
/// [`Reason::KeyTooLarge`] if `bytes` is longer than `--max-key-bytes`.
pub fn bound(field: &str, bytes: &[u8], limits: &Limits) -> Result<(), Error> {
    at_most(Reason::KeyTooLarge, field, bytes.len(), limits.max_key_bytes, "--max-key-bytes")
}

/// Checks the size of a value.
///
/// # Errors
/// [`Reason::ValueTooLarge`] if `bytes` exceeds `--max-value-bytes`.
pub fn value(bytes: usize, limits: &Limits) -> Result<(), Error> {
    at_most(Reason::ValueTooLarge, "value", bytes, limits.max_value_bytes, "--max-value-bytes")
}

/// Checks how many keys a List asks for, and replaces 0 with the server's limit.
///
/// # Errors
/// [`Reason::InvalidRequest`] if `requested` exceeds the server's limit.
pub fn list_limit(requested: u64) -> Result<u32, Error> {
    match u32::try_from(requested) {
        Ok(0) => Ok(MAX_LIST_KEYS),
        Ok(requested) if requested <= MAX_LIST_KEYS => Ok(requested),
        Ok(_) | Err(_) => Err(Error::invalid(format!(
            "the requested limit is {requested} keys, the maximum is {MAX_LIST_KEYS}"
        ))),
    }
}

pub(crate) fn key(key: &[u8], limits: &Limits) -> Result<(), Error> {
    if key.is_empty() {
        return Err(Error::invalid("key is 0 bytes, the minimum is 1"));
    }
    bound("key", key, limits)
}

pub(crate) fn range(range: &KeyRange, limits: &Limits) -> Result<(), Error> {
    // Allow one extra zero byte, because the bound immediately after a key is that key followed by a zero byte.
    let check = |field, bytes: &[u8]| bound(field, bytes.strip_suffix(&[0]).unwrap_or(bytes), limits);
    check("start", &range.start)?;
    range.end.as_deref().map_or(Ok(()), |end| check("end", end))
}

/// Checks a lease id.
///
/// # Errors
/// [`Reason::InvalidRequest`] for the id 0.
pub fn lease(lease: LeaseId) -> Result<(), Error> {
    if lease.get() == 0 { Err(Error::invalid("lease id must not be 0")) } else { Ok(()) }
}

/// Checks the TTL of a lease or a key.
pub(crate) fn ttl(ttl_ms: u64, limits: &Limits) -> Result<(), Error> {
    let max_ttl_ms = limits.max_lease_ttl_ms;
    if (1..=max_ttl_ms).contains(&ttl_ms) {
        return Ok(());
    }
    Err(Error::invalid(format!("ttl_ms is {ttl_ms}, but must be 1 to {max_ttl_ms} (--max-lease-ttl)")))
}

pub(crate) fn request_id(request_id: &RequestId) -> Result<(), Error> {
    match request_id.id.len() {
        0 => Err(Error::invalid("an issued_revision needs a request_id: set both, or omit issued_revision")),
        _ if request_id.id.contains('\0') => {
            Err(Error::invalid("request_id contains a NUL byte: use printable text"))
        }
        1..=MAX_REQUEST_ID_BYTES => Ok(()),
        bytes => {
            Err(Error::invalid(format!("request_id is {bytes} bytes, the limit is {MAX_REQUEST_ID_BYTES}")))
        }
    }
}

/// Checks the name of a member.
pub(crate) fn name(name: &str) -> Result<(), Error> {
    // Check only the start of the name, to keep the error short. A name that gets truncated here is too long anyway.
    check_name(&name[..name.floor_char_boundary(MAX_QUOTED_BYTES / 2)]).map_err(Error::invalid)
}

/// The longest name of a role or a user. Any common name of a certificate fits: 64 characters of UTF-8.
pub const MAX_AUTH_NAME_BYTES: usize = 256;

/// Checks the name of a role or a user.
pub(crate) fn auth_name(name: &str) -> Result<(), Error> {
    if (1..=MAX_AUTH_NAME_BYTES).contains(&name.len()) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "invalid name {}: it must have 1 to {MAX_AUTH_NAME_BYTES} bytes",
        crate::quote(name)
    )))
}

/// Checks membership changes, and normalizes their URLs.
pub(crate) fn member_changes(changes: &mut [MemberChange]) -> Result<(), Error> {
    match changes.len() {
        0 => {
            return Err(Error::invalid(
                "no membership change given: add, promote, remove or update a member",
            ));
        }
        1 => {}
        _ if changes.iter().any(|change| matches!(change, MemberChange::Update { .. })) => {
            return Err(Error::invalid(
                "a member update cannot be combined with other changes: send it separately",
            ));
        }
        2..=MAX_MEMBER_CHANGES => {}
        count => {
            return Err(Error::invalid(format!(
                "the request has {count} membership changes, the limit is {MAX_MEMBER_CHANGES}"
            )));
        }
    }
    let member = |member: &str| {
        let advice = "is not a valid member: give a name or an id that `member list` shows";
        name(member).map_err(|_| Error::invalid(format!("{} {advice}", quote(member))))
    };
    let normalize = |member: &str, urls: &mut Vec<String>| {
        // The detailed message may quote a URL twice, so use a shorter one if a URL is long.
        let explain = |message| match urls.iter().find(|url| url.len() > MAX_QUOTED_BYTES / 2) {
            Some(long) => {
                format!("the peer URLs of {member} cannot be used; they include the long URL {}", quote(long))
            }
            None => message,
        };
        *urls = check_peer_urls(member, urls).map_err(|message| Error::invalid(explain(message)))?;
        Ok(())
    };
    changes.iter_mut().try_for_each(|change| match change {
        MemberChange::Add { name: new, peer_urls, .. } => name(new).and_then(|()| normalize(new, peer_urls)),
        MemberChange::Update { priority: Some(priority), .. } if *priority > MAX_PRIORITY => {
            Err(Error::invalid(format!("invalid priority {priority}: it must be from 0 to {MAX_PRIORITY}")))
        }
        MemberChange::Update { member: old, peer_urls, priority: Some(_) } if peer_urls.is_empty() => {
            member(old)
        }
        MemberChange::Update { member: old, peer_urls, .. } => {
            member(old).and_then(|()| normalize(old, peer_urls))
        }
        MemberChange::Promote { member: old } | MemberChange::Remove { member: old } => member(old),
        MemberChange::FinalizeUpgrade | MemberChange::Fork { .. } => Ok(()),
        MemberChange::Name { .. } | MemberChange::Pin { .. } => {
            Err(Error::invalid("only the leader may bind a member to its data directory"))
        }
    })
}

/// Validates a List request, and limits its response to `max_bytes`.
pub(crate) fn selection(selection: &mut Selection, max_bytes: usize, limits: &Limits) -> Result<(), Error> {
    if !selection.is_complete {
        selection.limit = list_limit(selection.limit.into())?;
        selection.max_bytes = max_bytes;
    }
    range(&selection.range, limits)
}

/// Checks a transaction, and divides the byte limit of one page among its List operations. Returns the memory to
/// reserve for it, in bytes, if it has more than [`FREE_OPERATIONS`], and 0 otherwise.
pub(crate) fn txn(txn: &mut Txn, limits: &Limits) -> Result<usize, Error> {
    let mut operations = 0;
    let mut lists = 0;
    count(txn, 1, limits.max_txn_ops, &mut operations, &mut lists)?;
    if operations > limits.max_total_txn_ops() {
        let message = format!(
            "the transaction has more than {} comparisons and operations",
            limits.max_total_txn_ops()
        );
        return Err(Error::rejected(Reason::TooManyOperations, message));
    }
    contents(txn, operations, MAX_LIST_BYTES / lists.max(1), limits)
}

/// Like [`txn`], for a transaction whose `operations` are already counted.
pub(crate) fn contents(
    txn: &mut Txn,
    operations: usize,
    list_bytes: usize,
    limits: &Limits,
) -> Result<usize, Error> {
    txn.if_lease.map_or(Ok(()), lease)?;
    parts(txn, list_bytes, limits)?;
    txn.check().map_err(|twice| {
        let message = format!("the transaction changes {} twice: each key may change once", quote(twice.0));
        Error::rejected(Reason::DuplicateKey, message)
    })?;
    // Followers reject a larger log entry, even if `--max-request-bytes` allows the request.
    let further_operations = operations.saturating_sub(FREE_OPERATIONS);
    match txn.size_bytes() + further_operations * OPERATION_BYTES {
        ..=LARGEST_VALUE_BYTES if further_operations == 0 => Ok(0),
        ..=LARGEST_VALUE_BYTES => Ok(2 * txn.size_bytes() + operations * OPERATION_MEMORY_BYTES),
        bytes => Err(Error::rejected(
            Reason::RequestTooLarge,
            format!("the transaction has {bytes} bytes, the limit is {LARGEST_VALUE_BYTES}"),
        )),
    }
}

/// Validates the sizes in one operation, but not the depth or operation count of a nested transaction. `list_bytes` is
/// the response size limit for each List.
pub(crate) fn operation(operation: &mut Op, list_bytes: usize, limits: &Limits) -> Result<(), Error> {
    match operation {
        Op::Set { key: set, value: new, lease, .. } => {
            key(set, limits)?;
            if let Attachment::Ttl { ttl_ms } = *lease {
                ttl(ttl_ms, limits)?;
            }
            new.as_ref().map_or(Ok(()), |new| value(new.len(), limits))
        }
        Op::Delete { key: named, .. } | Op::Get { key: named } => key(named, limits),
        Op::DeleteRange { range: deleted, .. } => range(deleted, limits),
        Op::List(listed) => selection(listed, list_bytes, limits),
        Op::Txn(inner) => parts(inner, list_bytes, limits),
    }
}

fn count(
    txn: &Txn,
    depth: usize,
    max_len: usize,
    operations: &mut usize,
    lists: &mut usize,
) -> Result<(), Error> {
    if depth > MAX_DEPTH {
        let message = format!("the transaction is nested more than {MAX_DEPTH} levels deep");
        return Err(Error::rejected(Reason::TooManyOperations, message));
    }
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if longest > max_len {
        let message = format!(
            "a list of the transaction has {longest} comparisons or operations, the limit is {max_len}"
        );
        return Err(Error::rejected(Reason::TooManyOperations, message));
    }
    *operations += txn.compare.len() + txn.success.len() + txn.failure.len();
    for operation in txn.success.iter().chain(&txn.failure) {
        *lists += usize::from(matches!(operation, Op::List(_)));
        if let Op::Txn(inner) = operation {
            count(inner, depth + 1, max_len - longest, operations, lists)?;
        }
    }
    Ok(())
}

fn parts(txn: &mut Txn, list_bytes: usize, limits: &Limits) -> Result<(), Error> {
    for compare in &txn.compare {
        match &compare.keys {
            CompareTarget::Key(compared) => key(compared, limits)?,
            CompareTarget::Range(compared) => range(compared, limits)?,
        }
        if let Operand::Value(operand) = &compare.operand {
            value(operand.len(), limits)?;
        }
    }
    txn.success.iter_mut().chain(&mut txn.failure).try_for_each(|part| operation(part, list_bytes, limits))
}

fn at_most(reason: Reason, field: &str, bytes: usize, limit: usize, flag: &str) -> Result<(), Error> {
    if bytes <= limit {
        return Ok(());
    }
    Err(Error::rejected(reason, format!("{field} is {bytes} bytes, the limit is {limit} ({flag})")))
}
