//! Counts the fields of a request before it is decoded.
//!
//! An empty list element takes two bytes on the wire but hundreds in memory. With only a size limit, even an
//! unauthenticated client could keep a node decoding for longer than the election timeout.

use lograft_admission::tenants::PoolPermit;
use lograft_node::Limits;
use lograft_proto::pipeline::MAX_OPERATIONS;
use lograft_service::{Error, Reason, RequestContext};

/// The maximum number of fields and list elements in a request, unless `--max-txn-ops` needs more.
///
/// 16,384 is far more than the largest transaction needs. Decoding that many fields takes about as long as receiving a
/// request of the maximum size.
pub const MAX_FIELDS: usize = 16_384;

/// The most counted protobuf fields that one operation of a transaction needs: its list element, its kind, and the
/// lease of a nested transaction.
const OPERATION_FIELDS: usize = 3;

/// The most JSON fields that one operation of a transaction needs.
const JSON_OPERATION_FIELDS: usize = 16;

/// The memory that a JSON object takes while it is decoded, which is mostly the first node of its map.
const JSON_OBJECT_BYTES: usize = 1024;

/// The memory that each further field or list element takes.
const JSON_FIELD_BYTES: usize = 128;

/// The maximum number of fields and list elements in a JSON request.
pub fn max_json_fields(limits: &Limits) -> usize {
    JSON_OPERATION_FIELDS * limits.max_total_txn_ops()
}

/// The maximum number of counted fields and list elements in a protobuf request.
pub fn max_fields(limits: &Limits) -> usize {
    OPERATION_FIELDS * limits.max_total_txn_ops()
}

/// Describes which fields of a protobuf message are nested messages whose fields must be counted too. The function
/// takes a field number, and returns the description of the nested message, or `None` if the field's content is not
/// counted.
#[derive(Debug)]
pub struct Nesting(pub fn(usize) -> Option<&'static Nesting>);

/// A message whose own fields are counted, but none inside them.
pub static FLAT: Nesting = Nesting(|_| None);
pub(crate) static TXN: Nesting = Nesting(|field| matches!(field, 2 | 3).then_some(&OP));
static OP: Nesting = Nesting(|field| (field == 6).then_some(&TXN));
pub(crate) static CHANGE_AUTH: Nesting = Nesting(|field| matches!(field, 2 | 4 | 12 | 14).then_some(&FLAT));
pub(crate) static MEMBER_CHANGES: Nesting = Nesting(|field| (field == 1).then_some(&MEMBER_CHANGE));
static MEMBER_CHANGE: Nesting = Nesting(|field| matches!(field, 1 | 4).then_some(&FLAT));

impl Nesting {
    /// Checks the field count of an encoded protobuf message.
    ///
    /// # Errors
    /// Fails if the message has too many fields. Also fails if the message is long enough to be checked and is
    /// malformed: the fields after the malformed part cannot be counted, but the decoder might still parse them.
    pub(crate) fn check(&'static self, message: &[u8], max_fields: usize) -> Result<(), Error> {
        if message.len() <= max_fields {
            return Ok(());
        }
        let mut unread = vec![(self, message)];
        let mut fields = 0;
        while let Some((nesting, mut rest)) = unread.pop() {
            while !rest.is_empty() {
                let (number, content) = next_field(&mut rest).ok_or_else(malformed)?;
                unread.extend((nesting.0)(number).map(|inner| (inner, content)));
                fields += 1;
                check_count(fields, max_fields)?;
            }
        }
        Ok(())
    }
}

/// Checks the number of operations in an encoded `PipelineRequest`.
///
/// # Errors
/// Fails if the message is malformed, or has more than [`MAX_OPERATIONS`] fields.
pub(crate) fn check_pipeline(mut message: &[u8]) -> Result<(), Error> {
    for _ in 0..MAX_OPERATIONS {
        if message.is_empty() {
            break;
        }
        next_field(&mut message).ok_or_else(malformed)?;
    }
    if !message.is_empty() {
        let why =
            format!("the message has more than {MAX_OPERATIONS} operations: send them in several messages");
        return Err(Error::rejected(Reason::TooManyOperations, why));
    }
    Ok(())
}

fn malformed() -> Error {
    Error::invalid("the request is not a valid protobuf message")
}

/// Consumes the next field and returns its number and, if length-delimited, its content. `None` if it is malformed.
fn next_field<'m>(message: &mut &'m [u8]) -> Option<(usize, &'m [u8])> {
    let mut varint = || prost::decode_length_delimiter(&mut *message).ok();
    let key = varint()?;
    let (bytes, has_length) = match key & 7 {
        0 => varint().map(|_| (0, false))?,
        1 => (8, false),
        2 => (varint()?, true),
        5 => (4, false),
        _ => return None,
    };
    let content = message.split_off(..bytes)?;
    Some((key >> 3, if has_length { content } else { &[] }))
}

/// Checks the field count of a JSON document. With more than [`MAX_FIELDS`], it also reserves the memory for decoding.
///
/// # Errors
/// Fails if the document has too many fields, or the memory is not available.
pub fn admit_json(
    context: &RequestContext,
    document: &[u8],
    max_fields: usize,
) -> Result<Option<PoolPermit>, Error> {
    match check_json(document, max_fields)? {
        0 => Ok(None),
        bytes => Ok(Some(context.reservation().reserve_queued(bytes)?)),
    }
}

/// Checks the field count of a JSON document, and returns the bytes to reserve for decoding it.
fn check_json(document: &[u8], max_fields: usize) -> Result<usize, Error> {
    if document.len() <= MAX_FIELDS {
        return Ok(0);
    }
    let mut decoded_bytes = 0;
    let mut rest = document;
    let mut fields = 0;
    while let Some(byte) = rest.split_off_first() {
        match byte {
            b'"' => rest = after_string(rest),
            b',' | b'{' => {
                decoded_bytes += if *byte == b'{' { JSON_OBJECT_BYTES } else { JSON_FIELD_BYTES };
                fields += 1;
                check_count(fields, max_fields)?;
            }
            _ => {}
        }
    }
    Ok(if fields > MAX_FIELDS { decoded_bytes } else { 0 })
}

/// Skips a JSON string whose opening quote has been consumed.
fn after_string(mut rest: &[u8]) -> &[u8] {
    while let Some(at) = memchr::memchr2(b'"', b'\\', rest) {
        if rest[at] == b'"' {
            return &rest[at + 1..];
        }
        rest = rest.get(at + 2..).unwrap_or_default();
    }
    &[]
}

fn check_count(fields: usize, max_fields: usize) -> Result<(), Error> {
    if fields > max_fields {
        let why = format!(
            "the request has more than {max_fields} fields and list elements: split it into smaller requests"
        );
        return Err(Error::invalid(why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use lograft_proto::v1;

    fn nested(operations: Vec<v1::Op>) -> Vec<u8> {
        let inner = v1::TxnRequest { success: operations, ..Default::default() };
        let failure = vec![v1::Op { op: Some(v1::op::Op::Txn(inner)) }];
        v1::TxnRequest { failure, issued_revision: u64::MAX, ..Default::default() }.encode_to_vec()
    }

    #[test]
    fn nested_transactions_do_not_multiply_a_raised_operation_limit() {
        let fields = |max_txn_ops| max_fields(&Limits { max_txn_ops, ..Limits::default() });
        assert_eq!(fields(1024), fields(128));
        assert_eq!(fields(10_000), OPERATION_FIELDS * 4 * 10_000);
    }

    #[test]
    fn the_elements_of_a_large_transaction_are_bounded_or_charged() {
        let limits = Limits::default();
        let count = limits.max_total_txn_ops();
        let set = v1::Op { op: Some(v1::op::Op::Set(v1::SetRequest::default())) };
        assert!(TXN.check(&nested(vec![set; count]), max_fields(&limits)).is_ok());
        assert!(TXN.check(&nested(vec![v1::Op::default(); 4 * count]), max_fields(&limits)).is_err());

        let charged_bytes = check_json("{},".repeat(count).as_bytes(), max_json_fields(&limits)).unwrap();
        assert!(charged_bytes > count * JSON_OBJECT_BYTES);
    }

    #[test]
    fn the_decode_guard_counts_nested_elements_but_not_the_bytes_of_values() {
        let many = nested(vec![v1::Op::default(); MAX_FIELDS]);
        assert!(TXN.check(&many, MAX_FIELDS).is_err());
        let set = v1::SetRequest { value_bytes: many.into(), ..Default::default() };
        let long = nested(vec![v1::Op { op: Some(v1::op::Op::Set(set)) }]);
        assert!(TXN.check(&long, MAX_FIELDS).is_ok());
        assert!(TXN.check(&long[..long.len() - 20], MAX_FIELDS).is_err(), "the message is truncated");

        let elements = "{},".repeat(MAX_FIELDS);
        assert!(check_json(format!(r#"{{"a\\":[{elements}{{}}]}}"#).as_bytes(), MAX_FIELDS).is_err());
        assert!(check_json(format!(r#"{{"value":"\"{elements}"}}"#).as_bytes(), MAX_FIELDS).is_ok());
    }
}
