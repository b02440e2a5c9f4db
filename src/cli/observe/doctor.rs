//! `lograft doctor`: checks a cluster, a data directory and its disk, and reports problems with their remedies.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use hdrhistogram::Histogram;
use lograft_os::Os as _;
use lograft_os::clock::date;
use lograft_os::process::raise_descriptor_limit;
use lograft_storage::snapshot::{self, SnapshotFile, snapshot_path};
use lograft_storage::{Directory, DirectoryError, HostOs};
use tokio::time::Instant;

use crate::cli::args::{ClientArgs, Format, check_symlinks};
use crate::cli::command_line::DoctorArgs;
use crate::cli::subcommands::{self, connect_to};

use crate::cli::exit::{Code, Failure};
use crate::cli::render;
use crate::cli::terminal::output;
use lograft_client::{HttpUrl, Reason};
use lograft_diagnosis::{self as diagnosis, Finding, Grade, Health, Inquiry, SLOW_FLUSH};
use lograft_proto::v1;
use lograft_server::data_dir::verify::{VerifyError, verify};
use lograft_server::data_dir::{in_memory_warning, recommended_disk_bytes};

/// The status of the node at each address.
type Statuses = Vec<(String, Result<v1::StatusResponse, diagnosis::Error>)>;

/// With a lower file descriptor limit than this, a node reaches its connection limit early.
const FEW_DESCRIPTORS: u64 = 4096;

/// How long to wait for an election in progress, which would otherwise be reported as a fault.
///
/// With the default `--election-timeout`, most elections finish within 1.5 s.
const ELECTION: Duration = Duration::from_millis(1500);

/// How many times to wait for an election before reporting a fault.
const ELECTIONS: u32 = 2;

/// A history that is at its limit should reach back this far, as Kubernetes expects.
const SHORT_HISTORY: Duration = Duration::from_secs(300);

/// How many flushes are measured.
const FLUSHES: usize = 200;

/// Runs all checks and prints the findings, most severe first.
pub(crate) fn run(args: &DoctorArgs) -> Result<(), Failure> {
    let (given, answers, mut findings) =
        match subcommands::run(query_all_members(&args.client), "interrupted") {
            Ok((given, answers)) => (given, answers, Vec::new()),
            Err(failure) if failure.code == Code::Interrupted => return Err(failure),
            Err(failure) => (0, Vec::new(), vec![Finding::error(failure.message)]),
        };
    let asked = asked(given, &answers);
    findings.extend(diagnosis::diagnose(&asked));
    let statuses = answers.iter().filter_map(|(_, status)| status.as_ref().ok());
    findings.extend(statuses.max_by_key(|status| status.applied_index).and_then(check_history));
    if Health::new(&asked, &findings) != Health::Unhealthy {
        findings.extend(subcommands::run(check_schemas(&args.client), "interrupted")?);
    }
    let mut picture = String::new();
    if let Some(Err(failure)) = args.data_dir.as_deref().map(check_symlinks) {
        findings.push(Finding::error(failure.message));
    } else if let Some(dir) = &args.data_dir {
        findings.extend(check_directory(dir, &asked));
        findings.extend(check_host(dir));
        match flushes(dir) {
            Ok(times) => {
                findings.push(check_flushes(&times));
                picture = draw(&times);
            }
            Err(error) => {
                findings.push(Finding::error(format!("cannot write into {}: {error}", dir.display())))
            }
        }
    }
    findings.sort_by_key(|finding| Reverse(finding.grade));
    output::print(&match args.client.write_out {
        Format::Simple => render::findings(Format::Simple, &findings) + &picture,
        format => render::findings(format, &findings),
    })?;
    let wrong = findings.iter().filter(|finding| finding.grade == Grade::Error).count();
    if wrong > 0 {
        Err(Failure::error(format!("{wrong} of {} checks failed", findings.len())))
    } else {
        Ok(())
    }
}

/// Queries the given endpoints, and then all members that they list. Returns the number of given endpoints and the
/// statuses, with those of the given endpoints first.
async fn query_all_members(args: &ClientArgs) -> Result<(usize, Statuses), Failure> {
    let given: BTreeSet<String> = args.endpoints.urls().iter().map(HttpUrl::endpoint).collect();
    let mut endpoints: Vec<String> = given.iter().cloned().collect();
    let mut answers = Vec::new();
    let mut elections = 0;
    loop {
        answers = match connect_to(endpoints.clone(), args) {
            Ok(client) => super::status::for_diagnosis(&client.statuses_with_others().await),
            // A discovered https:// endpoint may need TLS files that the user did not provide. Keep the earlier
            // results.
            Err(_) if !answers.is_empty() => break,
            Err(failure) => return Err(failure),
        };
        let asked = asked(given.len(), &answers);
        let found = diagnosis::unasked(&asked);
        if found.is_empty() {
            // A member that has just started or joined is usually ready within the same time.
            let mut statuses = answers.iter().filter_map(|(_, status)| status.as_ref().ok());
            let are_ready = statuses.all(|status| status.not_ready.is_empty());
            if elections == ELECTIONS || diagnosis::is_settled(&asked) && are_ready {
                break;
            }
            elections += 1;
            tokio::time::sleep(ELECTION).await;
        }
        endpoints.extend(found);
    }
    Ok((given.len(), answers))
}

fn asked(given: usize, answers: &Statuses) -> Vec<Inquiry<'_>> {
    let asked = Inquiry::named(answers).into_iter().enumerate();
    asked.map(|(index, asked)| Inquiry { is_named: index < given, ..asked }).collect()
}

/// Reports the prefixes that do not fit their schemas, as far as the user may read them.
async fn check_schemas(args: &ClientArgs) -> Result<Vec<Finding>, Failure> {
    // The other checks report why a cluster does not answer, and a user who only observes may not list schemas.
    let Ok(client) = subcommands::client(args) else { return Ok(Vec::new()) };
    let Ok(schemas) = client.schemas("").await else { return Ok(Vec::new()) };

    let mut findings = Vec::new();
    let mut fitting = 0;
    for schema in schemas {
        let prefix = output::quoted(&schema.prefix);
        let request = v1::ApplyRequest { set_schema: Some(schema), dry_run: true, ..Default::default() };
        let Err(error) = client.raw().apply(request).await else {
            fitting += 1;
            continue;
        };
        let message = error.to_string();
        let why = message.strip_prefix("not applied: ").unwrap_or(&message);
        findings.push(Finding::warning(match error.reason() {
            Some(Reason::PermissionDenied) => continue,
            Some(Reason::SchemaViolation) => {
                format!("{why}. Correct these keys or the schema; until then, only writes that add a violation fail")
            }
            Some(Reason::InvalidSchema) => format!("{why}. Replace the schema, or run `lograft schema del`"),
            _ => format!("cannot check the keys of {prefix} against their schema: {why}"),
        }));
    }
    if fitting > 0 {
        findings.push(Finding::ok(format!("prefixes that fit their schemas: {fitting}")));
    }
    Ok(findings)
}

/// Reports since when all values can be read; `None` before the first change.
fn check_history(status: &v1::StatusResponse) -> Option<Finding> {
    let history = status.history.as_ref().filter(|history| history.oldest_time_ms > 0)?;
    let since = date(history.oldest_time_ms / 1000);
    let revision = history.oldest_revision;
    let age = Duration::from_secs(status.clock_ms.saturating_sub(history.oldest_time_ms) / 1000);
    let is_full = revision > 1 && history.size_bytes > history.limit_bytes / 10 * 9;
    let cap = status.memory.as_ref().map_or("", |memory| memory.history_capped_by.as_str());

    let mut text = format!("the history has all values since {since} (revision {revision})");
    if !cap.is_empty() {
        text += &format!(
            "; it takes {} of the {} that the {cap} leaves, and covers {}",
            render::history::size(history.size_bytes),
            render::history::size(history.limit_bytes),
            humantime::format_duration(age)
        );
    }
    let remedy = match cap {
        "memory" => "raise the voters' memory limits",
        "quota" => "raise --quota-backend-bytes on all members",
        _ => "raise the limit with `lograft history keep SIZE`",
    };
    Some(if age < SHORT_HISTORY && is_full {
        Finding::warning(format!(
            "{text}, less than five minutes: slow watches, paginated lists and undos may fail as compacted; {remedy}"
        ))
    } else {
        Finding::ok(text)
    })
}

fn check_directory(dir: &Path, asked: &[Inquiry<'_>]) -> Vec<Finding> {
    let shown = dir.display();
    let mut findings = match verify(dir) {
        Ok(found) => {
            let whole = match found.count() {
                (parts, 0) => {
                    Finding::ok(format!("{shown} is intact: {parts} parts verified (snapshots and log)"))
                }
                (parts, corrupt) => Finding::error(format!(
                    "{corrupt} of {parts} parts of {shown} are corrupt (each snapshot and the log count as one \
                     part): run `lograft verify {shown}` for details. Keep the directory, and start the node: it \
                     fetches what it has lost from the other members. Then replace this disk{}",
                    diagnosis::see(diagnosis::LOG_CORRUPT)
                )),
            };
            let known = found.meta.filter(|_| found.refusal.is_none()).and_then(|meta| {
                let cluster = meta.cluster_id.get();
                let node = meta.node_id.get();
                let added = meta.added_index.get();
                diagnosis::check_data_dir(asked, &shown.to_string(), cluster, node, meta.incarnation, added)
            });
            let refusal = found.refusal.map(|error| Finding::error(error.to_string()));
            [whole].into_iter().chain(refusal).chain(known).collect()
        }
        Err(VerifyError::Directory(DirectoryError::InUse { .. })) => {
            vec![Finding::ok(format!("a running node uses {shown}: `lograft verify` checks its files"))]
        }
        Err(error) => vec![Finding::error(error.to_string())],
    };
    let mode = dir.metadata().map_or(0, |metadata| metadata.permissions().mode());
    if mode & 0o077 != 0 {
        findings
            .push(Finding::warning(format!("{shown} is accessible to other users: run `chmod 700 {shown}`")));
    }
    findings
}

fn check_host(dir: &Path) -> Vec<Finding> {
    let descriptors = match raise_descriptor_limit() {
        Ok(limit) if limit < FEW_DESCRIPTORS => Finding::warning(format!(
            "the open file limit is {limit}: raise `ulimit -Hn` to {FEW_DESCRIPTORS} or more"
        )),
        Ok(limit) => Finding::ok(format!("the open file limit is {limit}")),
        Err(error) => Finding::warning(format!("cannot determine the open file limit: {error}")),
    };
    let (own, state) = sizes(dir);
    let needed = recommended_disk_bytes(state);
    let replaced: String = Directory::replaced_dirs(dir)
        .iter()
        .map(|(name, bytes)| diagnosis::replaced_advice(name, *bytes))
        .collect();
    let space = match HostOs.free_bytes(dir) {
        Ok(free) if free + own < needed => Finding::warning(format!(
            "the disk has {} MB free, and the node uses {} MB: provide {} MB in total (four times the state size, \
             at least 500 MB){replaced}{}",
            free / 1_000_000,
            own / 1_000_000,
            needed / 1_000_000,
            diagnosis::see(diagnosis::DISK_FULL)
        )),
        Ok(free) => Finding::ok(format!("the disk has {} MB free", free / 1_000_000)),
        Err(error) => Finding::error(format!("cannot determine the free disk space: {error}")),
    };
    [descriptors, space].into_iter().chain(in_memory_warning(dir).map(Finding::warning)).collect()
}

/// Returns the total size of a data directory, and the plain size of its largest snapshot as an estimate of the state
/// size.
fn sizes(dir: &Path) -> (u64, u64) {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let all = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    let indexes = snapshot::list(&HostOs, dir).unwrap_or_default().into_iter();
    let snapshots =
        indexes.filter_map(|index| SnapshotFile::open(&HostOs, &snapshot_path(dir, index), None).ok());
    (all, snapshots.map(|file| file.plain_bytes()).max().unwrap_or(0))
}

/// Measures the flush latency of 4 KiB writes, in microseconds.
fn flushes(dir: &Path) -> std::io::Result<Histogram<u64>> {
    let path = dir.join("doctor.tmp");
    let mut times = Histogram::new(3).expect("the histogram should support three significant digits");
    // Never follow an existing path: the node's user could plant a symlink here, and doctor may run as root.
    drop(std::fs::remove_file(&path));
    let measured = File::create_new(&path).and_then(|mut file| {
        for _ in 0..FLUSHES {
            let begun = Instant::now();
            file.write_all(&[0; 4096])?;
            file.sync_data()?;
            let us = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
            times.record(us).expect("the histogram should resize automatically");
        }
        Ok(())
    });
    let removed = std::fs::remove_file(&path);
    measured.and(removed).map(|()| times)
}

fn check_flushes(times: &Histogram<u64>) -> Finding {
    let p99 = Duration::from_micros(times.value_at_quantile(0.99));
    if p99 > SLOW_FLUSH {
        Finding::warning(format!("p99 flush latency is {p99:?}, which delays every write: use a faster disk"))
    } else {
        Finding::ok(format!("p99 flush latency is {p99:?}"))
    }
}

/// Draws a latency histogram whose bucket bounds double from row to row.
fn draw(times: &Histogram<u64>) -> String {
    let max_us = times.max().max(100);
    let mut rows = vec![];
    let mut from = 0;
    let mut to = 100;
    while from < max_us {
        let count = times.count_between(from, to - 1);
        let bar = "#".repeat(usize::try_from(count * 50 / times.len().max(1)).unwrap_or(0));
        rows.push(format!("{:>10}  {bar} {count}\n", format!("< {:?}", Duration::from_micros(to))));
        from = to;
        to *= 2;
    }
    // Skip leading empty buckets.
    let first = rows.iter().position(|row| !row.ends_with("  0\n")).unwrap_or(0);
    format!("\nflush latency:\n{}", rows[first..].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_is_reported_as_short_only_at_its_limit() {
        let check = |size_bytes, clock_ms| {
            let history =
                v1::HistoryExtent { size_bytes, limit_bytes: 100, oldest_revision: 7, oldest_time_ms: 1000 };
            check_history(&v1::StatusResponse { history: Some(history), clock_ms, ..Default::default() })
                .unwrap()
        };
        assert_eq!(check(1, 2000).text, format!("the history has all values since {} (revision 7)", date(1)));
        let grades = [check(1, 2000), check(99, 2000), check(99, 301_000)].map(|finding| finding.grade);
        assert_eq!(grades, [Grade::Ok, Grade::Warning, Grade::Ok]);
    }

    #[test]
    fn flush_latencies_are_rendered_as_a_histogram() {
        let mut times = Histogram::new(3).unwrap();
        times.record_n(150, 3).unwrap();
        times.record_n(3000, 1).unwrap();
        let picture = draw(&times);
        assert!(picture.contains("< 200µs  ##################################### 3\n"), "{picture}");
        assert!(!picture.contains("< 100µs"), "{picture}");
        assert!(picture.ends_with("< 3.2ms  ############ 1\n"), "{picture}");
    }
}
