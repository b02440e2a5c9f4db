//! Keeps a login valid while its token is in use.
//!
//! A node remembers the logins that its clients use, and accepts them without a majority. In the background it extends
//! them in the replicated state, for the other members. It also stores those again that have dropped out of that state,
//! because they expired during an outage or were evicted by other logins. Most uses need no log entry, because a login
//! is stored for a quarter longer than `--auth-token-ttl`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_kv::{Access, AccessChange, Command, Login, User, UserRef};
use lograft_node::WriteBlocker;
use lograft_os::clock::now_s;
use lograft_os::sync::lock;
use tokio::time::{sleep, timeout};

use crate::Service;
use crate::access::principal::Principal;

/// How often a node looks for logins to extend or forget. `--auth-token-ttl` is at least twice as long.
const INTERVAL: Duration = Duration::from_millis(500);

/// Beyond this many sessions, a node remembers a login only from its first use.
const MAX_UNUSED_SESSIONS: usize = 16_384;

/// A login, as a node and its open requests hold it.
#[derive(Debug)]
pub(crate) struct Session {
    /// The SHA-256 of the token.
    pub(crate) sha256: Arc<str>,
    pub(crate) user: String,
    /// The [id](User::password_id) of the password with which the user has logged in.
    pub(crate) password_id: u64,
    /// The end of a fixed lifetime, in Unix seconds.
    pub(crate) fixed_end_s: Option<u64>,
    /// The latest [`Access::login_epoch`] in which this node has seen the login stored.
    pub(crate) epoch: AtomicU64,
}

impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        self.sha256 == other.sha256
    }
}

impl Eq for Session {}

impl Session {
    /// Whether the login is stored, or nothing can have ended it since it last was.
    pub(crate) fn is_valid(&self, access: &Access) -> bool {
        let epoch = access.login_epoch(&self.user);
        if access.logins.contains_key(&*self.sha256) {
            self.epoch.fetch_max(epoch, Ordering::Relaxed);
        }
        access.users.get(&self.user).and_then(User::password_id) == Some(self.password_id)
            && epoch <= self.epoch.load(Ordering::Relaxed)
    }

    pub(crate) fn is_past_fixed_end(&self) -> bool {
        self.fixed_end_s.is_some_and(|end_s| end_s <= now_s())
    }
}

/// The logins that this node's clients have recently used, by the SHA-256 of their tokens.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<Arc<str>, Usage>>);

/// All times are in Unix seconds.
#[derive(Debug)]
struct Usage {
    session: Arc<Session>,
    used_s: u64,
    /// Only a use from this time on stores the login again. Logins beyond the limit would otherwise keep replacing
    /// each other.
    next_store_s: u64,
}

impl Usage {
    fn end_s(&self, ttl_s: u64) -> u64 {
        // The time of the use was rounded down.
        self.session.fixed_end_s.unwrap_or(self.used_s + 1 + ttl_s)
    }
}

impl Service {
    /// If `principal` is the token of a login, counts this as a use, and returns the principal for its session.
    pub(crate) fn resume_login(&self, principal: &Principal) -> Option<Principal> {
        let Principal::Token(sha256) = principal else { return None };
        let access = self.0.node.auth()?;
        let now_s = now_s();
        let mut sessions = lock(&self.0.sessions.0);
        if let Some(usage) = sessions.get_mut(sha256)
            && now_s < usage.end_s(self.settings().token_ttl_s)
        {
            usage.used_s = now_s;
            return Some(Principal::Session(Arc::clone(&usage.session)));
        }

        let login = access.logins.get(&**sha256).filter(|login| now_s < login.expires_s)?;
        let session = Arc::new(Session {
            sha256: Arc::clone(sha256),
            user: login.user.clone(),
            password_id: access.users.get(&login.user)?.password_id()?,
            fixed_end_s: self.settings().is_token_ttl_fixed.then_some(login.expires_s),
            epoch: access.login_epoch(&login.user).into(),
        });
        let usage = Usage { session: Arc::clone(&session), used_s: now_s, next_store_s: 0 };
        sessions.insert(Arc::clone(sha256), usage);
        Some(Principal::Session(session))
    }

    /// Remembers a new login, so that other logins cannot displace it before its first use.
    pub(crate) fn register_session(&self, session: Session, issued_s: u64) {
        let mut sessions = lock(&self.0.sessions.0);
        if sessions.len() < MAX_UNUSED_SESSIONS {
            let usage = Usage { session: Arc::new(session), used_s: issued_s, next_store_s: issued_s + 1 };
            sessions.insert(Arc::clone(&usage.session.sha256), usage);
        }
    }

    /// Extends the logins that are in use, and forgets the others. Never returns.
    pub(crate) async fn keep_sessions(&self) {
        let sweeping = async {
            let mut changes = self.handle().feed().auth_changes();
            loop {
                self.sweep_sessions();
                let _ = timeout(INTERVAL, changes.changed()).await;
            }
        };
        let storing = async {
            loop {
                self.store_sessions().await;
                sleep(INTERVAL).await;
            }
        };
        tokio::join!(sweeping, storing);
    }

    /// Counts each open request as a use, and forgets the logins that have ended.
    fn sweep_sessions(&self) {
        let mut sessions = lock(&self.0.sessions.0);
        let Some(access) = self.0.node.auth() else {
            sessions.clear();
            return;
        };
        let now_s = now_s();
        sessions.retain(|_, usage| {
            if Arc::strong_count(&usage.session) > 1 {
                usage.used_s = now_s;
            }
            now_s < usage.end_s(self.settings().token_ttl_s) && usage.session.is_valid(&access)
        });
    }

    /// Stores the logins that would end earlier on the other members than on this one. Stops at the first failure.
    async fn store_sessions(&self) {
        let tokens: Vec<_> = lock(&self.0.sessions.0).keys().cloned().collect();
        // On a full disk, extensions would use up the space that users need to log in and delete.
        let is_due = tokens.iter().any(|sha256| self.due_extension(sha256).is_some());
        if !is_due || self.lacks_disk_space().await {
            return;
        }
        for sha256 in tokens {
            let Some((command, used_s)) = self.due_extension(&sha256) else { continue };
            if self.0.node.write_own(command).await.is_err() {
                return;
            }
            if let Some(usage) = lock(&self.0.sessions.0).get_mut(&sha256) {
                usage.next_store_s = used_s + self.login_margin_s();
            }
        }
    }

    /// Whether this node or its leader reports a full disk.
    async fn lacks_disk_space(&self) -> bool {
        let Ok(status) = self.handle().status().await else { return false };
        let mut blockers = timeout(INTERVAL, self.leader_blockers(&status)).await.unwrap_or_default();
        blockers.extend(status.write_blockers);
        blockers
            .iter()
            .any(|blocker| matches!(blocker, WriteBlocker::DiskFull | WriteBlocker::QuorumDiskFull { .. }))
    }

    /// Returns the command that stores a login and the time of its last use, if that is due.
    fn due_extension(&self, sha256: &str) -> Option<(Command, u64)> {
        let stored_s = self.0.node.auth()?.logins.get(sha256).map_or(0, |login| login.expires_s);
        let sessions = lock(&self.0.sessions.0);
        let usage = sessions.get(sha256)?;
        if usage.used_s < usage.next_store_s || usage.end_s(self.settings().token_ttl_s) <= stored_s {
            return None;
        }
        Some((self.login_command(&usage.session, usage.used_s), usage.used_s))
    }

    /// How much longer than `--auth-token-ttl` a login is stored.
    pub(crate) fn login_margin_s(&self) -> u64 {
        self.settings().token_ttl_s.div_ceil(4)
    }

    /// Returns the command that stores a login which was last used at `used_s`.
    pub(crate) fn login_command(&self, session: &Session, used_s: u64) -> Command {
        let idle_end_s = used_s + self.settings().token_ttl_s + self.login_margin_s();
        let login =
            Login { user: session.user.clone(), expires_s: session.fixed_end_s.unwrap_or(idle_end_s) };
        let change = AccessChange::Login {
            sha256: session.sha256.to_string(),
            login,
            now_s: now_s(),
            epoch: session.epoch.load(Ordering::Relaxed),
        };
        let user = UserRef::Password { user: session.user.clone(), password_id: session.password_id };
        Command::Authenticated(user, Box::new(Command::Access(change)))
    }
}
