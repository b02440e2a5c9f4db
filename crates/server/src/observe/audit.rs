//! One line for every act of a client, when asked for: who, what, which keys, at which revision, from where. Never a value,
//! and never a token.
//!
//! Acts are changes, backups, requests that the rights refuse, and the first login with each certificate. The node that was
//! asked writes the line, before the client has its response. A change whose outcome is unknown is there, too.
//!
//! If the log is required (`--audit-log-required`), a change is noted before it is made, too, and refused if that fails.
//!
//! Caveat: a flood of refusals is not told one by one ([`RecentLines`]). The next refusal of the same user that has a
//! line says how many there were. If none follows within [`OMITTED_TOLD_AFTER`], or the node stops, a line says only that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lograft_kv::{AccessChange, Command, Effect, KeyRange, Op, Txn};
use lograft_node::{ClientRequest, WriteBlocker};
use lograft_types::{MemberChange, Revision};
use serde::Serialize;
use tracing::error;

use crate::tls::Certificate;
use lograft_actor::rate_limited_log::{RateLimitedLog, RecentLines};
use lograft_actor::tasks::spawn;
use lograft_os::clock::today;

/// So many certificates are told apart. After more, each of them is news again.
const MAX_CERTIFICATES: usize = 10_000;

/// The line of a refusal has at most so many characters of the path, and of each key: strangers must not fill the disk.
const MAX_REFUSED_CHARS: usize = 200;

/// It names at most so many keys, and as many ranges.
const MAX_REFUSED_KEYS: usize = 4;

/// Refusals without a line of their own are counted in the log after this time at the latest.
const OMITTED_TOLD_AFTER: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The request that is being served.
    static REQUEST: Option<AuditedRequest>;
}

/// What the port knows of a request.
#[derive(Debug)]
pub(crate) struct AuditedRequest {
    /// Its method and its path.
    pub(crate) line: String,
    /// The certificate of its connection. It names somebody, whatever the request's headers say.
    pub(crate) certificate: Option<Arc<Certificate>>,
}

/// The file. It may be renamed, removed, or copied and emptied at any time: the next line is in the file of its name.
#[derive(Debug)]
pub(crate) struct Audit {
    path: PathBuf,
    file: Mutex<LogFile>,
    is_required: bool,
    /// Whether the last attempt to write a line failed.
    is_failing: AtomicBool,
    failures: RateLimitedLog,
    /// The refusals of each user. So nobody uses up the lines of others.
    refusals: Mutex<BTreeMap<Option<String>, Refusals>>,
    /// [`OMITTED_TOLD_AFTER`], except in tests.
    omitted_told_after: Duration,
    /// What is wrong with the file.
    problems: RecentLines,
    /// The certificates that were shown since the start, by [`Certificate::id`].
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

/// What a client does.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Act {
    user: Option<String>,
    change: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<String>,
    /// The first key, and the first one after them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ranges: Vec<(String, Option<String>)>,
    /// A lease, a role, a user, a member, a certificate or a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    of: Option<String>,
    /// So many refusals of this user have no line of their own since the last one.
    #[serde(skip_serializing_if = "is_zero")]
    omitted: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    from: Option<IpAddr>,
    #[serde(flatten)]
    change: &'a Act,
    /// `None`: it was not made, or nobody knows.
    revision: Option<Revision>,
    /// The change is about to be made: another line tells its revision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    begins: bool,
}

impl Audit {
    /// Opens the file, or creates it for its owner only. `is_required`: changes that cannot be noted are refused.
    pub(crate) fn open(path: &Path, is_required: bool) -> io::Result<Self> {
        let file = Mutex::new(LogFile::open(path)?);
        Ok(Self {
            path: path.to_owned(),
            file,
            is_required,
            is_failing: AtomicBool::new(false),
            failures: RateLimitedLog::default(),
            refusals: Mutex::default(),
            omitted_told_after: OMITTED_TOLD_AFTER,
            problems: RecentLines::default(),
            certificates: Mutex::default(),
        })
    }

    /// Runs `serve` with this as the request that is being served.
    pub(crate) fn scope<F: Future>(
        request: Option<AuditedRequest>,
        serve: F,
    ) -> impl Future<Output = F::Output> {
        REQUEST.scope(request, serve)
    }

    /// The common name in the certificate of the request that is being served.
    pub(crate) fn certified_name() -> Option<String> {
        let name = REQUEST
            .try_with(|request| Some(request.as_ref()?.certificate.as_ref()?.common_name()?.to_owned()));
        name.ok().flatten()
    }

    /// How many lines are missing.
    pub(crate) fn missing(&self) -> u64 {
        self.failures.total()
    }

    /// Notes an act.
    pub(crate) fn note(&self, from: Option<IpAddr>, change: &Act, revision: Option<Revision>) {
        // A failure is logged and counted.
        let _ = self.write(from, change, revision, false);
    }

    /// Notes a change that is about to be made, if that is required.
    ///
    /// # Errors
    /// It could not be noted, and must not be made.
    pub(crate) fn begin(&self, from: Option<IpAddr>, change: &Act) -> Result<(), WriteBlocker> {
        if self.is_required { self.write(from, change, None, true).map_err(blocker) } else { Ok(()) }
    }

    /// Whether [`Self::begin`] currently fails.
    ///
    /// After a failure, each call tries to append a line. A node that a load balancer has taken out of service receives
    /// no writes, and would otherwise never notice that the log has recovered.
    pub(crate) fn write_blocker(&self) -> Option<WriteBlocker> {
        if !self.is_required || !self.is_failing.load(Ordering::Relaxed) {
            return None;
        }
        let resumed = Act { change: "audit resumed", ..Act::default() };
        self.append(None, &resumed, None, false).err().map(blocker)
    }

    /// Notes that the rights have refused the request that is being served. `change`: what it would have changed.
    pub(crate) fn refused(self: &Arc<Self>, from: Option<IpAddr>, user: Option<String>, change: Option<Act>) {
        let of = REQUEST.try_with(|request| Some(request.as_ref()?.line.clone())).ok().flatten();
        let act = Act { user, change: "refused", of, ..change.unwrap_or_default() }.shortened();
        let mut refusals = self.refusals();
        let own = refusals.entry(act.user.clone()).or_default();
        if !own.lines.is_news(format!(
            "{from:?} {:?} {:?} {:?}",
            act.of,
            act.keys.first(),
            act.ranges.first()
        )) {
            own.omitted += 1;
            if !std::mem::replace(&mut own.is_timed, true) {
                let (audit, delay) = (Arc::downgrade(self), self.omitted_told_after);
                spawn(async move {
                    tokio::time::sleep(delay).await;
                    if let Some(audit) = audit.upgrade() {
                        audit.tell_omitted(act.user);
                    }
                });
            }
            return;
        }
        let omitted = std::mem::take(&mut own.omitted);
        drop(refusals);
        self.note(from, &Act { omitted, ..act }, None);
    }

    /// Notes how many refusals of a user have had no line, if any.
    fn tell_omitted(&self, user: Option<String>) {
        let mut refusals = self.refusals();
        let own = refusals.entry(user.clone()).or_default();
        own.is_timed = false;
        let omitted = std::mem::take(&mut own.omitted);
        drop(refusals);
        if omitted > 0 {
            self.note(None, &Act { user, change: "refused", omitted, ..Act::default() }, None);
        }
    }

    fn refusals(&self) -> MutexGuard<'_, BTreeMap<Option<String>, Refusals>> {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that somebody has shown this certificate, if it is for the first time.
    pub(crate) fn login(&self, from: Option<IpAddr>, certificate: &Certificate) {
        let mut known = self.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_CERTIFICATES {
            known.clear();
        }
        let is_new = known.insert(certificate.id());
        drop(known);
        if is_new {
            let of = Some(format!("certificate {}", certificate.id()));
            let user = certificate.common_name().map(str::to_owned);
            self.note(from, &Act { user, change: "login", of, ..Act::default() }, None);
        }
    }

    /// Appends a line. A failure is logged and counted as a missing line.
    fn write(
        &self,
        from: Option<IpAddr>,
        change: &Act,
        revision: Option<Revision>,
        begins: bool,
    ) -> io::Result<()> {
        self.append(from, change, revision, begins).inspect_err(|error| {
            let path = self.path.display();
            self.failures.tell(|others| error!(%path, %error, others, "a line is missing in the audit log"));
        })
    }

    fn append(
        &self,
        from: Option<IpAddr>,
        change: &Act,
        revision: Option<Revision>,
        begins: bool,
    ) -> io::Result<()> {
        let time = humantime::format_rfc3339_millis(today()).to_string();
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
            Err(error) if self.problems.is_news(error.to_string()) => {
                let path = self.path.display();
                error!(%path, %error, "the audit log cannot be opened again: the old file is used");
            }
            Err(_) => {}
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        let users: Vec<_> = self.refusals().keys().cloned().collect();
        users.into_iter().for_each(|user| self.tell_omitted(user));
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

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Act {
    /// Another member is to lead: this one, or any.
    pub(crate) fn of_leader(name: String) -> Self {
        Self { change: "move leader", of: Some(name), ..Self::default() }
    }

    /// What a request changes about the members.
    pub(crate) fn of_members(request: &ClientRequest) -> Option<Self> {
        let ClientRequest::ChangeMembers(changes) = request else { return None };
        let words = changes.iter().filter_map(|change| match change {
            MemberChange::Add { name, .. } => Some(format!("add {name}")),
            MemberChange::Promote { member } => Some(format!("promote {member}")),
            MemberChange::Remove { member } => Some(format!("remove {member}")),
            MemberChange::Update { member, .. } => Some(format!("update {member}")),
            // No client asks for it.
            MemberChange::Pin { .. } => None,
        });
        Some(Self { change: "members", of: Some(words.collect::<Vec<_>>().join(", ")), ..Self::default() })
    }

    /// Nobody's rights are checked any more, because a node was started with `--disable-rights`.
    pub(crate) fn of_disabled_rights() -> Self {
        Self { change: "auth disable", of: Some("--disable-rights".to_owned()), ..Self::default() }
    }

    /// Somebody takes a backup.
    pub(crate) fn of_backup() -> Self {
        Self { change: "backup", ..Self::default() }
    }

    /// Somebody reads these keys.
    pub(crate) fn of_read(range: &KeyRange) -> Self {
        let mut act = Self::default();
        if *range == KeyRange::only(&range.start) {
            act.keys.push(text(&range.start));
        } else {
            act.ranges.push((text(&range.start), range.end.as_deref().map(text)));
        }
        act
    }

    /// The same with only the beginnings of its first keys.
    fn shortened(mut self) -> Self {
        self.keys.truncate(MAX_REFUSED_KEYS);
        self.ranges.truncate(MAX_REFUSED_KEYS);
        let bounds = self.ranges.iter_mut().flat_map(|(start, end)| std::iter::once(start).chain(end));
        for text in self.keys.iter_mut().chain(bounds).chain(&mut self.of) {
            if let Some((end, _)) = text.char_indices().nth(MAX_REFUSED_CHARS) {
                text.truncate(end);
            }
        }
        self
    }

    /// The same on behalf of this user, unless it names one.
    pub(crate) fn by(self, user: impl FnOnce() -> Option<String>) -> Self {
        Self { user: self.user.or_else(user), ..self }
    }

    /// What a command has changed; `None`: nothing. `effect`: unknown if `None`, and then it may have changed everything that
    /// it can.
    pub(crate) fn of(command: &Command, effect: Option<&Effect>) -> Option<Self> {
        if let Some(Effect::ConditionFailed { .. } | Effect::Refused(_)) = effect {
            return None;
        }
        let mut change = Self::default();
        change.change = match command {
            Command::By(signer, command) => {
                return Some(Self::of(command, effect)?.by(|| Some(signer.user().to_owned())));
            }
            Command::Once(_, command) => return Self::of(command, effect),
            Command::Set { key, .. } => {
                change.keys.push(text(key));
                "set"
            }
            Command::Delete { key, .. } => {
                change.keys.push(text(key));
                "delete"
            }
            Command::Txn(txn) => {
                let succeeded = match effect {
                    Some(Effect::Txn(effect)) => Some(effect.succeeded),
                    _ => None,
                };
                change.add(txn, succeeded);
                if change.keys.is_empty() && change.ranges.is_empty() {
                    return None;
                }
                "txn"
            }
            Command::Grant { lease, .. } => {
                change.of = Some(lease.to_string());
                "lease grant"
            }
            Command::Revoke { lease, .. } => {
                change.of = Some(lease.to_string());
                "lease revoke"
            }
            Command::Access(access) => {
                let (word, of) = of_access(access);
                change.of = of.cloned();
                word
            }
            Command::Forget { .. } | Command::Bump { .. } | Command::Checkpoint(_) => return None,
        };
        Some(change)
    }

    /// The keys that a transaction has changed, or may have.
    fn add(&mut self, txn: &Txn, succeeded: Option<bool>) {
        let success = txn.success.iter().filter(|_| succeeded != Some(false));
        let failure = txn.failure.iter().filter(|_| succeeded != Some(true));
        for op in success.chain(failure) {
            match op {
                Op::Set { key, .. } | Op::Delete { key, .. } => self.keys.push(text(key)),
                Op::DeleteRange { range: KeyRange { start, end }, .. } => {
                    self.ranges.push((text(start), end.as_deref().map(text)));
                }
                Op::Get { .. } | Op::List(_) => {}
                // Which half of it was carried out is not told apart.
                Op::Txn(txn) => self.add(txn, None),
            }
        }
    }
}

fn of_access(change: &AccessChange) -> (&'static str, Option<&String>) {
    match change {
        AccessChange::Enable => ("auth enable", None),
        AccessChange::Disable => ("auth disable", None),
        AccessChange::SetRole { name, .. } => ("role set", Some(name)),
        AccessChange::RemoveRole { name } => ("role remove", Some(name)),
        AccessChange::SetUser { name, .. } => ("user set", Some(name)),
        AccessChange::RemoveUser { name } => ("user remove", Some(name)),
        AccessChange::AddToken { user, .. } => ("token new", Some(user)),
        AccessChange::RemoveToken { user, .. } => ("token remove", Some(user)),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lograft_kv::{Refusal, Signer};
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn set(key: &'static str) -> Op {
        let value = Some(Bytes::from_static(b"secret"));
        Op::Set { key: Bytes::from_static(key.as_bytes()), value, lease: Default::default(), prev_kv: false }
    }

    #[test]
    fn a_line_tells_who_has_changed_what_and_never_a_value() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = Audit::open(&path, false).unwrap();
        let txn = Txn { success: vec![set("a")], failure: vec![set("b")], ..Txn::default() };
        let command = Command::By(Signer::User("ann".to_owned()), Box::new(Command::Txn(txn)));
        let unknown = Act::of(&command, None).unwrap();
        audit.note(Some([10, 0, 0, 7].into()), &unknown, None);
        let line = std::fs::read_to_string(&path).unwrap();
        assert!(!line.contains("secret"), "{line}");
        let expected = r#""from":"10.0.0.7","user":"ann","change":"txn","keys":["a","b"],"revision":null}"#;
        assert!(line.ends_with(&format!("{expected}\n")), "{line}");
    }

    #[tokio::test]
    async fn refusals_without_a_line_are_counted_although_no_other_one_follows() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let mut audit = Audit::open(&path, false).unwrap();
        audit.omitted_told_after = Duration::ZERO;
        let audit = Arc::new(audit);
        let last_line = || std::fs::read_to_string(&path).unwrap().lines().last().unwrap().to_owned();
        (0..4).for_each(|_| audit.refused(None, Some("eve".to_owned()), None));
        let told = async {
            while lines(&path) < 2 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), told).await.expect("a second line");
        assert!(last_line().contains(r#""user":"eve","change":"refused","omitted":3"#), "{}", last_line());
        audit.refused(None, Some("eve".to_owned()), None);
        drop(audit);
        assert!(last_line().contains(r#""omitted":1"#), "{}", last_line());
    }

    #[tokio::test]
    async fn a_refusal_has_a_short_line_and_those_without_one_count_for_their_own_user() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = Arc::new(Audit::open(&path, false).unwrap());
        let long = Op::Delete { key: vec![1; 4096].into(), prev_kv: false };
        let txn = Command::Txn(Txn { success: vec![long; 128], ..Txn::default() });
        let read = || Some(Act::of_read(&KeyRange::only(&Bytes::from_static(b"k"))));
        (0..3).for_each(|_| audit.refused(None, Some("eve".to_owned()), Act::of(&txn, None)));
        audit.refused(None, Some("ann".to_owned()), read());
        audit.refused(None, Some("eve".to_owned()), read());
        let lines = std::fs::read_to_string(&path).unwrap();
        let [long, of_ann, of_eve] = lines.lines().collect::<Vec<_>>()[..] else { panic!("{lines}") };
        assert!(long.len() < 8 << 10, "{} bytes", long.len());
        assert!(
            of_ann.ends_with(r#""user":"ann","change":"refused","keys":["k"],"revision":null}"#),
            "{of_ann}"
        );
        assert!(of_eve.contains(r#""user":"eve","change":"refused","keys":["k"],"omitted":2"#), "{of_eve}");
    }

    fn lines(path: &Path) -> usize {
        std::fs::read_to_string(path).unwrap().lines().count()
    }

    #[test]
    fn a_log_that_is_renamed_or_removed_begins_anew() {
        let dir = tempfile::tempdir().unwrap();
        let (path, older) = (dir.path().join("audit"), dir.path().join("audit.1"));
        let audit = Audit::open(&path, false).unwrap();
        let act = Act::of_backup();
        audit.note(None, &act, None);
        std::fs::rename(&path, &older).unwrap();
        audit.note(None, &act, None);
        audit.note(None, &act, None);
        assert_eq!((lines(&older), lines(&path)), (1, 2));
        std::fs::remove_file(&path).unwrap();
        audit.note(None, &act, None);
        assert_eq!((lines(&path), audit.missing()), (1, 0));
    }

    #[test]
    fn a_required_log_blocks_writes_until_it_recovers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let audit = Audit::open(&path, true).unwrap();
        let rejected = audit.begin(None, &Act::of_backup()).unwrap_err();
        assert_eq!((audit.write_blocker(), audit.missing()), (Some(rejected), 1));
        std::fs::remove_file(&path).unwrap();
        assert_eq!([audit.write_blocker(), audit.write_blocker()], [None, None]);
        assert_eq!(lines(&path), 1, "only the recovery is recorded");
    }

    #[test]
    fn what_cannot_be_noted_is_counted_and_refused_if_the_log_is_required() {
        let act = Act::of_backup();
        for is_required in [false, true] {
            let audit = Audit::open(Path::new("/dev/full"), is_required).unwrap();
            assert_eq!(audit.begin(None, &act).is_err(), is_required);
            audit.note(None, &act, None);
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
    fn certificates_with_the_same_number_of_two_authorities_are_two() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = Audit::open(&path, false).unwrap();
        for authority in ["ours", "theirs", "ours"] {
            let mut params = CertificateParams::default();
            params.serial_number = Some(1_u64.into());
            params.distinguished_name.push(DnType::CommonName, authority);
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            audit.login(None, &Certificate::read(certificate.der()).unwrap());
        }
        assert_eq!(lines(&path), 2);
    }

    #[tokio::test]
    async fn a_flood_of_refusals_is_a_few_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let audit = Arc::new(Audit::open(&path, false).unwrap());
        for number in 0..10_000 {
            let asked =
                Some(AuditedRequest { line: format!("GET /v1/kv/{}", number % 2000), certificate: None });
            Audit::scope(asked, async { audit.refused(None, Some("ann".to_owned()), None) }).await;
        }
        assert!((1..100).contains(&lines(&path)), "{}", lines(&path));
        let first = std::fs::read_to_string(&path).unwrap();
        let expected = r#""user":"ann","change":"refused","of":"GET /v1/kv/0","revision":null}"#;
        assert!(first.lines().next().unwrap().ends_with(expected), "{first}");
    }

    #[test]
    fn what_has_changed_nothing_is_not_there() {
        let txn = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });
        assert!(Act::of(&txn(set("a")), Some(&Effect::Refused(Refusal::Forbidden))).is_none());
        assert!(Act::of(&txn(Op::Get { key: Bytes::from_static(b"a") }), None).is_none());
        assert!(Act::of(&txn(set("a")), None).is_some());
    }
}
