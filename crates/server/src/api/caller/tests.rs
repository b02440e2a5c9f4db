use axum::http::HeaderValue;
use futures_util::StreamExt;
use lograft_kv::{AccessChange, KeyRight, Resources, Role, Signer};
use lograft_node::limits::Limits;
use tonic::Code;

use super::*;
use crate::observe::audit::{Audit, AuditedRequest};
use crate::scripted_node;
use lograft_proto::v1;

fn headers(authorization: &str) -> HeaderMap {
    HeaderMap::from_iter([(AUTHORIZATION, HeaderValue::from_str(authorization).unwrap())])
}

fn named(name: &str) -> Caller {
    Caller::Certified(name.into())
}

async fn enable(api: &Api) -> Result<(), ApiError> {
    let change = Some(v1::change_auth_request::Change::Enabled(true));
    api.change_auth(v1::ChangeAuthRequest { change }, None).await.map(drop)
}

/// A node that checks rights: root may do everything, ann may read what begins with `a`, and eyes may see the cluster.
async fn guarded() -> Api {
    with_rights(scripted_node::api(Limits::default()).0).await
}

pub(crate) async fn with_rights(api: Api) -> Api {
    let right = |prefix: &'static str, write| KeyRight { prefix: prefix.into(), read: true, write };
    let root = Role { keys: vec![right("", true)], operator: true, ..Role::default() };
    let ann = Role { keys: vec![right("a", false)], lease: true, ..Role::default() };
    let eyes = Role { observer: true, ..Role::default() };
    let saver = Role { backup: true, ..Role::default() };
    for (name, role) in [("root", root), ("ann", ann), ("eyes", eyes), ("saver", saver)] {
        let roles = [name.to_owned()].into();
        for change in [
            AccessChange::SetRole { name: name.to_owned(), role },
            AccessChange::SetUser { name: name.to_owned(), roles },
        ] {
            api.handle.request(ClientRequest::Write(Command::Access(change)), None).await.unwrap();
        }
    }
    for key in ["a", "b"] {
        let set = v1::SetRequest { key: key.to_owned(), value: "v".to_owned(), ..Default::default() };
        api.set(set, None).await.unwrap();
    }
    let refused = enable(&api).await.unwrap_err();
    assert_eq!(refused.code, Code::FailedPrecondition, "nobody could change it back");
    assert!(refused.message.ends_with("of an operator: root"), "{refused}");
    assert_eq!(code(named("ann").scope(enable(&api)).await), Code::FailedPrecondition, "ann neither");
    let cut = Caller::Unusable("was it cut?");
    assert_eq!(code(cut.scope(enable(&api)).await), Code::Unauthenticated);
    named("root").scope(enable(&api)).await.unwrap();
    api
}

fn code<T: std::fmt::Debug>(result: Result<T, ApiError>) -> Code {
    match result {
        Ok(_) => Code::Ok,
        Err(error) => error.code,
    }
}

#[test]
fn a_token_counts_only_where_nobody_can_listen_and_before_a_certificate() {
    let secret = token::new();
    let bearer = headers(&format!("Bearer {secret}"));
    let Some(Caller::Token(digest)) = Caller::of(&bearer, None, true) else { panic!("a token") };
    assert_eq!(*digest, *token::digest(&secret).unwrap());
    assert!(matches!(Caller::of(&bearer, None, false), Some(Caller::Unusable(why)) if why.contains("https")));
    let cut = headers(&format!("Bearer {}", &secret[..20]));
    assert!(matches!(Caller::of(&cut, None, true), Some(Caller::Unusable(why)) if why.contains("cut")));
    assert!(matches!(Caller::of(&headers("Basic YTpi"), None, true), Some(Caller::Unusable(_))));
    assert_eq!(Caller::of(&HeaderMap::new(), None, true), None);
}

#[tokio::test]
async fn reads_need_the_right_over_all_that_they_may_return() {
    let api = guarded().await;
    let get = |key: &str| api.get(v1::GetRequest { key: key.to_owned(), ..Default::default() }, None);
    let list =
        |prefix: &str| api.list(v1::ListRequest { prefix: prefix.to_owned(), ..Default::default() }, None);
    assert_eq!(code(get("a").await), Code::Unauthenticated);
    assert_eq!(code(named("eve").scope(get("a")).await), Code::Unauthenticated);
    assert_eq!(code(named("ann").scope(get("a")).await), Code::Ok);
    assert_eq!(code(named("ann").scope(get("b")).await), Code::PermissionDenied);
    let refused = async |key| named("ann").scope(get(key)).await.unwrap_err().to_string();
    assert_eq!(refused("b").await, "the user has no right to read the key \"b\"");
    assert_eq!(
        refused("missing").await,
        refused("b").await.replace("\"b\"", "\"missing\""),
        "it may not exist"
    );
    assert_eq!(code(named("ann").scope(list("a")).await), Code::Ok);
    assert_eq!(code(named("ann").scope(list("")).await), Code::PermissionDenied, "refused as a whole");
    assert_eq!(code(named("root").scope(list("")).await), Code::Ok);
    assert_eq!(api.denials.total(), 7);
}

#[tokio::test]
async fn only_operators_and_observers_see_and_change_the_cluster() {
    let api = guarded().await;
    let status = || api.status(v1::StatusRequest::default());
    assert_eq!(code(status().await), Code::Unauthenticated);
    assert_eq!(code(named("ann").scope(status()).await), Code::PermissionDenied);
    assert_eq!(code(named("root").scope(status()).await), Code::Ok);
    assert_eq!(code(named("eyes").scope(status()).await), Code::Ok);
    for name in ["ann", "eyes", "saver", "root"] {
        let by = |may, result: Result<(), ApiError>| {
            assert_eq!(code(result) != Code::PermissionDenied, may, "{name}");
        };
        let (operates, saves) = (name == "root", ["root", "saver"].contains(&name));
        by(operates, named(name).scope(api.transfer_leadership(Default::default(), None)).await.map(drop));
        by(operates, named(name).scope(api.member_change(Default::default(), None)).await.map(drop));
        by(operates, named(name).scope(api.show_auth(None)).await.map(drop));
        by(saves, named(name).scope(api.snapshot(None)).await.map(drop));
        by(saves, named(name).scope(api.backup(Default::default(), None)).await.map(drop));
    }
}

#[tokio::test]
async fn a_node_that_has_not_read_the_rights_yet_takes_them_from_a_confirmed_state() {
    let dir = tempfile::tempdir().unwrap();
    let api =
        with_rights(scripted_node::api_with_file(&scripted_node::database_file(dir.path(), 1, 1)).0).await;
    // Until it has applied the log again, it knows of no rights.
    api.handle.feed().publish(api.handle.feed().present(), None, None, Vec::new());
    assert_eq!(code(api.transfer_leadership(Default::default(), None).await), Code::Unauthenticated);
    let remove = v1::member_change::Change::Remove(v1::RemoveMember { member: "n9".to_owned() });
    let changes = vec![v1::MemberChange { change: Some(remove) }];
    let remove = v1::MemberChangeRequest { changes };
    assert_eq!(code(api.member_change(remove, None).await), Code::Unauthenticated);
    assert_eq!(code(api.snapshot(None).await), Code::Unauthenticated);
    for serializable in [false, true] {
        let backup = v1::BackupRequest { serializable, ..Default::default() };
        assert_eq!(code(api.backup(backup, None).await), Code::Unauthenticated);
    }
}

#[tokio::test]
async fn what_the_rights_forbid_is_not_replicated() {
    let api = guarded().await;
    let applied = async || api.view(Consistency::Serializable, None).await.unwrap().1.applied();
    let before = applied().await;
    let set = |key: &str| api.set(v1::SetRequest { key: key.to_owned(), ..Default::default() }, None);
    assert_eq!(code(set("a").await), Code::Unauthenticated);
    assert_eq!(code(named("ann").scope(set("a")).await), Code::PermissionDenied, "ann may only read");
    let nothing = v1::DeleteRangeRequest { start: "b".to_owned(), end: "a".to_owned(), ..Default::default() };
    assert_eq!(code(named("ann").scope(api.delete_range(nothing, None)).await), Code::PermissionDenied);
    assert_eq!(applied().await, before);
}

#[tokio::test]
async fn whoever_revokes_the_lease_of_another_waits_for_no_share_of_the_work() {
    let api = guarded().await;
    let grant = v1::GrantRequest { ttl_ms: 60_000, id: 7, ..Default::default() };
    named("root").scope(api.grant(grant, None)).await.unwrap();
    for key in ["a", "b"] {
        let set = v1::SetRequest { key: key.to_owned(), lease: 7, ..Default::default() };
        named("root").scope(api.set(set, None)).await.unwrap();
    }
    let _all: Vec<_> = [Tenant::default(), Tenant::user("ann")]
        .into_iter()
        .flat_map(|tenant| {
            let work = Arc::clone(&api.work);
            std::iter::from_fn(move || work.take(tenant, 1000).or_else(|| work.take(tenant, 1)))
        })
        .collect();
    let revoke = || api.revoke(v1::RevokeRequest { id: 7 }, None);
    assert_eq!(code(revoke().await), Code::Unauthenticated);
    assert_eq!(code(named("ann").scope(revoke()).await), Code::NotFound);
}

#[tokio::test]
async fn a_user_with_all_the_leases_that_they_get_leaves_some_for_others() {
    let api = with_rights(scripted_node::api(Limits { max_leases: 12, ..Limits::default() }).0).await;
    let grant = async |user, id| {
        let grant = v1::GrantRequest { ttl_ms: 60_000, id, ..Default::default() };
        code(named(user).scope(api.grant(grant, None)).await)
    };
    for id in 1..=12 {
        assert_eq!(grant("ann", id).await, Code::Ok);
    }
    assert_eq!(grant("ann", 13).await, Code::ResourceExhausted);
    assert_eq!(grant("ann", 12).await, Code::AlreadyExists, "it may have come before");
    assert_eq!(grant("root", 13).await, Code::Ok);
}

#[tokio::test]
async fn a_refusal_never_says_not_applied_of_a_request_that_was_sent_before() {
    let api = guarded().await;
    let set = async |user: Option<&str>, id: &str| {
        let (key, request_id) = ("b".to_owned(), id.to_owned());
        let sent = api.set(v1::SetRequest { key, request_id, ..Default::default() }, None);
        match user {
            Some(user) => named(user).scope(sent).await,
            None => sent.await,
        }
    };
    let change = async |change| {
        let change = v1::ChangeAuthRequest { change: Some(change) };
        named("root").scope(api.change_auth(change, None)).await.unwrap()
    };
    let role = |write| {
        let keys = vec![v1::KeyRight { write, ..Default::default() }];
        v1::change_auth_request::Change::SetRole(v1::Role {
            name: "ann".to_owned(),
            keys,
            ..Default::default()
        })
    };
    change(role(true)).await;
    set(Some("ann"), "1").await.unwrap();
    change(role(false)).await;
    for (user, id, code, known) in [
        (Some("ann"), "1", Code::PermissionDenied, Certainty::Unknown),
        (Some("ann"), "2", Code::PermissionDenied, Certainty::NotApplied),
        // Nobody can find out which requests ann has sent.
        (None, "1", Code::Unauthenticated, Certainty::Unknown),
        (None, "2", Code::Unauthenticated, Certainty::Unknown),
    ] {
        let refused = set(user, id).await.unwrap_err();
        assert_eq!((refused.code, refused.certainty), (code, Some(known)), "{refused}");
    }
    let plain =
        named("ann").scope(api.set(v1::SetRequest { key: "b".to_owned(), ..Default::default() }, None));
    assert_eq!(plain.await.unwrap_err().certainty, Some(Certainty::NotApplied));
}

#[tokio::test]
async fn a_watch_ends_when_its_right_is_taken_away() {
    let api = guarded().await;
    let watch = |prefix: &str| v1::WatchRequest { prefix: prefix.to_owned(), ..Default::default() };
    assert_eq!(code(named("ann").scope(async { api.watch(watch("")).await }).await), Code::PermissionDenied);
    let mut watched = named("ann").scope(async { api.watch(watch("a")).await }).await.unwrap();
    watched.next().await.expect("where it begins");
    let set = || {
        let set = v1::SetRequest { key: "a".to_owned(), value: "w".to_owned(), ..Default::default() };
        named("root").scope(api.set(set, None))
    };
    set().await.unwrap();
    watched.next().await.expect("a change that ann may see");
    let change = v1::change_auth_request::Change::RemoveRole("ann".to_owned());
    let change = v1::ChangeAuthRequest { change: Some(change) };
    named("root").scope(api.change_auth(change, None)).await.unwrap();
    set().await.unwrap();
    assert_eq!(code(watched.next().await), Code::PermissionDenied);
}

#[tokio::test]
async fn a_write_is_made_on_behalf_of_its_user_and_returns_only_what_they_may_read() {
    let api = guarded().await;
    let set = |prev_kv| {
        let (key, value) = ("b".to_owned(), "w".to_owned());
        api.set(v1::SetRequest { key, value, prev_kv, ..Default::default() }, None)
    };
    let refused = named("ann").scope(set(false)).await.unwrap_err();
    assert_eq!(
        (refused.code, refused.certainty),
        (Code::PermissionDenied, Some(crate::api::Certainty::NotApplied))
    );
    let writer =
        Role { keys: vec![KeyRight { prefix: "b".into(), read: false, write: true }], ..Role::default() };
    for change in [
        AccessChange::SetRole { name: "writer".to_owned(), role: writer },
        AccessChange::SetUser { name: "bob".to_owned(), roles: ["writer".to_owned()].into() },
    ] {
        let command = Command::By(Signer::User("root".to_owned()), Box::new(Command::Access(change)));
        api.handle.request(ClientRequest::Write(command), None).await.unwrap();
    }
    assert_eq!(code(named("bob").scope(set(false)).await), Code::Ok);
    assert_eq!(code(named("bob").scope(set(true)).await), Code::PermissionDenied);
    let prev = named("root").scope(set(true)).await.unwrap().prev_kv.unwrap();
    assert_eq!(prev.value, "w");
}

#[tokio::test]
async fn a_right_may_be_over_keys_that_are_no_text() {
    let api = guarded().await;
    let right = v1::KeyRight { prefix_bytes: vec![0xff].into(), read: true, ..Default::default() };
    let role = v1::Role { name: "ann".to_owned(), keys: vec![right.clone()], ..Default::default() };
    let change = v1::ChangeAuthRequest { change: Some(v1::change_auth_request::Change::SetRole(role)) };
    named("root").scope(api.change_auth(change, None)).await.unwrap();
    let get = |key_bytes: &'static [u8]| {
        let request = v1::GetRequest { key_bytes: key_bytes.into(), ..Default::default() };
        named("ann").scope(api.get(request, None))
    };
    assert_eq!(code(get(&[0xff, 0]).await), Code::Ok);
    assert_eq!(code(get(&[0xfe]).await), Code::PermissionDenied);
    let shown = named("root").scope(api.show_auth(None)).await.unwrap();
    assert!(shown.roles.iter().any(|role| role.keys == [right.clone()]), "{:?}", shown.roles);
}

#[tokio::test]
async fn a_token_names_its_user_until_it_is_removed() {
    let api = guarded().await;
    let sha256 = token::digest(&token::new()).unwrap();
    let caller = Caller::Token(sha256.as_str().into());
    let get = || api.get(v1::GetRequest { key: "a".to_owned(), ..Default::default() }, None);
    let change = |change| {
        let change = v1::ChangeAuthRequest { change: Some(change) };
        named("root").scope(api.change_auth(change, None))
    };
    let of_ann = || v1::Token { user: "ann".to_owned(), sha256: sha256.clone(), ..Default::default() };
    assert_eq!(code(caller.clone().scope(get()).await), Code::Unauthenticated);
    change(v1::change_auth_request::Change::AddToken(of_ann())).await.unwrap();
    assert_eq!(code(caller.clone().scope(get()).await), Code::Ok);
    let shown = named("root").scope(api.show_auth(None)).await.unwrap().tokens;
    assert!(shown[0].user == "ann" && shown[0].sha256 == sha256 && shown[0].created_s > 0, "{shown:?}");
    let revoked = v1::Token { sha256: sha256[..12].to_owned(), ..Default::default() };
    change(v1::change_auth_request::Change::RemoveToken(revoked.clone())).await.unwrap();
    assert_eq!(code(change(v1::change_auth_request::Change::RemoveToken(revoked)).await), Code::NotFound);
    assert_eq!(code(caller.scope(get()).await), Code::Unauthenticated);
    let cut = v1::Token { sha256: sha256[..9].to_owned(), ..of_ann() };
    assert_eq!(code(change(v1::change_auth_request::Change::AddToken(cut)).await), Code::InvalidArgument);
}

#[tokio::test]
async fn an_expired_token_names_nobody_and_is_told_so() {
    let api = guarded().await;
    let sha256 = token::digest(&token::new()).unwrap();
    let caller = Caller::Token(sha256.as_str().into());
    let lives = async |expires_s| {
        let (user, sha256) = ("ann".to_owned(), sha256.clone());
        let add = Command::Access(AccessChange::AddToken { user, sha256, created_s: 1, expires_s });
        let add = ClientRequest::Write(Command::By(Signer::User("root".to_owned()), Box::new(add)));
        api.handle.request(add, None).await.unwrap();
        let get = v1::GetRequest { key: "a".to_owned(), ..Default::default() };
        caller.clone().scope(api.get(get, None)).await
    };
    assert!(lives(now_s() + 60).await.is_ok());
    let refused = lives(1).await.unwrap_err();
    let expected = "the token expired at 1970-01-01T00:00:01Z: ask an operator for a new one";
    assert_eq!((refused.code, refused.to_string().as_str()), (Code::Unauthenticated, expected));
    let enable = v1::ChangeAuthRequest { change: Some(v1::change_auth_request::Change::Enabled(true)) };
    assert_eq!(code(caller.scope(api.change_auth(enable, None)).await), Code::Unauthenticated);
}

#[tokio::test]
async fn operators_are_warned_before_their_last_token_expires() {
    let api = guarded().await;
    let add = async |sha256: &str, expires_in_s| {
        let sha256 = sha256.repeat(32);
        let token = v1::Token { user: "root".to_owned(), sha256, expires_in_s, ..Default::default() };
        let change = v1::ChangeAuthRequest { change: Some(v1::change_auth_request::Change::AddToken(token)) };
        named("root").scope(api.change_auth(change, None)).await.unwrap();
        api.own_status().await.unwrap().warnings
    };
    let warned = add("aa", 60).await;
    assert!(
        warned.len() == 1 && warned[0].starts_with("the last token of an operator expires"),
        "{warned:?}"
    );
    assert_eq!(add("bb", 0).await, Vec::<String>::new());
}

#[tokio::test]
async fn whoever_may_only_write_can_use_conditions_leases_and_fencing() {
    let api = guarded().await;
    let right = |prefix: &str| v1::KeyRight { prefix: prefix.to_owned(), write: true, ..Default::default() };
    let role = v1::Role { name: "ann".to_owned(), keys: vec![right("b")], ..Default::default() };
    let change = v1::ChangeAuthRequest { change: Some(v1::change_auth_request::Change::SetRole(role)) };
    named("root").scope(api.change_auth(change, None)).await.unwrap();
    let set = async |set: v1::SetRequest| {
        named("ann").scope(api.set(v1::SetRequest { key: "b/1".to_owned(), ..set }, None)).await
    };
    named("ann")
        .scope(api.grant(v1::GrantRequest { ttl_ms: 1000, id: 7, ..Default::default() }, None))
        .await
        .unwrap();
    let first = v1::SetRequest { lease: 7, if_mod_revision: Some(0), ..Default::default() };
    set(first.clone()).await.unwrap();
    set(v1::SetRequest { if_lease: Some(7), keep_lease: true, ..Default::default() }).await.unwrap();
    let failed = set(first).await.unwrap_err();
    assert_eq!((failed.code, failed.found.is_some()), (Code::FailedPrecondition, true), "{failed}");
    let asks = set(v1::SetRequest { prev_kv: true, ..Default::default() }).await.unwrap_err();
    assert_eq!(asks.message, "not applied: the user has no right to read the key \"b/1\"");
}

#[tokio::test]
async fn pitfall_127_a_lease_is_there_only_for_its_owner_and_for_operators() {
    let api = guarded().await;
    let granted = |id| api.grant(v1::GrantRequest { ttl_ms: 1000, id, ..Default::default() }, None);
    named("ann").scope(granted(7)).await.unwrap();
    named("root").scope(granted(8)).await.unwrap();
    let seen = async || {
        let list = api.leases(v1::LeaseListRequest::default(), None).await.unwrap();
        list.leases.into_iter().map(|lease| (lease.id, lease.owner)).collect::<Vec<_>>()
    };
    let of = |id, owner: &str| (id, owner.to_owned());
    assert_eq!(named("root").scope(seen()).await, [of(7, "ann"), of(8, "root")]);
    assert_eq!(named("ann").scope(seen()).await, [of(7, "ann")]);
    assert_eq!(named("eyes").scope(seen()).await, []);
    let tries = async |id| {
        let kept = api.keep_alive(v1::KeepAliveRequest { id }, None).await.map(|kept| kept.ttl_ms);
        let read = api
            .time_to_live(v1::TimeToLiveRequest { id, keys: true, ..Default::default() }, None)
            .await
            .map(|_| ());
        let txn = v1::TxnRequest { if_lease: Some(id), ..Default::default() };
        let fenced = api.txn(txn, None).await.map(|_| ());
        let ended = api.revoke(v1::RevokeRequest { id }, None).await.map(|_| ());
        format!("{kept:?} {read:?} {fenced:?} {ended:?}").replace(&id.to_string(), "ID")
    };
    for user in ["ann", "eyes"] {
        let missing = named(user).scope(tries(6)).await;
        assert_eq!(named(user).scope(tries(8)).await, missing, "{user} hears nothing of the lease of root");
    }
    assert_eq!(named("ann").scope(tries(7)).await, "Ok(1000) Ok(()) Ok(()) Ok(())");
    assert_eq!(named("root").scope(tries(8)).await, "Ok(1000) Ok(()) Ok(()) Ok(())");
}

#[tokio::test]
async fn every_act_has_its_user_in_the_audit_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit");
    let api = guarded().await.with_audit(Some(Arc::new(Audit::open(&path, false).unwrap())));
    let sha256 = token::digest(&token::new()).unwrap();
    let of_root = Caller::Token(sha256.as_str().into());
    let change = |change| {
        let change = v1::ChangeAuthRequest { change: Some(change) };
        api.change_auth(change, None)
    };
    let add = v1::change_auth_request::Change::AddToken(v1::Token {
        user: "root".to_owned(),
        sha256,
        ..Default::default()
    });
    named("root").scope(change(add)).await.unwrap();
    // While rights are not checked, the token still says who enables them.
    let disable = v1::change_auth_request::Change::Enabled(false);
    of_root.clone().scope(change(disable)).await.unwrap();
    of_root.clone().scope(enable(&api)).await.unwrap();
    of_root.clone().scope(api.transfer_leadership(Default::default(), None)).await.unwrap();
    let remove = v1::member_change::Change::Remove(v1::RemoveMember { member: "n3".to_owned() });
    let changes = vec![v1::MemberChange { change: Some(remove) }];
    of_root.clone().scope(api.member_change(v1::MemberChangeRequest { changes }, None)).await.unwrap();
    let set = v1::SetRequest { key: "a".to_owned(), ..Default::default() };
    of_root.scope(api.set(set.clone(), None)).await.unwrap();
    assert_eq!(code(named("ann").scope(api.set(set, None)).await), Code::PermissionDenied);
    assert_eq!(code(api.show_auth(None).await), Code::Unauthenticated);
    let lines = std::fs::read_to_string(&path).unwrap();
    let told = lines.lines().map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        (line["user"].as_str().map(str::to_owned), line["change"].as_str().unwrap().to_owned())
    });
    let expected = [
        (Some("root"), "token new"),
        (Some("root"), "auth disable"),
        (Some("root"), "auth enable"),
        (Some("root"), "move leader"),
        (Some("root"), "members"),
        (Some("root"), "set"),
        (Some("ann"), "refused"),
        (None, "refused"),
    ];
    let expected = expected.map(|(user, change)| (user.map(str::to_owned), change.to_owned()));
    assert_eq!(told.collect::<Vec<_>>(), expected, "{lines}");
}

#[tokio::test]
async fn a_header_that_names_nobody_does_not_hide_the_certificate_from_the_audit_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit");
    let api = scripted_node::api(Limits::default())
        .0
        .with_audit(Some(Arc::new(Audit::open(&path, false).unwrap())));
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "mal");
    let signed = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let certificate = Some(Arc::new(Certificate::read(signed.der()).unwrap()));
    let caller = Caller::of(&headers("x"), certificate.as_deref(), true).unwrap();
    let set = api.set(v1::SetRequest { key: "a".to_owned(), ..Default::default() }, None);
    Audit::scope(Some(AuditedRequest { line: String::new(), certificate }), caller.scope(set)).await.unwrap();
    let line = std::fs::read_to_string(&path).unwrap();
    assert!(line.contains(r#""user":"mal","change":"set""#), "{line}");
}

#[tokio::test]
async fn a_quiet_watch_ends_when_its_token_is_revoked_or_expires() {
    let api = guarded().await;
    let change = async |change| {
        let request = v1::ChangeAuthRequest { change: Some(change) };
        named("root").scope(api.change_auth(request, None)).await.unwrap()
    };
    for expires_in_s in [0, 2] {
        let sha256 = token::digest(&token::new()).unwrap();
        let token = v1::Token { user: "ann".to_owned(), sha256: sha256.clone(), ..Default::default() };
        change(v1::change_auth_request::Change::AddToken(v1::Token { expires_in_s, ..token.clone() })).await;
        let request = v1::WatchRequest { prefix: "a".to_owned(), ..Default::default() };
        let watch = Caller::Token(sha256.into()).scope(api.watch(request)).await.unwrap();
        let mut watch = Box::pin(watch.into_stream());
        watch.next().await.unwrap().expect("it says where it begins");
        if expires_in_s == 0 {
            change(v1::change_auth_request::Change::RemoveToken(token)).await;
        }
        let is_dropped = async {
            while api.handle.feed().watches() > 0 {
                sleep(PAUSE).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), is_dropped).await.expect("although nobody reads it");
        assert_eq!(code(watch.next().await.unwrap()), Code::Unauthenticated);
        assert!(watch.next().await.is_none());
    }
}

#[tokio::test]
async fn watches_backups_and_lists_of_members_are_refused_only_by_rights_that_a_majority_confirms() {
    let (api, script) = scripted_node::api(Limits::default());
    let api = with_rights(api).await;
    let watch =
        || Caller::Token("so new that only others know it".into()).scope(api.watch(Default::default()));
    assert_eq!(code(watch().await), Code::Unauthenticated);
    script.fail_with(RequestError::ReadTimedOut { waited_ms: 1000 });
    assert_eq!(code(watch().await), Code::Unavailable, "the client goes on at another node");
    let others = async {
        let listed = api.member_list(Default::default(), None).await;
        [code(api.backup(Default::default(), None).await), code(api.snapshot(None).await), code(listed)]
    };
    assert_eq!(Caller::Token("new".into()).scope(others).await, [Code::Unavailable; 3]);
    let stale = api.backup(v1::BackupRequest { serializable: true, ..Default::default() }, None);
    assert_eq!(code(stale.await), Code::Unauthenticated, "it needs a token, and no leader");
}

#[tokio::test]
async fn a_quiet_watch_ends_with_the_right_to_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit");
    let api = guarded().await.with_audit(Some(Arc::new(Audit::open(&path, false).unwrap())));
    let request = v1::WatchRequest { prefix: "a".to_owned(), ..Default::default() };
    let mut watch = Box::pin(named("ann").scope(api.watch(request)).await.unwrap().into_stream());
    watch.next().await.unwrap().expect("it says where it begins");
    let change = Command::Access(AccessChange::SetRole { name: "ann".to_owned(), role: Role::default() });
    let change = Command::By(Signer::User("root".to_owned()), Box::new(change));
    api.handle.request(ClientRequest::Write(change), None).await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(60), watch.next()).await.expect("it ends");
    assert_eq!(code(ended.unwrap()), Code::PermissionDenied);
    let line = std::fs::read_to_string(&path).unwrap();
    assert!(line.contains(r#""user":"ann","change":"refused","ranges":[["a","b"]]"#), "{line}");
}

#[tokio::test]
async fn an_attempt_on_the_lease_of_another_user_is_in_the_audit_log() {
    let dir = tempfile::tempdir().unwrap();
    let api = guarded().await;
    let grant = v1::GrantRequest { ttl_ms: 1000, id: 8, ..Default::default() };
    named("root").scope(api.grant(grant, None)).await.unwrap();
    for attempt in ["keep-alive", "ttl", "fence", "revoke"] {
        for (id, user, lines) in [(6, "ann", 0), (8, "ann", 1), (8, "eyes", 1)] {
            let path = dir.path().join(format!("{attempt} {id} {user}"));
            let api = api.clone().with_audit(Some(Arc::new(Audit::open(&path, false).unwrap())));
            let ttl = v1::TimeToLiveRequest { id, ..Default::default() };
            let asked = async {
                match attempt {
                    "keep-alive" => drop(api.keep_alive(v1::KeepAliveRequest { id }, None).await),
                    "ttl" => drop(api.time_to_live(ttl, None).await),
                    "fence" => {
                        drop(api.txn(v1::TxnRequest { if_lease: Some(id), ..Default::default() }, None).await)
                    }
                    _ => drop(api.revoke(v1::RevokeRequest { id }, None).await),
                }
            };
            named(user).scope(asked).await;
            let refusal = format!(r#""user":"{user}","change":"refused""#);
            assert_eq!(std::fs::read_to_string(&path).unwrap().matches(&refusal).count(), lines, "{path:?}");
        }
    }
}

#[tokio::test]
async fn nothing_is_changed_that_cannot_be_noted_if_the_log_is_required() {
    for is_required in [false, true] {
        let (api, script) = scripted_node::api(Limits::default());
        let full = Audit::open("/dev/full".as_ref(), is_required).unwrap();
        let api = api.with_audit(Some(Arc::new(full)));
        let set = api.set(v1::SetRequest { key: "a".to_owned(), ..Default::default() }, None).await;
        let moved = api.transfer_leadership(Default::default(), None).await;
        for refused in [set.err(), moved.err()] {
            assert_eq!(
                refused.as_ref().map(|error| error.certainty),
                is_required.then_some(Some(Certainty::NotApplied))
            );
        }
        let is_change = |request: &ClientRequest| {
            matches!(request, ClientRequest::Write(_) | ClientRequest::HandOver { .. })
        };
        assert_eq!(script.seen().iter().any(|(request, _)| is_change(request)), !is_required);
    }
}

#[tokio::test]
async fn a_role_has_as_many_watches_as_its_quota_and_the_metrics_tell_how_many() {
    let api = guarded().await;
    api.measure();
    let keys = vec![KeyRight { prefix: "a".into(), read: true, write: false }];
    let role = Role { keys, quota: Resources { watches: 1, ..Resources::default() }, ..Role::default() };
    let change = Command::Access(AccessChange::SetRole { name: "ann".to_owned(), role });
    let change = Command::By(Signer::User("root".to_owned()), Box::new(change));
    api.handle.request(ClientRequest::Write(change), None).await.unwrap();
    let begin = || {
        let watch = v1::WatchRequest { prefix: "a".to_owned(), ..Default::default() };
        named("ann").scope(api.watch(watch))
    };
    let first = begin().await.unwrap();
    assert_eq!(code(begin().await), Code::ResourceExhausted);
    let metrics = named("root").scope(api.metrics()).await.unwrap();
    for number in ["used", "quota"] {
        let line = format!("lograft_role_{number}{{resource=\"watches\",role=\"ann\"}} 1\n");
        assert!(metrics.contains(&line), "{metrics}");
    }
    drop(first);
    assert_eq!(code(begin().await), Code::Ok, "there is room again");
}

#[tokio::test]
async fn who_may_write_nothing_adds_nothing_to_the_log_by_leases_or_by_hanging_up() {
    let (api, script) = scripted_node::api(Limits::default());
    let api = with_rights(api).await;
    let writes =
        || script.seen().iter().filter(|(request, _)| matches!(request, ClientRequest::Write(_))).count();
    let before = writes();
    assert_eq!(
        code(named("eyes").scope(api.revoke(v1::RevokeRequest { id: 7 }, None)).await),
        Code::NotFound
    );
    assert_eq!(writes(), before);
    let range = KeyRange { start: "b".into(), end: Some("b".into()) };
    let txn = Txn { success: vec![lograft_kv::Op::DeleteRange { range, prev_kv: false }], ..Txn::default() };
    let work = named("eyes").scope(api.admit(&txn, api.deadline(None))).await.unwrap();
    assert!(work.is_none(), "work that is dropped writes an entry");
}

#[tokio::test]
async fn the_keep_alives_of_one_user_leave_room_for_those_of_another() {
    let api = guarded().await;
    let keep_alive = |user| {
        named(user).scope(api.keep_alive(v1::KeepAliveRequest { id: 7 }, Some(Duration::from_millis(500))))
    };
    let _under_way = api.keep_alives.take(Tenant::user("eyes"), crate::api::lease::KEEP_ALIVES).unwrap();
    assert_eq!(code(keep_alive("eyes").await), Code::ResourceExhausted);
    assert_eq!(code(keep_alive("ann").await), Code::Ok);
}
