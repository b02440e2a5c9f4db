//! Keeps this member's peer URL in the cluster configuration up to date, so that the other members can reach it.
//!
//! The check runs at every start, because the member may have moved, or an operator may have changed its URL meanwhile.
//! The current URL comes from `--initial-advertise-peer-urls`, or from the member's entry in `--initial-cluster`. It
//! may be mistyped or years out of date, and the old settings must still work after a mistake. It is therefore used
//! only once the member or a peer has reached the member there, and not at the URL in the cluster configuration.
//!
//! Without either flag, the member offers its listen URL in handshakes, as a fallback, but does not write it to the
//! cluster configuration. Its own copy of the configuration may be stale and its DNS may be down, so it cannot tell
//! whether it would overwrite a correct URL.
//!
//! A member that knows the leader sends the new URL to the leader. If a member knows no leader, the reason may be that
//! the leader cannot reach it. The member then asks each of the other members to forward the new URL.

use std::collections::BTreeSet;
use std::time::Duration;

use tracing::{info, warn};

use crate::data_dir::enrollment::{alone_from_now, is_displaced};
use crate::peer::join::AddressChange;
use crate::peer::{Contacts, Dialer};
use lograft_actor::{NodeHandle, RequestOptions};
use lograft_config::{HttpUrl, ServerConfig};
use lograft_net::wording;
use lograft_node::{ClientRequest, Header, MemberStatus, RequestError};
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;
use lograft_storage::{DirectoryState, Meta};
use lograft_types::{MemberChange, is_downgrade, is_tls_url};

/// The timeout for a response from the leader, or from a probed peer URL.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two rounds of attempts to announce this member's peer URL.
const PAUSE: Duration = Duration::from_millis(500);
/// That pause for a member without peers, once it has warned.
const LONE_PAUSE: Duration = Duration::from_secs(3);
/// The member warns after this many failed rounds of announcing its address, and again every [`ROUNDS_TO_REMINDER`].
const ROUNDS_TO_WARNING: usize = 2;
/// The number of rounds between repeated warnings that the cluster has not confirmed this member's address.
const ROUNDS_TO_REMINDER: usize = 20;

/// Returns the members' names and peer URLs, from the settings and from the data directory.
pub(super) fn listed_peers(config: &ServerConfig, meta: &Meta) -> Vec<(String, String)> {
    let first = meta.members.iter().flat_map(|member| {
        let urls = member.peer_urls.iter();
        urls.map(|url| (member.name.clone(), url.clone()))
    });
    config.others().into_iter().chain(first).collect()
}

/// Returns this member's peer URLs in the cluster configuration, as recorded in the data directory.
fn known_peer_urls(meta: &Meta) -> Vec<String> {
    let first = meta.members.iter().find(|member| member.id == meta.node_id);
    let first = first.map(|member| member.peer_urls.clone()).unwrap_or_default();
    meta.peer_url.clone().map_or(first, |url| vec![url])
}

/// Returns the URL at which peers reached this member before this start, as recorded in the data directory.
pub(super) fn reached_at(meta: &Meta) -> Option<String> {
    meta.reached_at.clone().or_else(|| known_peer_urls(meta).pop())
}

/// This member's peer address, according to its settings.
#[derive(Clone, Debug)]
pub(super) struct OwnAddress {
    name: String,
    /// A random id that distinguishes this process from other runs of the same member.
    pub(super) run_id: u64,
    /// The peer URL that the settings claim for this member, if any.
    stated: Option<AddressChange>,
    /// Whether that URL is from `--initial-advertise-peer-urls`, and not from `--initial-cluster`. The member then keeps
    /// testing it, and warns if it is not used.
    is_given: bool,
    /// The peer listen URLs, comma-separated.
    listens: String,
    /// The peer URLs that this member advertises in handshakes.
    pub(super) peer_urls: Vec<String>,
    /// Where the peers have reached this process.
    pub(super) contacts: Contacts,
}

impl OwnAddress {
    /// Derives the peer address from the settings.
    ///
    /// A member that stopped because its address belongs to another cluster's member (a displaced member) may restart
    /// only at a new URL. That URL is therefore treated as if `--initial-advertise-peer-urls` had set it.
    pub(super) fn from_config(config: &ServerConfig, meta: &Meta) -> Self {
        let first_url = HttpUrl::parse(&config.peer_url).ok();
        let displaced = if is_displaced(meta) { first_url.as_ref() } else { None };
        let given = config.given_peer_url().or(displaced);
        // Fall back to the listen URL only if peers can connect to it. A wildcard address never qualifies, and a
        // loopback address qualifies only if all recorded peer URLs of this member are loopback too.
        let is_local = |url: &String| HttpUrl::parse(url).is_ok_and(|url| url.is_loopback());
        let means_this = |url: &&HttpUrl| {
            !url.is_unspecified() && (!url.is_loopback() || known_peer_urls(meta).iter().all(is_local))
        };
        let is_tls = config.listen_peer_urls.iter().any(HttpUrl::is_tls);
        let same_address = || {
            let known = HttpUrl::parse(known_peer_urls(meta).first()?).ok()?;
            let listens_there = config.listen_peer_urls.iter().any(|url| url.port() == known.port());
            (known.is_tls() != is_tls && listens_there).then(|| known.with_tls(is_tls))
        };
        // Without `--initial-cluster`, the only detectable change is a switch to or from TLS at the same address.
        let listed = config.listed_peer_url().cloned().or_else(same_address);
        let listed = listed.as_ref();
        let url = given.or(listed).or(first_url.as_ref().filter(means_this));
        let stated = given.or(listed).map(|url| AddressChange {
            name: meta.name.clone(),
            incarnation: meta.incarnation,
            peer_url: url.to_string(),
        });
        let mut peer_urls: Vec<_> = url.into_iter().map(HttpUrl::to_string).collect();
        if given.is_none() {
            peer_urls.extend(
                known_peer_urls(meta)
                    .into_iter()
                    .filter(|known| Some(known) != url.map(HttpUrl::to_string).as_ref()),
            );
        }
        let listens: Vec<_> = config.listen_peer_urls.iter().map(HttpUrl::to_string).collect();
        // A stale flag must not invite peers to dial in plaintext.
        peer_urls.retain(|url| !is_downgrade(&listens, url));
        let run_id = rand::random_range(1..=u64::MAX);
        let is_given = given.is_some();
        let name = meta.name.clone();
        let contacts = Contacts::default();
        Self { name, run_id, stated, is_given, listens: listens.join(","), peer_urls, contacts }
    }

    /// Dials this member's own URLs while its peers reach it only through tunnels, until one works.
    pub(super) async fn test_urls(self, handle: NodeHandle, dialer: Dialer) {
        loop {
            self.contacts.until_unreached().await;
            let Ok(status) = handle.status().await else { return };
            let own = status.members.iter().filter(|member| member.id == status.header.node);
            let configured = own.flat_map(|own| &own.peer_urls);
            let urls: BTreeSet<_> =
                self.peer_urls.iter().chain(configured).filter(|url| is_tls_url(url)).collect();

            let mut failures = Vec::new();
            for url in urls {
                match self.dial_itself(&dialer, status.header, url).await {
                    Ok(()) => return self.contacts.dialed_itself(Ok(())),
                    Err(why) => failures.push(format!("{url}: {why}")),
                }
            }
            if failures.is_empty() {
                failures.push("it has no https:// peer URL: set --initial-advertise-peer-urls".to_owned());
            }
            self.contacts.dialed_itself(Err(failures.join("; ")));
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Retries until the cluster configuration has this member's current peer URL, and returns that URL.
    pub(super) async fn announce(self, handle: NodeHandle, dialer: Dialer) -> String {
        let mut rounds = 0_usize;
        loop {
            let mut refusals = Vec::new();
            match self.ask_the_leader(&handle, &dialer).await {
                Ok(Announcement::Done(peer_url)) => return peer_url,
                Ok(Announcement::Unreached(why)) => refusals.push(why),
                // The node is shutting down, so there is no need to announce its address.
                Err(RequestError::ShuttingDown) => return std::future::pending().await,
                Err(why) => refusals.push(why.to_string()),
            }
            let Ok(status) = handle.status().await else { return std::future::pending().await };
            let header = status.header;
            let (own, others): (Vec<_>, Vec<_>) =
                status.members.into_iter().partition(|member| member.id == header.node);
            let is_alone = others.is_empty();
            // Until this member is reached at the new URL, the peers try those that it sends in its handshakes.
            if let Some(moved) = &self.stated
                && self.is_only_at(&dialer, header, &own, &moved.peer_url).await
            {
                for MemberStatus { name, peer_urls, .. } in others {
                    let Some(url) = peer_urls.first() else { continue };
                    match moved.send(&dialer, &name, url).await {
                        Ok(()) => {
                            info!(peer_url = moved.peer_url, "peer URL updated in the cluster configuration");
                            return moved.peer_url.clone();
                        }
                        Err(why) => refusals.push(format!("{url}: {why}")),
                    }
                }
            }
            rounds += 1;
            // Nothing depends on the URL of a lone member, so one warning is enough.
            if is_alone && rounds > ROUNDS_TO_WARNING {
                tokio::time::sleep(LONE_PAUSE).await;
                continue;
            }
            if rounds % ROUNDS_TO_REMINDER == ROUNDS_TO_WARNING {
                self.warn_if_unreachable(&dialer, header, own, status.leader.is_some()).await;
                let why = refusals.join("; ");
                warn!(
                    peer_url = self.peer_urls.first().map(String::as_str),
                    why, "the cluster has not confirmed this member's address yet"
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Updates this member's peer URL through the leader, if it has changed.
    async fn ask_the_leader(
        &self,
        handle: &NodeHandle,
        dialer: &Dialer,
    ) -> Result<Announcement, RequestError> {
        handle.request(ClientRequest::Barrier, RequestOptions::with_timeout(LEADER_TIMEOUT)).await?;
        let status = handle.status().await.map_err(|_| RequestError::ShuttingDown)?;
        let has_peers = status.members.len() > 1;
        let own = status.members.into_iter().find(|member| member.id == status.header.node);
        let configured = own.map(|own| own.peer_urls).unwrap_or_default();
        let unchanged = Announcement::Done(configured.first().cloned().unwrap_or_default());
        let Some(moved) = &self.stated else { return Ok(unchanged) };
        let peer_url = moved.peer_url.clone();
        if configured.is_empty() || configured.contains(&peer_url) {
            return Ok(Announcement::Done(peer_url));
        }
        for url in &configured {
            if self.reach(dialer, status.header, url).await.is_ok() {
                if self.is_given {
                    warn!(
                        configured = url,
                        ignored = peer_url,
                        "--initial-advertise-peer-urls is out of date and is ignored: this member is reachable at its \
                         URL in the cluster configuration"
                    );
                }
                return Ok(Announcement::Done(url.clone()));
            }
        }
        if has_peers && is_downgrade(&configured, &peer_url) {
            self.warn_of_missing_tls(&configured);
            return Ok(unchanged);
        }
        let turns_on_tls = is_tls_url(&peer_url) && !configured.iter().any(|url| is_tls_url(url));
        match self.reach(dialer, status.header, &peer_url).await {
            Ok(()) => {}
            Err(why) if self.is_given || turns_on_tls => {
                return Ok(Announcement::Unreached(format!("{peer_url}: {why}")));
            }
            // The list is out of date, and the leader evidently reaches this member elsewhere.
            Err(_) => return Ok(unchanged),
        }
        info!(peer_url, "this member has moved: updating its peer URL in the cluster configuration");
        let peer_urls = vec![peer_url.clone()];
        let change =
            MemberChange::Update { member: status.header.node.to_string(), peer_urls, priority: None };
        handle.request(ClientRequest::ChangeMembers(vec![change]), RequestOptions::default()).await?;
        info!(peer_url, "peer URL updated in the cluster configuration");
        Ok(Announcement::Done(peer_url))
    }

    fn warn_of_missing_tls(&self, configured: &[String]) {
        warn!(
            looked_for = configured.join(","),
            listens = self.listens,
            "the cluster configuration has an https:// peer URL for this member: restart it with https:// in \
             --listen-peer-urls and with its peer certificates, or give it an http:// URL with `member update`"
        );
    }

    /// Warns if this member has no leader and is not reachable at any of its known peer URLs.
    async fn warn_if_unreachable(
        &self,
        dialer: &Dialer,
        header: Header,
        own: Vec<MemberStatus>,
        has_leader: bool,
    ) {
        let Some(own) = own.into_iter().next().filter(|_| !has_leader) else { return };
        if own.peer_urls.iter().any(|url| url.starts_with("https://")) && !self.listens.contains("https://") {
            self.warn_of_missing_tls(&own.peer_urls);
            return;
        }
        let mut looked_for = own.peer_urls;
        looked_for.extend(self.peer_urls.iter().cloned());
        looked_for.sort();
        looked_for.dedup();
        for url in &looked_for {
            match self.who_is_at(dialer, header, url).await {
                Ok(Occupant::This) => return,
                Ok(Occupant::Copy) => {
                    warn!(
                        url,
                        "another process runs with a copy of this data directory, and the cluster uses that process: \
                         stop this process permanently"
                    );
                    return;
                }
                Err(_) => {}
            }
        }
        warn!(
            looked_for = looked_for.join(","),
            listens = self.listens,
            "no leader can reach this member at its known peer URLs: make --listen-peer-urls match them, or set the \
             new URL with --initial-advertise-peer-urls; if all members have moved, list their current peer URLs in \
             --initial-cluster; if only a DNS record has changed, wait until caches expire"
        );
    }

    /// Whether this member is reachable at `url`, and at none of its URLs in the cluster configuration.
    async fn is_only_at(&self, dialer: &Dialer, header: Header, own: &[MemberStatus], url: &str) -> bool {
        for configured in own.iter().flat_map(|own| &own.peer_urls) {
            if self.reach(dialer, header, configured).await.is_ok() {
                return false;
            }
        }
        self.reach(dialer, header, url).await.is_ok()
    }

    /// Checks that a peer has reached this process at `url`, or that it reaches itself there.
    async fn reach(&self, dialer: &Dialer, own: Header, url: &str) -> Result<(), String> {
        if self.contacts.was_reached_at(url) {
            return Ok(());
        }
        self.dial_itself(dialer, own, url).await?;
        // That the member accepts its own certificate does not show that the other members with TLS do.
        self.contacts.uncontradicted_refusal().map_or(Ok(()), Err)
    }

    async fn dial_itself(&self, dialer: &Dialer, own: Header, url: &str) -> Result<(), String> {
        match self.who_is_at(dialer, own, url).await? {
            Occupant::This => Ok(()),
            Occupant::Copy => Err("another process runs there with a copy of this data directory".to_owned()),
        }
    }

    /// Determines which process listens at `url`: this one, or another with a copy of this member's data directory.
    /// Sends a request with this member's own id as the sender. The two processes reject it with different errors.
    async fn who_is_at(&self, dialer: &Dialer, own: Header, url: &str) -> Result<Occupant, String> {
        let channel = dialer.connect(&self.name, url).await.map_err(|error| wording::root_cause(&error))?;
        let asked = async {
            let node = own.node.get();
            let request = v1::MemberStatusRequest {
                cluster_id: own.cluster.get(),
                from: node,
                to: node,
                run_id: self.run_id,
                set_aside: false,
                samples_since_ms: None,
                traffic: false,
            };
            RaftClient::new(channel).status(request).await.err()
        };
        let Ok(Some(refusal)) = tokio::time::timeout(LEADER_TIMEOUT, asked).await else {
            return Err("this member does not respond there".to_owned());
        };
        match refusal.metadata().get(crate::peer::service::OCCUPANT).map(|occupant| occupant.as_bytes()) {
            Some(b"this") => Ok(Occupant::This),
            Some(b"copy") => Ok(Occupant::Copy),
            _ => Err(wording::status_message(&refusal)),
        }
    }
}

/// The result of an attempt to bring this member's peer URL up to date.
enum Announcement {
    /// The cluster configuration has this URL, and needs no change.
    Done(String),
    /// The member was not reached at its new URL, for this reason.
    Unreached(String),
}

/// Which process of this member listens at a probed URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Occupant {
    /// This process.
    This,
    /// Another process, running with a copy of this member's data directory.
    Copy,
}

/// Returns the metadata updated for a cluster configuration that lists this member at `peer_url`.
pub(super) fn known_at(peer_url: String, meta: Meta) -> Meta {
    if peer_url.is_empty() || known_peer_urls(&meta) == [peer_url.clone()] {
        return meta;
    }
    // A displaced node had stopped because its address belonged to another cluster's member. Now that it has a new
    // address, make it a regular member again, and restart its probation period, during which another such address
    // conflict would stop it.
    let state = if is_displaced(&meta) { DirectoryState::Member(alone_from_now()) } else { meta.state };
    Meta { state, peer_url: Some(peer_url), ..meta }
}
