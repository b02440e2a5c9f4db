//! `lograft bench`: runs a workload against a cluster and prints the measurements.

mod cleanup;
mod render;

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};

use lograft_bench::{Load, PREFIX, Part, Plan, Target};
use lograft_client::{Options, RawClient};
use lograft_config::HttpUrl;

use crate::cli::command_line::BenchArgs;
use render::Report;

use crate::cli::DEBUG_BUILD_NOTE;
use crate::cli::exit::{Code, Failure, cannot_start, print_stderr};
use crate::cli::subcommands::{CtrlC, client};
use crate::cli::terminal::output;

/// How often the progress bar is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the benchmark.
pub(crate) fn run(args: &BenchArgs) -> Result<(), Failure> {
    let plan = args.plan()?;
    let connections = connections(args)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(cannot_start)?;
    let load = Load::new(plan.clone(), connections);
    let client = client(&args.client)?;
    let result = runtime.block_on(async {
        load.connect().await?;
        if cfg!(debug_assertions) {
            print_stderr(DEBUG_BUILD_NOTE);
        }
        let writes = plan.fill > 0 || plan.reads_percent < 100;
        let start_revision =
            if writes && !args.keep { Some(cleanup::revision(&client).await?) } else { None };
        let mut ctrl_c = CtrlC::listen()?;
        let report = measure(&load, &plan, &mut ctrl_c).await?;
        let printed = output::print(&render::report(args.client.write_out, &report));
        let result = printed.and_then(|()| verdict(&report));
        let Some(start_revision) = start_revision else { return result };
        let deletion = async { Ok(cleanup::delete_keys(&client, &plan, start_revision).await?) };
        let Err(failure) = ctrl_c.interruptible(deletion, "interrupted").await else { return result };
        if let Err(earlier) = result {
            print_stderr(&earlier.message);
        }
        Err(Failure::new(
            failure.code,
            format!("some keys with the prefix {PREFIX} were not deleted: {failure}"),
        ))
    });
    // After a second Ctrl-C, requests are still in flight: do not wait for them.
    runtime.shutdown_background();
    result
}

/// Runs the phases of the plan.
async fn measure(load: &Arc<Load<RawClient>>, plan: &Plan, ctrl_c: &mut CtrlC) -> Result<Report, Failure> {
    let mut report = Report { seed: plan.seed, ..Report::default() };
    if plan.fill > 0 {
        report.fill =
            Some(with_progress_bar(load, ctrl_c, "fill", Length::Operations(plan.fill), load.fill()).await?);
    }
    if !plan.duration.is_zero() && !load.is_stopped() {
        let length = Length::Time(plan.warm_up + plan.duration);
        report.run = Some(with_progress_bar(load, ctrl_c, "run", length, load.run()).await?);
    }
    if plan.check && !load.is_stopped() {
        let written = plan.fill.max(plan.keys);
        report.check =
            with_progress_bar(load, ctrl_c, "check", Length::Operations(written), load.check()).await?;
    }
    report.interrupted = load.is_stopped();
    Ok(report)
}

/// Creates one client per connection. Each client has a single endpoint, so it never fails over.
fn connections(args: &BenchArgs) -> Result<Vec<RawClient>, Failure> {
    let endpoints = args.client.endpoints.urls();
    let connect = |endpoint: &HttpUrl| {
        let options = args.client.options(vec![endpoint.endpoint()])?;
        Ok(RawClient::new(&Options { request_ids: args.request_ids, ..options })?)
    };
    endpoints.iter().cycle().take(args.connections()).map(connect).collect()
}

/// The length of a benchmark phase.
enum Length {
    Operations(u64),
    Time(Duration),
}

/// Runs a phase with a progress bar, which is hidden if stderr is not a terminal. Ctrl-C stops the load; a second
/// Ctrl-C exits the program.
async fn with_progress_bar<T: Target, R>(
    load: &Arc<Load<T>>,
    ctrl_c: &mut CtrlC,
    name: &'static str,
    length: Length,
    part: impl Future<Output = R>,
) -> Result<R, Failure> {
    const STEPS: u64 = 1000;
    let bar = output::progress_bar(name, STEPS, "{prefix:5} [{bar:40}] {percent:>3} %  {msg}");
    let begun = Instant::now();
    let done_before = load.done();
    let mut ticks = interval(PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut part = pin!(part);
    let result = loop {
        tokio::select! {
            result = &mut part => break result,
            () = ctrl_c.pressed() => {
                if load.is_stopped() {
                    bar.finish_and_clear();
                    return Err(Failure::new(Code::Interrupted, "interrupted twice: exiting with requests in flight; no keys were deleted"));
                }
                load.stop();
                bar.set_prefix("stopping");
            }
            _ = ticks.tick() => {
                let done = load.done() - done_before;
                let seconds = begun.elapsed().as_secs_f64();
                let fraction = match length {
                    Length::Operations(all) => done as f64 / all as f64,
                    Length::Time(all) => seconds / all.as_secs_f64(),
                };
                bar.set_position((fraction * STEPS as f64) as u64);
                bar.set_message(format!("{done} operations, {:.0}/s", done as f64 / seconds.max(0.001)));
            }
        }
    };
    bar.finish_and_clear();
    Ok(result)
}

/// Reports errors, and decides whether the program fails.
fn verdict(report: &Report) -> Result<(), Failure> {
    let parts = || report.fill.iter().chain(&report.run);
    let tallies = || parts().flat_map(|part: &Part| [&part.writes, &part.reads]);
    let failed: u64 = tallies().map(|tally| tally.failed()).sum();
    let first = tallies().find_map(|tally| tally.first_error.as_deref()).unwrap_or("nothing was sent");
    if failed > 0 {
        print_stderr(&format!("{failed} operations failed; the first error: {first}"));
    }
    if let Some(check) = report.check.as_ref().filter(|check| !check.is_correct()) {
        check.findings.iter().for_each(|finding| print_stderr(finding));
        let wrong = check.wrong;
        let unread = check.unread;
        let message =
            format!("the read-back check failed: {wrong} keys have wrong values, {unread} cannot be read");
        return Err(Failure::error(message));
    }
    if report.interrupted {
        let message = "interrupted: the results are partial";
        return Err(Failure::new(Code::Interrupted, message));
    }
    if tallies().all(|tally| tally.succeeded() == 0) {
        return Err(Failure::error(format!("no operation succeeded: {first}")));
    }
    Ok(())
}

#[cfg(any(test, fuzzing))]
/// Asserts that the arguments either yield a valid plan or are rejected with a one-line error.
pub(crate) fn check_plan(args: &BenchArgs) {
    match args.plan() {
        Ok(plan) => {
            assert!(plan.clients > 0 && (1..=plan.clients).contains(&args.connections()));
            assert!(plan.fill > 0 || !plan.duration.is_zero());
        }
        Err(failure) => assert!(!failure.message.contains('\n'), "one line: {failure}"),
    }
}
