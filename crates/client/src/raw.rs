//! The client for the messages of the gRPC API, with failover and retries.

mod attempt;
mod backoff;
mod call;
mod endpoint;
mod failure;
mod history;
mod inspect;
mod known_cluster;
mod lease;
mod pipeline;
mod probe;
mod token_source;
mod watch;
mod write;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lograft_net::wording;
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout};

use backoff::Backoff;
use call::{Call, Responses, decode};
use endpoint::Endpoint;
use failure::Failure;
pub use history::Undo;
use token_source::Authorization;
pub use token_source::TokenSource;
pub use watch::RawWatch;
pub(crate) use watch::{Received, whole_revision};

use crate::lifetime::Lifetime;
use crate::retry::Logger;
use crate::{Cause, Error, Level, Reason, TlsFiles, v1};

/// After this delay, an attempt is also started on the next endpoint. A healthy endpoint responds in a tenth of this
/// time, and an election takes several times as long.
const SLOW_AFTER: Duration = Duration::from_millis(300);

/// The delay before the next attempt if an endpoint has not even completed its connection.
const SLOW_CONNECTION_AFTER: Duration = Duration::from_millis(50);
const _: () = assert!(SLOW_CONNECTION_AFTER.as_millis() < SLOW_AFTER.as_millis());

/// Longer timeouts are reduced to this, so that deadlines cannot overflow. gRPC cannot express much more.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

/// The timeout for each chunk of a backup.
pub const CHUNK_WITHIN: Duration = Duration::from_secs(60);

/// The cluster's endpoints and the timeouts.
#[derive(Clone, PartialEq, Eq)]
pub struct Options {
    /// `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`, tried in this order.
    pub endpoints: Vec<String>,
    /// The files for endpoints with `https://`.
    pub tls: TlsFiles,
    /// The bearer token, needed if auth is enabled and no client certificate identifies the user. It is sent only over
    /// TLS or loopback.
    pub token: Option<String>,
    /// A token file or a password, instead of a fixed [`Self::token`].
    pub token_source: Option<TokenSource>,
    /// Allows sending the token to remote `http://` endpoints in plain text. Use this only if the connection is
    /// encrypted by other means.
    pub insecure_token: bool,
    /// The timeout for the TCP connection to one endpoint, and again for the handshake up to the node's first bytes.
    /// Only [`Self::command_timeout`] limits the DNS lookup.
    pub dial_timeout: Duration,
    /// The timeout for a call, including connecting.
    pub command_timeout: Duration,
    /// Whether to give each write a request id, so that it can be retried if its response is lost. Without an id, a
    /// lost response results in an unknown outcome.
    pub request_ids: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            tls: TlsFiles::default(),
            token: None,
            token_source: None,
            insecure_token: false,
            dial_timeout: Duration::from_secs(2),
            command_timeout: Duration::from_secs(5),
            request_ids: true,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The token is left out.
        let mut options = formatter.debug_struct("Options");
        options.field("endpoints", &self.endpoints).field("tls", &self.tls).finish_non_exhaustive()
    }
}

/// The path of the Status RPC.
const STATUS: &str = "/lograft.v1.Cluster/Status";

/// The result from each endpoint, with the endpoint's address as configured.
pub type Answers<A> = Vec<(String, Result<A, Error>)>;

/// A client that takes and returns the messages in [`v1`]; see [`Client::raw`](crate::Client::raw).
///
/// Concurrent calls and clones share one connection per endpoint. Lease keep-alives share a second connection.
/// Concurrent Gets, Sets, Deletes and transactions are batched on one stream of the first connection.
#[derive(Clone, Debug)]
pub struct RawClient {
    endpoints: Arc<[Endpoint]>,
    /// The same endpoints, with separate connections for leases and locks, so that an unread watch cannot block them.
    keepers: Arc<[Endpoint]>,
    pub(crate) command_timeout: Duration,
    request_ids: bool,
    /// The fixed token, if there is no `token_source`.
    authorization: Authorization,
    token_source: Option<TokenSource>,
    /// The index of the endpoint that a call tries first.
    in_use: Arc<AtomicUsize>,
    /// The highest revision seen in any write response.
    seen_revision: Arc<AtomicU64>,
    /// Whether the cluster has refused a new request id because of its deadline.
    clock_is_behind: Arc<AtomicBool>,
    /// The cluster that requests are meant for.
    cluster: Arc<known_cluster::KnownCluster>,
    /// The message of the writes that have none of their own.
    pub(crate) message: Option<Arc<str>>,
    pub(crate) logger: Logger,
    pub(crate) lifetime: Arc<Lifetime>,
}

impl RawClient {
    /// Creates a client, which connects when first used.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no endpoint or one is not a valid address.
    pub fn new(options: &Options) -> Result<Self, Error> {
        if options.endpoints.is_empty() {
            return Err(Error::Invalid("no endpoint was given".into()));
        }
        let resolver = lograft_net::Resolver::default();
        let parse =
            |address: &String| Endpoint::parse(address, options.dial_timeout, &options.tls, &resolver);
        let parse_all = || options.endpoints.iter().map(parse).collect::<Result<Arc<[Endpoint]>, _>>();
        let endpoints = parse_all()?;
        let keepers = parse_all()?;
        if options.tls.are_given() && !endpoints.iter().any(Endpoint::is_tls) {
            let why = "TLS files are set (by flags, or LOGRAFT_CACERT, LOGRAFT_CERT and LOGRAFT_KEY), but no endpoint uses \
                       https://: use https://HOST:PORT, or unset the TLS files";
            return Err(Error::Invalid(why.into()));
        }
        let has_secret = options.token.is_some() || options.token_source.is_some();
        if has_secret && !options.insecure_token {
            endpoints.iter().try_for_each(Endpoint::check_token_allowed)?;
        }
        let authorization = match (&options.token, &options.token_source) {
            (Some(_), Some(_)) => {
                return Err(Error::Invalid("both a token and a token source are set".into()));
            }
            (Some(token), None) => token_source::bearer(token)?,
            (None, _) => None,
        };
        Ok(Self {
            endpoints,
            keepers,
            authorization,
            token_source: options.token_source.clone(),
            command_timeout: options.command_timeout.min(MAX_TIMEOUT),
            request_ids: options.request_ids,
            in_use: Arc::default(),
            seen_revision: Arc::default(),
            clock_is_behind: Arc::default(),
            cluster: Arc::default(),
            message: None,
            logger: Logger::default(),
            lifetime: Arc::default(),
        })
    }

    /// Returns a client with its own connections, for use on another runtime.
    pub(crate) fn reconnected(&self) -> Self {
        let resolver = lograft_net::Resolver::default();
        let endpoints = || self.endpoints.iter().map(|endpoint| endpoint.unconnected(&resolver)).collect();
        Self { endpoints: endpoints(), keepers: endpoints(), ..self.clone() }
    }

    /// Passes log messages to a callback instead of `tracing`. A warning reports that something is no longer current,
    /// an informational message that it has recovered, and a debug message that a write is retried.
    #[must_use]
    pub fn with_logger(self, log: impl Fn(Level, &str) + Send + Sync + 'static) -> Self {
        Self { logger: Logger(Some(Arc::new(log))), ..self }
    }

    /// Reads one key, as of `get.revision` if that is set.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, get: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        self.read("/lograft.v1.Kv/Get", &get).await
    }

    /// Lists keys in order, as of `list.revision` if that is set. To read more than one page, use [`Self::list_page`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn list(&self, list: v1::ListRequest) -> Result<v1::ListResponse, Error> {
        self.read("/lograft.v1.Kv/List", &list).await
    }

    /// Returns all roles, users and tokens. With auth enabled, this requires an operator role.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn show_auth(&self) -> Result<v1::ShowAuthResponse, Error> {
        self.read("/lograft.v1.Auth/Show", &v1::ShowAuthRequest {}).await
    }

    /// Returns the caller's user and permissions.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, Error> {
        self.read("/lograft.v1.Auth/WhoAmI", &v1::WhoAmIRequest {}).await
    }

    /// Returns the issuers through which people can sign in.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn providers(&self) -> Result<v1::ProvidersResponse, Error> {
        self.read("/lograft.v1.Auth/Providers", &v1::ProvidersRequest {}).await.map_err(Error::for_new_method)
    }

    /// Ends the login whose token this client has.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if the login may or may not have ended.
    pub async fn logout(&self) -> Result<v1::LogoutResponse, Error> {
        self.write("/lograft.v1.Auth/Logout", v1::LogoutRequest {}).await
    }

    /// Replaces the caller's own password, and ends the caller's logins.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if the password may or may not have changed.
    pub async fn change_password(
        &self,
        request: v1::ChangePasswordRequest,
    ) -> Result<v1::ChangeAuthResponse, Error> {
        self.write("/lograft.v1.Auth/ChangePassword", request).await.map_err(Error::for_new_method)
    }

    /// Enables or disables auth, or changes a role, user, token, issuer or binding.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if the change may or may not have been made.
    pub async fn change_auth(
        &self,
        change: v1::change_auth_request::Change,
    ) -> Result<v1::ChangeAuthResponse, Error> {
        self.write("/lograft.v1.Auth/Change", v1::ChangeAuthRequest { change: Some(change) }).await
    }

    /// Takes a snapshot on the first endpoint that responds. [`Options::command_timeout`] limits the wait.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::Failed`], the node may still be writing the snapshot.
    pub async fn snapshot(&self) -> Result<v1::SnapshotResponse, Error> {
        let call = Call::unary("/lograft.v1.Cluster/Snapshot");
        decode(self.call_once(call, &v1::SnapshotRequest {}).await?.1)
    }

    /// Starts a scrub if `since_time_ms` is 0, and returns its progress. Use a client with a single endpoint.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn verify(&self, since_time_ms: u64) -> Result<v1::VerifyResponse, Error> {
        self.read("/lograft.v1.Cluster/Verify", &v1::VerifyRequest { since_time_ms }).await
    }

    /// Transfers leadership to the member with the name or id `to`, or to the best up-to-date voter if `to` is empty.
    /// The request is never sent to two endpoints concurrently.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn transfer_leadership(&self, to: String) -> Result<v1::TransferLeadershipResponse, Error> {
        let call = Call::unary("/lograft.v1.Cluster/TransferLeadership");
        decode(self.call_once(call, &v1::TransferLeadershipRequest { to }).await?.1)
    }

    /// Changes the membership. A change that may have been applied is never retried.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if the change may or may not have been made.
    pub async fn member_change(
        &self,
        changes: Vec<v1::MemberChange>,
    ) -> Result<v1::MemberChangeResponse, Error> {
        self.write("/lograft.v1.Cluster/MemberChange", v1::MemberChangeRequest { changes }).await
    }

    /// Lists the members. With `serializable`, returns the endpoint's local view, which may be stale.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn member_list(&self, serializable: bool) -> Result<v1::MemberListResponse, Error> {
        self.read("/lograft.v1.Cluster/MemberList", &v1::MemberListRequest { serializable }).await
    }

    /// Starts a backup on the first endpoint that responds. [`Options::command_timeout`] limits how long the node may
    /// take to begin, but not the transfer of the chunks.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn backup(&self, serializable: bool) -> Result<Chunks, Error> {
        self.backup_with(v1::BackupRequest { serializable, stamped: true, etcd_format: false }).await
    }

    /// Like [`Self::backup`], with all options.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn backup_with(&self, request: v1::BackupRequest) -> Result<Chunks, Error> {
        let call = Call::streaming("/lograft.v1.Cluster/Backup");
        let (at, stream) = self.call_once(call, &request).await?;
        Ok(Chunks { stream, address: self.endpoints[at].address().to_owned() })
    }

    /// Fetches the status of every endpoint concurrently. The results are in endpoint order.
    pub async fn statuses(&self) -> Answers<v1::StatusResponse> {
        self.each(STATUS, &v1::StatusRequest::default()).await
    }

    /// Like [`Self::statuses`], but each node also reports the status that it fetched from the other members.
    pub async fn statuses_with_others(&self) -> Answers<v1::StatusResponse> {
        self.each(STATUS, &v1::StatusRequest { others: true }).await
    }

    /// Checks concurrently whether each endpoint is ready and accepts writes.
    pub async fn healths(&self) -> Answers<v1::HealthResponse> {
        self.each("/lograft.v1.Cluster/Health", &v1::HealthRequest {}).await
    }

    /// Sends the request to all endpoints concurrently.
    async fn each<A: Message + Default>(&self, method: &'static str, message: &impl Message) -> Answers<A> {
        let answers = self.each_encoded(Call::unary(method), message.encode_to_vec().into()).await;
        answers.into_iter().map(|(address, answer)| (address, answer.and_then(decode))).collect()
    }

    fn each_encoded(&self, call: Call<Bytes>, message: Bytes) -> BoxFuture<'_, Answers<Bytes>> {
        let deadline = self.deadline();
        let ask = move |at: usize| {
            let message = message.clone();
            async move {
                let address = self.endpoints[at].address();
                let answer = self.ask(at, call, message, deadline).await;
                (address.to_owned(), answer.map_err(|failure| Error::from_read(&[(address, failure)])))
            }
        };
        futures_util::future::join_all((0..self.endpoints.len()).map(ask)).boxed()
    }

    /// Sends a read and decodes the first successful response from any endpoint.
    async fn read<A: Message + Default>(
        &self,
        method: &'static str,
        message: &impl Message,
    ) -> Result<A, Error> {
        let message = message.encode_to_vec().into();
        decode(self.read_encoded(self.deadline(), Call::unary(method), message).await?)
    }

    fn read_encoded(
        &self,
        deadline: Instant,
        call: Call<Bytes>,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, Error>> {
        let reading = async move {
            let ask = |at: usize| self.ask(at, call, message.clone(), deadline).boxed();
            let mut backoff = Backoff::new(deadline);
            let mut was_refused = false;
            loop {
                let failures = match self.race(deadline, &[], ask).await {
                    Ok((_, answer)) => {
                        self.cluster.responded(call::cluster_of(&answer));
                        return Ok(answer);
                    }
                    Err(failures) => failures,
                };
                for (_, failure) in &failures {
                    backoff.note_hint(failure);
                }
                // Retry only if some node has rejected the read temporarily, or a connection broke.
                was_refused |= failures.iter().any(|(_, failure)| failure.is_transient_rejection());
                if !(was_refused || backoff.may_reconnect(&failures)) || !backoff.next().await {
                    return Err(Error::from_read(&failures));
                }
            }
        };
        reading.boxed()
    }

    /// Tries the endpoints sequentially, and returns the first response with the index of its endpoint. Used for
    /// expensive requests, which must not run on two nodes at once.
    async fn call_once<A>(&self, call: Call<A>, message: &impl Message) -> Result<(usize, A), Error> {
        let deadline = self.deadline();
        let message = Bytes::from(message.encode_to_vec());
        let mut failures = Vec::new();
        let mut asked = Vec::new();
        let mut backoff = Backoff::new(deadline);
        while asked.len() < self.endpoints.len() {
            // Connecting is cheap, so race the connections: a slow endpoint must not delay the others.
            let connect = |at: usize| self.endpoints[at].connection(deadline).boxed();
            let at = match self.race(deadline, &asked, connect).await {
                Ok((at, _)) => at,
                Err(closed) if asked.is_empty() && backoff.may_reconnect(&closed) && backoff.next().await => {
                    continue;
                }
                Err(unreachable) => {
                    failures.extend(unreachable);
                    break;
                }
            };
            asked.push(at);
            match self.ask(at, call, message.clone(), deadline).await {
                Ok(answer) => return Ok((at, answer)),
                Err(failure) => {
                    backoff.note_hint(&failure);
                    if failure.is_rate_limited() && backoff.next().await {
                        asked.pop();
                        continue;
                    }
                    let should_continue = failure.another_may_serve();
                    failures.push((self.endpoints[at].address(), failure));
                    if !should_continue || deadline <= Instant::now() {
                        break;
                    }
                    self.fail_over(at);
                }
            }
        }
        Err(Error::from_read(&failures))
    }

    /// Tries the endpoints in turn until one accepts a streaming call or the command timeout expires.
    async fn open_stream(
        &self,
        call: Call<Responses>,
        message: &impl Message,
    ) -> Result<(usize, Responses), Error> {
        let mut backoff = Backoff::new(self.deadline());
        loop {
            match self.call_once(call, message).await {
                Err(error) if error.is_transient() && backoff.next().await => {}
                answer => return answer,
            }
        }
    }

    /// Tries endpoints until one succeeds, starting with the current one and skipping those in `except`. The next
    /// attempt starts when one fails or is slow, because an endpoint may hang. Returns the index of the first endpoint
    /// that succeeds, which becomes the current one.
    ///
    /// `attempt` may run for several endpoints at a time. Those still running when the race is decided are dropped.
    async fn race<'a, T: 'a>(
        &'a self,
        deadline: Instant,
        except: &[usize],
        attempt: impl Fn(usize) -> BoxFuture<'a, Result<T, Failure>>,
    ) -> Result<(usize, T), Vec<(&'a str, Failure)>> {
        let count = self.endpoints.len();
        let first = self.in_use.load(Ordering::Relaxed);
        let mut untried = (0..count).map(|step| (first + step) % count).filter(|at| !except.contains(at));
        let mut running: FuturesUnordered<BoxFuture<'a, (usize, Result<T, Failure>)>> =
            FuturesUnordered::new();
        let mut tried: Vec<(usize, Option<Failure>)> = Vec::new();
        let timeout_failure = loop {
            if let Some(at) = untried.next() {
                tried.push((at, None));
                running.push(attempt(at).map(move |outcome| (at, outcome)).boxed());
            }
            let left = untried.clone().count() as u32;
            let now = Instant::now();
            let time_slice = deadline.saturating_duration_since(now) / (left + 2);
            let latest = tried.last().map(|(at, _)| &self.endpoints[*at]);
            // A connected endpoint further on is one that the client is leaving. It must not win against a distant one.
            let is_leaving = untried.clone().any(|at| self.endpoints[at].is_connected());
            let is_slow = async {
                sleep_until(now + SLOW_CONNECTION_AFTER.min(time_slice)).await;
                if is_leaving || latest.is_some_and(Endpoint::is_connected) {
                    sleep_until(now + SLOW_AFTER.min(time_slice)).await;
                }
            };
            tokio::select! {
                biased;
                Some((at, outcome)) = running.next() => match outcome {
                    Ok(done) => {
                        self.in_use.store(at, Ordering::Relaxed);
                        return Ok((at, done));
                    }
                    Err(failure) => {
                        let should_continue = failure.another_may_serve();
                        if let Some((_, outcome)) = tried.iter_mut().find(|(tried, _)| *tried == at) {
                            *outcome = Some(failure);
                        }
                        if !should_continue || (left == 0 && running.is_empty()) {
                            break None;
                        }
                        if left > 0 && deadline <= Instant::now() {
                            break Some(Failure::Silent(self.command_timeout));
                        }
                    }
                },
                () = sleep_until(deadline) => break Some(Failure::Silent(self.command_timeout)),
                () = is_slow, if left > 0 => {}
            }
        };
        // If the answer of one endpoint decided the race, leave out those that had not responded yet.
        let named = |(at, failure): (usize, Option<Failure>)| {
            Some((self.endpoints[at].address(), failure.or_else(|| timeout_failure.clone())?))
        };
        Err(tried.into_iter().filter_map(named).collect())
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.command_timeout
    }

    /// Makes the next call begin with the next endpoint, unless another call has switched already.
    fn fail_over(&self, at: usize) {
        let next = (at + 1) % self.endpoints.len();
        // The exchange fails if another call has already failed over.
        let _ = self.in_use.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// The chunks of a backup, in order.
#[derive(Debug)]
pub struct Chunks {
    stream: Responses,
    address: String,
}

impl Chunks {
    /// The next chunk; `None` at the end of the stream. It waits at most [`CHUNK_WITHIN`].
    ///
    /// # Errors
    /// Returns [`Error::Failed`] if the stream was interrupted or timed out.
    pub async fn next(&mut self) -> Result<Option<v1::BackupChunk>, Error> {
        match timeout(CHUNK_WITHIN, self.stream.next()).await {
            Ok(Ok(chunk)) => Ok(chunk),
            // Only a transport error has a source. Name the node, or "broken pipe" would seem to mean the output file.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                let why = format!(
                    "backup interrupted: lost the connection to {} ({}); retry, or use another node",
                    self.address,
                    wording::status_message(&status)
                );
                Err(Error::Failed(why.into()))
            }
            Ok(Err(status)) => Err(Error::Failed(wording::status_message(&status).into())),
            Err(_) => {
                let seconds = CHUNK_WITHIN.as_secs();
                Err(Error::Failed(format!("backup stalled: no data received for {seconds} s").into()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_never_sent_over_an_insecure_connection() {
        let connect = |endpoint: &str, insecure_token| {
            let endpoints = vec!["127.0.0.1:1".to_owned(), endpoint.to_owned()];
            let token = Some("lograft_x".to_owned());
            RawClient::new(&Options { endpoints, token, insecure_token, ..Options::default() })
        };
        for here in ["127.0.0.1:2379", "http://localhost:2379", "[::1]:2379"] {
            assert!(connect(here, false).is_ok(), "{here}");
        }
        for elsewhere in ["10.0.0.1:2379", "http://n1:2379", "http://localhost.example:2379"] {
            let refused = connect(elsewhere, false).expect_err(elsewhere).to_string();
            assert!(refused.contains(elsewhere) && refused.contains("https://"), "{refused}");
            assert!(connect(elsewhere, true).is_ok(), "{elsewhere}");
        }
    }

    #[tokio::test]
    async fn neither_the_first_attempt_nor_the_one_after_a_failure_waits_for_a_timer() {
        let endpoints = vec!["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()];
        let client = RawClient::new(&Options { endpoints, ..Options::default() }).unwrap();
        let attempt = |at| {
            let outcome = if at == 0 { Err(Failure::unreachable("")) } else { Ok(()) };
            std::future::ready(outcome).boxed()
        };
        assert!(matches!(client.race(client.deadline(), &[], attempt).now_or_never(), Some(Ok((1, ())))));
    }

    #[test]
    fn a_request_is_not_sent_again_if_no_node_could_answer_it_in_time() {
        let mut backoff = Backoff::new(Instant::now() + Duration::from_secs(60));
        assert!(backoff.has_time());
        // This much time remains after a node has timed out waiting for a leader.
        backoff.deadline = Instant::now() + Duration::from_millis(250);
        assert!(!backoff.has_time());
    }
}
