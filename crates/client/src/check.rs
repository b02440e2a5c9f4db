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
use hyper::header::LOCATION;
use hyper::{Request, StatusCode, Uri};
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

/// As in Kubernetes.
const MAX_REDIRECTS: u32 = 10;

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
    /// This many failures in a row unlist an instance, as in Kubernetes.
    pub const MAX_FAILURES: u32 = 3;

    /// Creates a check from its description:
    ///
    /// - `http://…` or `https://…` passes if a GET succeeds. It follows up to ten redirects to the same host, and fails
    ///   on any other. The certificate is not verified.
    /// - `tcp://HOST:PORT` passes if the port accepts a connection.
    /// - Anything else is a command for `/bin/sh`, which passes if it exits with 0. Its output is discarded.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the text is empty, an invalid URL, or `HOST:PORT` without a scheme.
    pub fn new(text: &str) -> Result<Self, Error> {
        let invalid = |why: String| Error::Invalid(format!("invalid check: {why}").into());
        let text = text.trim().to_owned();
        let Some(first_word) = text.split_whitespace().next() else {
            return Err(invalid("it is empty".to_owned()));
        };
        if is_address(&text) {
            return Err(invalid(
                "an address needs a scheme: write http://HOST:PORT/PATH or tcp://HOST:PORT".to_owned(),
            ));
        }
        let scheme = first_word.split_once("://").map(|(scheme, _)| scheme);
        if !scheme.is_some_and(|scheme| scheme.chars().all(char::is_alphanumeric)) {
            return Ok(Self::with_probe(move |_| run(text.clone()).boxed()));
        }

        let target = Target::parse(&text).map_err(invalid)?;
        Ok(Self::with_probe(move |timeout| request(target.clone(), timeout).boxed()))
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

    /// Runs the check once.
    ///
    /// # Errors
    /// Returns why it has failed.
    pub async fn probe(&self) -> Result<(), String> {
        let begun = Instant::now();
        // A task of its own turns a panic into a failure.
        let probe = Arc::clone(&self.probe);
        let limit = self.timeout;
        let mut task = Task(tokio::spawn(async move { probe(limit).await }));
        match timeout(limit, &mut task.0).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Err(_)) => Err("the check has panicked".to_owned()),
            // A probe may have its own timer for the same limit. The reason must not depend on which fires first.
            Ok(Ok(Err(why))) if begun.elapsed() < limit => Err(why),
            Ok(Ok(Err(_))) | Err(_) => Err(format!("no result within {}", format_rounded(limit))),
        }
    }

    /// Runs the check forever, and publishes each change of the result that counts.
    pub(crate) async fn run(self, health: watch::Sender<Health>) {
        // An instance that starts is usually not ready at once, so its first failures are no news either.
        let mut failures = 0_u32;
        loop {
            let begun = Instant::now();
            let result = self.probe().await;
            failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            if failures == Self::MAX_FAILURES || result.is_ok() && health.borrow().is_err() {
                health.send_modify(|health| *health = result);
            }
            sleep_until(begun + self.interval).await;
        }
    }
}

/// Whether a text is `HOST:PORT`, perhaps with a path. No program has such a name.
fn is_address(text: &str) -> bool {
    let authority = text.split(['/', '?']).next().unwrap_or(text);
    authority.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<u16>().is_ok()
            && host.chars().all(|letter| letter.is_alphanumeric() || "-._[]:".contains(letter))
    })
}

/// The URL of a check.
#[derive(Clone)]
struct Target {
    server: HttpUrl,
    uri: Uri,
}

impl Target {
    fn parse(text: &str) -> Result<Self, String> {
        let uri: Uri = text.parse().map_err(|error| format!("{text:?}: {error}"))?;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        if authority.contains('@') {
            return Err("a URL must not have a user name or password: use a command".to_owned());
        }
        let server = match (uri.scheme_str(), uri.port()) {
            (Some("tcp" | "http"), Some(_)) => format!("http://{authority}"),
            (Some("http"), None) => format!("http://{authority}:80"),
            (Some("https"), Some(_)) => format!("https://{authority}"),
            (Some("https"), None) => format!("https://{authority}:443"),
            _ => return Err(format!("{text:?}: write http://…, https://… or tcp://HOST:PORT")),
        };
        Ok(Self { server: HttpUrl::parse(&server)?, uri })
    }

    fn scheme(&self) -> &str {
        self.uri.scheme_str().unwrap_or_default()
    }

    /// Resolves the `Location` of a redirect; `None` unless it is an HTTP URL on the same host.
    fn redirect(&self, location: &str) -> Option<Self> {
        let origin = format!("{}://{}", self.scheme(), self.server.authority());
        let path = self.uri.path();
        let url = match location.split(['/', '?']).next() {
            Some(first) if first.ends_with(':') => location.to_owned(),
            _ if location.starts_with("//") => format!("{}:{location}", self.scheme()),
            _ if location.starts_with('/') => format!("{origin}{location}"),
            _ if location.starts_with('?') => format!("{origin}{path}{location}"),
            _ => {
                let mut folder = &path[..path.rfind('/')?];
                let mut rest = location.trim_start_matches("./");
                while let Some(after) = rest.strip_prefix("../") {
                    folder = &folder[..folder.rfind('/').unwrap_or(0)];
                    rest = after;
                }
                format!("{origin}{folder}/{rest}")
            }
        };
        let next = Self::parse(&url).ok()?;
        let is_same_host = next.uri.host()?.eq_ignore_ascii_case(self.uri.host()?);
        (is_same_host && next.scheme() != "tcp").then_some(next)
    }
}

async fn request(mut target: Target, timeout: Duration) -> Health {
    for _ in 0..=MAX_REDIRECTS {
        let Target { server, uri } = &target;
        // The query may have a token.
        let shown = format!("{}://{}{}", target.scheme(), server.authority(), uri.path());
        let failed = |error: http::HttpError| format!("{shown}: {}", root_cause(&*error));
        if target.scheme() == "tcp" {
            return http::connect(server, timeout).await.map(drop).map_err(failed);
        }

        let path =
            uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
        let request = Request::get(path).header("user-agent", "lograft-check").body(String::new());
        let request = request.map_err(|error| failed(error.into()))?;
        let response = http::send(server, unverified_tls, request, timeout).await.map_err(failed)?;
        let status = response.status();
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(());
        }
        if !status.is_redirection() {
            return Err(format!("{shown}: status {status}"));
        }

        let next =
            response.headers().get(LOCATION).and_then(|location| target.redirect(location.to_str().ok()?));
        target = next.ok_or_else(|| format!("{shown}: status {status} does not lead to the same host"))?;
    }
    Err(format!("more than {MAX_REDIRECTS} redirects"))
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_location_is_resolved_on_the_same_host_only() {
        let target = Target::parse("http://web:81/a/b/c?x").unwrap();
        for (location, expected) in [
            ("/health/", Some("http://web:81/health/")),
            ("d?to=http://x", Some("http://web:81/a/b/d?to=http://x")),
            ("../d", Some("http://web:81/a/d")),
            ("?y", Some("http://web:81/a/b/c?y")),
            ("//web/d", Some("http://web/d")),
            ("https://WEB:444/d", Some("https://WEB:444/d")),
            ("http://login/d", None),
            ("//login/d", None),
            ("tcp://web:81", None),
        ] {
            assert_eq!(target.redirect(location).map(|next| next.uri.to_string()).as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn the_end_of_a_redirect_decides() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let _server = Task(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
                }
                let response = match head.split(' ').nth(1).unwrap() {
                    "/up/" => "200 OK".to_owned(),
                    "/down/" => "503 Down".to_owned(),
                    "/away" => "302 Found\r\nlocation: http://login.invalid/".to_owned(),
                    path => format!("308 Moved\r\nlocation: {path}/"),
                };
                let response = format!("HTTP/1.1 {response}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }));

        let check = |path| {
            request(Target::parse(&format!("http://{address}{path}")).unwrap(), Duration::from_secs(60))
        };
        assert_eq!(check("/up").await, Ok(()));
        for (path, reason) in [("/down", "status 503"), ("/away", "same host"), ("/loop", "10 redirects")] {
            let error = check(path).await.unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn an_address_is_not_run_as_a_command() {
        for address in ["localhost:8080", "10.0.0.7:80/health", "[::1]:80", ":8080", "web:80?a=b"] {
            assert!(Check::new(address).unwrap_err().to_string().contains("needs a scheme"), "{address}");
        }
        for command in ["curl -f web:80", "./check:80", "PORT=:80 check", ":"] {
            assert!(Check::new(command).is_ok(), "{command}");
        }
    }
}
