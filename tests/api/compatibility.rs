//! Checks that the protobuf APIs of clients and peers only grow, by comparing them with `tests/fixtures/protobuf.txt`.

use std::collections::BTreeSet;
use std::{env, fs};

use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};

use crate::api::call::{ETCD_POOL, POOL};

const LISTING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/protobuf.txt");

fn method_line(method: &MethodDescriptor) -> String {
    let side = |message: MessageDescriptor, is_stream| {
        format!("({}{})", if is_stream { "stream " } else { "" }, message.full_name())
    };
    let input = side(method.input(), method.is_client_streaming());
    format!("{} {input} returns {}", method.full_name(), side(method.output(), method.is_server_streaming()))
}

fn field_line(field: &FieldDescriptor) -> String {
    let label = match field.containing_oneof() {
        _ if field.field_descriptor_proto().proto3_optional() => "optional ".to_owned(),
        Some(oneof) => format!("oneof {} ", oneof.name()),
        None if field.is_list() || field.is_map() => "repeated ".to_owned(),
        None => String::new(),
    };
    let kind = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(of) => of.full_name().to_owned(),
        _ => field.field_descriptor_proto().r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    format!("{} = {} {label}{kind}", field.full_name(), field.number())
}

/// Describes each method, field and enum value in one line. Names count too, because JSON and generated code use them.
fn lines(pool: &DescriptorPool) -> Vec<String> {
    let mut lines = Vec::new();
    for service in pool.services() {
        lines.extend(service.methods().map(|method| method_line(&method)));
    }
    for message in pool.all_messages() {
        lines.extend(message.fields().map(|field| field_line(&field)));
    }
    for of in pool.all_enums() {
        lines.extend(
            of.values().map(|value| format!("{}.{} = {}", of.full_name(), value.name(), value.number())),
        );
    }
    lines
}

#[test]
fn the_protobuf_apis_only_add_to_their_reference_listing() {
    let current: BTreeSet<_> = lines(&POOL).into_iter().chain(lines(&ETCD_POOL)).collect();
    let listing = fs::read_to_string(LISTING).expect("the listing exists");
    let listed: BTreeSet<_> = listing.lines().map(str::to_owned).collect();

    let broken: Vec<_> = listed.difference(&current).collect();
    assert!(broken.is_empty(), "changing or removing these breaks released clients or peers: {broken:#?}");

    if env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        let listing: String = current.into_iter().map(|line| line + "\n").collect();
        fs::write(LISTING, listing).expect("the listing is writable");
    } else {
        let added: Vec<_> = current.difference(&listed).collect();
        assert!(
            added.is_empty(),
            "run this test with UPDATE_GOLDENFILES=1 to list these additions: {added:#?}"
        );
    }
}
