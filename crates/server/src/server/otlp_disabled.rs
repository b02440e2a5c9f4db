//! Replaces `otlp.rs` without the Cargo feature `opentelemetry`.

use lograft_config::HttpUrl;
use lograft_telemetry::traces::Traces;

use super::StartError;

pub(super) fn open(_collector: &HttpUrl, _node: &str) -> Result<Traces, StartError> {
    Err(StartError::MissingCargoFeature { setting: "--otlp-endpoint", feature: "opentelemetry" })
}
