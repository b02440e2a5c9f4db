//! Fetches the keys of issuers, and stores them in the replicated state if they have changed.
//!
//! Each member fetches for itself: when it starts, every hour, and when a token names an unknown key. It requests only
//! URLs that an operator has set, or that the discovery document at such a URL names. A token never selects one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{
    Access, AccessChange, Command, Effect, FederationChange, Issuer, IssuerMetadata, KeySource, Outcome,
    Refusal, UserRef,
};
use lograft_node::{Consistency, ResponseBody};
use lograft_os::sync::lock;
use lograft_runtime::tasks::spawn;
use lograft_types::{Reason, quote};
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::jwt::{Jwt, parse_keys};
use crate::{Error, RequestContext, Service};

/// The name of the issuer that `--kubernetes-audience` adds.
pub(super) const KUBERNETES: &str = "kubernetes";

const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

/// The pause after a fetch has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The shortest time between two fetches, however many tokens name unknown keys.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// How often a node looks for fetches that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a fetch of the discovery document and the keys may take.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request waits for a fetch. It is less than a client's default timeout, so that the client gets the cause.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(4);

/// The longest URL of an issuer or of one of its endpoints.
pub(super) const MAX_URL_BYTES: usize = 2048;

/// An HTTP request to an identity provider.
#[derive(Default)]
pub struct ProviderRequest {
    /// An `https://` URL, or an `http://` URL on loopback. The environment must refuse any other.
    pub url: String,
    /// The CAs to trust; empty for those of the system.
    pub ca_pem: String,
    /// The `authorization` header.
    pub authorization: Option<String>,
    /// The URL-encoded body of a POST; `None` for a GET.
    pub form: Option<String>,
    /// Whether the request must not use a proxy.
    pub is_direct: bool,
}

/// The response to a [`ProviderRequest`].
pub struct ProviderResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body.
    pub body: Bytes,
}

/// How a pod reaches the API server of its Kubernetes.
pub struct KubernetesAccount {
    /// `https://HOST:PORT`.
    pub api_url: String,
    /// The CA of the API server.
    pub ca_pem: String,
    /// The token of the pod's service account.
    pub token: String,
}

/// The latest fetch from each issuer, by name.
#[derive(Debug, Default)]
pub(crate) struct Fetches(Mutex<BTreeMap<String, Fetch>>);

#[derive(Clone, Debug)]
struct Fetch {
    started: Instant,
    state: watch::Receiver<FetchState>,
}

#[derive(Clone, Debug)]
struct FetchState {
    is_running: bool,
    /// Why the latest fetch that has ended has failed.
    error: Option<String>,
}

impl Fetches {
    /// A warning for each issuer whose latest fetch has failed.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let fetches = lock(&self.0);
        let failed =
            fetches.iter().filter_map(|(name, fetch)| Some((name, fetch.state.borrow().error.clone()?)));
        failed.map(|(name, why)| format!("cannot refresh the keys of the issuer {name}: {why}")).collect()
    }
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
    #[serde(default)]
    authorization_endpoint: String,
    #[serde(default)]
    token_endpoint: String,
    userinfo_endpoint: Option<String>,
}

impl Service {
    /// Starts the fetches that are due. Never returns.
    pub(crate) async fn keep_issuer_keys(&self) {
        let mut changes = self.handle().feed().auth_changes();
        loop {
            if self.0.node.has_caught_up() {
                self.start_due_fetches();
            }
            let _ = timeout(POLL_INTERVAL, changes.changed()).await;
        }
    }

    fn start_due_fetches(&self) {
        let federation = self.federation();
        let discovered =
            federation.issuers.iter().filter(|(_, issuer)| issuer.key_source == KeySource::Discovery);
        let mut names: Vec<_> = discovered.map(|(name, _)| name.as_str()).collect();
        if self.0.kubernetes_audience.is_some() {
            names.push(KUBERNETES);
        }
        lock(&self.0.fetches.0).retain(|name, _| names.contains(&name.as_str()));

        for name in names {
            let has_failed =
                lock(&self.0.fetches.0).get(name).is_some_and(|fetch| fetch.state.borrow().error.is_some());
            let is_missing = self.0.node.auth().is_some() && !federation.issuers.contains_key(name);
            let interval = match (is_missing, has_failed) {
                (_, true) => RETRY_INTERVAL,
                (true, false) => MIN_INTERVAL,
                (false, false) => REFRESH_INTERVAL,
            };
            self.latest_fetch(name, interval);
        }
    }

    /// Starts a fetch, unless one is running or has started within `interval`. Returns the latest one.
    fn latest_fetch(&self, name: &str, interval: Duration) -> Fetch {
        let mut fetches = lock(&self.0.fetches.0);
        let mut error = None;
        if let Some(latest) = fetches.get(name) {
            let state = latest.state.borrow();
            if state.is_running || latest.started.elapsed() < interval {
                return latest.clone();
            }
            error = state.error.clone();
        }

        let (sender, state) = watch::channel(FetchState { is_running: true, error });
        let fetch = Fetch { started: Instant::now(), state };
        fetches.insert(name.to_owned(), fetch.clone());
        let service = self.clone();
        let issuer = name.to_owned();
        spawn(async move {
            let error = service.refresh(&issuer).await.err();
            if let Some(error) = error.as_ref().filter(|_| sender.borrow().error != error) {
                tracing::warn!(issuer, error, "cannot refresh the keys of an issuer");
            }
            sender.send_replace(FetchState { is_running: false, error });
        });
        fetch
    }

    /// Waits until the state has the keys that these issuers publish now.
    ///
    /// # Errors
    /// Fails with [`Reason::IssuerUnavailable`] unless a fetch from each has begun during the call, and has succeeded.
    pub(super) async fn await_fresh_keys(
        &self,
        context: &RequestContext,
        issuers: &[(&String, &Issuer)],
    ) -> Result<(), Error> {
        let called = Instant::now();
        let fetched = issuers.iter().filter(|(_, issuer)| issuer.key_source != KeySource::Given);
        let fetches: Vec<_> = fetched.map(|(name, _)| self.latest_fetch(name, MIN_INTERVAL)).collect();

        let mut problem = None;
        for Fetch { started, mut state } in fetches {
            let ended = state.wait_for(|state| !state.is_running);
            let ended = timeout_at(context.deadline.min(called + MAX_WAIT), ended).await;
            // The cause may name internal hosts, so only the status has it.
            if !matches!(ended, Ok(Ok(state)) if state.error.is_none()) {
                problem = Some("its issuer's keys cannot be fetched now: retry, and see `lograft doctor`");
            } else if started < called {
                problem.get_or_insert("its issuer had no other a few seconds ago: retry");
            }
        }
        match problem {
            Some(why) => Err(Error::rejected(
                Reason::IssuerUnavailable,
                format!("no known key has signed the token, and {why}"),
            )),
            None => Ok(()),
        }
    }

    async fn refresh(&self, name: &str) -> Result<(), String> {
        let (access, issuer, metadata) = if name == KUBERNETES {
            let account = self.0.environment.kubernetes_account()?;
            let (access, issuer) = self.register_kubernetes(&account).await?;
            (access, issuer, in_time(FETCH_TIMEOUT, self.fetch_kubernetes_keys(account)).await?)
        } else {
            let access = self.local_access().await?;
            let Some(issuer) = access.federation.issuers.get(name).cloned() else { return Ok(()) };
            if issuer.key_source != KeySource::Discovery {
                return Ok(());
            }
            let metadata = in_time(FETCH_TIMEOUT, self.discover(&issuer)).await?;
            (access, issuer, metadata)
        };

        let has_keys = !metadata.keys.is_empty();
        if metadata != issuer.metadata {
            let change = FederationChange::SetMetadata {
                name: name.to_owned(),
                replaces: issuer.digest(),
                metadata: metadata.clone(),
            };
            self.store_for_issuer(&access, change).await?;
            let stored = self.local_access().await?;
            if stored.federation.issuers.get(name).is_some_and(|issuer| issuer.metadata != metadata) {
                return Err("the issuer has changed during the fetch, which will be repeated".to_owned());
            }
        }
        if has_keys { Ok(()) } else { Err(NO_USABLE_KEY.to_owned()) }
    }

    /// Fetches an issuer's discovery document, and then its keys.
    pub(super) async fn discover(&self, issuer: &Issuer) -> Result<IssuerMetadata, String> {
        let get = |url| {
            self.get_document(ProviderRequest { url, ca_pem: issuer.ca_pem.clone(), ..Default::default() })
        };
        let url = format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/'));
        let document: Discovery = serde_json::from_slice(&get(url.clone()).await?)
            .map_err(|_| format!("{url} is not a discovery document with `issuer` and `jwks_uri`"))?;
        if document.issuer != issuer.url {
            return Err(format!(
                "it calls itself {}, and the URL must be exactly that",
                quote(&document.issuer)
            ));
        }

        // A remote issuer must not direct a node to its loopback, nor a browser to a script.
        let endpoint = |field: &str, url: String| {
            let is_secure = url.starts_with("https://")
                || url.starts_with("http://") && issuer.url.starts_with("http://");
            if is_secure && url.len() <= MAX_URL_BYTES {
                Ok(url)
            } else {
                Err(format!("its `{field}` is {}, which is not an https:// URL", quote(&url)))
            }
        };
        let mut metadata = IssuerMetadata::default();
        if issuer.client.is_some() {
            metadata.authorization_endpoint =
                endpoint("authorization_endpoint", document.authorization_endpoint)?;
            metadata.token_endpoint = endpoint("token_endpoint", document.token_endpoint)?;
            if let Some(url) = document.userinfo_endpoint {
                metadata.userinfo_endpoint = endpoint("userinfo_endpoint", url)?;
            }
        }
        let url = endpoint("jwks_uri", document.jwks_uri)?;
        metadata.keys =
            parse_keys(&get(url.clone()).await?).map_err(|why| format!("{}: {why}", quote(&url)))?;
        Ok(metadata)
    }

    /// Adds the issuer [`KUBERNETES`], unless the state has it with the URL that the node's own token names.
    async fn register_kubernetes(
        &self,
        account: &KubernetesAccount,
    ) -> Result<(Arc<Access>, Issuer), String> {
        let own = Jwt::parse(account.token.as_str().into())
            .map_err(|_| "the token of the pod's service account is not a projected token")?;
        let url = own.claims.issuer();
        let mut access = self.local_access().await?;
        if access.federation.issuers.get(KUBERNETES).is_none_or(|issuer| issuer.url != url) {
            let issuer =
                Issuer { url: url.to_owned(), key_source: KeySource::Kubernetes, ..Issuer::default() };
            let change =
                FederationChange::SetIssuer { name: KUBERNETES.to_owned(), issuer: Box::new(issuer) };
            self.store_for_issuer(&access, change).await?;
            access = self.local_access().await?;
        }
        let issuer = access.federation.issuers.get(KUBERNETES).cloned().ok_or("it was removed meanwhile")?;
        Ok((access, issuer))
    }

    async fn fetch_kubernetes_keys(&self, account: KubernetesAccount) -> Result<IssuerMetadata, String> {
        let request = ProviderRequest {
            url: format!("{}/openid/v1/jwks", account.api_url),
            ca_pem: account.ca_pem,
            authorization: Some(format!("Bearer {}", account.token)),
            form: None,
            is_direct: true,
        };
        Ok(IssuerMetadata {
            keys: parse_keys(&self.get_document(request).await?)?,
            ..IssuerMetadata::default()
        })
    }

    async fn get_document(&self, request: ProviderRequest) -> Result<Bytes, String> {
        let url = quote(&request.url);
        match self.0.environment.call_provider(request).await {
            Ok(ProviderResponse { status: 200, body }) => Ok(body),
            Ok(ProviderResponse { status, .. }) => Err(format!("{url} responded with HTTP status {status}")),
            Err(why) => Err(format!("{url}: {why}")),
        }
    }

    async fn local_access(&self) -> Result<Arc<Access>, String> {
        let read = self.0.node.read_access(Consistency::Serializable).await;
        read.map(|(access, _)| access).map_err(|error| error.to_string())
    }

    /// Makes a change on the node's own initiative. While auth is enabled, that needs the name of an operator.
    async fn store_for_issuer(&self, access: &Access, change: FederationChange) -> Result<(), String> {
        let mut command = Command::Access(AccessChange::Federation(change.clone()));
        if let Some((operator, _)) = access.operators().next().filter(|_| access.enabled) {
            command = Command::Authenticated(UserRef::User(operator.clone()), Box::new(command));
        }

        let failed = |error: Error| format!("the cluster cannot store them: {error}");
        let response = self.0.node.write_own(command).await.map_err(|error| failed(error.into()))?;
        match response.body {
            // Another member has stored what it has fetched, or an operator has replaced the issuer.
            ResponseBody::Applied(Outcome { effect: Effect::Refused(Refusal::NoIssuer(_)), .. }) => {}
            ResponseBody::Applied(Outcome { effect: Effect::Refused(refusal), .. }) => {
                return Err(failed((&refusal).into()));
            }
            _ => self.0.audit.issuer_change(&change, response.header.revision),
        }
        self.0.node.confirm().await.map_err(failed)
    }
}

/// Why an issuer's keys are of no use.
pub(super) const NO_USABLE_KEY: &str =
    "there is no key for signatures with RSA of at least 2,048 bits, P-256, P-384 or Ed25519";

pub(super) async fn in_time<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    timeout(limit, call).await.unwrap_or_else(|_| Err(format!("no response within {} s", limit.as_secs())))
}
