//! The client and its configuration.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use crate::{Credentials, Error, Options, RawClient, TlsFiles, TokenSource};

/// A client of a Lograft cluster.
///
/// Cloning is cheap, and clones share their connections, so a program needs only one. The client connects when it is
/// first used, and needs a Tokio runtime from then on.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) raw: RawClient,
}

impl Client {
    /// Creates a client for a comma-separated list of `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`.
    ///
    /// ```
    /// let client = lograft_client::Client::connect("n1:2379,n2:2379,n3:2379")?;
    /// # Ok::<(), lograft_client::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Invalid`] if the list is empty or has an invalid address.
    pub fn connect(endpoints: &str) -> Result<Self, Error> {
        Self::builder().endpoints(endpoints).build()
    }

    /// Creates a client from the environment variables of the command line; see [`ClientBuilder::env`].
    ///
    /// # Errors
    /// As for [`ClientBuilder::build`].
    pub fn from_env() -> Result<Self, Error> {
        Self::builder().env().build()
    }

    /// Returns a builder for a client with TLS, a token or other timeouts.
    ///
    /// ```no_run
    /// let client = lograft_client::Client::builder()
    ///     .endpoints("https://n1:2379,https://n2:2379")
    ///     .ca_certificate("ca.pem")
    ///     .token_file("app.token")
    ///     .build()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns the client for the messages of the gRPC API, which covers every RPC and option. It shares this client's
    /// connections, and follows the same rules for failover and retries.
    pub const fn raw(&self) -> &RawClient {
        &self.raw
    }
}

impl From<RawClient> for Client {
    fn from(raw: RawClient) -> Self {
        Self { raw }
    }
}

/// Configures a [`Client`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ClientBuilder {
    options: Options,
    /// Why the credentials cannot be used.
    credentials_error: Option<Error>,
}

impl ClientBuilder {
    /// Sets the nodes, as for [`Client::connect`]. They are tried in this order. The default is `127.0.0.1:2379`.
    pub fn endpoints(mut self, endpoints: &str) -> Self {
        let each = endpoints.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty());
        self.options.endpoints = each.map(str::to_owned).collect();
        self
    }

    /// Sets the bearer token, without any whitespace around it. It is sent only over TLS or loopback.
    pub fn token(self, token: impl AsRef<str>) -> Self {
        self.credentials(Credentials::Token(token.as_ref().to_owned()))
    }

    /// Reads the token from a file, and again when the file changes.
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        self.credentials(Credentials::TokenFile(path.into()))
    }

    /// Logs in with a password, and again whenever the login has ended. It is sent only over TLS or loopback.
    pub fn password(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials(Credentials::Password { user: user.into(), password: password.into() })
    }

    fn credentials(self, credentials: Credentials) -> Self {
        match credentials.into_options() {
            Ok(Options { token, token_source, .. }) => {
                Self { options: Options { token, token_source, ..self.options }, credentials_error: None }
            }
            Err(error) => Self { credentials_error: Some(error), ..self },
        }
    }

    /// Allows sending the token to remote `http://` endpoints. Use this only if the network is otherwise encrypted.
    pub const fn insecure_token(mut self) -> Self {
        self.options.insecure_token = true;
        self
    }

    /// Trusts the CA certificates in this PEM file, instead of the system's root certificates.
    pub fn ca_certificate(mut self, path: impl Into<PathBuf>) -> Self {
        self.options.tls.cacert = Some(path.into());
        self
    }

    /// Sets the PEM files of the client certificate and its key. Each new connection reads them again.
    pub fn identity(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.options.tls.cert = Some(certificate.into());
        self.options.tls.key = Some(key.into());
        self
    }

    /// Sets the time limit of a request, including failover and retries. The default is 5 seconds.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.options.command_timeout = timeout;
        self
    }

    /// Sets the time limit for connecting to one endpoint, and again for its handshake. The default is 2 seconds.
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.options.dial_timeout = timeout;
        self
    }

    /// Applies `LOGRAFT_ENDPOINTS`, `LOGRAFT_CACERT`, `LOGRAFT_CERT`, `LOGRAFT_KEY` and [`Credentials::from_env`]. A
    /// variable that is unset or empty leaves its setting unchanged.
    pub fn env(mut self) -> Self {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        if let Some(endpoints) = variable("LOGRAFT_ENDPOINTS") {
            self = self.endpoints(&endpoints.to_string_lossy());
        }
        match Credentials::from_env() {
            Ok(Credentials::None) => {}
            Ok(credentials) => self = self.credentials(credentials),
            Err(error) => self.credentials_error = Some(error),
        }
        let TlsFiles { cacert, cert, key } = &mut self.options.tls;
        for (name, path) in [("LOGRAFT_CACERT", cacert), ("LOGRAFT_CERT", cert), ("LOGRAFT_KEY", key)] {
            *path = variable(name).map(PathBuf::from).or(path.take());
        }
        self
    }

    /// Creates the client.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an endpoint, a TLS file or the token is invalid, or the token would be sent unencrypted.
    pub fn build(self) -> Result<Client, Error> {
        if let Some(error) = self.credentials_error {
            return Err(error);
        }
        // The clients of a cloned builder share no lock, because one may run in a forked child.
        let token_source = self.options.token_source.as_ref().map(TokenSource::unshared);
        RawClient::new(&Options { token_source, ..self.options }).map(Client::from)
    }
}
