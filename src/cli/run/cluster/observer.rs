//! Polls the nodes of a cluster and reports what changes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{self, Instant, MissedTickBehavior};

use lograft_client::{Error, Options, RawClient};
use lograft_proto::v1;

use crate::cli::run::events::EventReporter;

use super::child::Event;
use super::plan::{NodePlan, Plan};

/// How often the nodes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);
/// When a cluster that is not ready is first reported. The time doubles with each report.
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(3);

/// The wait until every node serves.
struct Startup {
    timeout: Option<Duration>,
    report_after: Duration,
}

impl Startup {
    /// Returns the event for a poll, `waited` after the start, that found these reasons why nodes do not serve.
    fn event(&mut self, waited: Duration, reasons: &[String]) -> Option<Event> {
        if reasons.is_empty() {
            return Some(Event::Ready);
        }
        let reasons = reasons.join("; ");
        if let Some(timeout) = self.timeout
            && waited >= timeout
        {
            let seconds = timeout.as_secs();
            return Some(Event::TimedOut(format!(
                "the cluster was not ready within {seconds} s, so it is stopped: {reasons}"
            )));
        }
        if waited < self.report_after {
            return None;
        }

        self.report_after = 2 * waited;
        let limit = self.timeout.map_or_else(String::new, |timeout| format!(" of {} s", timeout.as_secs()));
        Some(Event::Waiting(format!(
            "waiting for every node to serve ({} s{limit}): {reasons}",
            waited.as_secs()
        )))
    }
}

/// Polls the nodes forever and reports what has changed.
pub(super) async fn observe(plan: Arc<Plan>, events: mpsc::Sender<Event>) {
    let mut probes: Vec<Probe> = plan.nodes.iter().map(|node| Probe::new(&plan, node)).collect();
    let mut reporter = EventReporter::new(plan.nodes.iter().map(|node| node.name.clone()).collect());
    let mut startup = Startup { timeout: plan.start_timeout, report_after: FIRST_REPORT_AFTER };
    let begun = Instant::now();
    let mut ready = false;
    let mut interval = time::interval(POLL_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let statuses = join_all(probes.iter_mut().map(Probe::status)).await;
        // With auth enabled, an unauthenticated client can only find out whether a node is serving.
        let needs_token = statuses.iter().any(is_denied);
        if !needs_token {
            let seen: Vec<_> = statuses.iter().map(|status| status.as_ref().ok()).collect();
            for line in reporter.observe(&seen) {
                if events.send(Event::Observed(line)).await.is_err() {
                    return;
                }
            }
        }
        if ready {
            continue;
        }

        let mut reasons = describe_failures(&plan, &statuses);
        if !needs_token && !reporter.has_leader() {
            reasons.push("there is no leader".to_owned());
        }
        if reasons.is_empty() {
            let answers = join_all(probes.iter().map(Probe::ready)).await;
            reasons = describe_failures(&plan, &answers);
        }
        let Some(event) = startup.event(begun.elapsed(), &reasons) else { continue };
        ready = event == Event::Ready;
        if events.send(event).await.is_err() {
            return;
        }
    }
}

/// Polls one node.
struct Probe {
    options: Options,
    client: Result<RawClient, Error>,
}

impl Probe {
    fn new(plan: &Plan, node: &NodePlan) -> Self {
        let options = Options {
            endpoints: vec![plan.endpoint(node)],
            tls: plan.client_tls(),
            dial_timeout: TIMEOUT,
            command_timeout: TIMEOUT,
            ..Options::default()
        };
        Self { client: RawClient::new(&options), options }
    }

    async fn status(&mut self) -> Result<v1::StatusResponse, Error> {
        let status = self.client.clone()?.status().await;
        if status.is_err() && !is_denied(&status) {
            // A node counts a series of rejected requests on one connection as a flood, however slowly they arrive.
            self.client = RawClient::new(&self.options);
        }
        status
    }

    /// Checks that the node is ready, and that its limits admit a read, with a key within any `--max-key-bytes`.
    async fn ready(&self) -> Result<v1::GetResponse, Error> {
        let client = self.client.clone()?;
        let (_, readiness) = client.ready().await.remove(0);
        readiness?;
        client.get(v1::GetRequest { key: "?".to_owned(), ..Default::default() }).await
    }
}

/// Whether the node is up but rejected the request for lack of credentials or permissions.
fn is_denied<T>(answer: &Result<T, Error>) -> bool {
    matches!(answer, Err(Error::Denied(_)))
}

/// Returns the name and the error of each node that does not serve. `answers` are in the order of the nodes.
fn describe_failures<T>(plan: &Plan, answers: &[Result<T, Error>]) -> Vec<String> {
    let mut failures = Vec::new();
    for (node, answer) in plan.nodes.iter().zip(answers) {
        if let Err(error) = answer
            && !is_denied(answer)
        {
            failures.push(format!("{}: {error}", node.name));
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_wait_is_reported_at_growing_intervals() {
        let mut startup = Startup { timeout: None, report_after: FIRST_REPORT_AFTER };
        let mut reported = Vec::new();
        for seconds in 0..200 {
            if let Some(event) = startup.event(Duration::from_secs(seconds), &["n1: down".to_owned()]) {
                assert_eq!(
                    event,
                    Event::Waiting(format!("waiting for every node to serve ({seconds} s): n1: down"))
                );
                reported.push(seconds);
            }
        }
        assert_eq!(reported, [3, 6, 12, 24, 48, 96, 192]);
    }

    #[test]
    fn only_a_cluster_that_does_not_serve_times_out() {
        let mut startup = Startup { timeout: Some(MINUTE), report_after: FIRST_REPORT_AFTER };
        let reasons = ["n1: down".to_owned(), "n2: slow".to_owned()];
        assert!(matches!(startup.event(MINUTE / 2, &reasons), Some(Event::Waiting(_))));
        let expected = "the cluster was not ready within 60 s, so it is stopped: n1: down; n2: slow";
        assert_eq!(startup.event(MINUTE, &reasons), Some(Event::TimedOut(expected.to_owned())));
        assert_eq!(startup.event(MINUTE, &[]), Some(Event::Ready));
    }
}
