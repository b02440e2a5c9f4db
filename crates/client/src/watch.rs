//! A watch that outlives the nodes that serve it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use tonic::Streaming;

use super::call::{Call, next_message};
use super::{Backoff, Client, Error, v1};

/// A node that has not even told its progress for this long is lost: it does so every ten seconds.
const SILENCE: Duration = Duration::from_secs(30);

/// A watch. If its node is lost, cut off or stops, it goes on at the next endpoint where it was. No change is told twice,
/// and none is left out; after a long time without any node, the difference is told instead. If another cluster has taken
/// the place of its own, it starts over.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    /// What to ask the next node for.
    request: v1::WatchRequest,
    /// From the endpoint with this position. Other calls may have left that endpoint meanwhile.
    stream: Option<(usize, Streaming<Bytes>)>,
    silence: Duration,
    /// The cluster whose revisions the request names.
    cluster: Option<u64>,
}

impl Client {
    /// Begins a watch, which connects when first used. A revision or a position in the request counts as one of the cluster that
    /// has last responded to this client, or else of the first one that does.
    pub fn watch(&self, request: v1::WatchRequest) -> Watch {
        let request = v1::WatchRequest { progress: true, ..request };
        let cluster = self.cluster.id().filter(|_| request.from_revision > 0 || !request.position.is_empty());
        Watch { client: self.clone(), request, stream: None, silence: SILENCE, cluster }
    }
}

impl Watch {
    /// Leaves a node that says nothing for this long. The default is 30 seconds; nodes tell their progress every 10.
    #[must_use]
    pub fn with_silence(self, silence: Duration) -> Self {
        Self { silence, ..self }
    }

    /// Waits for the next response: some tell nothing but progress.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::BadConnection`] and [`Error::Failed`], no endpoint has served the watch for
    /// [`Options::command_timeout`](super::Options::command_timeout): the next call tries again. [`Error::Invalid`] also if
    /// changes are gone that this watch must not leave out.
    pub async fn next(&mut self) -> Result<v1::WatchResponse, Error> {
        loop {
            let (at, stream) = match &mut self.stream {
                Some(connected) => connected,
                none => none.insert(connect(&self.client, &self.request).await?),
            };
            let at = *at;
            match timeout(self.silence, next_message::<v1::WatchResponse>(stream)).await {
                Ok(Ok(Some(response))) => {
                    let cluster = response.header.as_ref().map(|header| header.cluster_id);
                    self.client.cluster.responded(cluster);
                    if self.cluster.is_some_and(|own| Some(own) != cluster) && !response.restart {
                        self.start_over()?;
                        continue;
                    }
                    self.cluster = cluster;
                    self.request.position.clone_from(&response.position);
                    return Ok(response);
                }
                // The connection may be dead, or full of what other watches have not read.
                Err(_) => self.client.endpoints[at].disconnect().await,
                Ok(Ok(None)) => {}
                Ok(Err(status)) => {
                    if let Some(error) = Error::from_watch(&status) {
                        return Err(error);
                    }
                }
            }
            // The next endpoint serves it from here on.
            self.stream = None;
            self.client.fail_over(at);
        }
    }

    /// Another cluster has taken the position for one of its own. Asks for all that is there instead.
    fn start_over(&mut self) -> Result<(), Error> {
        self.stream = None;
        if self.request.no_coalesce {
            return Err(Error::Invalid(
                "the changes are gone: another cluster is at these endpoints now".into(),
            ));
        }
        self.cluster = None;
        self.request.position.clear();
        (self.request.initial, self.request.from_revision) = (true, 0);
        Ok(())
    }
}

/// Asks one endpoint after another, until one serves the watch or the time is over.
async fn connect(client: &Client, request: &v1::WatchRequest) -> Result<(usize, Streaming<Bytes>), Error> {
    let mut backoff = Backoff::new(Instant::now() + client.command_timeout);
    loop {
        match client.call_once(Call::streaming("/lograft.v1.Kv/Watch"), request).await {
            Err(Error::BadConnection(_) | Error::Failed(_)) if backoff.next().await => {}
            answer => return answer,
        }
    }
}
