//! The contents of one audit log line. A line never contains a value or a token.

use lograft_kv::{
    AccessChange, ClaimRule, Command, Effect, FederationChange, IssuerMetadata, KeyPermission, KeyRange, Op,
    Privilege, ROOT, Schema, Txn,
};
use lograft_types::{ConfiguredMember, MemberChange, is_default};
use serde::Serialize;

use crate::access::principal::Denial;

/// The audit log truncates the path and keys of a denied request to this length, so that unauthenticated clients cannot
/// fill the disk.
const MAX_REFUSED_CHARS: usize = 200;

/// The audit log line of a denied request lists at most this many keys, and as many ranges.
const MAX_REFUSED_KEYS: usize = 4;

/// One audited action of a client.
#[derive(Debug, Default, Serialize)]
pub(crate) struct AuditEvent {
    pub(super) user: Option<String>,
    pub(super) change: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) keys: Vec<String>,
    /// Key ranges, each as its inclusive start and its exclusive end (`None` if unbounded).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ranges: Vec<(String, Option<String>)>,
    /// What the action applied to, unless that is a key: a lease, a role, a user, a member or a certificate. For a
    /// denied request, this can be the HTTP method and path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) target: Option<String>,
    /// The prefixes whose schemas a write sets, and those whose schemas it deletes, if there are several in all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) set_schemas: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) deleted_schemas: Vec<String>,
    /// What the user has said about a write.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) message: String,
    /// The roles that a user was given, or has lost.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) roles: Vec<String>,
    /// The permissions that a role was given.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) granted: Vec<Grant>,
    /// The URL of an issuer, or the name of a binding's issuer.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) issuer: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) audiences: Vec<String>,
    /// The claims that an issuer or a binding requires, as `NAME=VALUE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) claims: Vec<String>,
    /// The ids of an issuer's keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) key_ids: Vec<String>,
    /// The rates of a new rate limit.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) requests_per_s: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) bytes_per_s: u64,
    /// The action that was denied, if it is known. The path does not show it for an operation in a pipeline.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) attempted: &'static str,
    /// How many denials of this user were not logged since the previous line, because of rate limiting.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) omitted: u64,
}

/// One permission of a role.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Grant {
    Key { key: String, read: bool, write: bool },
    Range { range: (String, Option<String>), read: bool, write: bool },
    Cluster(&'static str),
}

impl From<&KeyPermission> for Grant {
    fn from(&KeyPermission { ref range, read, write }: &KeyPermission) -> Self {
        match range.key() {
            Some(key) => Self::Key { key: text(key), read, write },
            None => Self::Range { range: (text(&range.start), range.end.as_deref().map(text)), read, write },
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl AuditEvent {
    fn add_schemas(&mut self, schemas: &[Schema]) {
        let only_deletes = schemas.iter().all(|schema| schema.json.is_empty());
        self.change = if only_deletes { "schema delete" } else { "schema set" };
        if let [schema] = schemas {
            self.target = Some(schema.prefix.clone());
            return;
        }
        for schema in schemas {
            let list = if schema.json.is_empty() { &mut self.deleted_schemas } else { &mut self.set_schemas };
            list.push(schema.prefix.clone());
        }
    }

    /// The event for a leadership transfer to the member `name`, or to any member if `name` is empty.
    pub(crate) fn leader_transfer(name: &str) -> Self {
        Self { change: "move leader", target: Some(name.to_owned()), ..Self::default() }
    }

    /// The event for a membership change.
    pub(crate) fn member_change(changes: &[MemberChange]) -> Self {
        let descriptions = changes.iter().filter_map(|change| match change {
            MemberChange::Add { name, .. } => Some(format!("add {name}")),
            MemberChange::Promote { member } => Some(format!("promote {member}")),
            MemberChange::Remove { member } => Some(format!("remove {member}")),
            MemberChange::Update { member, priority: Some(priority), .. } => {
                Some(format!("update {member} with priority {priority}"))
            }
            MemberChange::Update { member, priority: None, .. } => Some(format!("update {member}")),
            MemberChange::Fork { .. } => None,
            MemberChange::FinalizeUpgrade => Some("finalize upgrade".to_owned()),
            // Not audited: this change records the id of a member's data directory, and only the leader issues it,
            // never a client.
            MemberChange::Name { .. } | MemberChange::Pin { .. } => None,
        });
        Self {
            change: "members",
            target: Some(descriptions.collect::<Vec<_>>().join(", ")),
            ..Self::default()
        }
    }

    /// The event for an automatic replacement. The id of the `new` member matches the lines of different nodes.
    pub(crate) fn replacement(new: &ConfiguredMember) -> Self {
        let target = format!("replace {} (rejoined as {})", new.name, new.id);
        Self { change: "members", target: Some(target), ..Self::default() }
    }

    /// The event for disabling authentication by starting a node with `--disable-auth`.
    pub(crate) fn auth_force_disabled() -> Self {
        Self { change: "auth disable", target: Some("--disable-auth".to_owned()), ..Self::default() }
    }

    /// The event for taking a backup.
    pub(crate) fn backup() -> Self {
        Self { change: "backup", ..Self::default() }
    }

    /// The event for a successful login with a password.
    pub(crate) fn login(user: &str) -> Self {
        Self { user: Some(user.to_owned()), change: "login", ..Self::default() }
    }

    /// The event for a read of `range`.
    pub(crate) fn read(range: &KeyRange) -> Self {
        Self { change: "read", ..Self::default() }.starting_with(range)
    }

    /// The event for the removal of an expired token of `user`.
    pub(crate) fn token_expired(user: &str) -> Self {
        Self { change: "token expire", target: Some(user.to_owned()), ..Self::default() }
    }

    /// The event for an undo that would change `range`.
    pub(crate) fn undo(range: &KeyRange) -> Self {
        Self { change: "undo", ..Self::default() }.starting_with(range)
    }

    /// The event for a denied write. It lists the keys that lack a permission first, even if they are only read.
    pub(crate) fn denied_write(command: &Command, denial: &Denial) -> Option<Self> {
        let event = Self::write(command, None)?;
        Some(match denial {
            // This range also stands for "may write nothing". If it was requested, the event lists it already.
            Denial::Forbidden(_, Privilege::Write(range)) if *range == KeyRange::default() => event,
            Denial::Forbidden(_, Privilege::Read(range) | Privilege::Write(range)) => {
                event.starting_with(range)
            }
            _ => event,
        })
    }

    fn starting_with(mut self, range: &KeyRange) -> Self {
        fn prepend<T: PartialEq>(items: &mut Vec<T>, first: T) {
            items.retain(|item| *item != first);
            items.insert(0, first);
        }
        if *range == KeyRange::only(&range.start) {
            prepend(&mut self.keys, text(&range.start));
        } else {
            prepend(&mut self.ranges, (text(&range.start), range.end.as_deref().map(text)));
        }
        self
    }

    /// Marks the event as a denied request, and limits the number and length of its keys. `line` is the request's HTTP
    /// method and path.
    pub(crate) fn denied(mut self, user: Option<String>, line: Option<&str>) -> Self {
        self.attempted = self.change;
        self.user = user;
        self.change = "refused";
        self.target = line.map(str::to_owned);
        self.message.clear();
        self.roles.clear();
        self.granted.clear();
        self.issuer.clear();
        self.audiences.clear();
        self.claims.clear();
        self.key_ids.clear();
        self.keys.truncate(MAX_REFUSED_KEYS);
        self.ranges.truncate(MAX_REFUSED_KEYS);
        let bounds = self.ranges.iter_mut().flat_map(|(start, end)| std::iter::once(start).chain(end));
        for text in self.keys.iter_mut().chain(bounds).chain(&mut self.target) {
            if let Some((end, _)) = text.char_indices().nth(MAX_REFUSED_CHARS) {
                text.truncate(end);
            }
        }
        self
    }

    /// Attributes the event to `user`, unless it already has a user.
    pub(crate) fn by(self, user: impl FnOnce() -> Option<String>) -> Self {
        Self { user: self.user.or_else(user), ..self }
    }

    /// The event for a write, or `None` if it changed nothing. If `effect` is unknown (`None`), the event lists
    /// everything that the command could have changed.
    pub(crate) fn write(command: &Command, effect: Option<&Effect>) -> Option<Self> {
        if let Some(Effect::ConditionFailed { .. } | Effect::Refused(_)) = effect {
            return None;
        }
        let mut change = Self::default();
        change.change = match command {
            Command::Authenticated(user_ref, command) => {
                return Some(Self::write(command, effect)?.by(|| Some(user_ref.user().to_owned())));
            }
            Command::Idempotent(_, command) => return Self::write(command, effect),
            Command::Annotated(annotation, command) => {
                let mut event = Self::write(command, effect);
                let has_failed = matches!(effect, Some(Effect::Txn(effect)) if !effect.succeeded);
                if !annotation.schemas.is_empty() && !has_failed {
                    event.get_or_insert_default().add_schemas(&annotation.schemas);
                }
                return Some(Self { message: annotation.message.clone(), ..event? });
            }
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
                change.target = Some(lease.to_string());
                "lease grant"
            }
            Command::Revoke { lease, .. } => {
                change.target = Some(lease.to_string());
                "lease revoke"
            }
            Command::Access(access) => return Some(Self::auth_change(access)),
            Command::Compact { revision, .. } => {
                change.target = Some(revision.to_string());
                "compact"
            }
            Command::LimitHistory { limit_bytes } => {
                change.target = Some(limit_bytes.to_string());
                "history limit"
            }
            Command::Noop
            | Command::CompactTombstones { .. }
            | Command::ExpireRequests { .. }
            | Command::EvictHistory { .. }
            | Command::Bump { .. }
            | Command::Upgrade { .. }
            | Command::Publish(_)
            | Command::Checkpoint(_) => return None,
        };
        Some(change)
    }

    /// Adds the keys that a transaction has changed, or may have changed if `succeeded` is `None`.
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
                // For a nested transaction, record both branches, whichever was executed.
                Op::Txn(txn) => self.add(txn, None),
            }
        }
    }

    fn auth_change(change: &AccessChange) -> Self {
        let on = |change, target: &str| Self { change, target: Some(target.to_owned()), ..Self::default() };
        match change {
            AccessChange::Enable => Self { change: "auth enable", ..Self::default() },
            AccessChange::Disable => Self { change: "auth disable", ..Self::default() },
            AccessChange::SetRole { name, role } => {
                let mut granted: Vec<_> = role.keys.iter().map(Grant::from).collect();
                for (permission, is_granted) in [
                    ("operator", role.operator),
                    ("observer", role.observer),
                    ("backup", role.backup),
                    ("lease", role.lease),
                ] {
                    if is_granted {
                        granted.push(Grant::Cluster(permission));
                    }
                }
                Self { granted, ..on("role set", name) }
            }
            AccessChange::RemoveRole { name } => on("role remove", name),
            AccessChange::SetUser { name, roles } => {
                Self { roles: roles.iter().cloned().collect(), ..on("user set", name) }
            }
            AccessChange::RemoveUser { name } => on("user remove", name),
            AccessChange::AddToken { user, .. } => on("token new", user),
            AccessChange::AddRootToken { .. } => on("root token", ROOT),
            AccessChange::RemoveToken { user, .. } => on("token remove", user),
            AccessChange::AddUser { name, .. } => on("user add", name),
            AccessChange::SetPassword { user, .. } | AccessChange::ChangePassword { user, .. } => {
                on("user passwd", user)
            }
            AccessChange::GrantRole { user, role } => {
                Self { roles: vec![role.clone()], ..on("user grant-role", user) }
            }
            AccessChange::RevokeRole { user, role } => {
                Self { roles: vec![role.clone()], ..on("user revoke-role", user) }
            }
            AccessChange::AddRole { name } => on("role add", name),
            AccessChange::GrantPermission { role, keys } => {
                Self { granted: vec![keys.into()], ..on("role grant-permission", role) }
            }
            AccessChange::RevokePermission { role, keys } => {
                on("role revoke-permission", role).starting_with(&keys.range)
            }
            AccessChange::SetRateLimit(limit) => Self {
                requests_per_s: limit.requests_per_s,
                bytes_per_s: limit.bytes_per_s,
                ..on("limit set", &limit.client.to_string())
            },
            AccessChange::RemoveRateLimit(client) => on("limit remove", &client.to_string()),
            AccessChange::SetRules(rules) => on("auth rules", rules.name()),
            AccessChange::Logout { .. } => Self { change: "logout", ..Self::default() },
            AccessChange::Login { login, .. } => Self::login(&login.user),
            AccessChange::Federation(change) => Self::federation_change(change),
        }
    }

    pub(crate) fn federation_change(change: &FederationChange) -> Self {
        let on = |change, target: &str| Self { change, target: Some(target.to_owned()), ..Self::default() };
        let claims =
            |rules: &[ClaimRule]| rules.iter().map(|rule| format!("{}={}", rule.name, rule.value)).collect();
        let key_ids = |metadata: &IssuerMetadata| metadata.keys.iter().map(|key| key.id.clone()).collect();
        match change {
            FederationChange::SetIssuer { name, issuer } => Self {
                issuer: issuer.url.clone(),
                audiences: issuer.audiences.clone(),
                claims: claims(&issuer.required_claims),
                key_ids: key_ids(&issuer.metadata),
                ..on("issuer set", name)
            },
            FederationChange::RemoveIssuer { name } => on("issuer remove", name),
            FederationChange::SetMetadata { name, metadata, .. } => {
                Self { key_ids: key_ids(metadata), ..on("issuer keys", name) }
            }
            FederationChange::SetBinding { name, binding } => Self {
                issuer: binding.issuer.clone(),
                claims: claims(&binding.claims),
                roles: binding.roles.iter().cloned().collect(),
                ..on("binding set", name)
            },
            FederationChange::RemoveBinding { name } => on("binding remove", name),
            FederationChange::Block { user } => on("user block", user),
            FederationChange::Unblock { user } => on("user unblock", user),
            FederationChange::SignIn { sign_in, .. } => Self::login(&sign_in.user),
            FederationChange::SignOut { user, .. } => on("logout", user),
        }
    }
}
