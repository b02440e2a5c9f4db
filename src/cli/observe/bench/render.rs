//! Renders benchmark results as plain lines, JSON or a table.

use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::args::Format;
use crate::cli::render::{line, table};
use lograft_bench::{CheckReport, Part, Tally};

/// The results of all benchmark phases.
#[derive(Clone, Debug, Default)]
pub(super) struct Report {
    pub(super) seed: u64,
    pub(super) fill: Option<Part>,
    pub(super) run: Option<Part>,
    pub(super) check: Option<CheckReport>,
    pub(super) interrupted: bool,
}

/// The report as text.
pub(super) fn report(format: Format, report: &Report) -> String {
    match format {
        Format::Simple => rows(report).iter().map(Row::line).collect::<String>() + &notes(report),
        Format::Json => line(&document(report)),
        Format::Table => {
            let head = [
                "PART",
                "OPERATIONS",
                "OK",
                "OK/S",
                "P50",
                "P90",
                "P99",
                "P99.9",
                "MAX",
                "NOT APPLIED",
                "UNKNOWN",
                "OTHER",
            ];
            let rows = rows(report).into_iter().map(|row| {
                let tally = row.tally;
                let mut cells = vec![row.part.to_owned(), row.kind.to_owned(), tally.succeeded().to_string()];
                cells.push(format!("{:.1}", row.per_second()));
                cells.extend(row.latencies().map(|(_, latency)| latency));
                cells.extend([tally.not_applied, tally.unknown, tally.other].map(|count| count.to_string()));
                cells
            });
            table(&head, rows) + &notes(report)
        }
    }
}

/// The results of one operation type (reads or writes) in one phase.
struct Row<'a> {
    part: &'static str,
    kind: &'static str,
    elapsed: Duration,
    tally: &'a Tally,
}

/// One row for each kind of operation that ran.
fn rows(report: &Report) -> Vec<Row<'_>> {
    let parts = [("fill", &report.fill), ("run", &report.run)];
    let parts = parts.into_iter().filter_map(|(name, part)| Some((name, part.as_ref()?)));
    let rows = parts.flat_map(|(name, part)| {
        let row = move |kind, tally| Row { part: name, kind, elapsed: part.elapsed, tally };
        [row("reads", &part.reads), row("writes", &part.writes)]
    });
    rows.filter(|row| row.tally.succeeded() + row.tally.failed() > 0).collect()
}

impl Row<'_> {
    fn per_second(&self) -> f64 {
        per_second(self.tally, self.elapsed)
    }

    /// Returns the name and formatted latency of each quantile; "-" if no operation succeeded.
    fn latencies(&self) -> [(&'static str, String); 5] {
        let latencies = self.tally.latencies();
        let format_us =
            |us: Option<u64>| us.map_or("-".to_owned(), |us| format!("{:.2?}", Duration::from_micros(us)));
        [
            ("p50", format_us(latencies.map(|at| at.p50))),
            ("p90", format_us(latencies.map(|at| at.p90))),
            ("p99", format_us(latencies.map(|at| at.p99))),
            ("p99.9", format_us(latencies.map(|at| at.p99_9))),
            ("max", format_us(latencies.map(|at| at.max))),
        ]
    }

    fn line(&self) -> String {
        let tally = self.tally;
        let latencies = self.latencies().map(|(name, latency)| format!("{name} {latency}")).join(", ");
        format!(
            "{} {}: {} ok, {:.1}/s, {latencies}; errors: {} not applied, {} unknown, {} other\n",
            self.part,
            self.kind,
            tally.succeeded(),
            self.per_second(),
            tally.not_applied,
            tally.unknown,
            tally.other
        )
    }
}

/// Renders the lines below the rows: unsent operations and the result of `--check`.
fn notes(report: &Report) -> String {
    let mut notes = String::new();
    if let Some(run) = report.run.as_ref().filter(|run| run.unsent > 0) {
        notes += &format!(
            "run unsent: {} operations were due, but were not sent because all clients were busy\n",
            run.unsent
        );
    }
    if let Some(check) = &report.check {
        notes += &format!("check: {} keys, {} wrong, {} unread\n", check.keys, check.wrong, check.unread);
    }
    notes
}

fn per_second(tally: &Tally, elapsed: Duration) -> f64 {
    if elapsed.is_zero() { 0.0 } else { tally.succeeded() as f64 / elapsed.as_secs_f64() }
}

fn document(report: &Report) -> Value {
    let mut document = json!({"seed": report.seed, "interrupted": report.interrupted});
    if let Some(fill) = &report.fill {
        let writes = tally_document(&fill.writes, fill.elapsed);
        document["fill"] = json!({"seconds": fill.elapsed.as_secs_f64(), "writes": writes});
    }
    if let Some(run) = &report.run {
        document["run"] = json!({
            "seconds": run.elapsed.as_secs_f64(),
            "reads": tally_document(&run.reads, run.elapsed),
            "writes": tally_document(&run.writes, run.elapsed),
            "unsent": run.unsent,
        });
    }
    if let Some(check) = &report.check {
        document["check"] = json!(check);
    }
    document
}

fn tally_document(tally: &Tally, elapsed: Duration) -> Value {
    json!({
        "ok": tally.succeeded(),
        "per_second": per_second(tally, elapsed),
        "latency_us": tally.latencies(),
        "errors": {"not_applied": tally.not_applied, "unknown": tally.unknown, "other": tally.other},
        "first_error": tally.first_error,
    })
}
