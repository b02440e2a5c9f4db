//! Logins, and etcd's permission rules.

use super::*;

#[test]
fn logins_are_bounded_and_need_the_current_password_of_their_own_user() {
    let mut bench = Bench::new();
    let password =
        |hash: &str| AccessChange::SetPassword { user: "app".to_owned(), password: Some(hash.to_owned()) };
    bench.change(password("first"));
    bench.change(AccessChange::Enable);
    let password_id = bench.store.access().users["app"].password_id().unwrap();
    let login = |user: &str, now_s: u64| {
        let login = Login { user: user.to_owned(), expires_s: now_s + 1000 };
        let change = Command::Access(AccessChange::Login {
            sha256: now_s.to_string(),
            login,
            now_s,
            epoch: u64::from(now_s >= 2100),
        });
        Command::Authenticated(UserRef::Password { user: "app".to_owned(), password_id }, Box::new(change))
    };
    (0..100).for_each(|now_s| assert_eq!(bench.run(&login("app", now_s)), Effect::Noted));
    assert_eq!(bench.store.access().logins.values().map(|login| login.expires_s).min(), Some(1000));
    bench.run(&login("app", 2000));
    assert_eq!(bench.run(&login("root", 2001)), forbidden());
    assert_eq!(bench.store.access().logins.len(), 1);

    let logout = Command::Access(AccessChange::Logout { user: "app".to_owned(), sha256: "2000".to_owned() });
    assert_eq!(bench.run_as("app", logout), Effect::Noted);
    assert_eq!(bench.run(&login("app", 2000)), Effect::Refused(Refusal::Unauthenticated));
    (2100..2200).for_each(|now_s| assert_eq!(bench.run(&login("app", now_s)), Effect::Noted));
    assert_eq!(bench.store.access().logins.len(), 100);

    bench.change(password("second"));
    assert_eq!(bench.run(&login("app", 2002)), Effect::Refused(Refusal::Unauthenticated));
    assert!(bench.store.access().logins.is_empty());
}

#[test]
fn etcds_rules_lift_the_size_limit() {
    let mut bench = Bench::new();
    let rules = Command::Access(AccessChange::SetRules(PermissionRules::Etcd));
    let large = Command::Access(AccessChange::AddRole { name: "r".repeat(MAX_ACCESS_BYTES as usize) });
    assert_eq!(bench.run_as("root", large.clone()), Effect::Refused(Refusal::AccessFull));
    assert_eq!(bench.run_as("root", rules), Effect::Noted);
    assert_eq!(bench.run_as("root", large), Effect::Noted);
}

#[test]
fn an_ended_login_is_never_stored_again() {
    let app = || "app".to_owned();
    let password = || Some("hash".to_owned());
    let set_password = AccessChange::SetPassword { user: app(), password: password() };
    let logout =
        |user: &str, sha256: &str| AccessChange::Logout { user: user.to_owned(), sha256: sha256.to_owned() };
    let login = Login { user: app(), expires_s: 9 };
    let login = AccessChange::Login { sha256: "a".to_owned(), login, now_s: 0, epoch: 0 };
    let mut bench = Bench::new();
    bench.change(set_password.clone());
    bench.change(AccessChange::Enable);
    let before = Access::clone(bench.store.access()).with(&logout("root", "b")).unwrap();
    let stored = before.clone().with(&login).unwrap();
    assert!(stored.has_same_permissions(&before));
    stored.clone().with(&logout("app", "b")).unwrap().with(&login).unwrap();

    for changes in [
        vec![logout("app", "a")],
        vec![set_password],
        vec![AccessChange::Disable, AccessChange::Enable],
        vec![
            AccessChange::RemoveUser { name: app() },
            AccessChange::AddUser { name: app(), password: password() },
        ],
    ] {
        let ended = changes.iter().try_fold(stored.clone(), Access::with).unwrap();
        assert!(!ended.has_same_permissions(&stored), "{changes:?}");
        assert_eq!(ended.with(&login), Err(Refusal::Unauthenticated), "{changes:?}");
    }
}

#[test]
fn by_etcds_rules_a_condition_needs_read_permission() {
    let mut bench = Bench::new();
    bench.change(AccessChange::Enable);
    bench.change(AccessChange::SetRules(PermissionRules::Etcd));
    let delete = Command::Delete { key: bytes("a/1"), if_mod_revision: Some(Revision::new(1)) };
    assert_eq!(bench.run_as("writer", delete.clone()), forbidden());
    assert_ne!(bench.run_as("app", delete), forbidden());
}

#[test]
fn logins_and_logouts_count_all_roles_as_work_even_if_refused() {
    let mut bench = Bench::new();
    bench.change(AccessChange::Enable);
    let login = Login { user: "app".to_owned(), expires_s: 9 };
    let login = Command::Access(AccessChange::Login { sha256: "a".to_owned(), login, now_s: 0, epoch: 0 });
    let logout = Command::Access(AccessChange::Logout { user: "app".to_owned(), sha256: "a".to_owned() });
    assert!(!bench.store.is_long(&logout, 5000));

    let keys = vec![permission("other/", true, false); 3000];
    bench.change(AccessChange::SetRole { name: "other".to_owned(), role: role(keys) });
    for (command, is_accepted) in [(login.clone(), true), (logout, true), (login, false)] {
        assert!(bench.store.is_long(&command, 5000));
        assert_eq!(bench.run_as("app", command) == Effect::Noted, is_accepted);
        assert!(bench.store.work() > 5000);
    }
}
