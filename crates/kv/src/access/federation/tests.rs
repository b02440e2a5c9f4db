use bytes::Bytes;
use lograft_types::{LeaseId, level};

use super::*;
use crate::{AccessChange, Command, Effect, KeyPermission, ROOT, RequestId, Resources, Role, Store, UserRef};

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(ToString::to_string).collect()
}

fn run(store: &mut Store, user_ref: UserRef, command: Command) -> Effect {
    store.apply_command(store.applied().next(), &Command::Authenticated(user_ref, Box::new(command))).effect
}

fn change(store: &mut Store, change: AccessChange) -> Effect {
    run(store, UserRef::User(ROOT.to_owned()), Command::Access(change))
}

fn federate(store: &mut Store, federation: FederationChange) -> Effect {
    change(store, AccessChange::Federation(federation))
}

fn set_issuer(name: &str) -> FederationChange {
    FederationChange::SetIssuer { name: name.to_owned(), issuer: Box::default() }
}

fn set_binding() -> FederationChange {
    let binding = Binding { issuer: "ci".to_owned(), claims: Vec::new(), roles: names(&["app"]) };
    FederationChange::SetBinding { name: "jobs".to_owned(), binding }
}

fn set_role() -> AccessChange {
    let keys = vec![KeyPermission::for_prefix("", true, true)];
    let quota = Resources { leases: 2, ..Resources::default() };
    AccessChange::SetRole { name: "app".to_owned(), role: Role { keys, quota, ..Role::default() } }
}

fn store() -> Store {
    let mut store = Store::new();
    store.apply_command(store.applied().next(), &Command::Upgrade { feature_level: level::CURRENT });
    change(&mut store, AccessChange::SetUser { name: ROOT.to_owned(), roles: names(&[ROOT]) });
    change(&mut store, set_role());
    change(&mut store, AccessChange::Enable);
    assert_eq!(federate(&mut store, set_issuer("ci")), Effect::Noted);
    assert_eq!(federate(&mut store, set_binding()), Effect::Noted);
    store
}

fn external(store: &Store, name: &str) -> UserRef {
    let external = Arc::new(ExternalUser { name: name.to_owned(), roles: names(&["app"]) });
    UserRef::External { external, version: store.access().federation.version }
}

fn run_as(store: &mut Store, name: &str, command: Command) -> Effect {
    run(store, external(store, name), command)
}

fn set() -> Command {
    Command::Set { key: Bytes::from("k"), value: Bytes::new(), if_mod_revision: None }
}

fn sign_in(user: &str, number: u64) -> Command {
    let sign_in = SignIn {
        user: user.to_owned(),
        aliases: names(&[]),
        bindings: names(&["jobs"]),
        created_s: number,
        expires_s: number + 100,
    };
    Command::Access(AccessChange::Federation(FederationChange::SignIn {
        sha256: number.to_string(),
        sign_in,
    }))
}

#[test]
fn a_write_that_was_judged_before_a_change_is_refused() {
    let sign_out = FederationChange::SignOut { user: "ci:ann".to_owned(), sha256: "1".to_owned() };
    for withdrawal in [
        AccessChange::Federation(FederationChange::RemoveBinding { name: "jobs".to_owned() }),
        AccessChange::Federation(FederationChange::Block { user: "ci:ann".to_owned() }),
        AccessChange::Federation(sign_out),
        AccessChange::RemoveRole { name: "app".to_owned() },
    ] {
        let mut store = store();
        let judged = external(&store, "ci:ann");
        run_as(&mut store, "ci:ann", sign_in("ci:ann", 1));
        federate(&mut store, set_binding());
        assert!(
            matches!(run(&mut store, judged.clone(), set()), Effect::Set { .. }),
            "nothing was withdrawn"
        );

        assert_eq!(change(&mut store, withdrawal), Effect::Noted);
        assert_eq!(run(&mut store, judged, set()), Effect::Refused(Refusal::Unauthenticated));
    }
}

#[test]
fn a_new_role_with_the_name_of_a_removed_one_is_in_no_binding() {
    let mut store = store();
    change(&mut store, AccessChange::RemoveRole { name: "app".to_owned() });
    change(&mut store, set_role());
    assert_eq!(store.access().federation.bindings["jobs"].roles, names(&[]));
}

#[test]
fn a_slow_member_cannot_replace_newer_keys() {
    let mut store = store();
    let replaces = store.access().federation.issuers["ci"].digest();
    let fetched = |id: &str| {
        let key = PublicKey { id: id.to_owned(), algorithm: String::new(), components: Vec::new() };
        let metadata = IssuerMetadata { keys: vec![Arc::new(key)], ..IssuerMetadata::default() };
        FederationChange::SetMetadata { name: "ci".to_owned(), replaces, metadata }
    };
    assert_eq!(
        federate(&mut store, fetched(&"new".repeat(100_000))),
        Effect::Noted,
        "keys have their own bound"
    );
    assert!(matches!(federate(&mut store, fetched("withdrawn")), Effect::Refused(_)));
    assert_eq!(federate(&mut store, set_issuer("other")), Effect::Noted);
}

#[test]
fn request_ids_belong_to_a_name_and_names_share_the_records_of_their_issuer() {
    let mut store = store();
    let request_id = RequestId { id: "id".to_owned(), issued: None };
    let before = store.revision();
    for name in ["ci:a", "ci:b", "ci:a"] {
        run_as(&mut store, name, Command::Idempotent(request_id.clone(), Box::new(set())));
    }
    assert_eq!(store.revision(), before.next().next());

    let [a, b] = ["ci:a:1", "ci:b:2"]
        .map(|name| request_id.scoped_id(Some(&external(&store, name).subject())).into_owned());
    assert!(a.starts_with("ci:\0") && b.starts_with("ci:\0"), "{a:?} {b:?}");
}

#[test]
fn a_lease_belongs_to_a_name_and_counts_for_its_roles_until_it_ends() {
    let mut store = store();
    let grant = |id| Command::Grant { lease: LeaseId::new(id), ttl_ms: 1000, label: None };
    let revoke = |id| Command::Revoke { lease: LeaseId::new(id), granted: None };
    run_as(&mut store, "ci:a", grant(1));
    run_as(&mut store, "ci:b", grant(2));
    assert!(matches!(run_as(&mut store, "ci:c", grant(3)), Effect::Refused(Refusal::OverQuota { .. })));

    assert_eq!(run_as(&mut store, "ci:a", revoke(2)), Effect::Refused(Refusal::NoLease(LeaseId::new(2))));
    for (name, id, left) in [("ci:a", 1, 1), ("ci:b", 2, 0)] {
        run_as(&mut store, name, revoke(id));
        assert_eq!(store.resources_of("app").leases, left);
    }
}

#[test]
fn sign_ins_are_bounded_and_only_their_user_adds_or_ends_them() {
    let mut store = store();
    assert_eq!(run_as(&mut store, "ci:bob", sign_in("ci:ann", 0)), Effect::Refused(Refusal::Forbidden));
    run_as(&mut store, "ci:bob", sign_in("ci:bob", 0));
    for number in 1..50 {
        assert_eq!(run_as(&mut store, "ci:ann", sign_in("ci:ann", number)), Effect::Noted);
    }
    let sign_ins = &store.access().sign_ins;
    assert_eq!(sign_ins.len(), MAX_SIGN_INS_PER_USER + 1);
    assert!(sign_ins.contains_key("0") && sign_ins.contains_key("49") && !sign_ins.contains_key("1"));

    for (user, refusal) in [("ci:ann", Refusal::NoToken), ("ci:bob", Refusal::Forbidden)] {
        let sign_out = FederationChange::SignOut { user: user.to_owned(), sha256: "0".to_owned() };
        let command = Command::Access(AccessChange::Federation(sign_out));
        assert_eq!(run_as(&mut store, "ci:ann", command), Effect::Refused(refusal));
    }
    run_as(&mut store, "ci:ann", sign_in("ci:ann", 1000));
    assert_eq!(store.access().sign_ins.len(), 1, "the others have expired");
    change(&mut store, AccessChange::Disable);
    assert!(store.access().sign_ins.is_empty());
}
