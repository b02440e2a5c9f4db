//! Watches that resume on another node after a failure.

use std::sync::Arc;
use std::time::Duration;

use lograft_net::wording::{format_rounded, status_message};
use tokio::time::{Instant, timeout};
use tonic::Code;

use super::call::{Call, Responses};
use super::{Error, RawClient, v1};
use crate::entry::{owned, revision_of};
use crate::retry::Retry;
use crate::{Cause, Reason};

/// A stream that carries nothing for this long is reopened. Nodes send progress notifications every 10 seconds.
///
/// Pings detect a hung node sooner, unless an HTTP/2 proxy answers them in its place.
pub(super) const SILENCE: Duration = Duration::from_secs(14);

/// A watch that resumes on the next endpoint if its node fails, is partitioned or shuts down. No change is duplicated
/// or skipped, except that after a long disconnection the watch receives a coalesced diff. If the cluster was replaced
/// by a different one, the watch restarts with a snapshot of the range.
#[derive(Debug)]
pub struct RawWatch {
    client: RawClient,
    /// The request for the next connection, updated with the latest position.
    request: v1::WatchRequest,
    /// The open stream and the index of its endpoint, which may differ from the client's current endpoint.
    stream: Option<(usize, Responses)>,
    opened_at: Instant,
    silence: Duration,
    /// The id of the cluster that the request's revision and position refer to.
    cluster: Option<u64>,
    /// The lineage of that cluster, once a response has had one.
    lineage: Option<u64>,
    /// Set once [`Self::follow`] has received a response.
    retry: Option<Retry>,
    /// Whether the last stream has ended because its node was silent.
    has_timed_out: bool,
    /// Whether the watch starts over where the node would send a diff.
    refuses_diffs: bool,
    /// Whether a snapshot has begun, and has not caught up with the changes made meanwhile. Its parts look like a diff.
    is_in_snapshot: bool,
}

/// What a watch's stream yields.
pub(crate) enum Received {
    Response(v1::WatchResponse),
    /// The stream has ended for this reason, and the next one can resume it.
    Interrupted(Error),
}

impl RawClient {
    /// Creates a watch, which connects on first use. A revision or position in the request is taken to refer to the
    /// cluster that last responded to this client or, if none has, to the first cluster that responds.
    pub fn watch(&self, request: v1::WatchRequest) -> RawWatch {
        let request = v1::WatchRequest { progress: true, ..request };
        let cluster = self.cluster.id().filter(|_| request.from_revision > 0 || !request.position.is_empty());
        RawWatch {
            client: self.clone(),
            request,
            stream: None,
            opened_at: Instant::now(),
            silence: SILENCE,
            cluster,
            lineage: None,
            retry: None,
            has_timed_out: false,
            refuses_diffs: false,
            is_in_snapshot: false,
        }
    }

    /// Watches the changes of a key after a revision.
    pub(crate) fn watch_key_after(&self, key: &[u8], revision: u64) -> RawWatch {
        self.watch(v1::WatchRequest { key_bytes: owned(key), ..after(revision) })
    }

    /// Watches the changes after a revision in the smallest range that has all these keys.
    pub(crate) fn watch_span_after<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]> + Clone,
        revision: u64,
    ) -> RawWatch {
        let start_bytes = keys.clone().min().unwrap_or_default().to_vec().into();
        let end_bytes = [keys.max().unwrap_or_default(), b"\0"].concat().into();
        self.watch(v1::WatchRequest { start_bytes, end_bytes, ..after(revision) })
    }
}

fn after(revision: u64) -> v1::WatchRequest {
    v1::WatchRequest { from_revision: revision + 1, position: revision.to_string(), ..Default::default() }
}

impl RawWatch {
    /// Sets how long a node may be silent before the watch fails over. The default is 14 seconds; nodes send progress
    /// notifications every 10 seconds.
    #[must_use]
    pub fn with_silence(self, silence: Duration) -> Self {
        Self { silence, ..self }
    }

    /// Makes the watch restart with a snapshot if it has missed changes, so that the gap cannot go unnoticed.
    pub(crate) fn restarting_at_gaps(self) -> Self {
        Self { refuses_diffs: true, ..self }
    }

    /// Waits for the next response, which may be a progress notification without events. A revision above 3 MiB arrives
    /// in several responses, all but the last with `fragment` set.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::BadConnection`] and [`Error::Failed`] mean that no endpoint served the watch within
    /// [`Options::command_timeout`](super::Options::command_timeout); the next call retries. [`Error::Compacted`] is
    /// returned if `no_coalesce` is set and the required changes were compacted.
    pub async fn next(&mut self) -> Result<v1::WatchResponse, Error> {
        let lifetime = Arc::clone(&self.client.lifetime);
        loop {
            if let Received::Response(response) = lifetime.unless_closed(self.receive()).await? {
                return Ok(response);
            }
        }
    }

    /// Like [`Self::next`], but once the watch has started, it logs an outage and waits for its end.
    ///
    /// # Errors
    /// See [`Error`]. Only the first response can fail with a [transient](Error::is_transient) error.
    pub async fn follow(&mut self) -> Result<v1::WatchResponse, Error> {
        let lifetime = Arc::clone(&self.client.lifetime);
        let response = loop {
            match (lifetime.unless_closed(self.receive_confirmed()).await, &mut self.retry) {
                (Ok(Received::Response(response)), _) => break response,
                (Ok(Received::Interrupted(_)), _) => {}
                (Err(error), Some(retry)) if self.client.is_outage(&error) => {
                    retry.failed("disconnected", &error);
                    retry.pause().await;
                }
                (Err(error), _) => return Err(error),
            }
        };
        let retry =
            self.retry.get_or_insert_with(|| Retry::new(&self.client, "watch of", first_key(&self.request)));
        retry.succeeded("connected again");
        Ok(response)
    }

    /// Like [`Self::receive`], but a watch that has started resumes only with a quorum.
    async fn receive_confirmed(&mut self) -> Result<Received, Error> {
        if self.retry.is_some()
            && self.stream.is_none()
            && let Err(error) = self.confirmed_revision().await
            && error.is_transient()
        {
            return Err(error);
        }
        self.receive().await
    }

    /// Returns a revision that a quorum has confirmed, and selects a node that has it. A resumed watch alone proves
    /// nothing, because a node without a leader accepts it too.
    pub(crate) async fn confirmed_revision(&self) -> Result<u64, Error> {
        // Any key will do that the user may read.
        let key_bytes = owned(first_key(&self.request).max(b"\0"));
        let response = self.client.get(v1::GetRequest { key_bytes, ..Default::default() }).await?;
        Ok(revision_of(response.header))
    }

    /// Whether the stream has ended because nothing arrived for seconds, and was not opened again.
    pub(crate) const fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    /// When the open stream last came back from an outage that was too short to end it.
    pub(crate) fn resumed_at(&self) -> Option<Instant> {
        let (at, _) = self.stream.as_ref()?;
        self.client.endpoints[*at].reads().resumed_at.filter(|resumed_at| *resumed_at > self.opened_at)
    }

    /// Closes the stream. The first response of the next one arrives at once, even if no key has changed.
    pub(crate) fn disconnect(&mut self) {
        self.stream = None;
    }

    /// Opens a stream if there is none, and waits for its next response or its end.
    pub(crate) async fn receive(&mut self) -> Result<Received, Error> {
        let mut old_nodes = 0;
        loop {
            let (at, stream) = match &mut self.stream {
                Some(connected) => connected,
                none => {
                    self.has_timed_out = false;
                    let call = Call::streaming("/lograft.v1.Kv/Watch");
                    let opened = self.client.open_stream(call, &self.request).await?;
                    self.opened_at = Instant::now();
                    none.insert(opened)
                }
            };
            let at = *at;
            let why = match timeout(self.silence, stream.next::<v1::WatchResponse>()).await {
                Ok(Ok(Some(response))) => {
                    if response.more_prefixes as usize != self.request.more_prefixes.len() {
                        self.stream = None;
                        self.client.fail_over(at);
                        old_nodes += 1;
                        if old_nodes < self.client.endpoints.len() {
                            continue;
                        }
                        let address = self.client.endpoints[at].address();
                        let why = format!("{address} cannot watch several prefixes: upgrade it to 0.7");
                        let reason = Some(Reason::UpgradeRequired);
                        return Err(Error::Rejected(Cause { reason, ..why.into() }));
                    }
                    let cluster = response.header.as_ref().map(|header| header.cluster_id);
                    self.client.cluster.responded(cluster);
                    let known_lineage = Some(response.lineage_id).filter(|lineage| *lineage != 0);
                    let lineage = known_lineage.or(self.lineage);
                    let is_other = |own: Option<u64>, theirs| own.is_some() && own != theirs;
                    let is_replaced = is_other(self.cluster, cluster) || is_other(self.lineage, lineage);
                    // An empty diff shows that there was nothing to miss.
                    let is_gap = response.coalesced && !response.events.is_empty() && !self.is_in_snapshot;
                    if (is_replaced || is_gap && self.refuses_diffs) && !response.restart {
                        self.start_over()?;
                        continue;
                    }
                    self.is_in_snapshot =
                        (self.is_in_snapshot || response.restart) && whole_revision(&response).is_none();
                    self.lineage = if response.restart { known_lineage } else { lineage };
                    self.cluster = cluster;
                    self.request.position.clone_from(&response.position);
                    return Ok(Received::Response(response));
                }
                // The connection may be dead, or blocked by unread data of other watches.
                Err(_) => {
                    self.has_timed_out = true;
                    self.client.endpoints[at].disconnect();
                    format!("no response within {}", format_rounded(self.silence))
                }
                Ok(Ok(None)) => "the node closed the stream".to_owned(),
                Ok(Err(status)) => {
                    // A connection may also be reset at the end of the stall.
                    let is_recent = |resumed_at: Instant| resumed_at.elapsed() < Duration::from_secs(1);
                    self.has_timed_out = self.client.endpoints[at].reads().is_stalled()
                        || self.resumed_at().is_some_and(is_recent);
                    // Opening the next stream fetches a new token, or reports the denial.
                    let needs_token =
                        status.code() == Code::Unauthenticated && self.client.token_source.is_some();
                    match Error::from_watch(&status) {
                        Some(error) if !needs_token => return Err(error),
                        Some(_) | None => status_message(&status),
                    }
                }
            };
            // Resume on the next endpoint.
            self.stream = None;
            self.client.fail_over(at);
            let address = self.client.endpoints[at].address();
            return Ok(Received::Interrupted(Error::Failed(format!("{address}: {why}").into())));
        }
    }

    /// Restarts the watch with a snapshot of the range, because its position belongs to a different cluster or is too old.
    fn start_over(&mut self) -> Result<(), Error> {
        self.stream = None;
        if self.request.no_coalesce {
            return Err(Error::Invalid(
                "cannot resume the watch: the endpoints now belong to a different cluster".into(),
            ));
        }
        self.cluster = None;
        self.lineage = None;
        self.request.position.clear();
        self.request.initial = true;
        self.request.from_revision = 0;
        Ok(())
    }
}

/// Returns the revision whose state a response completes. In the middle of a revision, a diff or a snapshot, there is
/// none, and the position is more than a number.
pub(crate) fn whole_revision(response: &v1::WatchResponse) -> Option<u64> {
    let revision = response.complete_revision;
    (revision != 0 && response.position.parse() == Ok(revision)).then_some(revision)
}

/// Returns the lower bound of the watched range.
fn first_key(request: &v1::WatchRequest) -> &[u8] {
    let v1::WatchRequest { key, key_bytes, prefix, prefix_bytes, start, start_bytes, .. } = request;
    let bounds = [key.as_bytes(), key_bytes, prefix.as_bytes(), prefix_bytes, start.as_bytes(), start_bytes];
    bounds.into_iter().max().unwrap_or_default()
}
