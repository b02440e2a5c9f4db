//! `lograft verify` for running nodes.

use std::time::Duration;

use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use lograft_client::{Error, RawClient};
use lograft_proto::v1;
use tokio::time::{Instant, sleep};

use super::{bar, render};
use crate::cli::args::StatusArgs;
use crate::cli::exit::Failure;
use crate::cli::observe::status::ask_each;
use crate::cli::subcommands::{connect_to, run};
use crate::cli::terminal::output;

/// How long to wait for a node to finish a repair, or to return from the restart that a repair needs.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);

/// Has all nodes run a scrub at once.
pub(super) fn verify_nodes(args: &StatusArgs) -> Result<(), Failure> {
    let statuses = run(ask_each(args, RawClient::statuses), "interrupted")?;
    let bar = bar("verify");
    bar.set_length(0);
    let verify = async |(endpoint, status): (String, Result<v1::StatusResponse, Error>)| {
        let answer = match status {
            Ok(status) => {
                follow_pass(&connect_to(vec![endpoint.clone()], &args.client)?, status.clock_ms, &bar).await
            }
            Err(error) => Err(error),
        };
        Ok((endpoint, answer))
    };
    let answers =
        run(try_join_all(statuses.into_iter().map(verify)), "interrupted: the nodes continue their checks");
    bar.finish_and_clear();
    let answers = answers?;
    output::print(&render::scrubbed(args.client.write_out, &answers))?;
    for (endpoint, answer) in answers {
        let v1::VerifyResponse { incidents, error, .. } = answer?;
        if !incidents.is_empty() {
            return Err(Failure::error("corruption was found: run `lograft doctor`"));
        } else if !error.is_empty() {
            return Err(Failure::error(format!("{endpoint} was not checked completely")));
        }
    }
    Ok(())
}

/// Polls a pass that begins after `since_time_ms`, by the node's clock, until it and its repairs have ended.
async fn follow_pass(
    client: &RawClient,
    since_time_ms: u64,
    bar: &ProgressBar,
) -> Result<v1::VerifyResponse, Error> {
    let mut shown = v1::VerifyResponse::default();
    let mut progressed = Instant::now();
    loop {
        let answer = client.verify(since_time_ms).await;
        let is_final = match &answer {
            // Only an operator can end a disagreement.
            Ok(pass) if pass.done => {
                pass.incidents.iter().all(|incident| incident.repaired || incident.kind == "disagreement")
            }
            Ok(pass) => {
                bar.inc_length(pass.total_bytes.saturating_sub(shown.total_bytes));
                bar.inc(pass.checked_bytes.saturating_sub(shown.checked_bytes));
                shown.clone_from(pass);
                progressed = Instant::now();
                false
            }
            Err(error) => !error.is_transient(),
        };
        if is_final || progressed.elapsed() > REPAIR_TIMEOUT {
            return answer;
        }
        // The node holds the response to a pass that is still running.
        if !answer.is_ok_and(|pass| !pass.done) {
            sleep(PAUSE).await;
        }
    }
}
