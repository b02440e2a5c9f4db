//! Asks the other members for their status, so that one node can show the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use lograft_actor::NodeHandle;
use lograft_node::{Header, MemberStatus};
use lograft_os::sync::lock;
use lograft_service::{MAX_SAMPLES, SAMPLE_INTERVAL_MS};
use lograft_types::NodeId;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Dialer;
use super::channel::PeerChannel;
use lograft_net::wording;
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;

/// The timeout of a status request to a member, not counting the time to connect.
const STATUS_TIMEOUT: Duration = Duration::from_millis(800);

/// How long connecting to a member may take.
///
/// 2 s, less than the dialer's own timeouts, because a client is waiting (5 s by default). DNS needs no allowance: the
/// peer links have already resolved and cached the host name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a node copies the samples of the others.
const COPY_INTERVAL: Duration = Duration::from_millis(3 * SAMPLE_INTERVAL_MS);

/// The samples of each member, by their time.
type Samples = BTreeMap<NodeId, BTreeMap<u64, v1::Sample>>;

/// Cached connections for status requests to other members, by URL. Clones share the cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct Neighbours {
    dialer: Dialer,
    channels: Arc<Mutex<BTreeMap<String, PeerChannel>>>,
    /// A member loses its own samples when it stops, which is when an operator wants to see them.
    samples: Arc<Mutex<Samples>>,
}

impl Neighbours {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self { dialer, channels: Arc::default(), samples: Arc::default() }
    }

    /// Fetches a member's `StatusResponse`, or what else `wanted` selects. `own` identifies this node.
    ///
    /// # Errors
    /// Returns a description of the failure if the member is unreachable, times out or refuses the request.
    pub(crate) async fn fetch<M: Message + Default>(
        self,
        own: Header,
        member: MemberStatus,
        wanted: v1::MemberStatusRequest,
    ) -> Result<M, String> {
        let answer = self.ask(own, &member, wanted).await;
        if answer.is_err() {
            lock(&self.channels).retain(|url, _| !member.peer_urls.contains(url));
        }
        M::decode(answer?).map_err(|error| error.to_string())
    }

    /// Fetches what a member has recorded after `since_ms`, and adds the samples that this node has copied earlier. If
    /// the member does not answer, the result has those and the error.
    pub(crate) async fn recording(self, own: Header, member: MemberStatus, since_ms: u64) -> v1::NodeSamples {
        let id = member.id;
        let wanted = v1::MemberStatusRequest { samples_since_ms: Some(since_ms), ..Default::default() };
        let fetched = self.clone().fetch(own, member, wanted).await;
        let fetched = fetched.unwrap_or_else(|error| v1::NodeSamples { error, ..Default::default() });

        let mut all = lock(&self.samples);
        let copies = all.entry(id).or_default();
        copies.extend(fetched.samples.into_iter().map(|sample| (sample.time_ms, sample)));
        while copies.len() > MAX_SAMPLES {
            copies.pop_first();
        }
        let samples = copies.values().filter(|sample| sample.time_ms > since_ms).cloned().collect();
        v1::NodeSamples { samples, ..fetched }
    }

    /// Copies the samples of the other members, until the node stops.
    pub(crate) async fn copy_samples(self, node: NodeHandle) {
        loop {
            sleep(COPY_INTERVAL).await;
            let Ok(status) = node.status().await else { return };
            lock(&self.samples).retain(|id, _| status.members.iter().any(|member| member.id == *id));
            self.retain_channels(status.members.iter().flat_map(|member| &member.peer_urls));

            let mut fetches = Vec::new();
            for member in status.members.into_iter().filter(|member| member.id != status.header.node) {
                let newest_ms =
                    lock(&self.samples).get(&member.id).and_then(|copies| copies.keys().next_back().copied());
                fetches.push(self.clone().recording(status.header, member, newest_ms.unwrap_or(0)));
            }
            join_all(fetches).await;
        }
    }

    async fn ask(
        &self,
        own: Header,
        member: &MemberStatus,
        wanted: v1::MemberStatusRequest,
    ) -> Result<Bytes, String> {
        let url = member.peer_urls.first().ok_or("the member has no known peer URL")?;
        let request = v1::MemberStatusRequest {
            cluster_id: own.cluster.get(),
            from: own.node.get(),
            to: member.id.get(),
            ..wanted
        };
        let call = async |channel| {
            let answer = timeout(STATUS_TIMEOUT, RaftClient::new(channel).status(request)).await;
            answer.map_err(|_| format!("no response within {} ms", STATUS_TIMEOUT.as_millis()))
        };

        let cached = lock(&self.channels).get(url).cloned();
        let mut answer = match cached {
            Some(channel) => call(channel).await?,
            None => call(self.connect(&member.name, url).await?).await?,
        };
        if answer.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated) {
            // The channel has reconnected by itself, because the member was restarted.
            answer = call(self.connect(&member.name, url).await?).await?;
        }
        Ok(answer.map_err(|status| wording::status_message(&status))?.into_inner().status)
    }

    async fn connect(&self, member: &str, url: &str) -> Result<PeerChannel, String> {
        let channel = timeout(CONNECT_TIMEOUT, self.dialer.connect(member, url))
            .await
            .map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?;
        let channel = channel.map_err(|error| wording::root_cause(&error))?;
        lock(&self.channels).insert(url.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Closes the connections to all URLs except `urls`. A removed member gets no request whose failure would do that.
    fn retain_channels<'a>(&self, urls: impl IntoIterator<Item = &'a String>) {
        let urls: BTreeSet<_> = urls.into_iter().collect();
        lock(&self.channels).retain(|url, _| urls.contains(url));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_connections_to_current_urls_stay_cached() {
        let neighbours = Neighbours::default();
        for url in ["http://n2:2380", "http://n3:2380"] {
            lock(&neighbours.channels).insert(
                url.to_owned(),
                PeerChannel::new(tonic::transport::Channel::from_static(url).connect_lazy()),
            );
        }

        let current = ["http://n2:2380".to_owned()];
        neighbours.retain_channels(&current);
        let cached: Vec<_> = lock(&neighbours.channels).keys().cloned().collect();
        assert_eq!(cached, current);
    }
}
