//! Tests of keys with a TTL.

use lograft_types::{LeaseId, level};

use super::*;
use crate::{AccessChange, Attachment, KeyPermission, Op, Refusal, Resources, Role, Txn, UserRef};

const TTL: Attachment = Attachment::Ttl { ttl_ms: 1000 };

fn apply(store: &mut Store, command: &Command) -> Effect {
    store.apply_command(store.applied().next(), command).effect
}

fn put(key: &str, lease: Attachment) -> Op {
    Op::Set { key: bytes(key), value: Some(bytes("v")), lease, value_type: None, prev_kv: false }
}

fn remove(prefix: &str) -> Op {
    Op::DeleteRange { range: KeyRange::prefix(&bytes(prefix)), prev_kv: false }
}

fn txn(success: impl Into<Vec<Op>>) -> Command {
    Command::Txn(Txn { success: success.into(), ..Txn::default() })
}

fn grant(lease: LeaseId) -> Command {
    Command::Grant { lease, ttl_ms: 5000, label: None }
}

/// A store in which the key `a` has a TTL, and that key's lease.
fn with_ttl() -> (Store, LeaseId) {
    with_ttl_at(level::CURRENT)
}

fn with_ttl_at(feature_level: u32) -> (Store, LeaseId) {
    let mut store = Store::new();
    apply(&mut store, &Command::Upgrade { feature_level });
    apply(&mut store, &txn([put("a", TTL)]));
    let lease = store.get(b"a").unwrap().lease();
    (store, lease)
}

#[test]
fn a_ttl_in_any_branch_needs_its_feature_level() {
    let mut store = Store::new();
    apply(&mut store, &Command::Upgrade { feature_level: level::WRITABLE - 1 });
    let nested = Op::Txn(Txn { failure: vec![put("a", TTL)], ..Txn::default() });
    assert_eq!(apply(&mut store, &txn([nested])), Effect::Refused(Refusal::UpgradeRequired));
}

#[test]
fn the_lease_ends_when_its_key_leaves_and_a_late_expiry_does_nothing() {
    let other = LeaseId::new(7);
    for command in [
        set("a", ""),
        delete("a"),
        txn([remove("a")]),
        txn([put("a", TTL)]),
        txn([put("a", Attachment::To(other))]),
    ] {
        let (mut store, lease) = with_ttl();
        let granted = Some(store.applied());
        apply(&mut store, &grant(other));
        apply(&mut store, &command);
        assert!(store.take_ttl_changes().contains(&lease), "{command:?}");
        let expiry = Command::Revoke { lease, granted };
        assert_eq!(apply(&mut store, &expiry), Effect::Refused(Refusal::NoLease(lease)), "{command:?}");

        apply(&mut store, &delete("a"));
        assert!(store.lease_count() == 1 && store.lease(other).is_some(), "{command:?}");
    }
}

#[test]
fn only_its_own_key_can_use_the_lease() {
    let (mut store, lease) = with_ttl();
    let same = Attachment::To(lease);
    let before = store.lease(lease).cloned();
    for command in [txn([put("b", same)]), txn([remove("a"), put("b", same)])] {
        assert_eq!(apply(&mut store, &command), Effect::Refused(Refusal::LeaseOfOtherKey(lease)));
    }
    for command in [
        txn([put("a", Attachment::Kept)]),
        txn([remove("a"), put("a", same)]),
        txn([put("a", TTL), put("a", same)]),
    ] {
        assert!(apply(&mut store, &command).is_change());
        assert_eq!((store.lease(lease), store.lease_count()), (before.as_ref(), 1));
    }
}

#[test]
fn an_id_that_a_client_has_taken_is_skipped() {
    let (mut store, _) = with_ttl();
    let taken = crate::store::ttl::ttl_lease_id(store.applied().next().next(), b"b", |_| false);
    apply(&mut store, &grant(taken));
    apply(&mut store, &txn([put("b", TTL)]));
    assert_eq!((store.count_attached(taken), store.lease_count()), (0, 3));
}

#[test]
fn a_ttl_counts_from_the_lease_clock_of_its_write_from_its_feature_level_on() {
    let feature_level = level::Feature::TtlStartsAtWrite.level();
    for (feature_level, deadline_ms) in [(feature_level - 1, None), (feature_level, Some(1700))] {
        let (mut store, _) = with_ttl_at(feature_level);
        apply(&mut store, &Command::Checkpoint(crate::Checkpoint { clock_ms: 700, leases: Vec::new() }));
        apply(&mut store, &txn([put("a", TTL)]));
        assert_eq!(store.lease(store.get(b"a").unwrap().lease()).unwrap().key_deadline_ms(), deadline_ms);
    }
}

/// A store with the key `a`, in which ann and bob may each have three keys and one lease.
fn with_quotas(feature_level: u32) -> Store {
    let (mut store, _) = with_ttl_at(feature_level);
    let quota = Resources { keys: 3, leases: 1, ..Resources::default() };
    let role = Role {
        keys: vec![KeyPermission::for_prefix("", true, true)],
        operator: true,
        quota,
        ..Role::default()
    };
    for name in ["ann", "bob"].map(str::to_owned) {
        apply(&mut store, &Command::Access(AccessChange::SetRole { name: name.clone(), role: role.clone() }));
        apply(&mut store, &Command::Access(AccessChange::SetUser { roles: [name.clone()].into(), name }));
    }
    apply(&mut store, &Command::Access(AccessChange::Enable));
    store
}

/// Applies each command as a user, and checks which of the user's quotas it exceeds.
fn check_quotas<const N: usize>(store: &mut Store, cases: [(&str, Command, Option<&str>); N]) {
    for (user, command, exceeded) in cases {
        let command = Command::Authenticated(UserRef::User(user.to_owned()), Box::new(command));
        match apply(store, &command) {
            Effect::Refused(Refusal::OverQuota { resource, .. }) => assert_eq!(Some(&*resource), exceeded),
            effect => assert!(
                !matches!(effect, Effect::Refused(_)) && exceeded.is_none(),
                "{command:?}: {effect:?}"
            ),
        }
    }
}

#[test]
fn a_key_with_a_ttl_counts_as_a_key_and_not_as_a_lease() {
    let mut store = with_quotas(level::CURRENT);
    check_quotas(
        &mut store,
        [
            ("ann", txn([put("b", TTL), put("c", TTL)]), None),
            ("ann", txn([put("d", TTL)]), Some("keys")),
            ("ann", grant(LeaseId::new(1)), None),
            ("ann", grant(LeaseId::new(2)), Some("leases")),
            ("ann", txn([put("a", TTL)]), None),
        ],
    );
    assert_eq!((store.resources_of("ann").leases, store.leases_granted_to("ann")), (1, 1));
}

#[test]
fn below_its_feature_level_a_quota_counts_the_ttls_that_its_role_gains() {
    check_quotas(
        &mut with_quotas(level::Feature::TtlOutsideLeaseQuota.level() - 1),
        [
            ("ann", txn([put("b", TTL), put("c", TTL)]), Some("leases")),
            ("ann", txn([put("b", TTL)]), None),
            ("ann", txn([put("b", TTL)]), None),
            ("ann", txn([put("a", TTL)]), Some("leases")),
            ("ann", txn([remove("b"), put("c", TTL)]), None),
            ("bob", txn([put("c", Attachment::Kept)]), None),
            ("ann", txn([put("b", TTL)]), Some("leases")),
            ("bob", txn([put("c", TTL)]), None),
            ("ann", txn([put("b", TTL), put("d", Attachment::None)]), Some("keys")),
            ("ann", txn([put("b", TTL)]), None),
            ("ann", grant(LeaseId::new(1)), Some("leases")),
        ],
    );
}

#[test]
fn a_restore_counts_its_delay_against_keys_but_not_against_granted_leases() {
    for (ages_keys, delay_ms, left_ms) in
        [(true, 400, Some(600)), (true, 1001, None), (false, 9000, Some(1000))]
    {
        let (mut store, lease) = with_ttl();
        let held = LeaseId::new(7);
        apply(&mut store, &grant(held));
        let mut apply_at = |time_ms, command: Command| {
            store.apply(store.applied().next(), &crate::with_time(&command.encode(), time_ms)).unwrap();
        };
        apply_at(1_000_000, txn([put("held", Attachment::To(held))]));
        apply_at(1_000_000 + delay_ms, Command::Bump { revision: Revision::new(100), ages_keys });

        // A clock of 0 is recorded as 1 ms.
        assert_eq!(store.lease(lease).map(|lease| store.key_ttl_left_ms(lease) / 10 * 10), left_ms);
        assert_eq!((store.get(b"a").is_some(), store.get(b"held").is_some()), (left_ms.is_some(), true));
        assert_eq!(store.revision().get(), 100 + u64::from(left_ms.is_none()));
        assert_eq!(store.state_hash(), store.recompute_hash());
    }
}

#[test]
fn a_restore_shortens_what_was_left_of_a_ttl_and_not_all_of_it() {
    for (delay_ms, left_ms) in [(100, Some(200)), (400, None)] {
        let (mut store, lease) = with_ttl();
        let checkpoint = Command::Checkpoint(crate::Checkpoint { clock_ms: 701, leases: Vec::new() });
        let bump = Command::Bump { revision: Revision::new(100), ages_keys: true };
        for (time_ms, command) in [(1_000_000, checkpoint), (1_000_000 + delay_ms, bump)] {
            store.apply(store.applied().next(), &crate::with_time(&command.encode(), time_ms)).unwrap();
        }
        assert_eq!(store.lease(lease).map(|lease| store.key_ttl_left_ms(lease)), left_ms);
    }
}
