//! Counts the fields of a request before it is decoded.
//!
//! An empty element of a list is two bytes on the wire and hundreds in memory. So a limit on the bytes of a request alone would
//! let anybody, even without a user, have a node decode for longer than its followers wait for a heartbeat.

use super::ApiError;

/// How many fields and elements of lists a request may have.
///
/// 16,384: far more than the longest transaction has, and decoded in about the time that the longest request takes to arrive.
const MAX_FIELDS: usize = 16_384;

/// The fields of a message, by their numbers, that are messages with lists somewhere in them.
#[derive(Debug)]
pub(crate) struct Nesting(fn(usize) -> Option<&'static Nesting>);

static FLAT: Nesting = Nesting(|_| None);
static TXN: Nesting = Nesting(|field| matches!(field, 2 | 3).then_some(&OP));
static OP: Nesting = Nesting(|field| (field == 6).then_some(&TXN));
static CHANGE_AUTH: Nesting = Nesting(|field| matches!(field, 2 | 4).then_some(&FLAT));
static MEMBER_CHANGES: Nesting = Nesting(|field| (field == 1).then_some(&MEMBER_CHANGE));
static MEMBER_CHANGE: Nesting = Nesting(|field| matches!(field, 1 | 4).then_some(&FLAT));

impl Nesting {
    /// That of a client's request to this method of gRPC; `None`: it has no lists.
    pub(crate) fn of(method: &str) -> Option<&'static Self> {
        match method {
            "/lograft.v1.Kv/Txn" => Some(&TXN),
            "/lograft.v1.Auth/Change" => Some(&CHANGE_AUTH),
            "/lograft.v1.Cluster/MemberChange" => Some(&MEMBER_CHANGES),
            _ => None,
        }
    }

    /// Checks an encoded message.
    ///
    /// # Errors
    /// It has too many fields, or is long and malformed: a decoder might get further in it than this.
    pub(crate) fn check(&'static self, message: &[u8]) -> Result<(), ApiError> {
        if message.len() <= MAX_FIELDS {
            return Ok(());
        }
        let (mut unread, mut fields) = (vec![(self, message)], 0);
        while let Some((nesting, mut rest)) = unread.pop() {
            while !rest.is_empty() {
                let (number, content) = next_field(&mut rest)
                    .ok_or_else(|| ApiError::invalid("the request is not a message of protobuf"))?;
                unread.extend((nesting.0)(number).map(|inner| (inner, content)));
                fields += 1;
                check_count(fields)?;
            }
        }
        Ok(())
    }
}

/// Takes a field from a message: its number, and its content if it has a length. `None`: it is malformed.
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

/// Checks a document of JSON.
///
/// # Errors
/// It has too many fields.
pub(crate) fn check_json(document: &[u8]) -> Result<(), ApiError> {
    if document.len() <= MAX_FIELDS {
        return Ok(());
    }
    let (mut bytes, mut is_in_text, mut fields) = (document.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_text = !is_in_text,
            b'\\' => _ = bytes.next(),
            b',' | b'{' if !is_in_text => {
                fields += 1;
                check_count(fields)?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_count(fields: usize) -> Result<(), ApiError> {
    if fields > MAX_FIELDS {
        let why = format!("the request has more than {MAX_FIELDS} fields and elements: split it");
        return Err(ApiError::invalid(why));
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
    fn elements_count_at_every_level_and_values_do_not() {
        let many = nested(vec![v1::Op::default(); MAX_FIELDS]);
        assert!(TXN.check(&many).is_err());
        let set = v1::SetRequest { value_bytes: many.into(), ..Default::default() };
        let long = nested(vec![v1::Op { op: Some(v1::op::Op::Set(set)) }]);
        assert!(TXN.check(&long).is_ok());
        assert!(TXN.check(&long[..long.len() - 20]).is_err(), "it is cut off");

        let elements = "{},".repeat(MAX_FIELDS);
        assert!(check_json(format!(r#"{{"a\\":[{elements}{{}}]}}"#).as_bytes()).is_err());
        assert!(check_json(format!(r#"{{"value":"\"{elements}"}}"#).as_bytes()).is_ok());
    }
}
