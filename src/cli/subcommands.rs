//! What all client subcommands share: connecting, running until Ctrl-C, waiting, and reading input.

use std::fs::File;
use std::future::Future;
use std::io::Read;
use std::path::Path;
use std::pin::{Pin, pin};
use std::time::Duration;

use lograft_types::LARGEST_VALUE_BYTES;
use tokio::signal::unix::{Signal, SignalKind, signal};

use lograft_client::{Client, Error, HttpUrl, RawClient, v1};
use lograft_types::file::check_symlinks;
use lograft_types::text::Limit;

use super::args::ClientArgs;
use super::exit::{Code, Failure, cannot_start, print_stderr};

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::BadConnection(_) => Code::BadConnection,
            Error::Invalid(_) | Error::Compacted(_) | Error::Decode(_) => Code::InvalidInput,
            Error::LockHeld(_) => Code::NotAcquired,
            Error::ConditionFailed { .. } => Code::ConditionFailed,
            Error::LeaseExpired(_)
            | Error::Rejected(_)
            | Error::Denied(_)
            | Error::Failed(_)
            | Error::UnknownOutcome(_) => Code::Error,
        };
        Self::new(code, error.to_string())
    }
}

/// Converts the error of a write. If the write `is_fenced` by `if_lease`, a missing lease is a failed condition.
pub fn write_failure(error: Error, is_fenced: bool) -> Failure {
    match error {
        Error::LeaseExpired(why) if is_fenced => Failure::new(Code::ConditionFailed, why.message),
        error => error.into(),
    }
}

/// The pause of a subcommand that waits for the cluster.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Says on stderr what a subcommand is waiting for, whenever that changes.
#[derive(Debug, Default)]
pub struct Progress(String);

impl Progress {
    pub fn report(&mut self, reason: &str) {
        if self.0 != reason {
            print_stderr(&format!("waiting: {}", reason.replace('\n', "; ")));
            reason.clone_into(&mut self.0);
        }
    }
}

/// Returns the member's first client URL as an endpoint, if known.
pub fn client_endpoint(member: &v1::Member) -> Option<String> {
    let url = HttpUrl::parse_endpoint(member.client_urls.first()?).ok()?;
    // A node that was started as etcd may advertise 0.0.0.0, which would lead to this machine.
    let host = if url.is_unspecified() { &HttpUrl::parse(member.peer_urls.first()?).ok()? } else { &url };
    Some(host.with_port(url.port()).with_tls(url.is_tls()).endpoint())
}

pub const INTERRUPTED_WRITE: &str =
    "interrupted: outcome unknown: the write may have been applied, or may still be applied later";

/// Creates a client for the endpoints in `args`.
pub fn client(args: &ClientArgs) -> Result<Client, Failure> {
    raw_client(args).map(Client::from)
}

/// Creates a client for the subcommands that need only RPCs which [`Client`] does not wrap.
pub fn raw_client(args: &ClientArgs) -> Result<RawClient, Failure> {
    connect_to(args.endpoints.urls().iter().map(HttpUrl::endpoint).collect(), args)
}

pub fn connect_to(endpoints: Vec<String>, args: &ClientArgs) -> Result<RawClient, Failure> {
    Ok(RawClient::new(&args.options(endpoints)?)?.with_logger(|_, message| print_stderr(message)))
}

/// Runs a subcommand until it completes or the user presses Ctrl-C.
pub fn run<T>(
    work: impl Future<Output = Result<T, Failure>>,
    interrupted: &'static str,
) -> Result<T, Failure> {
    run_to_completion(async { CtrlC::listen()?.interruptible(work, interrupted).await })
}

/// Listens for Ctrl-C. A subcommand keeps one listener for all its steps, because a signal is lost if it arrives while
/// there is none.
#[derive(Debug)]
pub struct CtrlC(Signal);

impl CtrlC {
    /// Starts listening. From now on, Ctrl-C does not kill the process.
    pub fn listen() -> Result<Self, Failure> {
        signal(SignalKind::interrupt()).map(Self).map_err(cannot_start)
    }

    /// Waits for a Ctrl-C that has not been reported yet. Cancel safe.
    pub async fn pressed(&mut self) {
        self.0.recv().await;
    }

    /// Runs one step of a subcommand until it completes or the user presses Ctrl-C.
    pub async fn interruptible<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
        interrupted: &'static str,
    ) -> Result<T, Failure> {
        tokio::select! {
            result = work => result,
            () = self.pressed() => Err(Failure::new(Code::Interrupted, interrupted)),
        }
    }
}

/// Runs a command that handles Ctrl-C itself.
pub fn run_to_completion<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut result = None;
    block_on(pin!(async { result = Some(work.await) }))?;
    result.expect("block_on should have run the future to completion")
}

/// Runs `work` to completion on a new single-threaded runtime. It is compiled once, instead of for each subcommand.
fn block_on(work: Pin<&mut dyn Future<Output = ()>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(cannot_start)?;
    runtime.block_on(work);
    // Do not wait for tasks that still run.
    runtime.shutdown_background();
    Ok(())
}

/// Reads a value from a file, or from stdin if `file` is `None` or "-".
pub fn input(file: Option<&Path>) -> Result<Vec<u8>, Failure> {
    const LIMIT: Limit =
        Limit { name: "the largest value that any server accepts", bytes: LARGEST_VALUE_BYTES };
    read_input(file, |reader| {
        let mut bytes = Vec::new();
        reader.take(LIMIT.bytes as u64 + 1).read_to_end(&mut bytes)?;
        LIMIT.check(bytes.len())?;
        Ok(bytes)
    })
}

/// Passes a file to `read`, or stdin if `file` is `None` or "-".
pub fn read_input<T>(
    file: Option<&Path>,
    read: impl FnOnce(&mut dyn Read) -> std::io::Result<T>,
) -> Result<T, Failure> {
    let file = file.filter(|file| file.as_os_str() != "-");
    let result = match file {
        Some(file) => check_symlinks(file).and_then(|()| read(&mut File::open(file)?)),
        None => read(&mut std::io::stdin().lock()),
    };
    let name = file.map_or_else(|| "stdin".to_owned(), lograft_types::secret::file_name);
    result.map_err(|error| Failure::invalid(format!("cannot read {name}: {error}")))
}
