//! `lograft status` and `lograft health`, and asking each endpoint or member.

use lograft_client::{Answers, Error, RawClient, v1};
use lograft_diagnosis::{Grade, Inquiry, diagnose};
use tokio::time::{Instant, sleep};

use crate::cli::args::{Format, HealthArgs, StatusArgs};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::render;
use crate::cli::subcommands::{POLL_INTERVAL, Progress, client_endpoint, connect_to, raw_client, run};
use crate::cli::terminal::output;

/// Shows the status of every endpoint.
pub(crate) fn status(args: &StatusArgs) -> Result<(), Failure> {
    let answers = run(ask_each(args, RawClient::statuses), "interrupted")?;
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
pub(crate) fn health(args: &HealthArgs) -> Result<(), Failure> {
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

/// Converts the client's errors to those that the diagnosis distinguishes.
pub(crate) fn for_diagnosis<A: Clone>(
    answers: &Answers<A>,
) -> Vec<(String, Result<A, lograft_diagnosis::Error>)> {
    let convert = |error| match error {
        Error::BadConnection(why) => match why.tls_failure {
            Some(failure) => lograft_diagnosis::Error::Tls(why.message, failure),
            None => lograft_diagnosis::Error::BadConnection(why.message),
        },
        Error::Failed(why) if why.reason == Some(lograft_client::Reason::Rejoining) => {
            lograft_diagnosis::Error::Rejoining(why.message)
        }
        Error::Denied(why) => lograft_diagnosis::Error::Denied(why.message),
        error => lograft_diagnosis::Error::Failed(error.to_string()),
    };
    answers.iter().cloned().map(|(at, answer)| (at, answer.map_err(convert))).collect()
}

/// Checks that all responding endpoints belong to one cluster. `cluster` returns a response's cluster ID, or 0 if
/// absent.
pub(crate) fn check_same_cluster<A>(
    answers: &Answers<A>,
    cluster: impl Fn(&A) -> u64,
) -> Result<(), Failure> {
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
pub(crate) async fn ask_each<A>(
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
        answers.push((member.name.clone(), Err(Error::BadConnection(why.into()))));
    }
    Ok(answers)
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
