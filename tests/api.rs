//! Table-driven, black-box tests of both client APIs, over gRPC and HTTP on real ports.
//!
//! Cases are requests in protobuf's text format. [`coverage`] compares them with the descriptors, so a new method or
//! field fails a test until a case uses it. Assertions are on codes, metadata and effects, never on error messages.

mod browse;
mod call;
mod cluster;
mod compatibility;
mod coverage;
mod endpoint;
mod gateway;
mod history;
mod http;
mod model;
mod permissions;
mod rate_limits;
mod watches;
mod writes;
