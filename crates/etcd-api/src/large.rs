//! Ranges whose response is larger than the memory that a request may use.
//!
//! Such a response is still one gRPC message: its length is computed first, and its bytes are produced as the client
//! reads them.

use std::future::ready;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream};
use futures_util::{StreamExt, TryStreamExt};
use lograft_api::grpc::transport::prefix;
use lograft_kv::KeyValue;
use lograft_proto::etcd::etcdserverpb::{self as pb, response_op};
use lograft_service::{Error, Scan};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::Status;

use crate::error::status;
use crate::key_value;
use crate::output::Skeleton;

/// The field numbers of `TxnResponse.responses`, `ResponseOp.response_range` and `ResponseOp.response_txn`.
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_TXN: u32 = 4;

/// Returns a `RangeResponse` that has only these pairs. Protobuf merges it into a message that it is appended to.
pub(crate) fn chunk(pairs: &[KeyValue]) -> pb::RangeResponse {
    let kvs = pairs.iter().map(|pair| key_value(pair.key.clone(), &pair.stored)).collect();
    pb::RangeResponse { kvs, ..Default::default() }
}

/// Returns the encoded size of a pair within a `RangeResponse`.
pub(crate) fn measure(pair: &KeyValue) -> usize {
    let length = key_value(pair.key.clone(), &pair.stored).encoded_len();
    1 + prost::length_delimiter_len(length) + length
}

/// Returns the bytes of a large response, with gRPC's prefix.
pub(crate) fn encode(
    skeleton: Skeleton,
    scans: Vec<Option<Scan>>,
) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
    let mut scans = scans.into_iter();
    let mut parts = match skeleton {
        Skeleton::Range(range) => Parts::range(&range, &mut scans),
        Skeleton::Txn(txn) => Parts::txn(txn, &mut scans),
    };
    let too_large = "the response exceeds gRPC's limit of 4 GiB: set a limit, and read the range in pages";
    let length = u32::try_from(parts.length).map_err(|_| Status::resource_exhausted(too_large))?;
    parts.prepend(&prefix(length));
    Ok(parts.into_stream().map_err(|error| status(&error)).boxed())
}

/// A message whose bytes are known, except for those of its large ranges.
struct Parts {
    /// Each run of known bytes, with the pairs that follow it. Only the last run has none.
    runs: Vec<(Vec<u8>, Option<Scan>)>,
    length: usize,
}

impl Parts {
    fn known(message: &impl Message) -> Self {
        Self { runs: vec![(message.encode_to_vec(), None)], length: message.encoded_len() }
    }

    fn range(range: &pb::RangeResponse, scans: &mut impl Iterator<Item = Option<Scan>>) -> Self {
        let mut parts = Self::known(range);
        if let Some(scan) = scans.next().flatten() {
            parts.length += scan.encoded_bytes;
            parts.runs[0].1 = Some(scan);
            parts.runs.push((Vec::new(), None));
        }
        parts
    }

    fn txn(mut txn: pb::TxnResponse, scans: &mut impl Iterator<Item = Option<Scan>>) -> Self {
        let responses = std::mem::take(&mut txn.responses);
        let mut parts = Self::known(&txn);
        for operation in responses {
            let operation = match operation.response {
                Some(response_op::Response::ResponseRange(range)) => {
                    Self::range(&range, scans).into_field(RESPONSE_RANGE)
                }
                Some(response_op::Response::ResponseTxn(inner)) => {
                    Self::txn(inner, scans).into_field(RESPONSE_TXN)
                }
                response => Self::known(&pb::ResponseOp { response }),
            };
            parts.append(operation.into_field(RESPONSES));
        }
        parts
    }

    fn into_field(mut self, number: u32) -> Self {
        let mut head = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut head);
        encode_varint(self.length as u64, &mut head);
        self.prepend(&head);
        self
    }

    fn prepend(&mut self, bytes: &[u8]) {
        self.runs[0].0.splice(..0, bytes.iter().copied());
        self.length += bytes.len();
    }

    fn append(&mut self, mut more: Self) {
        let (last, _) = self.runs.pop().unwrap_or_default();
        more.runs[0].0.splice(..0, last);
        self.runs.append(&mut more.runs);
        self.length += more.length;
    }

    fn into_stream(self) -> impl Stream<Item = Result<Bytes, Error>> {
        let runs = stream::iter(self.runs).flat_map(|(known, scan)| {
            let chunks = stream::iter(scan).flat_map(|scan| scan.chunks);
            stream::iter([Ok(known)]).chain(chunks.map_ok(|pairs| chunk(&pairs).encode_to_vec()))
        });
        runs.try_filter(|bytes| ready(!bytes.is_empty())).map_ok(Bytes::from)
    }
}
