//! Spans of the OpenTelemetry SDK, for the Cargo feature `opentelemetry`.

use std::fmt;
use std::time::{Duration, SystemTime};

use lograft_runtime::rate_limited_log::RateLimitedLog;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{SpanKind, Status, TraceContextExt as _, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider, SpanExporter};
use tokio::time::Instant;
use tracing::warn;

use super::TRACEPARENT;

/// How long a node waits at shutdown for the collector to accept the remaining spans.
const LAST_SPANS: Duration = Duration::from_secs(1);

/// Creates traces and exports them in the background. Spans are dropped if the collector is too slow.
#[derive(Debug)]
pub struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    /// Rate-limits the sampling of requests without a `traceparent` header.
    unasked: RateLimitedLog,
}

/// This node's part of a distributed trace: the span of one request, and a child span for each stage of the request.
#[derive(Clone)]
pub struct Trace {
    tracer: SdkTracer,
    context: Context,
}

impl Traces {
    /// Sends the spans of the node with this name to `exporter`.
    pub fn new(exporter: impl SpanExporter + 'static, node: &str) -> Self {
        let node = KeyValue::new("service.instance.id", node.to_owned());
        let resource = Resource::builder().with_service_name("lograft").with_attribute(node).build();
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            // Export every span: `begin` makes the sampling decision.
            .with_sampler(Sampler::AlwaysOn)
            .with_resource(resource)
            .build();
        Self { tracer: provider.tracer("lograft"), provider, unasked: RateLimitedLog::default() }
    }

    /// Begins a span for a request, if it is sampled. `parent` is the request's [`TRACEPARENT`] header, if it has one.
    pub fn begin(&self, name: &'static str, parent: Option<&str>) -> Option<Trace> {
        let parent = parent.map(|parent| TraceContextPropagator::new().extract(&Parent(parent)));
        match parent.as_ref().map(|parent| parent.span().span_context().clone()) {
            Some(parent) if parent.is_valid() => parent.is_sampled().then_some(())?,
            _ => {
                let mut is_due = false;
                self.unasked.record(|_| is_due = true);
                is_due.then_some(())?;
            }
        }
        let span = self.tracer.span_builder(name).with_kind(SpanKind::Server);
        let span = span.start_with_context(&self.tracer, &parent.unwrap_or_default());
        Some(Trace { tracer: self.tracer.clone(), context: Context::new().with_span(span) })
    }

    /// Flushes the remaining spans and shuts the exporter down. Blocks.
    pub fn end(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(LAST_SPANS) {
            warn!(%error, "cannot flush the remaining traces to the collector");
        }
    }
}

impl Trace {
    /// Returns the `traceparent` value that propagates this trace to another node.
    pub fn traceparent(&self) -> String {
        let span = self.context.span();
        let context = span.span_context();
        format!("00-{}-{}-01", context.trace_id(), context.span_id())
    }

    /// Adds a child span for a finished stage of the request. `by` names the member that the stage waited for, such as
    /// the follower whose acknowledgement completed the majority.
    pub fn add(&self, name: &'static str, from: Instant, until: Instant, by: Option<&str>) {
        use opentelemetry::trace::Span as _;
        let by = by.map(|by| KeyValue::new("completed_by", by.to_owned()));
        let span = self.tracer.span_builder(name).with_start_time(clock(from)).with_attributes(by);
        span.start_with_context(&self.tracer, &self.context).end_with_timestamp(clock(until));
    }

    /// Ends the request's span with this status code. Any code but `OK` marks it as an error.
    pub fn end(&self, code: &'static str) {
        let span = self.context.span();
        if code != "OK" {
            span.set_status(Status::error(code));
        }
        span.end();
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.traceparent())
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "trace spans need wall-clock time, so that spans from different machines can be compared"
)]
fn clock(instant: Instant) -> SystemTime {
    SystemTime::now() - instant.elapsed()
}

/// An extractor that holds only the [`TRACEPARENT`] header.
struct Parent<'a>(&'a str);

impl Extractor for Parent<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        (key == TRACEPARENT).then_some(self.0)
    }

    fn keys(&self) -> Vec<&str> {
        vec![TRACEPARENT]
    }
}
