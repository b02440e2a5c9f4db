//! The limits of a request, checked in one place for gRPC and HTTP.
//!
//! A size equal to the limit is allowed. An error states both numbers, and the flag that sets the limit if there is
//! one.

use std::borrow::Cow;

use lograft_node::limits::Limits;

use lograft_config::check_name;

/// The most changes of the members in one request.
///
/// 64: as many as a cluster has members.
pub const MAX_CHANGES: usize = 64;

/// The longest id of a request, in bytes.
///
/// 128: a hash in hexadecimal fits with a name before it. The cluster remembers a million of them.
pub const MAX_REQUEST_ID_BYTES: usize = 128;

/// Why a request is refused: the limit or rule that it breaks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// The key is empty.
    #[error("key is 0 bytes, the minimum is 1")]
    EmptyKey,
    /// A field is too long.
    #[error("{field} is {bytes} bytes, the limit is {limit} ({flag})")]
    TooLong {
        /// The field's name.
        field: &'static str,
        /// Its length.
        bytes: usize,
        /// The longest allowed.
        limit: usize,
        /// The flag that sets the limit.
        flag: &'static str,
    },
    /// More keys requested than one response may hold.
    #[error("limit is {asked} keys, the limit is {limit}")]
    ListLimit {
        /// The number requested.
        asked: u64,
        /// The largest number allowed.
        limit: u32,
    },
    /// Both forms of a field.
    #[error("{field} and {field}_bytes are both given: give one of them")]
    TextAndBytes {
        /// The field's name in its text form.
        field: &'static str,
    },
    /// A list that no node can make.
    #[error("{0}")]
    List(&'static str),
    /// A watch that contradicts itself.
    #[error("{0}")]
    Watch(&'static str),
    /// An HTTP body that is too long for what is asked.
    #[error("the body is {bytes} bytes, the limit is {limit}")]
    BodyTooLong {
        /// Its length.
        bytes: usize,
        /// The longest allowed.
        limit: usize,
    },
    /// A change of the members that no node could make.
    #[error("{0}")]
    Change(String),
    /// A lease that no node grants, or a contradiction about one.
    #[error("{0}")]
    Lease(Cow<'static, str>),
    /// A change of the rights that makes no sense.
    #[error("{0}")]
    Auth(&'static str),
    /// A request's id that is too long, or is missing.
    #[error("{0}")]
    RequestId(Cow<'static, str>),
    /// A transaction, or a range to delete, that no node takes.
    #[error("{0}")]
    Txn(String),
    /// An HTTP body or path that is not UTF-8.
    #[error("{field} is not UTF-8: the byte at offset {offset} is invalid")]
    NotUtf8 {
        /// The field's name.
        field: &'static str,
        /// The offset of the first invalid byte.
        offset: usize,
    },
}

/// Checks a key to read or write.
///
/// # Errors
/// [`Invalid::EmptyKey`], or [`Invalid::TooLong`] over `max_key_bytes`.
pub fn key(key: &[u8], limits: &Limits) -> Result<(), Invalid> {
    if key.is_empty() {
        return Err(Invalid::EmptyKey);
    }
    key_like("key", key, limits)
}

/// Checks the size of a value, which may not have arrived yet.
///
/// # Errors
/// [`Invalid::TooLong`] over `max_value_bytes`.
pub fn value_bytes(bytes: usize, limits: &Limits) -> Result<(), Invalid> {
    at_most("value", bytes, limits.max_value_bytes, "--max-value-bytes")
}

/// Checks the id of a request. It is not empty.
///
/// # Errors
/// [`Invalid::RequestId`].
pub fn request_id(id: &str) -> Result<(), Invalid> {
    if id.contains('\0') {
        return Err(Invalid::RequestId("request_id contains the byte 0: use printable text".into()));
    }
    if id.len() <= MAX_REQUEST_ID_BYTES {
        return Ok(());
    }
    let message = format!("request_id is {} bytes, the limit is {MAX_REQUEST_ID_BYTES}", id.len());
    Err(Invalid::RequestId(message.into()))
}

/// Checks how many keys are requested, which may be any number that a client can type. 0 stands for the server's limit.
///
/// # Errors
/// [`Invalid::ListLimit`].
pub fn list_limit(asked: u64, limits: &Limits) -> Result<u32, Invalid> {
    let limit = limits.max_list_keys;
    match u32::try_from(asked) {
        Ok(0) => Ok(limit),
        Ok(asked) if asked <= limit => Ok(asked),
        Ok(_) | Err(_) => Err(Invalid::ListLimit { asked, limit }),
    }
}

/// Checks how many changes of the members are requested.
///
/// # Errors
/// [`Invalid::Change`] if there are none or too many.
pub fn changes(count: usize) -> Result<(), Invalid> {
    match count {
        0 => Err(Invalid::Change("no change is given: add, promote, remove or update a member".to_owned())),
        1..=MAX_CHANGES => Ok(()),
        _ => Err(Invalid::Change(format!("{count} changes are given, the limit is {MAX_CHANGES}"))),
    }
}

/// Checks the name of a new member by the same rules as the name of a node that starts.
///
/// # Errors
/// [`Invalid::Change`].
pub fn member_name(name: &str) -> Result<(), Invalid> {
    check_name(name).map_err(Invalid::Change)
}

/// Checks a name or id that refers to a member.
///
/// # Errors
/// [`Invalid::Change`] if no member can have such a name or id.
pub fn member(name_or_id: &str) -> Result<(), Invalid> {
    let said = |_| {
        Invalid::Change(format!(
            "{name_or_id:?} names no member: give a name or an id that `member list` shows"
        ))
    };
    check_name(name_or_id).map_err(said)
}

/// Checks something that keys are compared with. It may be empty.
///
/// # Errors
/// [`Invalid::TooLong`] over `max_key_bytes`.
pub fn key_like(field: &'static str, bytes: &[u8], limits: &Limits) -> Result<(), Invalid> {
    at_most(field, bytes.len(), limits.max_key_bytes, "--max-key-bytes")
}

fn at_most(field: &'static str, bytes: usize, limit: usize, flag: &'static str) -> Result<(), Invalid> {
    if bytes > limit { Err(Invalid::TooLong { field, bytes, limit, flag }) } else { Ok(()) }
}
