//! Checks that the tables use every method, request field and enum value in the descriptors.

use std::collections::BTreeSet;

use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, Value};

use crate::api::call::{Call, etcd_methods, methods};
use crate::api::{permissions, watches, writes};

/// A pipeline has no cases of its own. It carries the requests of other methods, and runs their handlers.
const PIPELINE: &str = "Kv.Pipeline";

/// Collects the fields that a message can contain, and the enum values other than the default.
fn declared(message: &MessageDescriptor, names: &mut BTreeSet<String>) {
    for field in message.fields() {
        match (names.insert(field.full_name().to_owned()), field.kind()) {
            (true, Kind::Message(inner)) => declared(&inner, names),
            (true, Kind::Enum(of)) => names.extend(of.values().skip(1).map(|v| v.full_name().to_owned())),
            _ => {}
        }
    }
}

/// Collects the fields and enum values that a message does contain.
fn used(message: &DynamicMessage, names: &mut BTreeSet<String>) {
    for (field, value) in message.fields() {
        names.insert(field.full_name().to_owned());
        for item in value.as_list().unwrap_or(std::slice::from_ref(value)) {
            match (item, field.kind()) {
                (Value::Message(inner), _) => used(inner, names),
                (Value::EnumNumber(number), Kind::Enum(of)) => {
                    names.extend(of.get_value(*number).map(|value| value.full_name().to_owned()));
                }
                _ => {}
            }
        }
    }
}

/// Asserts that the calls use everything but `irrelevant`. An entry that ends with a dot matches as a prefix.
#[track_caller]
fn assert_covers(methods: Vec<MethodDescriptor>, calls: impl IntoIterator<Item = Call>, irrelevant: &[&str]) {
    let matches = |entry: &str, name: &str| {
        let name = name.trim_start_matches("lograft.v1.").trim_start_matches("etcdserverpb.");
        name == entry || entry.ends_with('.') && name.starts_with(entry)
    };
    let mut all = BTreeSet::new();
    let mut covered = BTreeSet::new();
    for method in methods {
        all.insert(method.full_name().to_owned());
        if !irrelevant.iter().any(|entry| matches(entry, method.full_name())) {
            declared(&method.input(), &mut all);
        }
    }
    for (_, call) in calls.into_iter().flat_map(|call| call.encodings()) {
        covered.insert(call.method.full_name().to_owned());
        used(&call.message, &mut covered);
    }
    let mut missing: Vec<_> = all.difference(&covered).collect();
    for entry in irrelevant {
        assert!(missing.iter().any(|name| matches(entry, name)), "{entry} is covered, or does not exist");
    }
    missing.retain(|name| !irrelevant.iter().any(|entry| matches(entry, name)));
    assert!(missing.is_empty(), "add a case for each of these, or list it as irrelevant: {missing:#?}");
}

#[test]
fn the_permission_table_covers_the_api() {
    let only_in_responses = [
        "Role.used",
        "User.tokens",
        "Token.created_s",
        "Token.expires_s",
        "RateLimit.refusals",
        "Issuer.key_source",
        "Issuer.key_ids",
    ];
    assert_covers(
        methods(),
        permissions::cases("position").into_iter().map(|case| case.call),
        &[&only_in_responses[..], &[PIPELINE]].concat(),
    );
}

#[test]
fn the_permission_table_covers_the_api_of_etcd() {
    // These act on watches that were authorized when they were created.
    let follow_ups = ["WatchRequest.cancel_request", "WatchRequest.progress_request", "WatchCancelRequest."];
    assert_covers(
        etcd_methods(),
        permissions::cases("position").into_iter().map(|case| case.call),
        &follow_ups,
    );
}

#[test]
fn the_write_table_covers_all_writes_of_keys_in_the_api_of_etcd() {
    let mut methods = etcd_methods();
    methods.retain(|method| method.parent_service().name() == "KV");
    let others = ["KV.Range", "KV.RangeStream", "KV.Compact", "RangeRequest."];
    assert_covers(methods, writes::etcd::cases().into_iter().map(|(call, ..)| call), &others);
}

#[test]
fn the_write_table_covers_all_writes_of_keys() {
    let reads = [
        "Kv.Get",
        "Kv.List",
        "Kv.Watch",
        "Kv.Tree",
        "Kv.Search",
        "Kv.Usage",
        "Kv.Schemas",
        "GetRequest.serializable",
        "GetRequest.revision",
        "ListRequest.",
    ];
    let other_services = ["History.", "Import.", "Settings.", "Lease.", "Cluster.", "Auth."];
    // The model cannot predict the id of the lease: see `in_process::ttl`.
    let ttl = "SetRequest.ttl_ms";
    // The model has neither a history nor schemas: see `processes::import_export`.
    let settings = [
        "Kv.Apply",
        "SetRequest.message",
        "DeleteRequest.message",
        "DeleteRangeRequest.message",
        "TxnRequest.message",
    ];
    let calls = writes::cases().into_iter().map(|case| case.call(1, Some("id")));
    assert_covers(methods(), calls, &[&reads[..], &other_services, &settings, &[PIPELINE, ttl]].concat());
}

#[test]
fn the_watch_table_covers_all_options() {
    let other_methods = [
        "Kv.Get",
        "Kv.Set",
        "Kv.Delete",
        "Kv.List",
        "Kv.DeleteRange",
        "Kv.Txn",
        "Kv.Tree",
        "Kv.Search",
        "Kv.Usage",
        "Kv.Apply",
        "Kv.Schemas",
    ];
    let other_services = ["History.", "Import.", "Settings.", "Lease.", "Cluster.", "Auth."];
    // The model has one range for each watch: see the overrides in `processes::import_export`.
    let more_prefixes = "WatchRequest.more_prefixes";
    // The model has no users: see `processes::exec::masks`.
    let authors = "WatchRequest.authors";
    let calls = watches::cases().into_iter().map(|(call, _)| watches::resumed(&call, "position"));
    assert_covers(
        methods(),
        calls,
        &[&other_methods[..], &other_services, &[PIPELINE, more_prefixes, authors]].concat(),
    );
}
