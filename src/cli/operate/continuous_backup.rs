//! `lograft backups`, and what `restore`, `verify` and `import` do with the URL of a continuous backup.

use std::path::Path;

use clap::Args;
use indicatif::HumanBytes;
use lograft_continuous_backup::keys::Keys;
use lograft_continuous_backup::{Catalog, Error, Gap, Goal, OnMismatch, Point, State, bucket, format_time};
use lograft_types::Revision;
use lograft_types::uploads::BackupUrl;
use serde_json::{Value, json};

use super::backup::progress;
use crate::cli::args::{Format, parse_revision, unless_empty};
use crate::cli::configuration::history::Since;
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::render::{line, table};
use crate::cli::run::serve::adopt_budget;
use crate::cli::subcommands::run_to_completion;
use crate::cli::terminal::output;
use lograft_os::clock::unix_time_ms;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft backups s3://bucket/prod
  lograft backups file:///mnt/backups

This lists what `lograft serve --backup-url` has written, and needs no running node. Each cluster that has used
the URL has a series of its own. Only the names of the objects are read: `lograft verify URL` checks the contents.")]
pub struct BackupsArgs {
    /// s3://BUCKET/PREFIX or file:///PATH
    #[arg(env = unless_empty("LOGRAFT_BACKUP_URL"))]
    url: String,
    /// Output format
    #[arg(short = 'w', long, value_name = "FORMAT", value_enum, default_value_t = Format::Simple)]
    #[arg(env = unless_empty("LOGRAFT_WRITE_OUT"))]
    write_out: Format,
}

/// Selects a point in a continuous backup.
#[derive(Debug, Args)]
pub struct PointArgs {
    /// With a backup URL: the state of this long ago (10m), or at a time (2026-12-30T14:05:00Z) [default: the latest]
    #[arg(long, value_name = "WHEN", value_parser = When::parse, conflicts_with = "revision")]
    at: Option<When>,
    /// With a backup URL: the state at this revision
    #[arg(long, value_parser = parse_revision)]
    revision: Option<u64>,
    /// With a backup URL that several clusters have used: the start of a series' name in `lograft backups`
    #[arg(long, value_name = "NAME")]
    series: Option<String>,
    /// With a backup URL: use the replayed state even if its hash differs from the one that the cluster recorded
    #[arg(long)]
    accept_hash_mismatch: bool,
}

/// The value of `--at`.
#[derive(Clone, Copy, Debug)]
struct When {
    unix_ms: u64,
    is_relative: bool,
}

impl When {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(match Since::parse(text)? {
            Since::Ago { duration_ms } => {
                Self { unix_ms: unix_time_ms().saturating_sub(duration_ms), is_relative: true }
            }
            Since::Time { unix_ms } => Self { unix_ms, is_relative: false },
        })
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::NotFound(_) | Error::Key(_) => Code::InvalidInput,
            Error::Bucket(_) | Error::Corrupt(_) | Error::Node(_) => Code::Error,
        };
        Self::new(code, error.to_string())
    }
}

/// Returns an argument as text if it is meant as a URL, and not as a file.
pub(crate) fn as_url(argument: &Path) -> Option<&str> {
    argument.to_str().filter(|text| text.split_once("://").is_some_and(|(scheme, _)| !scheme.contains('/')))
}

async fn catalogs(url: &str, keys: &Keys, series: Option<&str>) -> Result<Vec<Catalog>, Failure> {
    let url = BackupUrl::parse(url).map_err(|why| Failure::new(Code::BadArguments, why))?;
    Ok(Catalog::all(
        &bucket::open_for_command(&url, crate::cli::exit::print_stderr).map_err(Error::from)?,
        keys,
        series.unwrap_or_default(),
    )
    .await?)
}

impl PointArgs {
    pub(crate) fn goal(&self) -> Goal {
        self.at
            .map(|at| Goal::Time(at.unix_ms))
            .or(self.revision.map(Revision::new).map(Goal::Revision))
            .unwrap_or(Goal::Latest)
    }

    /// Refuses a duration, which would select another state on each member of a cluster.
    pub(crate) fn check_repeatable(&self) -> Result<(), Failure> {
        let Some(When { unix_ms, is_relative: true }) = self.at else { return Ok(()) };
        let time = lograft_continuous_backup::format_time(unix_ms);
        let why = format!("all members must restore the same state: give each of them --at {time}");
        Err(Failure::new(Code::BadArguments, why))
    }

    /// Returns the selected state if `source` is a URL. `flags` of `serve` may limit its memory.
    pub(crate) fn replay(
        &self,
        source: &Path,
        keys: &Keys,
        flags: &[(String, String)],
    ) -> Result<Option<State>, Failure> {
        let Some(url) = as_url(source) else {
            if self.goal() == Goal::Latest
                && self.series.is_none()
                && !self.accept_hash_mismatch
                && !source.is_dir()
            {
                return Ok(None);
            }
            return Err(Failure::new(
                Code::BadArguments,
                "a directory, --at, --revision, --series and --accept-hash-mismatch need a URL: \
                 s3://BUCKET/PREFIX or file:///PATH",
            ));
        };
        // A minute allows for the difference between two clocks.
        if self.at.map(|at| at.unix_ms) > Some(unix_time_ms() + 60_000) {
            return Err(Failure::invalid("--at is in the future: check its time zone"));
        }
        let on_mismatch = if self.accept_hash_mismatch { OnMismatch::Accept } else { OnMismatch::Fail };
        let budget = adopt_budget(flags)?;
        let state = run_to_completion(async {
            let all = catalogs(url, keys, self.series.as_deref()).await?;
            Ok(lograft_continuous_backup::restore(
                &all,
                self.goal(),
                on_mismatch,
                budget,
                &mut progress("replay"),
            )
            .await?)
        })?;
        state.warnings.iter().for_each(|warning| print_stderr(&format!("warning: {warning}")));
        print_stderr(&format!("using the state of {}, from the series {}", state.point(), state.series));
        Ok(Some(state))
    }
}

pub(crate) fn list(args: &BackupsArgs) -> Result<(), Failure> {
    let all = run_to_completion(catalogs(&args.url, &Keys::default(), None))?;
    output::print(&render(
        args.write_out,
        &all.into_iter().map(|catalog| (catalog, None)).collect::<Vec<_>>(),
    ))
}

pub(crate) fn verify(url: &str, keys: &Keys, series: Option<&str>, format: Format) -> Result<(), Failure> {
    let budget = adopt_budget(&[])?;
    let mut all = Vec::new();
    run_to_completion(async {
        for catalog in catalogs(url, keys, series).await? {
            let problems =
                lograft_continuous_backup::verify(&catalog, budget, &mut progress("verify")).await?;
            all.push((catalog, Some(problems)));
        }
        Ok(())
    })?;
    output::print(&render(format, &all))?;
    let first = all.iter().find_map(|(_, problems)| problems.as_ref()?.first());
    first.map_or(Ok(()), |problem| Err(Failure::error(format!("the backup is corrupt: {problem}"))))
}

/// A series, with its corruption if it was verified.
type Listed = (Catalog, Option<Vec<String>>);

fn render(format: Format, all: &[Listed]) -> String {
    let size = |catalog: &Catalog| {
        let (snapshots, chunks) = catalog.counts();
        format!("{}, snapshots {snapshots}, chunks {chunks}", HumanBytes(catalog.size_bytes()))
    };
    match format {
        Format::Json => line(&all.iter().map(document).collect::<Value>()),
        Format::Simple => all
            .iter()
            .map(|listed| {
                format!("series {}: {}\n  {}\n", listed.0.series, size(&listed.0), lines(listed).join("\n  "))
            })
            .collect(),
        Format::Table => table(
            &["SERIES", "SIZE", "CONTENTS"],
            all.iter().map(|listed| [listed.0.series.to_string(), size(&listed.0), lines(listed).join("\n")]),
        ),
    }
}

fn lines((catalog, problems): &Listed) -> Vec<String> {
    let mut lines = Vec::new();
    for span in catalog.spans() {
        lines.push(format!("from {} to {}", span.from, span.to));
        lines.extend(span.gap.map(|gap| format!("gap: {}", cause(gap))));
    }
    lines.extend(lines.is_empty().then(|| "no complete snapshot".to_owned()));
    let periods = catalog.key_periods();
    for (keys, until) in &periods {
        if !keys.is_empty() {
            lines.push(format!("encrypted with the key {keys}, up to {until}"));
        } else if periods.len() > 1 {
            lines.push(format!("NOT ENCRYPTED up to {until}"));
        }
    }
    if let Some(checked_ms) = catalog.checked_ms() {
        lines.push(format!("last checked by the cluster at {}", format_time(checked_ms)));
    }
    lines.extend(problems.iter().flatten().map(|problem| format!("CORRUPT: {problem}")));
    lines.extend(
        problems
            .as_ref()
            .is_some_and(Vec::is_empty)
            .then(|| "intact: the replay matches the state hashes".to_owned()),
    );
    lines
}

const fn cause(gap: Gap) -> &'static str {
    match gap {
        Gap::Recorded => "not uploaded",
        Gap::Missing => "objects missing",
    }
}

fn document((catalog, problems): &Listed) -> Value {
    let point = |point: Point| json!({"time": format_time(point.time_ms), "revision": point.revision, "index": point.index});
    let spans = catalog
        .spans()
        .into_iter()
        .map(|span| json!({"from": point(span.from), "to": point(span.to), "gap": span.gap.map(cause)}));
    let keys = catalog
        .key_periods()
        .into_iter()
        .map(|(keys, until)| json!({"ids": keys.names(), "to": point(until)}));
    json!({
        "series": catalog.series.to_string(),
        "cluster_id": catalog.series.cluster.to_string(),
        "size_bytes": catalog.size_bytes(),
        "snapshots": catalog.counts().0,
        "chunks": catalog.counts().1,
        "spans": spans.collect::<Value>(),
        "keys": keys.collect::<Value>(),
        "checked": catalog.checked_ms().map(format_time),
        "problems": problems,
    })
}
