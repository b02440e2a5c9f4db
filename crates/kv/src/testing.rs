//! Commands and selections for property tests.

use bytes::Bytes;
use lograft_types::{LeaseId, LogIndex, NodeId, Revision, ValueType, level};
use proptest::prelude::*;

use crate::{
    AccessChange, Attachment, Checkpoint, Command, Compare, CompareTarget, KeyPermission, KeyRange, Label,
    Op, Operand, Ordering, Outcome, RemainingTtl, RequestId, Resources, Revisions, Role, Selection, Sort,
    Store, Txn, UserRef, with_time,
};

fn ranges(key: BoxedStrategy<Bytes>) -> impl Strategy<Value = KeyRange> {
    (key.clone(), prop::option::of(key)).prop_map(|(start, end)| KeyRange { start, end })
}

/// Generates selections over these keys.
pub(crate) fn selections(key: BoxedStrategy<Bytes>) -> impl Strategy<Value = Selection> {
    let bound = || prop::option::weighted(0.2, (0..40_u64).prop_map(Revision::new));
    let revisions = || (bound(), bound()).prop_map(|(min, max)| Revisions { min, max });
    let sort = vec![Sort::Key, Sort::Version, Sort::CreateRevision, Sort::ModRevision, Sort::Value];
    let order = (prop::sample::select(sort), any::<bool>());
    let size = (0..4_u32, 0..40_usize, any::<bool>(), prop::bool::weighted(0.1));
    (ranges(key), revisions(), revisions(), order, size).prop_map(
        |(range, created, modified, (sort, reverse), (limit, max_bytes, keys_only, count_only))| Selection {
            range,
            created,
            modified,
            sort,
            reverse,
            limit,
            max_bytes,
            keys_only,
            count_only,
            ..Selection::default()
        },
    )
}

/// Generates the Lists of transactions, which may also be complete, or read another revision.
fn lists(key: BoxedStrategy<Bytes>) -> impl Strategy<Value = Selection> {
    let revision = prop::option::weighted(0.3, prop_oneof![0..8_u64, 0..60_u64].prop_map(Revision::new));
    (selections(key), revision, any::<bool>()).prop_map(|(selection, revision, is_complete)| Selection {
        revision,
        is_complete,
        ..selection
    })
}

/// Generates lease ids from a small set, so that commands often share them.
fn leases() -> impl Strategy<Value = LeaseId> {
    (1..4_u64).prop_map(LeaseId::new)
}

fn value_types() -> impl Strategy<Value = ValueType> {
    prop::sample::select(vec!["none", "number", "text", "text?", "json:lfn"])
        .prop_map(|text| text.parse().unwrap())
}

fn labels() -> impl Strategy<Value = Label> {
    ("[a\"é]{0,3}", 0..3_u64).prop_map(|(name, since_s)| Label { name, since_s })
}

/// Generates transactions over these keys. A key may change twice, which the store must tolerate.
pub(crate) fn transactions(key: BoxedStrategy<Bytes>) -> impl Strategy<Value = Txn> {
    let revision = || (0..40_u64).prop_map(Revision::new);
    let value = || prop::collection::vec(any::<u8>(), 0..4).prop_map(Bytes::from);
    let operand = prop_oneof![
        value().prop_map(Operand::Value),
        (0..4_u64).prop_map(Operand::Version),
        revision().prop_map(Operand::CreateRevision),
        revision().prop_map(Operand::ModRevision),
        (-1..4_i64).prop_map(|lease| Operand::Lease(LeaseId::new(lease.cast_unsigned()))),
    ];
    let result =
        prop::sample::select(vec![Ordering::Equal, Ordering::NotEqual, Ordering::Greater, Ordering::Less]);
    let keys = prop_oneof![
        key.clone().prop_map(CompareTarget::Key),
        ranges(key.clone()).prop_map(CompareTarget::Range)
    ];
    let compare =
        (keys, result, operand).prop_map(|(keys, result, operand)| Compare { keys, result, operand });
    let compare = prop::collection::vec(compare, 0..3).boxed();
    let range = ranges(key.clone());
    let selection = lists(key.clone());
    let attachment = prop_oneof![
        6 => Just(Attachment::None),
        1 => Just(Attachment::Kept),
        2 => leases().prop_map(Attachment::To),
        2 => (0..20_000_u64).prop_map(|ttl_ms| Attachment::Ttl { ttl_ms }),
    ];
    let kept_or_new = prop::option::weighted(0.9, value());
    let op = prop_oneof![
        3 => (key.clone(), kept_or_new, attachment, prop::option::weighted(0.15, value_types()), any::<bool>())
            .prop_map(|(key, value, lease, value_type, prev_kv)| Op::Set { key, value, lease, value_type, prev_kv }),
        1 => (key.clone(), any::<bool>()).prop_map(|(key, prev_kv)| Op::Delete { key, prev_kv }),
        1 => (range, any::<bool>()).prop_map(|(range, prev_kv)| Op::DeleteRange { range, prev_kv }),
        1 => key.prop_map(|key| Op::Get { key }),
        1 => selection.prop_map(Op::List),
    ];
    let txn_of = move |op: BoxedStrategy<Op>| {
        let ops = || prop::collection::vec(op.clone(), 0..4);
        let if_lease = prop::option::weighted(0.1, leases());
        (if_lease, compare.clone(), ops(), ops()).prop_map(|(if_lease, compare, success, failure)| Txn {
            if_lease,
            compare,
            success,
            failure,
            large_result_bytes: None,
        })
    };
    let nested = op.prop_recursive(2, 12, 4, {
        let txn_of = txn_of.clone();
        move |op| txn_of(op.boxed()).prop_map(Op::Txn)
    });
    txn_of(nested.boxed())
}

/// Generates commands that have no keys.
pub(crate) fn plain_commands() -> impl Strategy<Value = Command> {
    let granted = || (1..30_u64).prop_map(LogIndex::new);
    let time_ms = || prop_oneof![1 => Just(0), 3 => 1..30_000_u64];
    let remaining = (leases(), granted(), time_ms()).prop_map(|(lease, granted, left_ms)| RemainingTtl {
        lease,
        granted,
        left_ms,
    });
    prop_oneof![
        1 => (0..60_u64).prop_map(|through| Command::CompactTombstones { through: Revision::new(through) }),
        1 => prop_oneof![
            (0..40_u64, any::<bool>()).prop_map(|(revision, purge)| Command::Compact { revision: Revision::new(revision), purge }),
            history_limits(),
        ],
        3 => (leases(), 0..20_000_u64, prop::option::weighted(0.3, labels()))
            .prop_map(|(lease, ttl_ms, label)| Command::Grant { lease, ttl_ms, label }),
        1 => (leases(), prop::option::of(granted()))
            .prop_map(|(lease, granted)| Command::Revoke { lease, granted }),
        1 => (time_ms(), prop::collection::vec(remaining, 0..3))
            .prop_map(|(clock_ms, leases)| Command::Checkpoint(Checkpoint { clock_ms, leases })),
        1 => cluster_commands(),
    ]
}

/// Generates upgrades, and the client URLs of up to two members.
fn cluster_commands() -> impl Strategy<Value = Command> {
    let member =
        |id| crate::PublishedMember { id: NodeId::new(id), client_urls: vec![format!("http://n{id}:2379")] };
    prop_oneof![
        (level::BASE..=level::CURRENT).prop_map(|feature_level| Command::Upgrade { feature_level }),
        (0..3_u64).prop_map(move |count| Command::Publish(crate::Publication {
            members: (1..=count).map(member).collect(),
            capacity: crate::Capacity::new(count << 40),
        })),
    ]
}

/// Generates limits of the history that hold from no record to a few dozen, and the default.
fn history_limits() -> impl Strategy<Value = Command> {
    let limits = prop::sample::select(vec![0, 1, 400, 1500, 4000, 10_000]);
    limits.prop_map(|limit_bytes| Command::LimitHistory { limit_bytes })
}

/// Generates user names.
fn users() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["ann", "bob", "eve"]).prop_map(str::to_owned)
}

/// The SHA-256s of tokens.
fn tokens() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["aa", "bb"]).prop_map(str::to_owned)
}

/// Generates auth changes with permissions on these keys.
fn access_changes(key: BoxedStrategy<Bytes>) -> impl Strategy<Value = AccessChange> {
    let role = || prop::sample::select(vec!["r", "s"]).prop_map(str::to_owned);
    let range = prop_oneof![
        2 => Just(KeyRange::default()),
        1 => key.clone().prop_map(|prefix| KeyRange::prefix(&prefix)),
        1 => (key.clone(), prop::option::of(key)).prop_map(|(start, end)| KeyRange { start, end }),
    ];
    let permission = (range, any::<bool>(), any::<bool>()).prop_map(|(range, read, write)| KeyPermission {
        range,
        read,
        write,
    });
    let switches = prop::array::uniform4(any::<bool>());
    let quota = prop_oneof![
        2 => Just(Resources::default()),
        1 => (0..4_u64, 0..90_u64, 0..3_u64)
            .prop_map(|(keys, bytes, leases)| Resources { keys, bytes, leases, watches: 0 }),
    ];
    let role_settings = (prop::collection::vec(permission.clone(), 0..4), switches, quota).prop_map(
        |(keys, [operator, observer, backup, lease], quota)| Role {
            keys,
            operator,
            observer,
            backup,
            lease,
            quota,
        },
    );
    prop_oneof![
        3 => Just(AccessChange::Enable),
        1 => Just(AccessChange::Disable),
        6 => (role(), role_settings).prop_map(|(name, role)| AccessChange::SetRole { name, role }),
        1 => role().prop_map(|name| AccessChange::RemoveRole { name }),
        6 => (users(), prop::collection::btree_set(role(), 0..3))
            .prop_map(|(name, roles)| AccessChange::SetUser { name, roles }),
        1 => users().prop_map(|name| AccessChange::RemoveUser { name }),
        1 => (users(), tokens(), 0..2_u64, 0..2_u64).prop_map(|(user, sha256, created_s, expires_s)| {
            AccessChange::AddToken { user, sha256, created_s, expires_s }
        }),
        1 => (users(), tokens()).prop_map(|(user, sha256)| AccessChange::RemoveToken { user, sha256 }),
        1 => (users(), prop::option::of(tokens())).prop_map(|(name, password)| AccessChange::AddUser { name, password }),
        1 => (users(), role()).prop_map(|(user, role)| AccessChange::GrantRole { user, role }),
        1 => (role(), permission).prop_map(|(role, keys)| AccessChange::GrantPermission { role, keys }),
    ]
}

/// Generates command sequences over a small set of keys, so that commands often overlap.
pub(crate) fn history() -> impl Strategy<Value = Vec<Command>> {
    let key = || {
        prop::sample::select(vec!["a", "a/", "a/b", "ab", "b", "\0", "\u{10ffff}", "zz"])
            .prop_map(|key| Bytes::copy_from_slice(key.as_bytes()))
    };
    let condition = || prop::option::weighted(0.4, prop_oneof![0..4_u64, 0..60_u64].prop_map(Revision::new));
    let value = prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
    let command = prop_oneof![
        3 => (key(), value, condition())
            .prop_map(|(key, value, if_mod_revision)| Command::Set { key, value, if_mod_revision }),
        2 => (key(), condition()).prop_map(|(key, if_mod_revision)| Command::Delete { key, if_mod_revision }),
        3 => transactions(key().boxed()).prop_map(Command::Txn),
        3 => plain_commands(),
        3 => access_changes(key().boxed()).prop_map(Command::Access),
    ];
    let request_id = prop::option::weighted(0.2, (0..6_u64, prop::option::of(Just(Revision::new(1)))));
    let command = (command, request_id).prop_map(|(command, request_id)| match request_id {
        Some((id, issued)) if command.single_key().is_some() || matches!(command, Command::Txn(_)) => {
            Command::Idempotent(RequestId { id: format!("request {id}"), issued }, Box::new(command))
        }
        _ => command,
    });
    let user_ref = (users(), prop::option::weighted(0.3, tokens())).prop_map(|(user, token)| match token {
        Some(token) => UserRef::Token { user, token },
        None => UserRef::User(user),
    });
    let command =
        (command, prop::option::weighted(0.7, user_ref)).prop_map(|(command, user_ref)| match user_ref {
            Some(user_ref)
                if !matches!(
                    command,
                    Command::Noop
                        | Command::CompactTombstones { .. }
                        | Command::ExpireRequests { .. }
                        | Command::Checkpoint(_)
                        | Command::Upgrade { .. }
                        | Command::Publish(_)
                ) =>
            {
                Command::Authenticated(user_ref, Box::new(command))
            }
            _ => command,
        });
    (first_upgrade(), prop::collection::vec(command, 0..60))
        .prop_map(|(upgrade, commands)| upgrade.into_iter().chain(commands).collect())
}

/// Generates the entry that enables all features, with which most logs begin.
fn first_upgrade() -> impl Strategy<Value = Option<Command>> {
    prop::option::weighted(0.8, Just(Command::Upgrade { feature_level: level::CURRENT }))
}

/// A log entry: a command, and perhaps the leader's time.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub(crate) command: Command,
    pub(crate) time_ms: Option<u64>,
}

impl Step {
    /// Applies the entry at the next index.
    pub(crate) fn apply(&self, store: &mut Store) -> Outcome {
        let command = self.command.encode();
        let payload = self.time_ms.map_or(command.clone(), |time_ms| with_time(&command, time_ms));
        store.apply(store.applied().next(), &payload).expect("an encoded command can be applied")
    }
}

/// Generates the keys of [`steps`]: one that is busy, and some that are long, binary or need escapes.
pub(crate) fn keys() -> BoxedStrategy<Bytes> {
    let others: Vec<&[u8]> =
        vec![b"a", b"a/\"b", b"a/a key that is too long to be stored inline", b"a/b/c/d", b"c", b"\xff\0"];
    prop_oneof![1 => Just(&b"busy"[..]), 2 => prop::sample::select(others)]
        .prop_map(Bytes::from_static)
        .boxed()
}

/// Generates logs that fill, evict, compact and restore the history. Auth stays disabled, so that most commands change
/// keys.
pub(crate) fn steps() -> impl Strategy<Value = Vec<Step>> {
    let value = prop_oneof![
        3 => prop::collection::vec(any::<u8>(), 0..8),
        1 => (prop::sample::select(&b"x\"\xff"[..]), 0..1200_usize).prop_map(|(byte, len)| vec![byte; len]),
    ];
    let revision = || (0..80_u64).prop_map(Revision::new);
    let command = prop_oneof![
        60 => (keys(), value).prop_map(|(key, value)| Command::Set { key, value: value.into(), if_mod_revision: None }),
        12 => keys().prop_map(|key| Command::Delete { key, if_mod_revision: None }),
        30 => transactions(keys()).prop_map(Command::Txn),
        14 => plain_commands(),
        4 => revision().prop_map(|through| Command::CompactTombstones { through }),
        4 => (0..8_u64).prop_map(|revision| Command::Bump { revision: Revision::new(revision), ages_keys: false }),
    ];
    let user = prop::option::of(prop::sample::select(vec!["ann", "bob", "é\"\n", "\0\0\0"]));
    let step = (command, user, prop::option::of(0..200_u64));
    (first_upgrade(), history_limits(), prop::collection::vec(step, 0..100)).prop_map(
        |(upgrade, limit, steps)| {
            let steps = steps.into_iter().zip(0..).map(|((command, user, jitter_ms), number)| {
                // Restores and compactions keep pace with the store's revision, so that they fall on both sides of it.
                let command = match command {
                    Command::Bump { revision, ages_keys } => {
                        Command::Bump { ages_keys, revision: Revision::new(number + revision.get()) }
                    }
                    Command::Compact { revision, purge } if number % 2 == 0 => Command::Compact {
                        purge,
                        revision: Revision::new(number.saturating_sub(revision.get() / 4)),
                    },
                    command => command,
                };
                let has_message =
                    number % 7 == 0 && (command.single_key().is_some() || matches!(command, Command::Txn(_)));
                let message = if has_message { "\"why\"\n".to_owned() } else { String::new() };
                let command = command.annotated(crate::Annotation { message, ..Default::default() });
                let has_user = !matches!(
                    command,
                    Command::Noop
                        | Command::CompactTombstones { .. }
                        | Command::ExpireRequests { .. }
                        | Command::Checkpoint(_)
                        | Command::Bump { .. }
                        | Command::Upgrade { .. }
                        | Command::Publish(_)
                );
                let command = match user.filter(|_| has_user) {
                    Some(user) => Command::Authenticated(UserRef::User(user.to_owned()), Box::new(command)),
                    None => command,
                };
                // The clock advances on average, but often goes backwards.
                Step { command, time_ms: jitter_ms.map(|jitter_ms| 10 * number + jitter_ms) }
            });
            let first = upgrade.into_iter().chain([limit]).map(|command| Step { command, time_ms: None });
            first.chain(steps).collect()
        },
    )
}
