//! Table-driven, black-box tests of the client API, over gRPC and HTTP on real ports.
//!
//! Cases are requests in protobuf's text format. [`coverage`] compares them with the descriptors, so a new method or
//! field fails a test until a case uses it. Assertions are on codes, metadata and effects, never on error messages.

#[path = "../support/ports.rs"]
mod ports;

mod call;
mod cluster;
mod coverage;
mod endpoint;
mod http;
mod model;
mod permissions;
mod watches;
mod writes;
