//! The JSON of the commands that have keys: SET, DELETE, and TXN with its operations.
//!
//! One struct has the fields of them all, because serde would buffer every value to parse an enum that is tagged by a
//! field. Decoding takes the fields of a command out of the struct. Any that remains is an error, because ignoring it
//! would change the command's meaning.

use std::borrow::Cow;
use std::io;
use std::mem::take;

use bytes::Bytes;
use lograft_types::{LeaseId, Revision, ValueType, is_default};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::ser::Formatter;

use super::raw::{self, RawValues};
use super::{malformed, with_request_id, with_user};
use crate::command::annotation::{Annotation, Check};
use crate::command::selection::{KeyRange, Revisions, Selection, Sort};
use crate::command::txn::{Compare, CompareTarget, Op, Operand, Ordering, Txn};
use crate::command::{Command, CommandError, UserRef};
use crate::leases::types::Attachment;
use crate::schemas::Schema;
use crate::text::{Base64, Form};

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Name {
    #[default]
    Set,
    Delete,
    Txn,
    DeleteRange,
    Get,
    List,
}

/// A command or an operation. The order of the fields must never change: the digest of a request covers its JSON, and
/// a retry may pass through a node of another version.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Fields<'a> {
    command: Name,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_bytes: Option<usize>,
    #[serde(default, skip_serializing_if = "is_default")]
    keep_value: bool,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_mod_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    keep_lease: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<LeaseId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end64: Option<Base64>,
    #[serde(default, skip_serializing_if = "is_default")]
    prev_kv: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_bytes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_create_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_create_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_mod_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_mod_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort: Option<Sort>,
    #[serde(default, skip_serializing_if = "is_default")]
    reverse: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    keys_only: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    count_only: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    complete: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    compare: Option<Vec<Comparison<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    success: Option<Vec<Fields<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<Vec<Fields<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_lease: Option<LeaseId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema: Option<Box<Schema>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schemas: Option<Box<[Schema]>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_schemas: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    brief: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<Cow<'a, str>>,
    // The rest may differ between retries; see `request_id_suffix`.
    #[serde(skip_serializing_if = "Option::is_none")]
    issued_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<Cow<'a, UserRef>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    large: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    checked: Option<Box<Check>>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Comparison<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<Ordering>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    create_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mod_revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<LeaseId>,
}

/// A key or value that is written as text.
#[derive(PartialEq)]
enum Text<'a> {
    Any(Cow<'a, str>),
    /// UTF-8 that needs no escapes.
    Plain(&'a [u8]),
}

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Any(text) => serializer.serialize_str(text),
            Self::Plain(bytes) => serializer.serialize_bytes(bytes),
        }
    }
}

impl<'de> Deserialize<'de> for Text<'_> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Cow::deserialize(deserializer).map(Self::Any)
    }
}

/// Copies [`Text::Plain`] between quotes. serde_json would look for escapes again, one byte at a time.
struct CopyPlainText;

impl Formatter for CopyPlainText {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, text: &[u8]) -> io::Result<()> {
        writer.write_all(b"\"")?;
        writer.write_all(text)?;
        writer.write_all(b"\"")
    }
}

/// Appends a SET, DELETE or TXN to `json`, and its long binary values to `raw`.
pub(super) fn write<'a>(
    command: &'a Command,
    raw: &mut RawValues<'a>,
    json: &mut Vec<u8>,
) -> serde_json::Result<()> {
    let mut fields = Fields::default();
    fields.set_command(command, raw);
    fields.serialize(&mut serde_json::Serializer::with_formatter(json, CopyPlainText))
}

impl<'a> Fields<'a> {
    fn set_command(&mut self, command: &'a Command, raw: &mut RawValues<'a>) {
        match command {
            Command::Authenticated(user_ref, command) => {
                self.set_command(command, raw);
                self.user = Some(Cow::Borrowed(user_ref));
            }
            Command::Idempotent(request_id, command) => {
                self.set_command(command, raw);
                self.request_id = Some(Cow::Borrowed(&request_id.id));
                self.issued_revision = request_id.issued;
            }
            Command::Annotated(annotation, command) => {
                self.set_command(command, raw);
                let Annotation { message, schemas, if_schemas, is_brief, check } = &**annotation;
                self.message = (!message.is_empty()).then(|| message.as_str().into());
                match &schemas[..] {
                    [] => {}
                    [schema] => self.schema = Some(Box::new(schema.clone())),
                    several => self.schemas = Some(several.into()),
                }
                self.if_schemas = *if_schemas;
                self.brief = *is_brief;
                self.checked = check.map(Box::new);
            }
            Command::Set { key, value, if_mod_revision } => {
                self.set_key(Name::Set, key);
                self.set_value(value, raw);
                self.if_mod_revision = *if_mod_revision;
            }
            Command::Delete { key, if_mod_revision } => {
                self.set_key(Name::Delete, key);
                self.if_mod_revision = *if_mod_revision;
            }
            Command::Txn(txn) => self.set_txn(txn, raw),
            keyless => unreachable!("only a command with keys can have a request id, not {keyless:?}"),
        }
    }

    fn set_txn(&mut self, txn: &'a Txn, raw: &mut RawValues<'a>) {
        self.command = Name::Txn;
        self.compare = Some(txn.compare.iter().map(Comparison::new).collect());
        self.success = Some(txn.success.iter().map(|operation| Self::for_op(operation, raw)).collect());
        self.failure = Some(txn.failure.iter().map(|operation| Self::for_op(operation, raw)).collect());
        self.if_lease = txn.if_lease;
        self.large = txn.large_result_bytes;
    }

    fn for_op(operation: &'a Op, raw: &mut RawValues<'a>) -> Self {
        let mut fields = Self::default();
        match operation {
            Op::Set { key, value, lease, value_type, prev_kv } => {
                fields.set_key(Name::Set, key);
                match value {
                    Some(value) => fields.set_value(value, raw),
                    None => fields.keep_value = true,
                }
                match *lease {
                    Attachment::None => {}
                    Attachment::Ttl { ttl_ms } => fields.ttl_ms = Some(ttl_ms),
                    Attachment::Kept => fields.keep_lease = true,
                    Attachment::To(lease) => fields.lease = Some(lease),
                }
                fields.value_type = *value_type;
                fields.prev_kv = *prev_kv;
            }
            Op::Delete { key, prev_kv } => {
                fields.set_key(Name::Delete, key);
                fields.prev_kv = *prev_kv;
            }
            Op::DeleteRange { range, prev_kv } => {
                fields.set_range(Name::DeleteRange, range);
                fields.prev_kv = *prev_kv;
            }
            Op::Get { key } => fields.set_key(Name::Get, key),
            Op::List(selection) => fields.set_selection(selection),
            Op::Txn(txn) => fields.set_txn(txn, raw),
        }
        fields
    }

    fn set_key(&mut self, command: Name, key: &'a Bytes) {
        self.command = command;
        (self.key, self.key64) = encode(key);
    }

    fn set_value(&mut self, value: &'a Bytes, raw: &mut RawValues<'a>) {
        match encode(value) {
            (None, _) if raw.accepts(value) => self.value_bytes = Some(raw.push(value)),
            inline => (self.value, self.value64) = inline,
        }
    }

    fn set_range(&mut self, command: Name, range: &'a KeyRange) {
        self.command = command;
        (self.start, self.start64) = encode(&range.start);
        (self.end, self.end64) = range.end.as_ref().map(encode).unwrap_or_default();
    }

    fn set_selection(&mut self, selection: &'a Selection) {
        self.set_range(Name::List, &selection.range);
        self.limit = Some(selection.limit);
        self.max_bytes = Some(selection.max_bytes);
        self.min_create_revision = selection.created.min;
        self.max_create_revision = selection.created.max;
        self.min_mod_revision = selection.modified.min;
        self.max_mod_revision = selection.modified.max;
        self.revision = selection.revision;
        self.sort = (selection.sort != Sort::Key).then_some(selection.sort);
        self.reverse = selection.reverse;
        self.keys_only = selection.keys_only;
        self.count_only = selection.count_only;
        self.complete = selection.is_complete;
    }

    /// Converts a parsed command, and consumes its raw values from `rest`.
    pub(super) fn into_command(mut self, rest: &mut &[u8]) -> Result<Command, CommandError> {
        let command = match self.command {
            Name::Set => Command::Set {
                key: self.take_key()?,
                value: required("value", self.take_value(rest)?)?,
                if_mod_revision: self.if_mod_revision.take(),
            },
            Name::Delete => {
                Command::Delete { key: self.take_key()?, if_mod_revision: self.if_mod_revision.take() }
            }
            Name::Txn => Command::Txn(Txn { large_result_bytes: self.large.take(), ..self.take_txn(rest)? }),
            Name::DeleteRange | Name::Get | Name::List => {
                return Err(malformed("an operation outside a TXN"));
            }
        };
        let command = command.annotated(Annotation {
            message: self.message.take().unwrap_or_default().into(),
            schemas: self.take_schemas(),
            if_schemas: self.if_schemas.take(),
            is_brief: take(&mut self.brief),
            check: self.checked.take().map(|check| *check),
        });
        let id = self.request_id.take().map(Cow::into_owned);
        let command = with_request_id(command, id, self.issued_revision.take())?;
        let command = with_user(command, self.user.take().map(Cow::into_owned))?;
        self.check_none_remains()?;
        Ok(command)
    }

    fn take_schemas(&mut self) -> Vec<Schema> {
        match self.schema.take() {
            Some(schema) => vec![*schema],
            None => self.schemas.take_if(|several| several.len() > 1).unwrap_or_default().into(),
        }
    }

    fn take_op(&mut self, rest: &mut &[u8]) -> Result<Op, CommandError> {
        let operation = match self.command {
            Name::Set => {
                let value = match self.take_value(rest)? {
                    None if take(&mut self.keep_value) => None,
                    value => Some(required("value", value)?),
                };
                let lease = self.take_attachment();
                let value_type = self.value_type.take();
                Op::Set { key: self.take_key()?, value, lease, value_type, prev_kv: take(&mut self.prev_kv) }
            }
            Name::Delete => Op::Delete { key: self.take_key()?, prev_kv: take(&mut self.prev_kv) },
            Name::DeleteRange => {
                Op::DeleteRange { range: self.take_range()?, prev_kv: take(&mut self.prev_kv) }
            }
            Name::Get => Op::Get { key: self.take_key()? },
            Name::List => Op::List(self.take_selection()?),
            Name::Txn => Op::Txn(self.take_txn(rest)?),
        };
        self.check_none_remains()?;
        Ok(operation)
    }

    fn take_txn(&mut self, rest: &mut &[u8]) -> Result<Txn, CommandError> {
        let mut compare = required("compare", self.compare.take())?;
        let mut success = required("success", self.success.take())?;
        let mut failure = required("failure", self.failure.take())?;
        Ok(Txn {
            if_lease: self.if_lease.take(),
            compare: compare.iter_mut().map(Comparison::take).collect::<Result<_, _>>()?,
            success: success.iter_mut().map(|fields| fields.take_op(rest)).collect::<Result<_, _>>()?,
            failure: failure.iter_mut().map(|fields| fields.take_op(rest)).collect::<Result<_, _>>()?,
            large_result_bytes: None,
        })
    }

    fn take_key(&mut self) -> Result<Bytes, CommandError> {
        check_key(required("key", take_bytes(&mut self.key, &mut self.key64))?)
    }

    fn take_value(&mut self, rest: &mut &[u8]) -> Result<Option<Bytes>, CommandError> {
        match self.value_bytes.take() {
            Some(len) => raw::take_value(len, rest).map(Some),
            None => Ok(take_bytes(&mut self.value, &mut self.value64)),
        }
    }

    fn take_attachment(&mut self) -> Attachment {
        if let Some(ttl_ms) = self.ttl_ms.take() {
            return Attachment::Ttl { ttl_ms };
        }
        if take(&mut self.keep_lease) {
            return Attachment::Kept;
        }
        match self.lease.take() {
            Some(LeaseId::NONE) | None => Attachment::None,
            Some(lease) => Attachment::To(lease),
        }
    }

    fn take_range(&mut self) -> Result<KeyRange, CommandError> {
        let start = required("start", take_bytes(&mut self.start, &mut self.start64))?;
        Ok(KeyRange { start, end: take_bytes(&mut self.end, &mut self.end64) })
    }

    fn take_selection(&mut self) -> Result<Selection, CommandError> {
        Ok(Selection {
            range: self.take_range()?,
            created: Revisions { min: self.min_create_revision.take(), max: self.max_create_revision.take() },
            modified: Revisions { min: self.min_mod_revision.take(), max: self.max_mod_revision.take() },
            sort: self.sort.take().unwrap_or_default(),
            reverse: take(&mut self.reverse),
            limit: required("limit", self.limit.take())?,
            max_bytes: required("max_bytes", self.max_bytes.take())?,
            keys_only: take(&mut self.keys_only),
            count_only: take(&mut self.count_only),
            revision: self.revision.take(),
            is_complete: take(&mut self.complete),
        })
    }

    fn check_none_remains(&self) -> Result<(), CommandError> {
        if *self == (Self { command: self.command, ..Self::default() }) {
            Ok(())
        } else {
            Err(unexpected(self))
        }
    }
}

impl<'a> Comparison<'a> {
    fn new(compare: &'a Compare) -> Self {
        let mut fields = Self { result: Some(compare.result), ..Self::default() };
        match &compare.keys {
            CompareTarget::Key(key) => (fields.key, fields.key64) = encode(key),
            CompareTarget::Range(range) => {
                (fields.start, fields.start64) = encode(&range.start);
                (fields.end, fields.end64) = range.end.as_ref().map(encode).unwrap_or_default();
            }
        }
        match &compare.operand {
            Operand::Value(value) => (fields.value, fields.value64) = encode(value),
            Operand::Version(version) => fields.version = Some(*version),
            Operand::CreateRevision(revision) => fields.create_revision = Some(*revision),
            Operand::ModRevision(revision) => fields.mod_revision = Some(*revision),
            Operand::Lease(lease) => fields.lease = Some(*lease),
        }
        fields
    }

    fn take(&mut self) -> Result<Compare, CommandError> {
        let keys = match take_bytes(&mut self.start, &mut self.start64) {
            Some(start) => {
                CompareTarget::Range(KeyRange { start, end: take_bytes(&mut self.end, &mut self.end64) })
            }
            None => {
                CompareTarget::Key(check_key(required("key", take_bytes(&mut self.key, &mut self.key64))?)?)
            }
        };
        let operand = take_bytes(&mut self.value, &mut self.value64)
            .map(Operand::Value)
            .or_else(|| self.version.take().map(Operand::Version))
            .or_else(|| self.create_revision.take().map(Operand::CreateRevision))
            .or_else(|| self.mod_revision.take().map(Operand::ModRevision))
            .or_else(|| self.lease.take().map(Operand::Lease));
        let compare = Compare {
            keys,
            result: required("result", self.result.take())?,
            operand: required("value", operand)?,
        };
        if is_default(self) { Ok(compare) } else { Err(unexpected(self)) }
    }
}

/// Returns the two fields that can hold `bytes`, of which one is set.
fn encode(bytes: &Bytes) -> (Option<Text<'_>>, Option<Base64>) {
    match Form::detect(bytes) {
        Form::Plain => (Some(Text::Plain(bytes)), None),
        Form::Escaped { .. } => {
            let text = str::from_utf8(bytes).expect("only UTF-8 is escaped");
            (Some(Text::Any(text.into())), None)
        }
        Form::Base64 => (None, Some(Base64(bytes.clone()))),
    }
}

/// Takes the bytes out of one of two fields. If both are set, the other remains.
fn take_bytes(text: &mut Option<Text<'_>>, base64: &mut Option<Base64>) -> Option<Bytes> {
    match text.take() {
        Some(Text::Any(text)) => Some(text.into_owned().into()),
        Some(Text::Plain(bytes)) => Some(Bytes::copy_from_slice(bytes)),
        None => base64.take().map(|Base64(bytes)| bytes),
    }
}

fn required<T>(field: &str, value: Option<T>) -> Result<T, CommandError> {
    value.ok_or_else(|| malformed(format!("missing field `{field}`")))
}

fn check_key(key: Bytes) -> Result<Bytes, CommandError> {
    if key.is_empty() { Err(malformed("the key is empty")) } else { Ok(key) }
}

/// Names a field that remains after decoding.
fn unexpected(remaining: &impl Serialize) -> CommandError {
    let fields = serde_json::to_value(remaining).unwrap_or_default();
    let mut names = fields.as_object().into_iter().flat_map(|fields| fields.keys());
    let name = names.find(|name| *name != "command").map_or("", String::as_str);
    malformed(format!("unexpected field `{name}`"))
}
