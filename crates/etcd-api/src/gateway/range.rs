//! Writes the JSON of a `RangeResponse` without reflection, which would take most of the time of a large list.

use std::fmt::{Display, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use lograft_proto::etcd::etcdserverpb::{RangeResponse, ResponseHeader};
use lograft_proto::etcd::mvccpb::KeyValue;

/// Appends `range` in protobuf's JSON mapping, which omits fields that have their default value.
pub(super) fn write(text: &mut String, RangeResponse { header, kvs, more, count }: RangeResponse) {
    text.push('{');
    if let Some(ResponseHeader { cluster_id, member_id, revision, raft_term }) = header {
        text.push_str(r#""header":{"#);
        number(text, "cluster_id", cluster_id);
        number(text, "member_id", member_id);
        number(text, "revision", revision);
        number(text, "raft_term", raft_term);
        close(text, "},");
    }

    if !kvs.is_empty() {
        text.push_str(r#""kvs":["#);
        for KeyValue { key, create_revision, mod_revision, version, value, lease } in kvs {
            text.push('{');
            bytes(text, "key", &key);
            number(text, "create_revision", create_revision);
            number(text, "mod_revision", mod_revision);
            number(text, "version", version);
            bytes(text, "value", &value);
            number(text, "lease", lease);
            close(text, "},");
        }
        close(text, "],");
    }

    if more {
        text.push_str(r#""more":true,"#);
    }
    number(text, "count", count);
    close(text, "}");
}

fn number<N: Default + Display + PartialEq>(text: &mut String, name: &str, number: N) {
    if number != N::default() {
        write!(text, r#""{name}":"{number}","#).expect("writing to a string should not fail");
    }
}

fn bytes(text: &mut String, name: &str, bytes: &[u8]) {
    if !bytes.is_empty() {
        text.extend(["\"", name, "\":\""]);
        BASE64_STANDARD.encode_string(bytes, text);
        text.push_str("\",");
    }
}

/// Ends an object or an array, without the comma after its last member.
fn close(text: &mut String, end: &str) {
    if text.ends_with(',') {
        text.pop();
    }
    text.push_str(end);
}
