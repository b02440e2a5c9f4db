//! Server reflection, in v1 and in the v1alpha that older tools use.

use std::sync::LazyLock;

use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::Routes;
use tonic_reflection::server::Builder;

use super::transport::MAX_NAME_REQUEST_BYTES;
use crate::methods;

pub(crate) const DESCRIPTOR_SETS: [&[u8]; 6] = [
    lograft_proto::DESCRIPTOR_SET,
    lograft_proto::etcd::DESCRIPTOR_SET,
    // Lets a tool decode the `google.rpc.ErrorInfo` of an error.
    tonic_types::pb::FILE_DESCRIPTOR_SET,
    tonic_health::pb::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
];

/// The gRPC services of the peer port.
const PEER_SERVICES: [&str; 5] = [
    "lograft.v1.Raft",
    "lograft.v1.Repair",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

pub(super) fn for_clients() -> Routes {
    // Build the routes only once, because parsing the descriptors is slow.
    static ROUTES: LazyLock<Routes> = LazyLock::new(|| routes(&methods::services()));
    ROUTES.clone()
}

pub(super) fn for_peers() -> Routes {
    static ROUTES: LazyLock<Routes> = LazyLock::new(|| routes(&PEER_SERVICES));
    ROUTES.clone()
}

fn routes(services: &[&str]) -> Routes {
    let builder = || {
        let builder = Builder::configure().include_reflection_service(false);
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
