//! One attempt of a call, at one endpoint.

use std::pin::pin;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request};

use super::RawClient;
use super::call::Call;
use super::endpoint::Connection;
use super::failure::{self, Failure};
use super::pipeline::Timeout;
use super::token_source::{Authorization, TokenSource};
use crate::{CLUSTER_ID, Error};

/// The cluster that a request is meant for, and its token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Metadata {
    pub(super) cluster: Option<u64>,
    authorization: Authorization,
}

impl Metadata {
    pub(super) fn to_request(&self) -> Request<()> {
        let mut request = Request::new(());
        if let Some(cluster) = self.cluster {
            request.metadata_mut().insert(CLUSTER_ID, cluster.into());
        }
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }
}

impl RawClient {
    /// Connects to an endpoint if necessary, and calls it.
    pub(super) async fn ask<A>(
        &self,
        at: usize,
        call: Call<A>,
        message: Bytes,
        deadline: Instant,
    ) -> Result<A, Failure> {
        let connect = || self.endpoints[at].connection(deadline);
        match self.call(at, &*connect().await?, call, message.clone(), deadline, deadline).await {
            // The node was closing the connection (an idle one, for example) and did not process the request.
            Err(Failure::NotConnected { .. }) => {}
            answer => return answer,
        }
        self.call(at, &*connect().await?, call, message, deadline, deadline).await
    }

    /// Makes one attempt on `connection`, as an operation of its pipeline or as a call of its own. After a timeout or
    /// transport error, the request may still have reached the node.
    ///
    /// The attempt ends at `deadline`. An operation on a busy pipeline may take until `latest`.
    pub(super) async fn call<A>(
        &self,
        at: usize,
        connection: &Connection,
        call: Call<A>,
        message: Bytes,
        deadline: Instant,
        latest: Instant,
    ) -> Result<A, Failure> {
        let timeout = Timeout { attempt: deadline.saturating_duration_since(Instant::now()), latest };
        let Some(source) = &self.token_source else {
            return self.send(at, connection, call, message, timeout, self.authorization.clone()).await;
        };

        // Boxed to keep the future of other calls small.
        Box::pin(async {
            let token = self.token(source, None, latest).await?;
            let rejection =
                match self.send(at, connection, call, message.clone(), timeout, token.clone()).await {
                    Err(Failure::Status(status)) if status.code() == Code::Unauthenticated => status,
                    result => return result,
                };
            // The node has not executed the request, so even a write may be sent again.
            let new_token = self.token(source, Some(&token), latest).await?;
            if new_token == token {
                return Err(Failure::Status(rejection));
            }
            self.send(at, connection, call, message, timeout, new_token).await
        })
        .await
    }

    async fn token(
        &self,
        source: &TokenSource,
        rejected: Option<&Authorization>,
        deadline: Instant,
    ) -> Result<Authorization, Failure> {
        match timeout_at(deadline, source.get(self, rejected)).await {
            Ok(token) => token.map_err(Failure::NoToken),
            Err(_) => Err(Failure::NoToken(Error::Failed("timed out while logging in".into()))),
        }
    }

    async fn send<A>(
        &self,
        at: usize,
        connection: &Connection,
        call: Call<A>,
        message: Bytes,
        timeout: Timeout,
        authorization: Authorization,
    ) -> Result<A, Failure> {
        let start = Instant::now();
        let attempt_timeout = timeout.counted_from(start);
        let mut deadline = start + attempt_timeout;
        let metadata = Metadata { cluster: self.cluster.id(), authorization };
        let mut pipelined = call.pipelined.map(|(payload, response)| {
            (
                connection.pipeline.begin(payload(message.clone()), timeout, &connection.channel, &metadata),
                response,
            )
        });
        let is_operation = pipelined.as_ref().is_some_and(|(attempt, _)| attempt.is_operation());
        let sending = async {
            if let Some((attempt, response)) = &mut pipelined
                && let Some(result) = attempt.reply().await
            {
                return result.map(*response);
            }
            let called = {
                let mut request = metadata.to_request();
                request.set_timeout(timeout.counted_from(Instant::now()));
                call.send(connection.channel.clone(), request.map(|()| message))
            };
            called.await
        };
        let called = {
            let mut sending = pin!(sending);
            loop {
                match timeout_at(deadline, &mut sending).await {
                    Err(_) if is_operation && let Some(later) = connection.pipeline.extension(timeout) => {
                        deadline = later
                    }
                    called => break called,
                }
            }
        };
        let was_queued = pipelined.is_some_and(|(attempt, _)| attempt.withdraw());
        let failure = match called {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) if !failure::is_local(&status) => {
                if status.metadata().contains_key(CLUSTER_ID) {
                    self.cluster.refused(at, self.endpoints.len());
                    // Behind a load balancer, the next connection may reach the right cluster.
                    self.endpoints[at].disconnect();
                }
                return Err(Failure::Status(status));
            }
            Ok(Err(status)) => Failure::from_status(status, attempt_timeout),
            // If the node hangs, the operations that were sent time out too.
            Err(_) if was_queued && connection.pipeline.has_sent() => {
                return Err(Failure::Queued(attempt_timeout));
            }
            Err(_) if was_queued => Failure::Queued(attempt_timeout),
            Err(_) => Failure::Silent(attempt_timeout),
        };
        // The next call must not wait for this connection again.
        self.endpoints[at].disconnect();
        self.fail_over(at);
        Err(failure)
    }
}
