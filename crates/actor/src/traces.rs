//! Traces: where the time of a request went, as spans for OpenTelemetry.
//!
//! A request is traced if its client says so in the header `traceparent`. Of those that do not say anything, one is traced
//! now and then: enough to see something, and too few to cost anything. A write that goes to the leader takes its trace
//! along, so one trace shows both nodes.

use std::fmt;
use std::time::{Duration, SystemTime};

use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{SpanKind, Status, TraceContextExt as _, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider, SpanExporter};
use tokio::time::Instant;
use tracing::warn;

use crate::rate_limited_log::RateLimitedLog;

/// The header in which a client names its trace, and whether it is recorded.
pub const TRACEPARENT: &str = "traceparent";

/// How long a node that stops waits for the collector.
const LAST_SPANS: Duration = Duration::from_secs(1);

/// Makes traces, and sends them to a collector in the background. What the collector does not take in time is lost.
#[derive(Debug)]
pub struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    /// Requests whose client has not said whether to trace them.
    unasked: RateLimitedLog,
}

/// The part of a trace that this node adds: one span, and those below it.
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
            // What to trace is decided here.
            .with_sampler(Sampler::AlwaysOn)
            .with_resource(resource)
            .build();
        Self { tracer: provider.tracer("lograft"), provider, unasked: RateLimitedLog::default() }
    }

    /// Begins a span for a request, if it is traced. `parent`: the header [`TRACEPARENT`], if there is one.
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

    /// Sends what is left. Blocks.
    pub fn end(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(LAST_SPANS) {
            warn!(%error, "the collector did not take the last traces");
        }
    }
}

impl Trace {
    /// What names this trace to another node.
    pub fn traceparent(&self) -> String {
        let span = self.context.span();
        let context = span.span_context();
        format!("00-{}-{}-01", context.trace_id(), context.span_id())
    }

    /// Adds a span for something that is over. `by`: who has ended it.
    pub fn add(&self, name: &'static str, from: Instant, until: Instant, by: Option<&str>) {
        use opentelemetry::trace::Span as _;
        let by = by.map(|by| KeyValue::new("completed_by", by.to_owned()));
        let span = self.tracer.span_builder(name).with_start_time(clock(from)).with_attributes(by);
        span.start_with_context(&self.tracer, &self.context).end_with_timestamp(clock(until));
    }

    /// The request was served, or refused with this code.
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

#[expect(clippy::disallowed_methods, reason = "a collector compares the times of several machines")]
fn clock(instant: Instant) -> SystemTime {
    SystemTime::now() - instant.elapsed()
}

/// A header [`TRACEPARENT`] alone.
struct Parent<'a>(&'a str);

impl Extractor for Parent<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        (key == TRACEPARENT).then_some(self.0)
    }

    fn keys(&self) -> Vec<&str> {
        vec![TRACEPARENT]
    }
}
