//! Tokens that change while a client runs: those in a file, and those from a login.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use lograft_types::token;
use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;

use super::{Endpoint, Error, Options, RawClient, Reason, v1};

const LOGIN: &str = "/lograft.v1.Auth/Login";

/// How long a token file is assumed to be unchanged, and a refused password to be wrong.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// The `authorization` metadata of a request; `None` if it has no token.
pub(super) type Authorization = Option<AsciiMetadataValue>;

/// Supplies a client with a token, and with a new one when the cluster rejects it. Clones share the token.
#[derive(Clone)]
pub struct TokenSource(Arc<Shared>);

struct Shared {
    origin: Origin,
    /// Locked during a login, so that concurrent requests need only one.
    latest: Mutex<Option<Fetched>>,
}

#[derive(Clone, PartialEq)]
enum Origin {
    File { path: PathBuf, first_token: Authorization },
    Login(v1::LoginRequest),
}

struct Fetched {
    result: Result<Authorization, Error>,
    at: Instant,
}

impl TokenSource {
    /// Reads the token from a file, and follows its changes. While the file is missing or empty, the last token is used.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the file has no token now.
    pub fn file(path: impl Into<PathBuf>) -> Result<Self, Error> {
        let path = path.into();
        // The process may change its directory.
        let path = std::path::absolute(&path).unwrap_or(path);
        Ok(Self::new(Origin::File { first_token: read(&path)?, path }))
    }

    /// Logs in before the first request, and again whenever the login has ended. While auth is disabled, requests have
    /// no token.
    pub fn password(user: impl Into<String>, password: impl Into<String>) -> Self {
        let login = v1::LoginRequest { user: user.into(), password: password.into() };
        Self::new(Origin::Login(login))
    }

    pub(crate) fn unshared(&self) -> Self {
        Self::new(self.0.origin.clone())
    }

    fn new(origin: Origin) -> Self {
        Self(Arc::new(Shared { origin, latest: Mutex::default() }))
    }

    /// Returns the token to send. Looks for a new one if the current token is the one that a node has `rejected`.
    pub(super) async fn get(
        &self,
        client: &RawClient,
        rejected: Option<&Authorization>,
    ) -> Result<Authorization, Error> {
        if let Ok(latest) = self.0.latest.try_lock()
            && let Some(result) = self.reuse(latest.as_ref(), rejected)
        {
            return result;
        }

        // A caller may stop polling this future for a long time, so it must neither hold the lock nor queue for it.
        let (reply, replied) = oneshot::channel();
        tokio::spawn(self.clone().refresh(client.clone(), rejected.cloned(), reply));
        replied.await.map_err(|_| Error::closed())?
    }

    /// Returns the `latest` result, unless a new token is due.
    fn reuse(
        &self,
        latest: Option<&Fetched>,
        rejected: Option<&Authorization>,
    ) -> Option<Result<Authorization, Error>> {
        let Fetched { result, at } = latest?;
        let is_rejected = result.as_ref().is_ok_and(|token| Some(token) == rejected);
        let is_logged_in = result.is_ok() && matches!(self.0.origin, Origin::Login(_));
        (!is_rejected && (is_logged_in || at.elapsed() < RECHECK_AFTER)).then(|| result.clone())
    }

    /// Replies with a new token, which an earlier task may have fetched meanwhile.
    fn refresh(
        self,
        client: RawClient,
        rejected: Option<Authorization>,
        reply: oneshot::Sender<Result<Authorization, Error>>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut latest = self.0.latest.lock().await;
            if reply.is_closed() {
                return;
            }
            let result = match self.reuse(latest.as_ref(), rejected.as_ref()) {
                Some(result) => result,
                None => self.fetch(client, &mut latest).await,
            };
            drop(reply.send(result));
        })
    }

    async fn fetch(&self, client: RawClient, latest: &mut Option<Fetched>) -> Result<Authorization, Error> {
        let result = match &self.0.origin {
            Origin::File { path, first_token } => match (read(path), &*latest) {
                (Ok(token), _) => Ok(token),
                // The file is being replaced, or the process has dropped its privileges.
                (Err(_), Some(previous)) => previous.result.clone(),
                (Err(_), None) => Ok(first_token.clone()),
            },
            Origin::Login(login) => {
                let anonymous = RawClient { token_source: None, ..client };
                match anonymous.read::<v1::LoginResponse>(LOGIN, login).await {
                    Ok(response) => bearer(&response.token),
                    Err(error) if error.reason() == Some(Reason::AuthDisabled) => Ok(None),
                    Err(error) if error.is_transient() => return Err(error),
                    Err(refusal) => Err(refusal),
                }
            }
        };
        *latest = Some(Fetched { result: result.clone(), at: Instant::now() });
        result
    }
}

impl RawClient {
    /// Whether work that has begun should wait for the end of this error. A token file may be replaced a little after
    /// its token has expired.
    pub(crate) fn is_outage(&self, error: &Error) -> bool {
        error.is_transient() || self.token_source.is_some() && error.reason() == Some(Reason::TokenExpired)
    }
}

impl PartialEq for TokenSource {
    fn eq(&self, other: &Self) -> bool {
        self.0.origin == other.0.origin
    }
}

impl Eq for TokenSource {}

impl fmt::Debug for TokenSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("TokenSource").finish_non_exhaustive()
    }
}

fn read(path: &std::path::Path) -> Result<Authorization, Error> {
    bearer(&token::read(path).map_err(|why| Error::Invalid(why.into()))?)
}

pub(super) fn bearer(token: &str) -> Result<Authorization, Error> {
    let mut value = AsciiMetadataValue::try_from(format!("Bearer {token}"))
        .map_err(|_| Error::Invalid("invalid token: it must be one line of printable text".into()))?;
    value.set_sensitive(true);
    Ok(Some(value))
}

impl RawClient {
    /// Exchanges a password for a token, to be used as [`Options::token`]. The password is sent only where a token
    /// would be. [`TokenSource::password`] does this whenever it is necessary.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn login(options: &Options, login: v1::LoginRequest) -> Result<v1::LoginResponse, Error> {
        let client = Self::new(options)?;
        if !options.insecure_token {
            client.endpoints.iter().try_for_each(Endpoint::check_token_allowed)?;
        }
        client.read(LOGIN, &login).await
    }
}
