//! Converts between protobuf's encoding and its JSON mapping, by reflection.

use std::sync::LazyLock;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use lograft_api::call::Call;
use lograft_api::error::shorten;
use lograft_api::grpc::transport::PREFIX_BYTES;
use lograft_proto::etcd::etcdserverpb::{self as pb, response_op::Response};
use lograft_proto::etcd::{DESCRIPTOR_SET, mvccpb};
use lograft_service::{Error, Scan};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde::de::DeserializeSeed;

use super::known_fields::KnownFields;
use super::range;
use crate::large::chunk;
use crate::methods::Method;
use crate::output::{Piece, Skeleton};

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTOR_SET).expect("the compiled protos should be valid"));

/// The JSON of the pair that stands in for the pairs of a scan. No real pair has a negative version, and base64 has no
/// quotation marks, so this text cannot occur anywhere else.
const MARKER: &str = r#"{"version":"-1"}"#;

const RANGE_RESPONSE: &str = "etcdserverpb.RangeResponse";

pub(super) fn descriptor(method: &Method) -> MethodDescriptor {
    let (service, name) = method.service_and_name();
    let descriptor = DESCRIPTORS
        .get_service_by_name(service)
        .and_then(|service| service.methods().find(|method| method.name() == name));
    descriptor.expect("every method should be in the protos")
}

/// Converts the first document in `text` to an encoded message. As in etcd, no document and `null` are an empty
/// message, and whatever follows the document is ignored.
pub(super) fn parse(descriptor: MessageDescriptor, text: &[u8]) -> Result<Bytes, Error> {
    if matches!(text.trim_ascii_start(), [] | [b'n', b'u', b'l', b'l', ..]) {
        return Ok(Bytes::new());
    }
    let fields = KnownFields { kind: Kind::Message(descriptor.clone()), is_list: false };
    let document = fields.deserialize(&mut serde_json::Deserializer::from_slice(text));
    match document.and_then(|document| DynamicMessage::deserialize(descriptor, document)) {
        Ok(message) => Ok(message.encode_to_vec().into()),
        Err(error) => {
            Err(Error::invalid(format!("the request cannot be read: {}", shorten(&error.to_string()))))
        }
    }
}

/// Converts an encoded message to JSON, and puts it between two texts.
pub(super) fn write(descriptor: MessageDescriptor, message: Bytes, [before, after]: [&str; 2]) -> Bytes {
    let mut text = String::with_capacity(message.len() * 4 / 3 + 256);
    text.push_str(before);
    let mut text = if descriptor.full_name() == RANGE_RESPONSE {
        range::write(&mut text, Message::decode(message).expect("a response should match its descriptor"));
        text.into_bytes()
    } else {
        append_by_reflection(text.into_bytes(), descriptor, message)
    };
    text.extend(after.as_bytes());
    // A slow client may keep this buffer alive for a long time.
    text.shrink_to_fit();
    text.into()
}

fn append_by_reflection(mut text: Vec<u8>, descriptor: MessageDescriptor, message: Bytes) -> Vec<u8> {
    // A response nests as deeply as its request, and the JSON parser allows fewer levels than the protobuf decoder.
    let message =
        DynamicMessage::decode(descriptor, message).expect("a response should match its descriptor");
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .expect("a response should serialize to JSON");
    text
}

/// Like [`write`], on another thread if the message is large.
pub(super) async fn offload_write(
    call: &Call,
    descriptor: MessageDescriptor,
    message: Bytes,
    around: [&'static str; 2],
) -> Bytes {
    call.offload(message.len(), move || write(descriptor, message, around)).await
}

/// Returns the JSON of an item of a stream that has been [split](Piece::split). Each message is one line.
pub(super) async fn write_piece(call: &Call, descriptor: MessageDescriptor, piece: Piece) -> Bytes {
    const OPEN: &str = r#"{"result":"#;
    match piece {
        Piece::Messages(message) => {
            offload_write(call, descriptor, message.slice(PREFIX_BYTES..), [OPEN, "}\n"]).await
        }
        Piece::Head(head) => {
            let text = write(descriptor, head.slice(PREFIX_BYTES..), [OPEN, ""]);
            [&text[..text.len() - "}".len()], br#","events":["#].concat().into()
        }
        Piece::Events { events, is_first, is_last } => {
            let around = [if is_first { "" } else { "," }, if is_last { "]}}\n" } else { "" }];
            call.offload(events.len(), move || elements(descriptor, events, around)).await
        }
    }
}

/// Returns the JSON of a large response, piece by piece. The skeleton is converted with a marker in place of each
/// scan, and the scan's pairs are read as the client receives them.
pub(super) async fn write_large(
    call: Call,
    descriptor: MessageDescriptor,
    skeleton: Skeleton,
    scans: Vec<Option<Scan>>,
) -> impl Stream<Item = Result<Bytes, Error>> {
    let marked = {
        let mut has_scan = scans.iter().map(Option::is_some);
        match skeleton {
            Skeleton::Range(mut range) => {
                mark_range(&mut range, &mut has_scan);
                range.encode_to_vec()
            }
            Skeleton::Txn(mut txn) => {
                mark_txn(&mut txn, &mut has_scan);
                txn.encode_to_vec()
            }
        }
    };
    let text = offload_write(&call, descriptor, marked.into(), ["", ""]).await;
    let mut scans = scans.into_iter().flatten();
    let runs = str::from_utf8(&text).expect("JSON is UTF-8").split(MARKER);
    let runs: Vec<_> = runs.map(|run| (text.slice_ref(run.as_bytes()), scans.next())).collect();
    stream::iter(runs).flat_map(move |(run, scan)| stream::iter([Ok(run)]).chain(pairs(call.clone(), scan)))
}

fn mark_range(range: &mut pb::RangeResponse, has_scan: &mut impl Iterator<Item = bool>) {
    if has_scan.next() == Some(true) {
        range.kvs.push(mvccpb::KeyValue { version: -1, ..Default::default() });
    }
}

fn mark_txn(txn: &mut pb::TxnResponse, has_scan: &mut impl Iterator<Item = bool>) {
    for response in txn.responses.iter_mut().filter_map(|operation| operation.response.as_mut()) {
        match response {
            Response::ResponseRange(range) => mark_range(range, has_scan),
            Response::ResponseTxn(inner) => mark_txn(inner, has_scan),
            Response::ResponsePut(_) | Response::ResponseDeleteRange(_) => {}
        }
    }
}

/// Returns the pairs of a scan as the elements of a JSON array, without its brackets.
fn pairs(call: Call, scan: Option<Scan>) -> impl Stream<Item = Result<Bytes, Error>> {
    stream::iter(scan).flat_map(|scan| scan.chunks).enumerate().then(move |(position, pairs)| {
        let call = call.clone();
        async move {
            let message = Bytes::from(chunk(&pairs?).encode_to_vec());
            let descriptor = DESCRIPTORS.get_message_by_name(RANGE_RESPONSE);
            let descriptor = descriptor.expect("the protos have a Range");
            let around = [if position == 0 { "" } else { "," }, ""];
            Ok(call.offload(message.len(), move || elements(descriptor, message, around)).await)
        }
    })
}

/// Converts a message that has only a list to the elements of a JSON array, and puts them between two texts.
fn elements(descriptor: MessageDescriptor, list: Bytes, [before, after]: [&str; 2]) -> Bytes {
    let text = write(descriptor, list, ["", ""]);
    let open = text.iter().position(|byte| *byte == b'[').expect("the list should have an element");
    [before.as_bytes(), &text[open + 1..text.len() - "]}".len()], after.as_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_same_json_with_and_without_reflection() {
        let full_header =
            pb::ResponseHeader { cluster_id: u64::MAX, member_id: 2, revision: 3, raft_term: 4 };
        let full_pair = mvccpb::KeyValue {
            key: Bytes::from_static(b"\xfb\xff\",}"),
            create_revision: 5,
            mod_revision: 6,
            version: 7,
            value: vec![0xff; 1000].into(),
            lease: i64::MIN,
        };
        let marker = mvccpb::KeyValue { version: -1, ..Default::default() };
        let descriptor = DESCRIPTORS.get_message_by_name(RANGE_RESPONSE).unwrap();

        for header in [None, Some(pb::ResponseHeader::default()), Some(full_header)] {
            for kvs in
                [vec![], vec![marker.clone()], vec![full_pair.clone(), Default::default(), marker.clone()]]
            {
                for (more, count) in [(false, 0), (true, 0), (false, 8), (true, 8)] {
                    let range = pb::RangeResponse { header, kvs: kvs.clone(), more, count };
                    let message = Bytes::from(range.encode_to_vec());
                    let expected = append_by_reflection(Vec::new(), descriptor.clone(), message.clone());
                    assert_eq!(write(descriptor.clone(), message, ["", ""]), Bytes::from(expected));
                }
            }
        }
    }
}
