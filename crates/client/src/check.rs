//! Health checks, which decide whether a registration is listed.

use std::fmt;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::{Request, Uri};
use lograft_net::tls::{ServerCheck, provider};
use lograft_net::wording::{format_rounded, root_cause};
use lograft_net::{HttpUrl, http};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::rustls::ClientConfig;

use crate::Error;
use crate::lifetime::Task;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// This many failures in a row unlist an instance, as in Kubernetes.
const MAX_FAILURES: u32 = 3;

/// How often a running command is polled. Waiting for it would need a handler for SIGCHLD in the caller's process.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of a check, with the reason for a failure.
pub(crate) type Health = Result<(), String>;

/// A health check of a [`Registration`](crate::Registration). One success lists the instance, and three failures in a
/// row unlist it.
///
/// Test only the instance itself. A check of something that all instances share would unlist them all at once.
#[derive(Clone)]
#[must_use]
pub struct Check {
    /// Takes the timeout.
    probe: Arc<dyn Fn(Duration) -> BoxFuture<'static, Health> + Send + Sync>,
    interval: Duration,
    timeout: Duration,
}

impl fmt::Debug for Check {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Check").field("interval", &self.interval).finish_non_exhaustive()
    }
}

impl Check {
    /// Creates a check from its description:
    ///
    /// - `http://…` or `https://…` passes if a GET has a status from 200 to 399. The certificate is not verified.
    /// - `tcp://HOST:PORT` passes if the port accepts a connection.
    /// - Anything else is a command for `/bin/sh`, which passes if it exits with 0. Its output is discarded.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the text is empty, or is an invalid URL.
    pub fn new(text: &str) -> Result<Self, Error> {
        let invalid = |why: String| Error::Invalid(format!("invalid check: {why}").into());
        let text = text.trim().to_owned();
        let Some(first_word) = text.split_whitespace().next() else {
            return Err(invalid("it is empty".to_owned()));
        };
        let scheme = first_word.split_once("://").map(|(scheme, _)| scheme);
        if !scheme.is_some_and(|scheme| scheme.chars().all(char::is_alphanumeric)) {
            return Ok(Self::with_probe(move |_| run(text.clone()).boxed()));
        }

        let uri: Uri = text.parse().map_err(|error| invalid(format!("{text:?}: {error}")))?;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        if authority.contains('@') {
            return Err(invalid("a URL must not have a user name or password: use a command".to_owned()));
        }
        let server = match (uri.scheme_str(), uri.port()) {
            (Some("tcp" | "http"), Some(_)) => format!("http://{authority}"),
            (Some("http"), None) => format!("http://{authority}:80"),
            (Some("https"), Some(_)) => format!("https://{authority}"),
            (Some("https"), None) => format!("https://{authority}:443"),
            _ => return Err(invalid(format!("{text:?}: write http://…, https://… or tcp://HOST:PORT"))),
        };
        let server = HttpUrl::parse(&server).map_err(invalid)?;
        Ok(Self::with_probe(move |timeout| request(server.clone(), uri.clone(), timeout).boxed()))
    }

    /// Creates a check that passes if the future of `function` succeeds. That future must not block its thread.
    pub fn function<F, E>(function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: fmt::Display,
    {
        Self::with_probe(move |_| function().map(|result| result.map_err(|error| error.to_string())).boxed())
    }

    fn with_probe(probe: impl Fn(Duration) -> BoxFuture<'static, Health> + Send + Sync + 'static) -> Self {
        Self { probe: Arc::new(probe), interval: DEFAULT_INTERVAL, timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the time from the start of one run to the next, at least 10 ms. The default is 1 second.
    pub fn interval(mut self, interval: Duration) -> Self {
        self.interval = interval.clamp(POLL_INTERVAL, Duration::from_hours(24));
        self
    }

    /// Sets the time after which a run is ended and counts as a failure. The default is 2 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(Duration::from_hours(24));
        self
    }

    /// Runs the check forever, and publishes each change of the result that counts.
    pub(crate) async fn run(self, health: watch::Sender<Health>) {
        // An instance that starts is usually not ready at once, so its first failures are no news either.
        let mut failures = 0_u32;
        loop {
            let next = Instant::now() + self.interval;
            // A task of its own turns a panic into a failure.
            let probe = Arc::clone(&self.probe);
            let limit = self.timeout;
            let mut task = Task(tokio::spawn(async move { probe(limit).await }));
            let result = match timeout(limit, &mut task.0).await {
                Ok(result) => result.unwrap_or_else(|_| Err("the check has panicked".to_owned())),
                Err(_) => Err(format!("no result within {}", format_rounded(limit))),
            };
            drop(task);

            failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            if failures == MAX_FAILURES || result.is_ok() && health.borrow().is_err() {
                health.send_modify(|health| *health = result);
            }
            sleep_until(next).await;
        }
    }
}

async fn request(server: HttpUrl, uri: Uri, timeout: Duration) -> Health {
    // The query may have a token.
    let shown = format!("{}://{}{}", uri.scheme_str().unwrap_or_default(), server.authority(), uri.path());
    let failed = |error: http::HttpError| format!("{shown}: {}", root_cause(&*error));
    if uri.scheme_str() == Some("tcp") {
        return http::connect(&server, timeout).await.map(drop).map_err(failed);
    }

    let path = uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
    let request = Request::get(path).header("user-agent", "lograft-check").body(String::new());
    let request = request.map_err(|error| failed(error.into()))?;
    let status = http::send(&server, unverified_tls, request, timeout).await.map_err(failed)?.status();
    if status.is_success() || status.is_redirection() {
        Ok(())
    } else {
        Err(format!("{shown}: status {status}"))
    }
}

/// A check sends no secret, and an instance's certificate rarely has the address at which the instance checks itself.
fn unverified_tls() -> Result<ClientConfig, String> {
    let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config.map_err(|error| error.to_string())?.dangerous();
    Ok(config.with_custom_certificate_verifier(Arc::new(ServerCheck::Nothing)).with_no_client_auth())
}

async fn run(script: String) -> Health {
    let failed = |error: io::Error| format!("cannot run /bin/sh: {error}");
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &script]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut running = Running(Some(command.process_group(0).spawn().map_err(failed)?));

    while let Some(child) = &mut running.0 {
        let Some(status) = child.try_wait().map_err(failed)? else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        running.0 = None;
        if !status.success() {
            return Err(format!("the command has failed ({status})"));
        }
    }
    Ok(())
}

/// A command that is killed, with its children, if it is dropped before it has exited.
struct Running(Option<Child>);

impl Drop for Running {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        // The command may have just exited.
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        // Even a killed process can hang, for example on a network file system.
        drop(thread::Builder::new().spawn(move || child.wait()));
    }
}
