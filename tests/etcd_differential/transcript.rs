//! What was sent to a server and what it returned, in a form that can be compared and printed.

use std::fmt;
use std::sync::LazyLock;

use lograft::proto::etcd::DESCRIPTOR_SET;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};

/// A longer message is printed as its beginning, length and checksum.
const MAX_LINE_BYTES: usize = 1500;

/// The number of lines shown before a mismatch, which covers a whole sequence in most cases.
const CONTEXT_LINES: usize = 200;

pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTOR_SET).expect("valid descriptors"));

/// A method of etcd's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Method {
    pub(crate) service: &'static str,
    pub(crate) name: &'static str,
    /// The path on the JSON gateway, after `/v3/`.
    pub(crate) gateway: &'static str,
}

impl Method {
    pub(crate) fn descriptor(self) -> MethodDescriptor {
        let service = POOL.get_service_by_name(&format!("etcdserverpb.{}", self.service));
        let method = service.and_then(|service| service.methods().find(|method| method.name() == self.name));
        method.expect("the method is in the protos")
    }
}

/// A line of a transcript. Messages stay encoded until they are printed, because printing takes longer than a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Line {
    Request(Method, Vec<u8>),
    Response(Method, Vec<u8>),
    Error(String),
    Note(String),
}

impl Line {
    pub(crate) fn request(method: Method, message: &impl Message) -> Self {
        Self::Request(method, message.encode_to_vec())
    }

    pub(crate) fn response(method: Method, message: &impl Message) -> Self {
        Self::Response(method, message.encode_to_vec())
    }

    pub(crate) const fn is_response(&self) -> bool {
        matches!(self, Self::Response(..) | Self::Error(_))
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (prefix, descriptor, bytes) = match self {
            Self::Request(method, bytes) => (method.name, method.descriptor().input(), bytes),
            Self::Response(method, bytes) => ("  ->", method.descriptor().output(), bytes),
            Self::Error(text) => return write!(f, "  -> {text}"),
            Self::Note(text) => return f.write_str(text),
        };
        let text = DynamicMessage::decode(descriptor, &bytes[..]).expect("a valid message").to_text_format();
        if text.len() <= MAX_LINE_BYTES {
            return f.write_str(format!("{prefix} {text}").trim_end());
        }
        let checksum =
            bytes.iter().fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add((*byte).into()));
        write!(f, "{prefix} {text:.300}... ({} bytes, checksum {checksum:08x})", bytes.len())
    }
}

/// Describes the first line in which two transcripts differ, after the lines that lead to it.
pub(crate) fn mismatch<T: PartialEq + fmt::Display>(etcd: &[T], lograft: &[T]) -> Option<String> {
    let at = (0..etcd.len().max(lograft.len())).find(|at| etcd.get(*at) != lograft.get(*at))?;
    let context: String =
        etcd[at.saturating_sub(CONTEXT_LINES)..at].iter().map(|line| format!("{line}\n")).collect();
    let line = |lines: &[T]| lines.get(at).map_or_else(|| "(nothing)".to_owned(), T::to_string);
    Some(format!("{context}etcd:    {}\nLograft: {}", line(etcd), line(lograft)))
}
