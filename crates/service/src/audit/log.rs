//! One line for every act of a client, when asked for: who, what, which keys, at which revision, from where. Never a value,
//! and never a token.
//!
//! Acts are changes, backups, requests that the rights refuse, and the first login with each certificate. The node that was
//! asked writes the line, before the client has its response. A change whose outcome is unknown is there, too.
//!
//! If the log is required (`--audit-log-required`), a change is noted before it is made, too, and refused if that fails.
//!
//! Caveat: a flood of refusals is not told one by one ([`RecentLines`]). The next refusal of the same user that has a
//! line says how many there were. If none follows within [`OMITTED_REPORT_DELAY`], or the node stops, a line says only that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lograft_actor::rate_limited_log::{RateLimitedLog, RecentLines};
use lograft_actor::tasks::spawn;
use lograft_node::WriteBlocker;
use lograft_os::clock::system_time;
use lograft_types::Revision;
use serde::Serialize;
use tracing::error;

use super::AuditEvent;

/// So many certificates are told apart. After more, each of them is news again.
const MAX_CERTIFICATES: usize = 10_000;

/// Refusals without a line of their own are counted in the log after this time at the latest.
const OMITTED_REPORT_DELAY: Duration = Duration::from_secs(10);

/// The file. It may be renamed, removed, or copied and emptied at any time: the next line is in the file of its name.
#[derive(Debug)]
pub struct AuditLog {
    path: PathBuf,
    file: Mutex<LogFile>,
    is_required: bool,
    /// Whether the last attempt to write a line failed.
    is_failing: AtomicBool,
    failures: RateLimitedLog,
    /// The refusals of each user. So nobody uses up the lines of others.
    refusals: Mutex<BTreeMap<Option<String>, Refusals>>,
    /// [`OMITTED_REPORT_DELAY`], except in tests.
    omitted_report_delay: Duration,
    /// What is wrong with the file.
    problems: RecentLines,
    /// The certificates that were shown since the start, by their ids.
    certificates: Mutex<BTreeSet<String>>,
}

/// What the rights have refused one user.
#[derive(Debug, Default)]
struct Refusals {
    lines: RecentLines,
    /// Those without a line since the last one.
    omitted: u64,
    /// A task waits to tell their number.
    is_timed: bool,
}

/// The file that is open.
#[derive(Debug)]
struct LogFile {
    file: File,
    /// Its device and its number there.
    id: (u64, u64),
    /// The last line is not whole.
    is_torn: bool,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    from: Option<IpAddr>,
    #[serde(flatten)]
    change: &'a AuditEvent,
    /// `None`: it was not made, or nobody knows.
    revision: Option<Revision>,
    /// The change is about to be made: another line tells its revision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    begins: bool,
}

impl AuditLog {
    /// Opens the file, or creates it for its owner only. `is_required`: changes that cannot be noted are refused.
    ///
    /// # Errors
    /// The file cannot be opened.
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

    /// How many lines are missing.
    pub(crate) fn missing(&self) -> u64 {
        self.failures.total()
    }

    /// Notes an act.
    pub(crate) fn record(&self, from: Option<IpAddr>, change: &AuditEvent, revision: Option<Revision>) {
        // A failure is logged and counted.
        let _ = self.write(from, change, revision, false);
    }

    /// Notes a change that is about to be made, if that is required.
    ///
    /// # Errors
    /// It could not be noted, and must not be made.
    pub(crate) fn announce(&self, from: Option<IpAddr>, change: &AuditEvent) -> Result<(), WriteBlocker> {
        if self.is_required { self.write(from, change, None, true).map_err(blocker) } else { Ok(()) }
    }

    /// Whether [`Self::announce`] currently fails.
    ///
    /// After a failure, each call tries to append a line. A node that a load balancer has taken out of service receives
    /// no writes, and would otherwise never notice that the log has recovered.
    pub(crate) fn write_blocker(&self) -> Option<WriteBlocker> {
        if !self.is_required || !self.is_failing.load(Ordering::Relaxed) {
            return None;
        }
        let resumed = AuditEvent { change: "audit resumed", ..AuditEvent::default() };
        self.append(None, &resumed, None, false).err().map(blocker)
    }

    /// Records a denied request, unless its user has had too many lately.
    pub(crate) fn record_denial(self: &Arc<Self>, from: Option<IpAddr>, event: AuditEvent) {
        let mut refusals = self.refusals();
        let own = refusals.entry(event.user.clone()).or_default();
        if !own.lines.should_log(format!(
            "{from:?} {:?} {:?} {:?}",
            event.request,
            event.keys.first(),
            event.ranges.first()
        )) {
            own.omitted += 1;
            if !std::mem::replace(&mut own.is_timed, true) {
                let (audit, delay) = (Arc::downgrade(self), self.omitted_report_delay);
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

    /// Notes how many refusals of a user have had no line, if any.
    fn record_omitted(&self, user: Option<String>) {
        let mut refusals = self.refusals();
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

    fn refusals(&self) -> MutexGuard<'_, BTreeMap<Option<String>, Refusals>> {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the first use of a certificate. `id` distinguishes it from all others, and `common_name` is its subject's.
    pub fn login(&self, from: Option<IpAddr>, id: &str, common_name: Option<&str>) {
        let mut known = self.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_CERTIFICATES {
            known.clear();
        }
        let is_new = known.insert(id.to_owned());
        drop(known);
        if is_new {
            let request = Some(format!("certificate {id}"));
            let user = common_name.map(str::to_owned);
            self.record(from, &AuditEvent { user, change: "login", request, ..AuditEvent::default() }, None);
        }
    }

    /// Appends a line. A failure is logged and counted as a missing line.
    fn write(
        &self,
        from: Option<IpAddr>,
        change: &AuditEvent,
        revision: Option<Revision>,
        begins: bool,
    ) -> io::Result<()> {
        self.append(from, change, revision, begins).inspect_err(|error| {
            let path = self.path.display();
            self.failures
                .record(|others| error!(%path, %error, others, "a line is missing in the audit log"));
        })
    }

    fn append(
        &self,
        from: Option<IpAddr>,
        change: &AuditEvent,
        revision: Option<Revision>,
        begins: bool,
    ) -> io::Result<()> {
        let time = humantime::format_rfc3339_millis(system_time()).to_string();
        let line = Line { time, from, change, revision, begins };
        let line = serde_json::to_string(&line).expect("its parts are text and numbers");
        let mut file = self.file();
        self.follow(&mut file);
        let written = file.write(&line);
        self.is_failing.store(written.is_err(), Ordering::Relaxed);
        written
    }

    fn file(&self) -> MutexGuard<'_, LogFile> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the file of its name if that is another one by now: whoever rotates the log renames it.
    fn follow(&self, open: &mut LogFile) {
        if std::fs::metadata(&self.path).is_ok_and(|there| LogFile::id(&there) == open.id) {
            return;
        }
        match LogFile::open(&self.path) {
            Ok(file) => *open = file,
            Err(error) if self.problems.should_log(error.to_string()) => {
                let path = self.path.display();
                error!(%path, %error, "the audit log cannot be opened again: the old file is used");
            }
            Err(_) => {}
        }
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        let users: Vec<_> = self.refusals().keys().cloned().collect();
        users.into_iter().for_each(|user| self.record_omitted(user));
    }
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path);
        // Only after a failure: opening a dangling link creates its target.
        let file = file.or_else(|error| lograft_types::file::check_symlinks(path).and(Err(error)))?;
        let metadata = file.metadata()?;
        Ok(Self { file, id: Self::id(&metadata), is_torn: Self::ends_torn(path, &metadata) })
    }

    /// Whether a file ends within a line, as after a full disk.
    fn ends_torn(path: &Path, metadata: &Metadata) -> bool {
        let Some(last) = metadata.len().checked_sub(1).filter(|_| metadata.is_file()) else { return false };
        let mut byte = [0];
        let read = File::open(path).and_then(|file| file.read_exact_at(&mut byte, last));
        // Who writes the log may not be allowed to read it.
        read.is_ok() && byte != *b"\n"
    }

    fn id(metadata: &Metadata) -> (u64, u64) {
        (metadata.dev(), metadata.ino())
    }

    /// Writes a line, after the end of the one before it if that was cut off.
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
        Op::Set { key: Bytes::from_static(key.as_bytes()), value, lease: Default::default(), prev_kv: false }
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
    async fn refusals_without_a_line_are_counted_although_no_other_one_follows() {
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
    async fn a_refusal_has_a_short_line_and_those_without_one_count_for_their_own_user() {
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
            ann_line.ends_with(r#""user":"ann","change":"refused","keys":["k"],"revision":null}"#),
            "{ann_line}"
        );
        assert!(
            eve_line.contains(r#""user":"eve","change":"refused","keys":["k"],"omitted":2"#),
            "{eve_line}"
        );
    }

    fn lines(path: &Path) -> usize {
        std::fs::read_to_string(path).unwrap().lines().count()
    }

    #[test]
    fn a_log_that_is_renamed_or_removed_begins_anew() {
        let dir = tempfile::tempdir().unwrap();
        let (path, older) = (dir.path().join("audit"), dir.path().join("audit.1"));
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
    fn a_line_after_one_that_was_cut_off_is_whole() {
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
    async fn a_flood_of_refusals_is_a_few_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = Arc::new(AuditLog::open(&path, false).unwrap());
        for number in 0..10_000 {
            deny(&audit, Some("ann".to_owned()), None, Some(&format!("GET /v1/kv/{}", number % 2000)));
        }
        assert!((1..100).contains(&lines(&path)), "{}", lines(&path));
        let first = std::fs::read_to_string(&path).unwrap();
        let expected = r#""user":"ann","change":"refused","request":"GET /v1/kv/0","revision":null}"#;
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
