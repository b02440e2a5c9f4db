mod logins;

use lograft_types::{LeaseId, Revision};

use super::*;
use crate::command::effect::Refusal;
use crate::command::txn::{CompareTarget, Op, Txn};
use crate::command::{Command, UserRef};
use crate::store::Store;
use crate::{Attachment, Compare, Effect, Operand, Ordering, Outcome, Selection};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn permission(prefix: &str, read: bool, write: bool) -> KeyPermission {
    KeyPermission::for_prefix(bytes(prefix), read, write)
}

fn role(keys: Vec<KeyPermission>) -> Role {
    Role { keys, ..Role::default() }
}

/// A store with some roles and users. Root is the operator.
struct Bench {
    store: Store,
}

impl Bench {
    fn new() -> Self {
        let mut bench = Self { store: Store::new() };
        bench.run(&Command::Upgrade { feature_level: lograft_types::level::WRITABLE });
        let operator = Role { operator: true, ..role(vec![permission("", true, true)]) };
        bench.change(AccessChange::SetRole { name: "all".to_owned(), role: operator });
        bench.user("root", "all");
        for (name, keys) in [
            ("app", vec![permission("a/", true, true)]),
            ("reader", vec![permission("a/", true, false)]),
            ("writer", vec![permission("a/", false, true)]),
        ] {
            bench.change(AccessChange::SetRole { name: name.to_owned(), role: role(keys) });
            bench.user(name, name);
        }
        bench
    }

    fn user(&mut self, name: &str, role: &str) {
        let roles = BTreeSet::from([role.to_owned()]);
        self.change(AccessChange::SetUser { name: name.to_owned(), roles });
    }

    fn run(&mut self, command: &Command) -> Effect {
        let Outcome { effect, .. } = self.store.apply_command(self.store.applied().next(), command);
        effect
    }

    fn run_as(&mut self, user: &str, command: Command) -> Effect {
        self.run(&Command::Authenticated(UserRef::User(user.to_owned()), Box::new(command)))
    }

    /// Applies an auth change as root.
    fn change(&mut self, change: AccessChange) {
        assert_eq!(self.run_as("root", Command::Access(change)), Effect::Noted);
    }
}

fn set(key: &str) -> Command {
    Command::Set { key: bytes(key), value: bytes("v"), if_mod_revision: None }
}

fn txn(operation: Op) -> Command {
    Command::Txn(Txn { success: vec![operation], ..Txn::default() })
}

fn forbidden() -> Effect {
    Effect::Refused(Refusal::Forbidden)
}

#[test]
fn everything_is_allowed_until_auth_is_enabled() {
    let mut bench = Bench::new();
    assert!(matches!(bench.run(&set("z")), Effect::Set { .. }));
    assert!(matches!(bench.run_as("nobody", set("z")), Effect::Set { .. }));
    assert_eq!(bench.store.enabled_access(), None);
    bench.change(AccessChange::Enable);
    assert_eq!(bench.run(&set("z")), Effect::Refused(Refusal::Unauthenticated));
    assert_eq!(bench.run_as("nobody", set("z")), Effect::Refused(Refusal::Unauthenticated));
    assert_eq!(bench.run_as("app", set("z")), forbidden());
    assert!(matches!(bench.run_as("app", set("a/1")), Effect::Set { .. }));
    assert_eq!(bench.run_as("app", Command::Access(AccessChange::Disable)), forbidden());
    bench.change(AccessChange::Disable);
    assert!(matches!(bench.run(&set("z")), Effect::Set { .. }));
}

#[test]
fn a_write_is_refused_if_its_token_was_removed_before_it_applies() {
    let mut bench = Bench::new();
    bench.change(AccessChange::Enable);
    let user = "app".to_owned();
    let token = "0123456789ab".to_owned();
    let sha256 = format!("{token}cdef");
    let write = Command::Authenticated(UserRef::Token { user: user.clone(), token }, Box::new(set("a/1")));
    assert_eq!(Command::decode(&write.encode()), Ok(write.clone()));
    assert_eq!(bench.run(&write), Effect::Refused(Refusal::Unauthenticated));
    let add =
        AccessChange::AddToken { user: user.clone(), sha256: sha256.clone(), created_s: 1, expires_s: 0 };
    bench.change(add);
    assert!(matches!(bench.run(&write), Effect::Set { .. }));
    bench.change(AccessChange::RemoveToken { user, sha256 });
    assert_eq!(bench.run(&write), Effect::Refused(Refusal::Unauthenticated));
}

#[test]
fn a_root_token_is_added_once_and_those_before_the_upgrade_count_as_added() {
    let mut store = Store::new();
    let mut run = |command: Command| {
        let command = if store.access().enabled && !command.is_leader_only() {
            Command::Authenticated(UserRef::User(ROOT.to_owned()), Box::new(command))
        } else {
            command
        };
        let effect = store.apply_command(store.applied().next(), &command).effect;
        let tokens =
            store.access().users.get(ROOT).map(|root| root.tokens.keys().cloned().collect::<String>());
        (effect, store.access().enabled, tokens.unwrap_or_default())
    };
    let user = || ROOT.to_owned();
    let add = |sha256: &str| {
        Command::Access(AccessChange::AddRootToken { sha256: sha256.to_owned(), created_s: 1 })
    };
    let revoke =
        |sha256: &str| Command::Access(AccessChange::RemoveToken { user: user(), sha256: sha256.to_owned() });
    let noted = |is_enabled, tokens: &str| (Effect::Noted, is_enabled, tokens.to_owned());

    run(Command::Upgrade { feature_level: 4 });
    assert_eq!(run(add("a")).0, Effect::Refused(Refusal::UpgradeRequired));
    run(Command::Access(AccessChange::SetUser { name: user(), roles: Default::default() }));
    run(Command::Access(AccessChange::AddToken {
        user: user(),
        sha256: "a".to_owned(),
        created_s: 0,
        expires_s: 0,
    }));
    run(Command::Upgrade { feature_level: 5 });
    run(revoke("a"));
    assert_eq!(run(add("a")), noted(false, ""));

    assert_eq!(run(add("b")), noted(true, "b"));
    run(revoke("b"));
    assert_eq!(run(add("b")), noted(true, ""));
    run(Command::Access(AccessChange::Disable));
    assert_eq!(run(add("b")), noted(false, ""));
    assert_eq!(run(add("c")), noted(true, "c"));
}

#[test]
fn attaching_a_key_cannot_block_keep_alives_of_an_unowned_lease() {
    let mut bench = Bench::new();
    let lease = LeaseId::new(7);
    bench.run(&Command::Grant { lease, ttl_ms: 1000, label: None });
    let attach = |key: &'static str| {
        let key = Bytes::from_static(key.as_bytes());
        let value = Some(Bytes::new());
        let set = Op::Set { key, value, lease: Attachment::To(lease), value_type: None, prev_kv: false };
        Command::Txn(Txn { success: vec![set], ..Txn::default() })
    };
    bench.run(&attach("locks/1"));
    bench.change(AccessChange::Enable);
    assert_eq!(bench.run_as("app", attach("a/1")), forbidden());
    assert!(!bench.store.may_keep_alive(&"app".into(), lease));
    assert!(bench.store.may_keep_alive(&"root".into(), lease));
}

#[test]
fn a_revoked_permission_applies_from_the_next_entry_even_to_retries() {
    let mut bench = Bench::new();
    bench.change(AccessChange::Enable);
    let request_id = crate::RequestId { id: "1".to_owned(), issued: None };
    let again = Command::Authenticated(
        UserRef::User("app".to_owned()),
        Box::new(Command::Idempotent(request_id, Box::new(set("a/1")))),
    );
    assert!(matches!(bench.run(&again), Effect::Set { .. }));
    assert!(matches!(bench.run(&again), Effect::Set { .. }));
    bench.change(AccessChange::RemoveRole { name: "app".to_owned() });
    assert_eq!(bench.run(&again), forbidden());
    bench.change(AccessChange::RemoveUser { name: "app".to_owned() });
    assert_eq!(bench.run(&again), Effect::Refused(Refusal::Unauthenticated));
}

#[test]
fn a_removed_and_recreated_role_has_no_users() {
    let mut bench = Bench::new();
    bench.change(AccessChange::Enable);
    bench.change(AccessChange::RemoveRole { name: "app".to_owned() });
    let again = role(vec![permission("a/", true, true)]);
    bench.change(AccessChange::SetRole { name: "app".to_owned(), role: again });
    assert_eq!(bench.run_as("app", set("a/1")), forbidden());
}

#[test]
fn every_part_of_a_transaction_needs_permission_whether_it_runs_or_not() {
    let key = bytes("a/1");
    let value = Some(bytes("v"));
    let set_op = |prev_kv| Op::Set {
        key: key.clone(),
        value: value.clone(),
        lease: Attachment::None,
        value_type: None,
        prev_kv,
    };
    let range = |start: &str| KeyRange::prefix(&bytes(start));
    let list = |start: &str| Op::List(Selection { range: range(start), ..Selection::default() });
    let compare = |keys| Compare { keys, result: Ordering::Equal, operand: Operand::Version(0) };
    let compared = |keys| Command::Txn(Txn { compare: vec![compare(keys)], ..Txn::default() });
    let inner = |operation| txn(Op::Txn(Txn { failure: vec![operation], ..Txn::default() }));
    let mut bench = Bench::new();
    bench.change(AccessChange::Enable);
    // The flags say whether the command is allowed for app, reader and writer.
    for (command, may) in [
        (txn(set_op(false)), [true, false, true]),
        (txn(set_op(true)), [true, false, false]),
        (txn(Op::Delete { key: key.clone(), prev_kv: false }), [true, false, true]),
        (txn(Op::Delete { key: key.clone(), prev_kv: true }), [true, false, false]),
        (txn(Op::DeleteRange { range: range("a/"), prev_kv: false }), [true, false, true]),
        (txn(Op::DeleteRange { range: range("a/"), prev_kv: true }), [true, false, false]),
        (txn(Op::DeleteRange { range: range("a"), prev_kv: false }), [false; 3]),
        (txn(Op::Get { key: key.clone() }), [true, true, false]),
        (txn(list("a/x")), [true, true, false]),
        (txn(list("")), [false; 3]),
        (compared(CompareTarget::Key(key.clone())), [true; 3]),
        (compared(CompareTarget::Range(KeyRange::prefix(&bytes("a/")))), [true, true, false]),
        (compared(CompareTarget::Range(KeyRange::prefix(&bytes("b")))), [false; 3]),
        (inner(Op::Get { key: bytes("b") }), [false; 3]),
        (inner(set_op(false)), [true, false, true]),
    ] {
        for (user, may) in ["app", "reader", "writer"].into_iter().zip(may) {
            let effect = bench.run_as(user, command.clone());
            assert_eq!(effect != forbidden(), may, "{user}: {command:?}");
        }
    }
}

#[test]
fn write_permission_allows_reading_metadata_but_not_the_value() {
    let own = bytes("a/1");
    let foreign = bytes("b");
    let names =
        |key: &Bytes| Selection { range: KeyRange::only(key), keys_only: true, ..Selection::default() };
    let compared = |keys, operand| {
        let compare = vec![Compare { keys, result: Ordering::Equal, operand }];
        Command::Txn(Txn { compare, ..Txn::default() })
    };
    let below = Selection { range: KeyRange::prefix(&bytes("a/")), ..names(&own) };
    let mut bench = Bench::new();
    bench.change(AccessChange::Enable);
    // The flag says whether the command is allowed for the user `writer`.
    for (command, may) in [
        (compared(CompareTarget::Key(own.clone()), Operand::ModRevision(Revision::new(0))), true),
        (compared(CompareTarget::Key(own.clone()), Operand::Value(bytes("v"))), false),
        (compared(CompareTarget::Key(foreign.clone()), Operand::Version(0)), false),
        (compared(CompareTarget::Range(KeyRange::prefix(&bytes("a/"))), Operand::Version(0)), false),
        (txn(Op::List(names(&own))), true),
        (txn(Op::List(names(&foreign))), false),
        (txn(Op::List(below)), false),
        (txn(Op::List(Selection { keys_only: false, ..names(&own) })), false),
        (txn(Op::Get { key: own }), false),
    ] {
        assert_eq!(bench.run_as("writer", command.clone()) != forbidden(), may, "{command:?}");
    }
}

#[test]
fn only_users_who_could_use_a_lease_may_grant_one() {
    let mut bench = Bench::new();
    let roles = [
        ("eyes", Role { observer: true, ..Role::default() }),
        ("saver", Role { backup: true, ..Role::default() }),
        ("holder", Role { lease: true, ..Role::default() }),
    ];
    for (name, role) in roles {
        bench.change(AccessChange::SetRole { name: name.to_owned(), role });
        bench.user(name, name);
    }
    bench.change(AccessChange::Enable);
    let mut ids = (1..).map(LeaseId::new);
    for (user, may) in [
        ("root", true),
        ("writer", true),
        ("holder", true),
        ("reader", false),
        ("eyes", false),
        ("saver", false),
    ] {
        let lease = ids.next().unwrap();
        let granted =
            bench.run_as(user, Command::Grant { lease, ttl_ms: 1, label: None }) == Effect::Granted { lease };
        assert_eq!(granted, may, "{user}");
    }
}

#[test]
fn a_token_is_stored_with_its_dates_if_it_has_any() {
    let mut bench = Bench::new();
    let token = |expires_s| AccessChange::AddToken {
        user: "app".to_owned(),
        sha256: "ab".to_owned(),
        created_s: 0,
        expires_s,
    };
    let line = |bench: &Bench| {
        let mut lines = Vec::new();
        bench.store.lines().next(&mut lines);
        String::from_utf8(lines).unwrap()
    };
    bench.change(token(0));
    assert!(
        line(&bench).contains(r#""tokens":["ab"]"#) && !line(&bench).contains("backup"),
        "{}",
        line(&bench)
    );
    bench.change(token(9));
    let dated = r#""tokens":[{"sha256":"ab","created_s":0,"expires_s":9}]"#;
    assert!(line(&bench).contains(dated), "{}", line(&bench));
}

#[test]
fn revoking_a_lease_needs_write_permission_on_its_keys_except_for_the_leader() {
    let mut bench = Bench::new();
    let lease = LeaseId::new(1);
    let other = LeaseId::new(2);
    for (lease, key) in [(lease, "a/1"), (other, "b")] {
        assert_eq!(
            bench.run_as("root", Command::Grant { lease, ttl_ms: 1, label: None }),
            Effect::Granted { lease }
        );
        let attached = Op::Set {
            key: bytes(key),
            value: Some(bytes("")),
            lease: Attachment::To(lease),
            value_type: None,
            prev_kv: false,
        };
        assert!(matches!(bench.run_as("root", txn(attached)), Effect::Txn(_)));
    }
    bench.change(AccessChange::Enable);
    let revoke = |lease| Command::Revoke { lease, granted: None };
    assert_eq!(bench.run_as("app", revoke(other)), forbidden());
    assert_eq!(bench.run_as("reader", revoke(lease)), forbidden());
    assert_eq!(bench.run_as("app", revoke(lease)), Effect::Revoked { lease, deleted: 1 });
    let granted = bench.store.lease(other).unwrap().granted;
    assert_eq!(bench.run(&revoke(other)), Effect::Refused(Refusal::Unauthenticated));
    let ended = Command::Revoke { lease: other, granted: Some(granted) };
    assert_eq!(bench.run(&ended), Effect::Revoked { lease: other, deleted: 1 });
}

/// Grants a lease to app, and attaches a key to it. Writer may write the same keys.
fn with_a_lease(bench: &mut Bench, lease: LeaseId) {
    bench.change(AccessChange::Enable);
    assert_eq!(
        bench.run_as("app", Command::Grant { lease, ttl_ms: 1, label: None }),
        Effect::Granted { lease }
    );
    assert!(matches!(bench.run_as("app", attach("a/1", lease)), Effect::Txn(_)));
}

fn attach(key: &str, lease: LeaseId) -> Command {
    let lease = Attachment::To(lease);
    txn(Op::Set { key: bytes(key), value: Some(bytes("")), lease, value_type: None, prev_kv: false })
}

#[test]
fn another_users_lease_is_invisible() {
    let mut bench = Bench::new();
    let lease = LeaseId::new(1);
    let missing = LeaseId::new(2);
    with_a_lease(&mut bench, lease);
    let guarded = |if_lease| Command::Txn(Txn { if_lease: Some(if_lease), ..Txn::default() });
    let not_run = |lease| match attach("a/2", lease) {
        Command::Txn(txn) => Command::Txn(Txn { failure: txn.success, ..Txn::default() }),
        _ => unreachable!(),
    };
    let inner = |lease| match attach("a/2", lease) {
        Command::Txn(inner) => txn(Op::Txn(inner)),
        _ => unreachable!(),
    };
    let commands: [(&str, &dyn Fn(LeaseId) -> Command); 5] = [
        ("attach", &|lease| attach("a/2", lease)),
        ("attach inside", &inner),
        ("attach in a branch that does not run", &not_run),
        ("write under it", &guarded),
        ("end it", &|lease| Command::Revoke { lease, granted: None }),
    ];
    let text = |effect: &Effect| format!("{effect:?}");
    for (what, command) in commands {
        let found = text(&bench.run_as("writer", command(lease)));
        let expected = text(&bench.run_as("writer", command(missing)));
        assert_eq!(found, expected.replace(&text_of(missing), &text_of(lease)), "{what}");
    }
    let read = |user: &str, lease| {
        let txn = Txn { if_lease: Some(lease), ..Txn::default() };
        matches!(bench.store.read(Some(&user.into()), &txn), Effect::Txn(_))
    };
    assert_eq!(["writer", "app", "root"].map(|user| read(user, lease)), [false, true, true]);
    assert_eq!(bench.store.attached_keys(lease).collect::<Vec<_>>(), [b"a/1"]);
    // An operator may use another user's lease, and so may any client once auth is disabled.
    assert!(matches!(bench.run_as("root", attach("a/2", lease)), Effect::Txn(_)));
    bench.change(AccessChange::Disable);
    let ended = Effect::Revoked { lease, deleted: 2 };
    assert_eq!(bench.run(&Command::Revoke { lease, granted: None }), ended);
}

fn text_of(lease: LeaseId) -> String {
    format!("{lease:?}")
}

#[test]
fn a_lease_granted_while_auth_is_disabled_has_no_owner() {
    let mut bench = Bench::new();
    let lease = LeaseId::new(1);
    assert_eq!(
        bench.run_as("app", Command::Grant { lease, ttl_ms: 1, label: None }),
        Effect::Granted { lease }
    );
    bench.change(AccessChange::Enable);
    assert_eq!(bench.store.lease(lease).unwrap().owner, 0);
    assert!(matches!(bench.run_as("writer", attach("a/2", lease)), Effect::Txn(_)));
}

#[test]
fn a_lease_keeps_its_owner_across_checkpoints_and_snapshots() {
    let mut bench = Bench::new();
    let lease = LeaseId::new(1);
    with_a_lease(&mut bench, lease);
    let granted = bench.store.lease(lease).unwrap().granted;
    let leases = vec![crate::RemainingTtl { lease, granted, left_ms: 0 }];
    assert_eq!(bench.run(&Command::Checkpoint(crate::Checkpoint { clock_ms: 0, leases })), Effect::Noted);
    let mut lines = Vec::new();
    bench.store.lines().next(&mut lines);
    let line = format!(",\"ttl_ms\":1,\"left_ms\":0,\"owner\":{}}}", owner_id("app"));
    assert!(String::from_utf8(lines).unwrap().contains(&line), "{line}");
    assert_eq!(
        bench.run_as("app", Command::Revoke { lease, granted: None }),
        Effect::Revoked { lease, deleted: 1 }
    );
}

#[test]
fn a_request_id_belongs_to_its_user() {
    let mut bench = Bench::new();
    let with_request_id = |key: &str| {
        let request_id = crate::RequestId { id: "1".to_owned(), issued: None };
        Command::Idempotent(request_id, Box::new(set(key)))
    };
    let version = |bench: &Bench, key: &str| bench.store.get(key.as_bytes()).unwrap().version;
    let other = Effect::Refused(Refusal::OtherRequest);
    bench.run(&with_request_id("a/1"));
    bench.change(AccessChange::Enable);
    bench.run_as("root", with_request_id("a/1"));
    assert_eq!(version(&bench, "a/1"), 1, "the first attempt was applied while auth was disabled");
    assert!(matches!(bench.run_as("app", with_request_id("a/2")), Effect::Set { .. }));
    assert_eq!(bench.run_as("app", with_request_id("a/3")), other, "the user has already used this id");
    // The request is retried after auth was disabled, and therefore without a user.
    bench.change(AccessChange::Disable);
    bench.run(&with_request_id("a/2"));
    assert_eq!((version(&bench, "a/1"), version(&bench, "a/2")), (1, 1));
}

#[test]
fn the_last_operator_cannot_be_removed() {
    let mut bench = Bench::new();
    let none = |name: &str| AccessChange::SetUser { name: name.to_owned(), roles: BTreeSet::new() };
    bench.change(none("root"));
    let refused = |refusal| Effect::Refused(refusal);
    assert_eq!(bench.run(&Command::Access(AccessChange::Enable)), refused(Refusal::NoOperator));
    bench.user("root", "all");
    bench.change(AccessChange::Enable);
    let all = || "all".to_owned();
    for change in [
        none("root"),
        AccessChange::RemoveUser { name: "root".to_owned() },
        AccessChange::RemoveRole { name: all() },
        AccessChange::SetRole { name: all(), role: role(vec![permission("", true, true)]) },
    ] {
        assert_eq!(bench.run_as("root", Command::Access(change)), refused(Refusal::NoOperator));
    }
    bench.user("second", "all");
    bench.change(none("root"));
}

#[test]
fn refusals_name_the_missing_item_and_a_token_has_one_owner() {
    let mut bench = Bench::new();
    let name = || "nobody".to_owned();
    let token = |user: &str| AccessChange::AddToken {
        user: user.to_owned(),
        sha256: "ab".to_owned(),
        created_s: 0,
        expires_s: 0,
    };
    let mut refused = |change| match bench.run_as("root", Command::Access(change)) {
        Effect::Refused(refusal) => refusal,
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(AccessChange::RemoveRole { name: name() }), Refusal::NoRole(name()));
    assert_eq!(refused(AccessChange::RemoveUser { name: name() }), Refusal::NoUser(name()));
    let roles = BTreeSet::from([name()]);
    assert_eq!(refused(AccessChange::SetUser { name: "app".to_owned(), roles }), Refusal::NoRole(name()));
    assert_eq!(refused(token("nobody")), Refusal::NoUser(name()));
    bench.change(token("app"));
    assert_eq!(bench.store.access().token("ab"), Some(("app", Token::default())));
    let taken = bench.run_as("root", Command::Access(token("reader")));
    assert_eq!(taken, Effect::Refused(Refusal::OtherToken));
    // Replacing a user's roles keeps their token.
    bench.user("app", "reader");
    let remove = AccessChange::RemoveToken { user: "app".to_owned(), sha256: "ab".to_owned() };
    bench.change(remove.clone());
    assert_eq!(bench.run_as("root", Command::Access(remove)), Effect::Refused(Refusal::NoToken));
}

#[test]
fn several_permissions_may_cover_a_range_together() {
    let keys =
        vec![permission("b", true, false), permission("a", true, false), permission("cc", true, false)];
    let roles = BTreeMap::from([("r".to_owned(), role(keys))]);
    let user = User { roles: BTreeSet::from(["r".to_owned()]), ..User::default() };
    let access =
        Access { enabled: true, roles, users: BTreeMap::from([("u".to_owned(), user)]), ..Access::default() };
    let range = |start: &str, end: Option<&str>| KeyRange { start: bytes(start), end: end.map(bytes) };
    for (start, end, may) in [
        ("a", Some("c"), true),
        ("ab", Some("bz"), true),
        ("a", Some("c\0"), false),
        ("a", None, false),
        ("", Some("b"), false),
        ("cc", Some("cd"), true),
        ("b", Some("a"), true),
    ] {
        assert_eq!(access.has(&"u".into(), &Privilege::Read(range(start, end))), may, "{start}..{end:?}");
        assert!(end < Some(start) || !access.has(&"u".into(), &Privilege::Write(range(start, end))));
    }
}

#[test]
fn too_many_users_are_refused() {
    let mut bench = Bench::new();
    let name = |number| format!("{number:0>1000}");
    let mut number = 0;
    let effect = loop {
        let change = AccessChange::SetUser { name: name(number), roles: BTreeSet::new() };
        match bench.run_as("root", Command::Access(change)) {
            Effect::Noted => number += 1,
            other => break other,
        }
    };
    assert_eq!(effect, Effect::Refused(Refusal::AccessFull));
    assert!(number > 200 && bench.store.size_bytes() <= MAX_ACCESS_BYTES, "{number}");
}

#[test]
fn a_recovery_exceeds_the_size_limit_only_after_the_upgrade() {
    for (feature_level, expected) in [(5, Effect::Refused(Refusal::AccessFull)), (6, Effect::Noted)] {
        let mut bench = Bench::new();
        bench.run(&Command::Upgrade { feature_level });
        bench.change(AccessChange::SetRules(PermissionRules::Etcd));
        bench.change(AccessChange::AddRole { name: "r".repeat(MAX_ACCESS_BYTES as usize) });
        bench.change(AccessChange::SetRules(PermissionRules::Lograft));
        let mut run = |change| bench.run_as("root", Command::Access(change));
        let token = |user: &str, sha256: String| AccessChange::AddToken {
            user: user.to_owned(),
            sha256,
            created_s: 0,
            expires_s: 0,
        };
        let full = Effect::Refused(Refusal::AccessFull);

        assert_eq!(run(token("app", "a".to_owned())), full);
        assert_eq!(run(token("root", "b".repeat(MAX_ACCESS_BYTES as usize))), full);
        assert_eq!(run(token("root", "c".to_owned())), expected);
        assert_eq!(run(AccessChange::AddRootToken { sha256: "d".to_owned(), created_s: 1 }), expected);
        assert_eq!(run(AccessChange::Enable), Effect::Noted);
        assert_eq!(run(token("root", "e".to_owned())), full);
    }
}

#[test]
fn users_add_nothing_beyond_the_quota_of_a_role() {
    let mut bench = Bench::new();
    let quota = Resources { keys: 2, bytes: 8, leases: 1, watches: 0 };
    let app = Role { quota, ..role(vec![permission("a/", true, true), permission("a/x", false, true)]) };
    let set_role = AccessChange::SetRole { name: "app".to_owned(), role: app };
    bench.change(set_role);
    bench.change(AccessChange::Enable);
    let over = |resource: &str, limit| {
        Effect::Refused(Refusal::OverQuota { role: "app".to_owned(), resource: resource.to_owned(), limit })
    };
    let set = |key, value| Command::Set { key: bytes(key), value: bytes(value), if_mod_revision: None };
    assert!(bench.run_as("app", set("a/a", "1")).is_change());
    assert!(bench.run_as("app", set("a/x", "1")).is_change());
    let before = bench.store.state_hash();
    assert_eq!(bench.run_as("app", set("a/c", "")), over("keys", 2));
    assert_eq!(bench.run_as("app", set("a/a", "22")), over("bytes", 8));
    assert_eq!(bench.store.state_hash(), before);
    assert!(
        bench.run_as("root", set("a/c", "333")).is_change(),
        "the quota applies only to users with the role"
    );
    assert_eq!(bench.store.resources_of("app"), Resources { keys: 3, bytes: 14, leases: 0, watches: 0 });
    assert!(bench.run_as("app", set("a/a", "")).is_change(), "a write that reduces usage is allowed");
    assert!(bench.run_as("app", Command::Delete { key: bytes("a/c"), if_mod_revision: None }).is_change());
    assert!(bench.run_as("app", set("a/a", "1")).is_change(), "usage is below the quota again");
    let grant = |lease| Command::Grant { lease: LeaseId::new(lease), ttl_ms: 9, label: None };
    assert_eq!(bench.run_as("app", grant(1)), Effect::Granted { lease: LeaseId::new(1) });
    assert_eq!(bench.run_as("app", grant(2)), over("leases", 1));
    assert_eq!(bench.run_as("root", grant(2)), Effect::Granted { lease: LeaseId::new(2) });
    assert_eq!(bench.store.resources_of("app").leases, 1);
}

#[test]
fn the_work_of_many_quotas_does_not_multiply_with_the_operations() {
    let mut bench = Bench::new();
    let roles: BTreeSet<_> = (0..50).map(|number| format!("r{number}")).collect();
    let quota = Resources { keys: 100, ..Resources::default() };
    for name in &roles {
        let role = Role { quota, ..role(vec![permission("a/", true, true)]) };
        bench.change(AccessChange::SetRole { name: name.clone(), role });
    }
    bench.change(AccessChange::SetUser { name: "app".to_owned(), roles });
    bench.change(AccessChange::Enable);

    let mut success = Vec::new();
    for number in 0..100 {
        let key = bytes(&format!("a/new/{number}"));
        success.push(Op::Set {
            key,
            value: Some(bytes("v")),
            lease: Attachment::None,
            value_type: None,
            prev_kv: false,
        });
        let range = KeyRange::prefix(&bytes(&format!("a/old/{number}/")));
        success.push(Op::DeleteRange { range, prev_kv: false });
    }
    assert!(matches!(bench.run_as("app", Command::Txn(Txn { success, ..Txn::default() })), Effect::Txn(_)));
    assert!(bench.store.work() < 1000, "{}", bench.store.work());
}

#[test]
fn quota_checks_count_as_work() {
    let mut bench = Bench::new();
    let prefixes = (0..300).map(|number| permission(&format!("{number}/"), true, true)).collect();
    let quota = Resources { keys: 1, ..Resources::default() };
    bench.change(AccessChange::SetRole { name: "app".to_owned(), role: Role { quota, ..role(prefixes) } });
    bench.change(AccessChange::Enable);
    assert!(bench.run_as("app", set("7/a")).is_change() && bench.store.work() >= 300);
    assert!(bench.run_as("app", set("7/a")).is_change() && bench.store.work() < 300, "nothing is added");
    assert!(!bench.run_as("app", set("8/a")).is_change() && bench.store.work() >= 300);
}
