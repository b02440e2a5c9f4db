//! The audit log, and how requests are named in metrics and traces.

pub(crate) mod audit;

use axum::http::Request;
use lograft_actor::metrics::Metrics;
use lograft_actor::traces::{TRACEPARENT, Trace};
use lograft_proto::METHODS;

/// What is told apart beside [`METHODS`]. Everything else is `other`, so that nobody can add labels.
const OTHER_METHODS: [&str; 3] = ["health", "http", "other"];

tokio::task_local! {
    /// The trace of the request that is being served.
    pub(crate) static TRACE: Option<Trace>;
}

/// Every label that [`method`] returns.
pub(crate) fn methods() -> impl Iterator<Item = &'static str> {
    METHODS.iter().copied().chain(OTHER_METHODS)
}

/// The name of the method that a path calls.
pub(crate) fn method(path: &str) -> &'static str {
    match path.strip_prefix("/lograft.v1.") {
        Some(called) => METHODS.iter().find(|method| **method == called).copied().unwrap_or("other"),
        None if path.starts_with("/grpc.health.") => "health",
        None if path.starts_with("/grpc.") => "other",
        None => "http",
    }
}

/// Begins the trace of a request, if it is traced.
pub(crate) fn begin_trace<B>(metrics: &Metrics, request: &Request<B>) -> Option<Trace> {
    let traces = metrics.traces()?;
    let parent = request.headers().get(TRACEPARENT).and_then(|parent| parent.to_str().ok());
    traces.begin(method(request.uri().path()), parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_can_add_a_method() {
        assert_eq!(method("/lograft.v1.Kv/Set"), "Kv/Set");
        assert_eq!(method("/lograft.v1.Kv/Sat"), "other");
        assert_eq!(method("/grpc.health.v1.Health/Check"), "health");
        assert_eq!(method("/v1/kv/secret"), "http");
    }
}
