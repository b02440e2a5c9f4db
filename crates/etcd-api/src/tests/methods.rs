//! The method tables of both APIs.

use axum::http::Request;
use lograft_api::error::ToStatus;
use lograft_api::grpc::reflection::DESCRIPTOR_SETS;
use lograft_api::method::{Handler, Kind, Method};
use lograft_service::{Error, Metering, Reason};
use prost_reflect::{DescriptorPool, Kind as FieldKind, MessageDescriptor};

use crate::error::Failure;
use crate::methods::METHODS;
use crate::{error_response, is_etcd_path};

/// Whether a message has a list whose elements take much more memory than their encoding. The only exception is
/// the filters of etcd's watch, whose request is small.
fn has_costly_lists(message: &MessageDescriptor, depth: usize) -> bool {
    message.fields().any(|field| match field.kind() {
        _ if field.is_list() => field.full_name() != "etcdserverpb.WatchCreateRequest.filters",
        FieldKind::Message(inner) => depth > 0 && has_costly_lists(&inner, depth - 1),
        _ => false,
    })
}

fn check_table<O>(table: &[Method<O>], descriptor_sets: &[&[u8]], is_for_etcd: bool) {
    let mut pool = DescriptorPool::new();
    descriptor_sets.iter().for_each(|set| pool.decode_file_descriptor_set(*set).unwrap());
    let served = pool.services().filter(|service| service.parent_file().name() != "lograft/v1/raft.proto");
    let described: Vec<_> = served.flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
    for method in &described {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let row = table.iter().find(|row| row.path == path).unwrap_or_else(|| panic!("{path} has no row"));
        let kinds: &[Kind] = match (method.is_client_streaming(), method.is_server_streaming()) {
            (false, false) => &[Kind::Unary, Kind::Waiting],
            (false, true) => &[Kind::ServerStream],
            (true, _) => &[Kind::Bidirectional],
        };
        assert!(kinds.contains(&row.kind), "{path}");
        assert_eq!(is_etcd_path(&path), is_for_etcd, "{path}");
        assert!(is_for_etcd || row.gateway.is_empty() && row.kind != Kind::Waiting, "{path}");
        let takes_one_message = matches!(row.handler, Handler::Single(_) | Handler::Health);
        assert_eq!(takes_one_message, !method.is_client_streaming(), "{path}");
        assert_eq!(row.nesting.is_some(), has_costly_lists(&method.input(), 8), "the decode guard of {path}");
    }
    assert_eq!(table.len(), described.len());
    assert!(is_for_etcd || pool.get_message_by_name("google.rpc.ErrorInfo").is_some());
}

#[test]
fn every_method_in_the_descriptors_has_a_row_that_matches_it() {
    check_table(lograft_api::methods::METHODS, &DESCRIPTOR_SETS, false);
    check_table(METHODS, &[lograft_proto::etcd::DESCRIPTOR_SET], true);
    for method in METHODS {
        assert!(crate::SERVICES.iter().any(|service| service.name == method.service_and_name().0));
    }
}

#[test]
fn a_rejection_by_the_port_lets_clients_retry_elsewhere() {
    let rejection = |path: &str, error: &Error| {
        let request =
            Request::post(path).header("content-type", "application/grpc").header("hasleader", "true");
        let response = error_response(&request.body(()).unwrap(), error);
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), tonic::Code::Unavailable, "{path}");
        status.message().to_owned()
    };
    let stopping = Error::rejected(Reason::ShuttingDown, "stopping");
    assert_eq!(rejection("/etcdserverpb.KV/Range", &stopping), "etcdserver: server stopped");
    assert_eq!(rejection("/etcdserverpb.KV/Put", &stopping), "there is no connection available");

    // Any of etcd's own errors would end a watch, even if only its login gets it.
    let starting = Error::rejected(Reason::Bootstrapping, "").with_detail(lograft_service::Detail::Starting);
    for method in METHODS {
        assert_eq!(rejection(method.path, &starting), "there is no connection available");
    }
}

#[test]
fn only_a_write_that_was_not_applied_fails_with_too_many_requests() {
    let message = |outcome| {
        let error = Error::new(Reason::Overloaded, "").with_outcome(outcome);
        Failure::for_write(error).status().message().to_owned()
    };
    assert_eq!(message(lograft_service::WriteOutcome::NotApplied), "etcdserver: too many requests");
    assert_eq!(message(lograft_service::WriteOutcome::Unknown), "etcdserver: request timed out");
}

#[test]
fn rate_limits_spare_leases_and_count_the_bytes_of_writes() {
    let own = lograft_api::methods::METHODS.iter().map(|method| (method.label, method.metering));
    let all: Vec<_> = own.chain(METHODS.iter().map(|method| (method.label, method.metering))).collect();
    for (expected, labels) in [
        (Metering::Request, "Kv/Get Kv/Delete etcd.KV/Range"),
        (Metering::Exempt, "Lease/KeepAlive etcd.Lease/LeaseKeepAlive Kv/Pipeline etcd.Watch/Watch"),
        (Metering::ExemptForOperators, "Auth/Show Auth/Change Cluster/Top Cluster/Samples"),
        (Metering::Release, "Lease/Revoke etcd.Lease/LeaseRevoke etcd.Lock/Unlock etcd.Election/Resign"),
        (Metering::Write, "Kv/Set Kv/Txn etcd.KV/Put etcd.KV/Txn"),
        (Metering::MultiWrite, "History/Undo etcd.Lock/Lock etcd.Election/Campaign etcd.Election/Proclaim"),
    ] {
        for label in labels.split(' ') {
            assert!(all.contains(&(label, expected)), "{label}");
        }
    }
}
