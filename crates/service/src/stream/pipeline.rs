//! When a pipeline ends. A pipeline is a stream of independent operations, each of which has its own context: see
//! [`Service::admit_pipelined`].
//!
//! The outcome of the error that ends a pipeline applies to all operations that have no result.

use std::sync::Arc;

use futures_util::stream::{BoxStream, StreamExt};

use crate::stream::StreamPermission;
use crate::{Error, Reason, RequestContext, Service};

impl Service {
    /// Waits until the pipeline `stream` must start no more operations, because its node or its connection is shutting
    /// down. Returns the error to send after the last result.
    pub fn pipeline_closing(&self, stream: &RequestContext) -> impl Future<Output = Error> + Send + use<> {
        let stopping = self.handle().feed().closed();
        let connection = Arc::clone(stream.reservation.connection());
        async move {
            let message = tokio::select! {
                biased;
                () = stopping => "not applied: the node is shutting down: reconnect to another node",
                () = connection.closing() => "not applied: the connection is closing: reconnect",
            };
            Error::rejected(Reason::ShuttingDown, message)
        }
    }

    /// Yields the `results` of the pipeline `stream` until its caller is no longer authenticated. They are then dropped
    /// at once, so that a revoked token holds no memory.
    pub fn while_authenticated<T: Send + 'static>(
        &self,
        stream: &RequestContext,
        results: BoxStream<'static, Result<T, Error>>,
    ) -> BoxStream<'static, Result<T, Error>> {
        self.while_authorized(stream, StreamPermission::Authenticated, results.map(Ok).boxed())
            .map(|result| result.unwrap_or_else(|denial| Err(denial.maybe_applied_before())))
            .boxed()
    }
}
