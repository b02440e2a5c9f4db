//! Arguments shared by several subcommands.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::builder::{BoolishValueParser, OsStringValueParser, PathBufValueParser, TypedValueParser};
use clap::{Args, ValueEnum};
use lograft_client::{Credentials, HttpUrl, Options, TlsFiles};
use lograft_config::parse_duration;
use lograft_types::file;

use super::exit::Failure;
use super::terminal::output::{quoted, quoted_bytes};

pub const EXIT_CODES: &str = "\
Exit codes:
  0    success (a missing key is not an error: nothing is printed)
  1    failure; stderr gives the reason, and reports if the outcome of a write is unknown
  2    no endpoint accepted a connection
  3    invalid input (a key too long, a file that cannot be read, not a data directory)
  4    `get --fail` or `ttl`: key not found
  5    interrupted; or an endpoint does not respond or is starting (`status`), or is unhealthy (`health`)
  6    `serve`: the node was removed or superseded, or its data directory is a stale copy; do not restart it
  7    `lock` or `elect`: still held by another client after --command-timeout, or with --no-wait
  8    a condition failed: --if-mod-revision, --if-value, --if-lease, a `txn` comparison, an `edit` conflict
  9    `import`, `cp` or `mv` with --dry-run --exit-code: a key, a type or a schema would change
  128  bad arguments or configuration";

/// Connection and output flags of the client subcommands.
#[derive(Clone, Debug, Args)]
pub struct ClientArgs {
    /// Client addresses of the nodes; the next one is tried if an endpoint is unreachable or slow
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        env = "LOGRAFT_ENDPOINTS",
        value_parser = Endpoints::parse,
        default_value = DEFAULT_ENDPOINT
    )]
    pub endpoints: Endpoints,
    /// CA certificates for verifying https:// endpoints (PEM)
    #[arg(long, value_name = "FILE", env = "LOGRAFT_CACERT", value_parser = OsStringValueParser::new())]
    pub cacert: Option<OsString>,
    /// Client certificate for mutual TLS (PEM)
    #[arg(long = "cert", value_name = "FILE", env = "LOGRAFT_CERT", value_parser = OsStringValueParser::new())]
    pub own_cert: Option<OsString>,
    /// Private key of the client certificate (PEM)
    #[arg(long = "key", value_name = "FILE", env = "LOGRAFT_KEY", value_parser = OsStringValueParser::new())]
    pub own_key: Option<OsString>,
    /// File containing the authentication token [default: LOGRAFT_TOKEN_FILE, or the token in LOGRAFT_TOKEN]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Log in as this user, with the password in LOGRAFT_PASSWORD or from a prompt; --token-file overrides it
    #[arg(long, value_name = "NAME", env = unless_empty("LOGRAFT_USERNAME"))]
    pub username: Option<String>,
    /// Allow sending the token or password over http:// to remote hosts; use only if the network is otherwise encrypted
    #[arg(long, env = unless_empty("LOGRAFT_INSECURE_TOKEN"), value_parser = BoolishValueParser::new())]
    pub insecure_token: bool,
    /// Output format: simple, json or table
    #[arg(short = 'w', long, value_name = "FORMAT", value_enum, default_value_t = Format::Simple)]
    #[arg(env = unless_empty("LOGRAFT_WRITE_OUT"), hide_possible_values = true)]
    pub write_out: Format,
    /// Request timeout [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[arg(env = unless_empty("LOGRAFT_COMMAND_TIMEOUT"))]
    pub command_timeout: Option<Duration>,
    /// Timeout per endpoint for connecting, and again for the handshake
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, default_value = "2s")]
    #[arg(env = unless_empty("LOGRAFT_DIAL_TIMEOUT"))]
    pub dial_timeout: Duration,
    /// The credentials that all clients of the command share, so that it asks for a password and logs in only once.
    #[arg(skip)]
    authenticated: Arc<OnceLock<Result<Options, Failure>>>,
}

/// Returns the name of a flag's environment variable, unless that is empty: clap would parse the empty value.
pub(super) fn unless_empty(variable: &'static str) -> Option<&'static str> {
    std::env::var_os(variable).is_none_or(|value| !value.is_empty()).then_some(variable)
}

impl ClientArgs {
    /// How long to wait for the response to a request.
    pub fn timeout(&self) -> Duration {
        self.command_timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// Builds the client options for `endpoints`.
    pub fn options(&self, endpoints: Vec<String>) -> Result<Options, Failure> {
        let authenticated = self.authenticated.get_or_init(|| Ok(self.credentials()?.into_options()?));
        let Options { token, token_source, .. } = authenticated.clone()?;
        Ok(Options { endpoints, token_source, ..self.options_with_token(token) })
    }

    /// Builds the client options with this token in place of those in the flags, the environment and the saved login.
    pub fn options_with_token(&self, token: Option<String>) -> Options {
        Options {
            endpoints: self.endpoints.urls().iter().map(HttpUrl::endpoint).collect(),
            token,
            insecure_token: self.insecure_token,
            tls: self.tls(),
            dial_timeout: self.dial_timeout,
            command_timeout: self.timeout(),
            ..Options::default()
        }
    }

    /// Where `lograft login` saves its token for these endpoints.
    pub fn login_path(&self) -> Result<PathBuf, String> {
        super::saved_login::path(&self.endpoints.urls(), self.tls().cacert.as_deref())
    }

    /// Whether a credential is given, which takes precedence over a saved login.
    pub fn has_other_credential(&self) -> bool {
        self.token_file.is_some()
            || self.username.is_some()
            || self.tls().cert.is_some()
            || !matches!(Credentials::from_env(), Ok(Credentials::None))
    }

    /// The flags, quoted for a shell, that make another command in the same environment reach the same cluster as the
    /// same user.
    ///
    /// Each flag is preceded by a space, so that the result can be appended to a command.
    pub fn connection_flags(&self) -> String {
        let mut flags = Vec::new();
        let implied = Endpoints::parse(&std::env::var("LOGRAFT_ENDPOINTS").unwrap_or_default());
        if implied.map(|endpoints| endpoints.urls()) != Ok(self.endpoints.urls()) {
            let endpoints: Vec<_> = self.endpoints.urls().iter().map(HttpUrl::endpoint).collect();
            flags.push(format!("--endpoints {}", quoted(&endpoints.join(","))));
        }
        let files = [
            ("cacert", self.cacert.as_deref(), std::env::var_os("LOGRAFT_CACERT")),
            ("cert", self.own_cert.as_deref(), std::env::var_os("LOGRAFT_CERT")),
            ("key", self.own_key.as_deref(), std::env::var_os("LOGRAFT_KEY")),
            ("token-file", self.token_file.as_deref().map(Path::as_os_str), None),
        ];
        for (flag, path, implied) in files {
            if let Some(path) = path.filter(|path| Some(*path) != implied.as_deref()) {
                flags.push(format!("--{flag} {}", quoted_bytes(path.as_bytes())));
            }
        }
        flags.extend(self.username.iter().map(|user| format!("--username {}", quoted(user))));
        flags.extend(self.insecure_token.then(|| "--insecure-token".to_owned()));
        flags.iter().map(|flag| format!(" {flag}")).collect()
    }

    /// There is no `--token` flag, because all users of a machine can see command lines.
    fn credentials(&self) -> Result<Credentials, Failure> {
        match (&self.token_file, &self.username) {
            (Some(path), _) => Ok(Credentials::TokenFile(path.clone())),
            (None, Some(user)) => Ok(Credentials::Password {
                user: user.clone(),
                password: super::terminal::password::password()?,
            }),
            (None, None) if self.has_other_credential() => Ok(Credentials::from_env()?),
            // A CA file that cannot be read is reported when the client connects.
            (None, None) => Ok(self
                .login_path()
                .ok()
                .filter(|path| path.exists())
                .map_or(Credentials::None, Credentials::TokenFile)),
        }
    }

    /// Returns the TLS file paths. An empty environment variable counts as unset.
    fn tls(&self) -> TlsFiles {
        let path =
            |given: &Option<OsString>| given.as_ref().filter(|path| !path.is_empty()).map(PathBuf::from);
        TlsFiles { cacert: path(&self.cacert), cert: path(&self.own_cert), key: path(&self.own_key) }
    }
}

/// The flag of the subcommands that change keys.
#[derive(Clone, Debug, Args)]
pub struct MessageArg {
    /// Why the change is made; the history and the audit log show it
    #[arg(short, long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub message: String,
}

/// Rejects a path argument that is, or lies below, a dangling symbolic link.
pub fn check_symlinks(path: &Path) -> Result<(), Failure> {
    file::check_symlinks(path).map_err(|error| Failure::invalid(error.to_string()))
}

/// Parses the path of a data directory, which may be that of a node that was started as etcd.
pub fn data_dir() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(lograft_storage::Directory::locate)
}

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// The parsed value of `--endpoints`.
#[derive(Clone, Debug)]
pub struct Endpoints(Vec<HttpUrl>);

impl Endpoints {
    /// Reads a comma-separated list; a trailing comma is allowed. The list may be empty: see [`Self::urls`].
    pub fn parse(text: &str) -> Result<Self, String> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        items.map(HttpUrl::parse_endpoint).collect::<Result<_, _>>().map(Self)
    }

    /// Whether the list names no endpoint.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The endpoints, at least one: an empty variable means the default, as if it were not set.
    pub fn urls(&self) -> Vec<HttpUrl> {
        match self.0.as_slice() {
            [] => {
                vec![HttpUrl::parse_endpoint(DEFAULT_ENDPOINT).expect("the default endpoint should be valid")]
            }
            urls => urls.to_vec(),
        }
    }
}

pub(super) fn parse_timeout(text: &str) -> Result<Duration, String> {
    // The one-day maximum is longer than any useful timeout, and far below where timers overflow.
    parse_duration(text, Duration::from_millis(1)..=Duration::from_secs(86_400))
}

/// Parses a revision. It rejects 0, which the wire format cannot distinguish from an absent revision.
pub fn parse_revision(text: &str) -> Result<u64, &'static str> {
    match text.parse() {
        Ok(0) => Err("revisions start at 1"),
        Ok(revision) => Ok(revision),
        Err(_) => Err("a revision is a positive integer, such as 812"),
    }
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Plain text lines
    Simple,
    /// One JSON document
    Json,
    /// Human-readable table
    Table,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft move-leader            to the up-to-date voter of highest priority
  lograft move-leader n2         to member n2
Writes are held during the transfer; none is lost. The transfer is rejected if the target is down, far behind
or unable to write. The target has one election timeout to catch up, and another to take over. If it misses
either deadline, the current leader continues and the exit code is 1. A leader that shuts down gracefully
transfers leadership automatically. If another voter has a higher priority, the move lasts about a minute.")]
pub struct MoveLeaderArgs {
    /// Name or ID of the new leader [default: the up-to-date voter of highest priority]
    #[arg(value_name = "MEMBER", default_value = "", hide_default_value = true)]
    pub to: String,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct HealthArgs {
    /// Check only that the node is alive: a restart would not help
    #[arg(long, conflicts_with = "ready")]
    pub alive: bool,
    /// Check only that the node is ready: it may get traffic, and the next member may be taken down
    #[arg(long)]
    pub ready: bool,
    /// Repeat the check until it passes, for at most this long
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    pub wait: Option<Duration>,
    #[command(flatten)]
    pub targets: StatusArgs,
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Query all members of the cluster, as listed by one of the endpoints
    #[arg(long)]
    pub cluster: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}
