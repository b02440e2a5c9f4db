//! Server reflection, in v1 and in the v1alpha that older tools use.

use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::http::Request;
use axum::routing::any;
use lograft_runtime::tasks::blocking;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic_reflection::server::Builder;

use super::ServiceHealth;
use super::transport::MAX_NAME_REQUEST_BYTES;
use crate::methods;

/// The descriptors of both ports, without those of another API.
pub const DESCRIPTOR_SETS: [&[u8]; 5] = [
    lograft_proto::DESCRIPTOR_SET,
    // Lets a tool decode the `google.rpc.ErrorInfo` of an error.
    tonic_types::pb::FILE_DESCRIPTOR_SET,
    tonic_health::pb::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
];

/// The gRPC services of the peer port.
const PEER_SERVICES: [&str; 6] = [
    "lograft.v1.Dialback",
    "lograft.v1.Raft",
    "lograft.v1.Repair",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// Describes the client port, with the services of another API.
pub fn for_clients(other_descriptors: &'static [u8], other_services: &[ServiceHealth]) -> Routes {
    let mut services = methods::services();
    services.extend(other_services.iter().map(|service| service.name));
    lazy_routes(other_descriptors, services)
}

pub(super) fn for_peers() -> Routes {
    lazy_routes(&[], PEER_SERVICES.to_vec())
}

/// Parses the descriptors at the first request. That would otherwise take a quarter of the start of a small node.
fn lazy_routes(other_descriptors: &'static [u8], services: Vec<&'static str>) -> Routes {
    let parsed = Arc::new(LazyLock::new(move || routes(other_descriptors, &services)));
    let forward = any(move |request: Request<Body>| async move {
        let Ok(response) = blocking(move || Routes::clone(&parsed)).await.call(request).await;
        response
    });
    let mut router = Routes::default().into_axum_router();
    for version in ["v1", "v1alpha"] {
        router = router
            .route(&format!("/grpc.reflection.{version}.ServerReflection/{{*method}}"), forward.clone());
    }
    router.into()
}

fn routes(other_descriptors: &[u8], services: &[&str]) -> Routes {
    let builder = || {
        let builder = Builder::configure()
            .include_reflection_service(false)
            .register_encoded_file_descriptor_set(other_descriptors);
        let builder =
            DESCRIPTOR_SETS.into_iter().fold(builder, Builder::register_encoded_file_descriptor_set);
        services.iter().fold(builder, |builder, name| builder.with_service_name(*name))
    };
    let compiled = "the embedded descriptors should be valid";
    let v1 = builder().build_v1().expect(compiled);
    let v1alpha = builder().build_v1alpha().expect(compiled);
    Routes::new(v1.max_decoding_message_size(MAX_NAME_REQUEST_BYTES).accept_compressed(Gzip))
        .add_service(v1alpha.max_decoding_message_size(MAX_NAME_REQUEST_BYTES).accept_compressed(Gzip))
}
