//! Exports traces to a collector, for the Cargo feature `opentelemetry`.

use lograft_config::HttpUrl;
use lograft_telemetry::traces::Traces;
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};

use super::StartError;

/// The exporter's connection runs on the runtime in which this is called.
pub(super) fn open(collector: &HttpUrl, node: &str) -> Result<Traces, StartError> {
    match SpanExporter::builder().with_tonic().with_endpoint(collector.to_string()).build() {
        Ok(exporter) => Ok(Traces::new(exporter, node)),
        Err(error) => {
            Err(StartError::Setting(format!("cannot send traces to {collector} (--otlp-endpoint): {error}")))
        }
    }
}
