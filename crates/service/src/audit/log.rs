//! The optional audit log: one line per event, with the user, action, keys, revision and client address. It never
//! contains a value or a token.
//!
//! Events are changes, backups, denied requests, logins, and each certificate's first use. The node that received the
//! request writes the line before it responds. A change whose outcome is unknown is recorded, too.
//!
//! With `--audit-log-required`, a change is also recorded before it is submitted, and rejected if that fails.
//!
//! Caveat: denials are rate-limited ([`RecentLines`]). The user's next logged denial reports how many were omitted. If
//! none follows within [`OMITTED_REPORT_DELAY`], or the node stops, a separate line reports the count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_node::WriteBlocker;
use lograft_os::clock::system_time;
use lograft_os::sync::lock;
use lograft_runtime::rate_limited_log::{RateLimitedLog, RecentLines};
use lograft_runtime::tasks::spawn;
use lograft_types::Revision;
use serde::Serialize;
use tracing::error;

use super::AuditEvent;

/// How many client certificates are remembered, so that only the first login with each is audited. At this limit the
/// set is cleared, and logins are audited again.
const MAX_CERTIFICATES: usize = 10_000;

/// The longest delay before the number of omitted denials is written to the audit log.
const OMITTED_REPORT_DELAY: Duration = Duration::from_secs(10);

/// The audit log file. It may be renamed, removed or truncated at any time: the next line goes to the configured path.
#[derive(Debug)]
pub struct AuditLog {
    path: PathBuf,
    file: Mutex<LogFile>,
    is_required: bool,
    /// Whether the last attempt to write to the audit log failed.
    is_failing: AtomicBool,
    failures: RateLimitedLog,
    /// Denials are rate-limited per user, so that one user cannot suppress the lines of others.
    refusals: Mutex<BTreeMap<Option<String>, Refusals>>,
    /// The delay before omitted denials are reported: [`OMITTED_REPORT_DELAY`], except in tests.
    omitted_report_delay: Duration,
    /// Suppresses repeated log messages about failures to reopen the audit log file.
    problems: RecentLines,
    /// The ids of the certificates that clients have presented since startup.
    certificates: Mutex<BTreeSet<String>>,
}

/// The rate-limiting state for one user's denials.
#[derive(Debug, Default)]
struct Refusals {
    lines: RecentLines,
    /// How many denials were omitted since the last logged one.
    omitted: u64,
    /// Whether a task is scheduled to report the number of omitted denials.
    is_timed: bool,
}

/// The currently open audit log file.
#[derive(Debug)]
struct LogFile {
    file: File,
    /// The file's device and inode numbers.
    id: (u64, u64),
    /// Whether the last line was only partially written.
    is_torn: bool,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    from: Option<IpAddr>,
    #[serde(flatten)]
    change: &'a AuditEvent,
    /// The change's revision; `None` if the change was not applied or its outcome is unknown.
    revision: Option<Revision>,
    /// True if this line announces a change that is about to be submitted. A later line records the change's revision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    begins: bool,
}

impl<'a> Line<'a> {
    fn new(from: Option<IpAddr>, change: &'a AuditEvent) -> Self {
        let time = humantime::format_rfc3339_millis(system_time()).to_string();
        Self { time, from, change, revision: None, begins: false }
    }
}

impl AuditLog {
    /// Opens the audit log, or creates it with mode 0600. If `is_required`, changes that cannot be recorded are
    /// rejected.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or created.
    pub fn open(path: &Path, is_required: bool) -> io::Result<Self> {
        let file = Mutex::new(LogFile::open(path)?);
        Ok(Self {
            path: path.to_owned(),
            file,
            is_required,
            is_failing: AtomicBool::new(false),
            failures: RateLimitedLog::default(),
            refusals: Mutex::default(),
            omitted_report_delay: OMITTED_REPORT_DELAY,
            problems: RecentLines::default(),
            certificates: Mutex::default(),
        })
    }

    /// How many lines could not be written to the audit log.
    pub(crate) fn missing(&self) -> u64 {
        self.failures.total()
    }

    /// Appends an event to the audit log.
    pub(crate) fn record(&self, from: Option<IpAddr>, change: &AuditEvent, revision: Option<Revision>) {
        // The error can be ignored, because `write` has already logged and counted it.
        let _ = self.write(&Line { revision, ..Line::new(from, change) });
    }

    /// Records a change before it is submitted, if the audit log is required.
    ///
    /// # Errors
    /// Fails if the line cannot be written. The caller must then reject the change.
    pub(crate) fn announce(&self, from: Option<IpAddr>, change: &AuditEvent) -> Result<(), WriteBlocker> {
        if !self.is_required {
            return Ok(());
        }
        self.write(&Line { begins: true, ..Line::new(from, change) }).map_err(blocker)
    }

    /// Returns the reason to reject writes if the audit log is required and cannot be written, or else `None`.
    ///
    /// While the audit log is failing, each call tries to append a line, to detect recovery. Client writes cannot be
    /// relied on for that, because a load balancer sends none to an unhealthy node.
    pub(crate) fn write_blocker(&self) -> Option<WriteBlocker> {
        if !self.is_required || !self.is_failing.load(Ordering::Relaxed) {
            return None;
        }
        let resumed = AuditEvent { change: "audit resumed", ..AuditEvent::default() };
        self.append(&Line::new(None, &resumed)).err().map(blocker)
    }

    /// Records a denied request, subject to a per-user rate limit.
    pub(crate) fn record_denial(self: &Arc<Self>, from: Option<IpAddr>, event: AuditEvent) {
        let mut refusals = lock(&self.refusals);
        let own = refusals.entry(event.user.clone()).or_default();
        if !own.lines.should_log(format!(
            "{from:?} {} {:?} {:?} {:?}",
            event.attempted,
            event.target,
            event.keys.first(),
            event.ranges.first()
        )) {
            own.omitted += 1;
            if !std::mem::replace(&mut own.is_timed, true) {
                let audit = Arc::downgrade(self);
                let delay = self.omitted_report_delay;
                spawn(async move {
                    tokio::time::sleep(delay).await;
                    if let Some(audit) = audit.upgrade() {
                        audit.record_omitted(event.user);
                    }
                });
            }
            return;
        }
        let omitted = std::mem::take(&mut own.omitted);
        drop(refusals);
        self.record(from, &AuditEvent { omitted, ..event }, None);
    }

    /// Records how many of a user's denials were omitted by rate limiting, if any.
    fn record_omitted(&self, user: Option<String>) {
        let mut refusals = lock(&self.refusals);
        let own = refusals.entry(user.clone()).or_default();
        own.is_timed = false;
        let omitted = std::mem::take(&mut own.omitted);
        drop(refusals);
        if omitted > 0 {
            self.record(
                None,
                &AuditEvent { user, change: "refused", omitted, ..AuditEvent::default() },
                None,
            );
        }
    }

    /// Records the first use of a client certificate, given its unique `id` and its subject's common name.
    pub fn login(&self, from: Option<IpAddr>, id: &str, common_name: Option<&str>) {
        let mut known = lock(&self.certificates);
        if known.len() >= MAX_CERTIFICATES {
            known.clear();
        }
        let is_new = known.insert(id.to_owned());
        drop(known);
        if is_new {
            let target = Some(format!("certificate {id}"));
            let user = common_name.map(str::to_owned);
            self.record(from, &AuditEvent { user, change: "login", target, ..AuditEvent::default() }, None);
        }
    }

    /// Appends a line to the audit log. If that fails, logs the error and increments the count of lost lines.
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        self.append(line).inspect_err(|error| {
            let path = self.path.display();
            self.failures
                .record(|others| error!(%path, %error, others, "cannot write a line to the audit log"));
        })
    }

    fn append(&self, line: &Line<'_>) -> io::Result<()> {
        let line = serde_json::to_string(line).expect("an audit line should serialize to JSON");
        let mut file = lock(&self.file);
        self.follow(&mut file);
        let written = file.write(&line);
        self.is_failing.store(written.is_err(), Ordering::Relaxed);
        written
    }

    /// Reopens the audit log if its path now refers to another file, as after log rotation.
    fn follow(&self, open: &mut LogFile) {
        if std::fs::metadata(&self.path).is_ok_and(|there| LogFile::id(&there) == open.id) {
            return;
        }
        match LogFile::open(&self.path) {
            Ok(file) => *open = file,
            Err(error) if self.problems.should_log(error.to_string()) => {
                let path = self.path.display();
                error!(%path, %error, "cannot reopen the audit log; still writing to the old file");
            }
            Err(_) => {}
        }
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        let users: Vec<_> = lock(&self.refusals).keys().cloned().collect();
        users.into_iter().for_each(|user| self.record_omitted(user));
    }
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path);
        // Check symbolic links only after a failure: opening a dangling link usually creates its target.
        let file = file.or_else(|error| lograft_types::file::check_symlinks(path).and(Err(error)))?;
        let metadata = file.metadata()?;
        Ok(Self { file, id: Self::id(&metadata), is_torn: Self::ends_torn(path, &metadata) })
    }

    /// Whether the file ends with a partial line, as it may after the disk was full.
    fn ends_torn(path: &Path, metadata: &Metadata) -> bool {
        let Some(last) = metadata.len().checked_sub(1).filter(|_| metadata.is_file()) else { return false };
        let mut byte = [0];
        let read = File::open(path).and_then(|file| file.read_exact_at(&mut byte, last));
        // A read error is ignored, because the process may have only write permission on the audit log.
        read.is_ok() && byte != *b"\n"
    }

    fn id(metadata: &Metadata) -> (u64, u64) {
        (metadata.dev(), metadata.ino())
    }

    /// Appends a line. If the previous line was only partially written, first ends it with a newline.
    fn write(&mut self, line: &str) -> io::Result<()> {
        let line = format!("{}{line}\n", if self.is_torn { "\n" } else { "" });
        let mut rest = line.as_bytes();
        while !rest.is_empty() {
            match self.file.write(rest) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(bytes) if bytes > 0 => {
                    rest = &rest[bytes..];
                    self.is_torn = !rest.is_empty();
                }
                Ok(_) => return Err(ErrorKind::WriteZero.into()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn blocker(error: io::Error) -> WriteBlocker {
    WriteBlocker::AuditLog { error: error.to_string() }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lograft_kv::{Command, Effect, KeyRange, Op, Refusal, Txn, UserRef};

    use super::*;

    fn deny(log: &Arc<AuditLog>, user: Option<String>, event: Option<AuditEvent>, line: Option<&str>) {
        log.record_denial(None, event.unwrap_or_default().denied(user, line));
    }

    fn set(key: &'static str) -> Op {
        let value = Some(Bytes::from_static(b"secret"));
        Op::Set {
            key: Bytes::from_static(key.as_bytes()),
            value,
            lease: Default::default(),
            value_type: None,
            prev_kv: false,
        }
    }

    #[test]
    fn a_line_records_the_user_and_the_change_but_never_a_value() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = AuditLog::open(&path, false).unwrap();
        let txn = Txn { success: vec![set("a")], failure: vec![set("b")], ..Txn::default() };
        let command = Command::Authenticated(UserRef::User("ann".to_owned()), Box::new(Command::Txn(txn)));
        let unknown = AuditEvent::write(&command, None).unwrap();
        audit.record(Some([10, 0, 0, 7].into()), &unknown, None);
        let line = std::fs::read_to_string(&path).unwrap();
        assert!(!line.contains("secret"), "{line}");
        let expected = r#""from":"10.0.0.7","user":"ann","change":"txn","keys":["a","b"],"revision":null}"#;
        assert!(line.ends_with(&format!("{expected}\n")), "{line}");
    }

    #[tokio::test]
    async fn suppressed_denials_are_counted_even_if_no_other_denial_follows() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let mut audit = AuditLog::open(&path, false).unwrap();
        audit.omitted_report_delay = Duration::ZERO;
        let audit = Arc::new(audit);
        let last_line = || std::fs::read_to_string(&path).unwrap().lines().last().unwrap().to_owned();
        (0..4).for_each(|_| deny(&audit, Some("eve".to_owned()), None, None));
        let second_line = async {
            while lines(&path) < 2 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), second_line).await.expect("a second line");
        assert!(last_line().contains(r#""user":"eve","change":"refused","omitted":3"#), "{}", last_line());
        deny(&audit, Some("eve".to_owned()), None, None);
        drop(audit);
        assert!(last_line().contains(r#""omitted":1"#), "{}", last_line());
    }

    #[tokio::test]
    async fn denial_lines_are_short_and_suppressed_denials_are_counted_per_user() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = Arc::new(AuditLog::open(&path, false).unwrap());
        let long = Op::Delete { key: vec![1; 4096].into(), prev_kv: false };
        let txn = Command::Txn(Txn { success: vec![long; 128], ..Txn::default() });
        let read = || Some(AuditEvent::read(&KeyRange::only(&Bytes::from_static(b"k"))));
        (0..3).for_each(|_| deny(&audit, Some("eve".to_owned()), AuditEvent::write(&txn, None), None));
        deny(&audit, Some("ann".to_owned()), read(), None);
        deny(&audit, Some("eve".to_owned()), read(), None);
        let lines = std::fs::read_to_string(&path).unwrap();
        let [long, ann_line, eve_line] = lines.lines().collect::<Vec<_>>()[..] else { panic!("{lines}") };
        assert!(long.len() < 8 << 10, "{} bytes", long.len());
        assert!(
            ann_line.ends_with(
                r#""user":"ann","change":"refused","keys":["k"],"attempted":"read","revision":null}"#
            ),
            "{ann_line}"
        );
        assert!(
            eve_line
                .contains(r#""user":"eve","change":"refused","keys":["k"],"attempted":"read","omitted":2"#),
            "{eve_line}"
        );
    }

    fn lines(path: &Path) -> usize {
        std::fs::read_to_string(path).unwrap().lines().count()
    }

    #[test]
    fn a_renamed_or_removed_audit_log_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let older = dir.path().join("audit.1");
        let audit = AuditLog::open(&path, false).unwrap();
        let event = AuditEvent::backup();
        audit.record(None, &event, None);
        std::fs::rename(&path, &older).unwrap();
        audit.record(None, &event, None);
        audit.record(None, &event, None);
        assert_eq!((lines(&older), lines(&path)), (1, 2));
        std::fs::remove_file(&path).unwrap();
        audit.record(None, &event, None);
        assert_eq!((lines(&path), audit.missing()), (1, 0));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
    fn a_required_log_blocks_writes_until_it_recovers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let audit = AuditLog::open(&path, true).unwrap();
        let rejected = audit.announce(None, &AuditEvent::backup()).unwrap_err();
        assert_eq!((audit.write_blocker(), audit.missing()), (Some(rejected), 1));
        std::fs::remove_file(&path).unwrap();
        assert_eq!([audit.write_blocker(), audit.write_blocker()], [None, None]);
        assert_eq!(lines(&path), 1, "only the recovery is recorded");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
    fn an_unrecordable_change_is_counted_and_rejected_if_the_log_is_required() {
        let event = AuditEvent::backup();
        for is_required in [false, true] {
            let audit = AuditLog::open(Path::new("/dev/full"), is_required).unwrap();
            assert_eq!(audit.announce(None, &event).is_err(), is_required);
            audit.record(None, &event, None);
            assert_eq!(audit.missing(), 1 + u64::from(is_required));
        }
    }

    #[test]
    fn a_line_after_a_partial_write_is_intact() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        std::fs::write(&path, "{\"time").unwrap();
        let mut file = LogFile::open(&path).unwrap();
        file.write("whole").unwrap();
        file.write("next").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "{\"time\nwhole\nnext\n");
    }

    #[test]
    fn each_certificate_is_recorded_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = AuditLog::open(&path, false).unwrap();
        for id in ["1 of ours", "1 of theirs", "1 of ours"] {
            audit.login(None, id, None);
        }
        assert_eq!(lines(&path), 2);
    }

    #[tokio::test]
    async fn a_flood_of_denials_is_rate_limited() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = Arc::new(AuditLog::open(&path, false).unwrap());
        for number in 0..10_000 {
            deny(&audit, Some("ann".to_owned()), None, Some(&format!("GET /v1/kv/{}", number % 2000)));
        }
        assert!((1..100).contains(&lines(&path)), "{}", lines(&path));
        let first = std::fs::read_to_string(&path).unwrap();
        let expected = r#""user":"ann","change":"refused","target":"GET /v1/kv/0","revision":null}"#;
        assert!(first.lines().next().unwrap().ends_with(expected), "{first}");
    }

    #[test]
    fn a_write_without_effect_is_not_recorded() {
        let txn = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });
        assert!(AuditEvent::write(&txn(set("a")), Some(&Effect::Refused(Refusal::Forbidden))).is_none());
        assert!(AuditEvent::write(&txn(Op::Get { key: Bytes::from_static(b"a") }), None).is_none());
        assert!(AuditEvent::write(&txn(set("a")), None).is_some());
    }
}
