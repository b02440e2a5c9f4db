//! The `status`, `health` and `move-leader` subcommands, and helpers shared by all client subcommands.

use std::fs::File;
use std::future::Future;
use std::io::Read;
use std::path::Path;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::FutureExt;
use lograft_types::LARGEST_VALUE_BYTES;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep};

use lograft_client::HttpUrl;
use lograft_client::v1;
use lograft_client::{Answers, Client, Error, RawClient};
use lograft_diagnosis::{Grade, Inquiry, diagnose};
use lograft_types::file::check_symlinks;

use super::args::{ClientArgs, Format, HealthArgs, MoveLeaderArgs, StatusArgs};
use super::exit::{Code, Failure, cannot_start, print_stderr};
use super::render;
use super::terminal::output;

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

/// Sleeps for `max_wait`, or forever if it is `None`.
pub async fn sleep_or_pend(max_wait: Option<Duration>) {
    match max_wait {
        Some(max_wait) => sleep(max_wait).await,
        None => std::future::pending().await,
    }
}

/// Transfers leadership to another member.
pub fn move_leader(args: &MoveLeaderArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let transfer = async {
        let moved = client.transfer_leadership(args.to.clone()).await?;
        if let Ok(list) = client.member_list(true).await
            && let Some(note) = render::temporary_move(&list.members, moved.leader_id)
        {
            print_stderr(&note);
        }
        Ok(moved)
    };
    let moved = run(transfer, "interrupted: leadership may still move to the target member")?;
    output::print(&render::moved(args.client.write_out, moved))
}

/// Shows the status of every endpoint.
pub fn status(args: &StatusArgs) -> Result<(), Failure> {
    let answers = query_each(args, async |client| client.statuses().await)?;
    let diagnosed = for_diagnosis(&answers);
    let asked = Inquiry::named(&diagnosed);
    let findings = diagnose(&asked);

    if args.client.write_out != Format::Json {
        output::print(&render::verdict(&asked, &findings))?;
    }
    output::print(&render::status(args.client.write_out, &answers))?;
    // The JSON output already contains the warnings.
    let min_grade = if args.client.write_out == Format::Json { Grade::Error } else { Grade::Warning };
    for finding in &findings {
        if finding.grade >= min_grade {
            print_stderr(&finding.text);
        }
    }

    verdict(&answers).map_err(|code| Failure::new(code, ""))?;
    let cluster_id =
        |answer: &v1::StatusResponse| answer.header.as_ref().map_or(0, |header| header.cluster_id);
    // The findings printed above already report a cluster ID mismatch.
    check_same_cluster(&answers, cluster_id).map_err(|failure| Failure::new(failure.code, ""))?;

    let mut statuses = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    match statuses.find(|status| !status.starting.is_empty()) {
        Some(status) => {
            Err(Failure::new(Code::Interrupted, format!("{} is starting: {}", status.name, status.starting)))
        }
        None => Ok(()),
    }
}

/// Shows whether every endpoint is healthy, or only whether it is alive or ready.
pub fn health(args: &HealthArgs) -> Result<(), Failure> {
    let deadline = Instant::now() + args.wait.unwrap_or_default();
    let mut progress = Progress::default();
    run(
        async {
            loop {
                let (report, result) = check_health(args).await;
                match result {
                    Err(failure) if Instant::now() < deadline && failure.code != Code::InvalidInput => {
                        progress.report(if report.is_empty() { &failure.message } else { report.trim_end() });
                    }
                    result => return output::print(&report).and(result),
                }
                sleep(POLL_INTERVAL).await;
            }
        },
        "interrupted",
    )
}

/// Returns what to print about each endpoint, and the verdict.
async fn check_health(args: &HealthArgs) -> (String, Result<(), Failure>) {
    let targets = &args.targets;
    let format = targets.client.write_out;
    let checked = async {
        if args.alive {
            let answers = ask_each(targets, async |client| client.alive().await).await?;
            return Ok(report_check(format, ("alive", "not alive"), &answers));
        }
        if args.ready {
            let answers = ask_each(targets, async |client| client.ready().await).await?;
            return Ok(report_check(format, ("ready", "not ready"), &answers));
        }

        let answers = ask_each(targets, async |client| client.healths().await).await?;
        let (report, result) = report_check(format, ("healthy", "unhealthy"), &answers);
        let cluster_id = |answer: &v1::HealthResponse| answer.header.map_or(0, |header| header.cluster_id);
        Ok((report, result.and_then(|()| check_same_cluster(&answers, cluster_id))))
    };
    checked.await.unwrap_or_else(|failure| (String::new(), Err(failure)))
}

/// Renders the results of a health check, in the `words` for success and failure. It has failed if any endpoint has.
fn report_check<A>(
    format: Format,
    words: (&str, &str),
    answers: &Answers<A>,
) -> (String, Result<(), Failure>) {
    let failed = answers.iter().filter(|(_, answer)| answer.is_err()).count();
    let result = verdict(answers).map_err(|code| {
        Failure::new(code, format!("{failed} of {} endpoints are {}", answers.len(), words.1))
    });
    (render::health(format, words, answers), result)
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

/// Converts the client's errors to those that the diagnosis distinguishes.
pub fn for_diagnosis<A: Clone>(answers: &Answers<A>) -> Vec<(String, Result<A, lograft_diagnosis::Error>)> {
    let convert = |error| match error {
        Error::BadConnection(why) => lograft_diagnosis::Error::BadConnection(why),
        Error::Denied(why) => lograft_diagnosis::Error::Denied(why.message),
        error => lograft_diagnosis::Error::Failed(error.to_string()),
    };
    answers.iter().cloned().map(|(at, answer)| (at, answer.map_err(convert))).collect()
}

/// Checks that all responding endpoints belong to one cluster. `cluster` returns a response's cluster ID, or 0 if
/// absent.
pub fn check_same_cluster<A>(answers: &Answers<A>, cluster: impl Fn(&A) -> u64) -> Result<(), Failure> {
    let mut known = Vec::new();
    for (endpoint, answer) in answers {
        let id = answer.as_ref().map_or(0, &cluster);
        if id != 0 {
            known.push((endpoint, id));
        }
    }

    let Some((first, first_id)) = known.first() else { return Ok(()) };
    let Some((other, other_id)) = known.iter().find(|(_, id)| id != first_id) else { return Ok(()) };
    let why = format!(
        "{first} belongs to cluster {first_id}, but {other} to cluster {other_id}: use endpoints of one cluster"
    );
    Err(Failure::error(why))
}

/// Queries each given endpoint or, with `--cluster`, each member of their cluster.
pub fn query_each<A>(
    args: &StatusArgs,
    ask: impl AsyncFn(&RawClient) -> Answers<A>,
) -> Result<Answers<A>, Failure> {
    run(ask_each(args, ask), "interrupted")
}

async fn ask_each<A>(
    args: &StatusArgs,
    ask: impl AsyncFn(&RawClient) -> Answers<A>,
) -> Result<Answers<A>, Failure> {
    let given = raw_client(&args.client)?;
    if !args.cluster {
        return Ok(ask(&given).await);
    }

    let members = given.status().await?.members;
    let endpoints: Vec<String> = members.iter().filter_map(client_endpoint).collect();
    let mut answers = ask(&connect_to(endpoints, &args.client)?).await;

    for member in members.iter().filter(|member| client_endpoint(member).is_none()) {
        let why = format!("{}: the queried node has no client URL for this member", member.name);
        answers.push((member.name.clone(), Err(Error::BadConnection(why))));
    }
    Ok(answers)
}

/// Returns the member's first client URL as an endpoint, if known.
pub fn client_endpoint(member: &v1::Member) -> Option<String> {
    let url = HttpUrl::parse_endpoint(member.client_urls.first()?).ok()?;
    // A node that was started as etcd may advertise 0.0.0.0, which would lead to this machine.
    let host = if url.is_unspecified() { &HttpUrl::parse(member.peer_urls.first()?).ok()? } else { &url };
    Some(host.with_port(url.port()).with_tls(url.is_tls()).endpoint())
}

/// Returns the exit code as an error if any endpoint failed.
fn verdict<A>(answers: &[(String, Result<A, Error>)]) -> Result<(), Code> {
    let failed: Vec<&Error> = answers.iter().filter_map(|(_, answer)| answer.as_ref().err()).collect();
    if failed.is_empty() {
        return Ok(());
    }

    let unreachable = failed.iter().filter(|error| matches!(error, Error::BadConnection(_))).count();
    if unreachable == answers.len() { Err(Code::BadConnection) } else { Err(Code::Interrupted) }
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
    let mut result = None;
    block_on_interruptible(pin!(work.map(|done| result = Some(done))), interrupted)?;
    result.expect("the future should have run to completion")
}

/// The part of [`run`] that is compiled once, instead of for each subcommand.
fn block_on_interruptible(
    work: Pin<&mut dyn Future<Output = ()>>,
    interrupted: &'static str,
) -> Result<(), Failure> {
    run_to_completion(async {
        let mut ctrl_c = CtrlC::listen()?;
        ctrl_c.interruptible(work.map(Ok), interrupted).await
    })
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

/// Runs `work` to completion on a new single-threaded runtime.
fn block_on(work: Pin<&mut dyn Future<Output = ()>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(cannot_start)?;
    runtime.block_on(work);
    // Do not wait for tasks that still run.
    runtime.shutdown_background();
    Ok(())
}

/// Reads a whole file, or stdin if `file` is `None` or "-".
pub fn input(file: Option<&Path>) -> Result<Vec<u8>, Failure> {
    let file = file.filter(|file| file.as_os_str() != "-");
    let name = file.map_or_else(|| "stdin".to_owned(), |file| file.display().to_string());
    let unreadable = |error: std::io::Error| Failure::invalid(format!("cannot read {name}: {error}"));

    let reader: Box<dyn Read> = match file {
        Some(file) => {
            check_symlinks(file).map_err(unreadable)?;
            Box::new(File::open(file).map_err(unreadable)?)
        }
        None => Box::new(std::io::stdin().lock()),
    };
    let mut bytes = Vec::new();
    reader.take(MAX_INPUT_BYTES + 1).read_to_end(&mut bytes).map_err(unreadable)?;

    if bytes.len() as u64 > MAX_INPUT_BYTES {
        return Err(Failure::invalid(format!(
            "{name} exceeds {MAX_INPUT_BYTES} bytes, the largest value any server accepts"
        )));
    }
    Ok(bytes)
}

/// The largest configurable value size.
const MAX_INPUT_BYTES: u64 = LARGEST_VALUE_BYTES as u64;
