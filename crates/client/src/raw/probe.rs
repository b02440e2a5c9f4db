//! The liveness and readiness probes, which a node answers in every phase of its start, without authentication.

use futures_util::future::join_all;
use lograft_net::wording::root_cause;
use tokio::time::timeout_at;

use super::call::http_get;
use super::endpoint::Endpoint;
use super::failure::Failure;
use super::{Answers, RawClient};
use crate::{Error, Reason};

impl RawClient {
    /// Checks concurrently whether each endpoint is alive, which means that a restart would not help.
    pub async fn alive(&self) -> Answers<()> {
        let mut answers = self.probe_each("/livez").await;
        for (_, answer) in &mut answers {
            // A container's health check cannot know whether the port speaks TLS, and only a working node says so.
            if matches!(answer, Err(Error::Failed(cause)) if cause.reason == Some(Reason::TlsRequired)) {
                *answer = Ok(());
            }
        }
        answers
    }

    /// Checks concurrently whether each endpoint is ready: it may get traffic, and the next member may be taken down.
    pub async fn ready(&self) -> Answers<()> {
        self.probe_each("/readyz").await
    }

    async fn probe_each(&self, path: &'static str) -> Answers<()> {
        let probes = self
            .endpoints
            .iter()
            .map(async |endpoint| (endpoint.address().to_owned(), self.probe(endpoint, path).await));
        join_all(probes).await
    }

    async fn probe(&self, endpoint: &Endpoint, path: &'static str) -> Result<(), Error> {
        let deadline = self.deadline();
        let failed = |failure| Error::from_read(&[(endpoint.address(), failure)]);
        let connection = endpoint.connection(deadline).await.map_err(failed)?;
        let response = timeout_at(deadline, http_get(connection.channel.clone(), path)).await;
        let response = response.map_err(|_| failed(Failure::Silent(self.command_timeout)))?;
        let response = response.map_err(|error| Error::Failed(root_cause(&*error).into()))?;
        if response.status().is_success() {
            return Ok(());
        }

        // A probe fails with a line of text, and a request that the port refuses with an error document.
        let document: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let text = String::from_utf8_lossy(response.body());
        let message = document["message"].as_str().unwrap_or(text.trim()).to_owned();
        let reason = document["reason"].as_str().and_then(Reason::from_name);
        Err(Error::Failed(crate::Cause { reason, ..message.into() }))
    }
}
