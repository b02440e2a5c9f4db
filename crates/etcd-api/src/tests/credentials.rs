//! Every kind of credential on every kind of transport.

use tempfile::NamedTempFile;

use super::audit_completeness::new_lines;
use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Api {
    Lograft,
    Etcd,
}

/// What a request does. Reads and writes concern keys with the prefix `a`.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    Read,
    Write,
    /// Any user may send the request.
    None,
}

const CALLS: &[(Api, Access, &str)] = &[
    (Api::Lograft, Access::Read, "Kv/Get key:'a'"),
    (Api::Lograft, Access::Write, "Kv/Set key:'a'"),
    (Api::Lograft, Access::Read, "History/Undo key:'a' revision:2 dry_run:true"),
    (Api::Lograft, Access::Read, "GET /v1/kv/a?serializable"),
    (Api::Lograft, Access::Write, "PUT /v1/kv/a v"),
    (Api::Lograft, Access::None, "GET /v1/whoami"),
    (Api::Etcd, Access::Read, "KV/Range key:'a'"),
    (Api::Etcd, Access::Read, "KV/RangeStream key:'a' range_end:'b'"),
    (Api::Etcd, Access::Write, "KV/Put key:'a'"),
    (Api::Etcd, Access::Write, "Lock/Lock name:'a/lock' lease:7"),
    (Api::Etcd, Access::Read, r#"POST /v3/kv/range {"key":"YQ=="}"#),
    (Api::Etcd, Access::Write, r#"POST /v3beta/kv/put {"key":"YQ=="}"#),
    (Api::Etcd, Access::None, r#"POST /v3/lease/keepalive {"ID":9}"#),
];

/// The requests whose streams stay open after their first response.
const STREAMS: &[(Api, Access, &str)] = &[
    (Api::Lograft, Access::Read, "Kv/Watch key:'a'"),
    (Api::Lograft, Access::Write, "Kv/Pipeline operations{set{key:'a'}}"),
    (Api::Lograft, Access::None, "Lease/KeepAlive id:9"),
    (Api::Lograft, Access::Read, "GET /v1/watch?key=a"),
    (Api::Etcd, Access::Read, "Watch/Watch create_request{key:'a'}"),
    (Api::Etcd, Access::Read, "Election/Observe name:'a'"),
    (Api::Etcd, Access::None, "Lease/LeaseKeepAlive ID:9"),
    (Api::Etcd, Access::Read, r#"POST /v3/watch {"create_request":{"key":"YQ=="}}"#),
];

/// A part of the error's text in Lograft's API and in etcd's.
type Denial = [&'static str; 2];

const MISSING: Denial = ["authentication required", "etcdserver: user name is empty"];
const FORBIDDEN: Denial = ["lacks permission", "etcdserver: permission denied"];
const NO_USER: Denial = ["common name matches no user", "etcdserver: permission denied"];
const UNKNOWN: Denial = ["unknown token", "etcdserver: invalid auth token"];
const EXPIRED: Denial = ["the token expired", "etcdserver: invalid auth token"];
const MALFORMED: Denial = ["malformed authorization header", "etcdserver: invalid auth token"];
const INSECURE: Denial = ["only over TLS or loopback"; 2];

struct Tokens {
    ann: String,
    eyes: String,
    /// An earlier token of ann.
    expired: String,
}

impl Tokens {
    fn new() -> Self {
        Self { ann: token::new(), eyes: token::new(), expired: token::new() }
    }

    /// Adds the users with these tokens, and an election. ann may read and write the prefix `a`, and eyes no key.
    async fn prepare(&self, api: Client) -> Client {
        let api = api.with_users().await;
        api.run("Auth/Change set_role{name:'ann' keys{prefix:'a' read:true write:true}}").await;
        api.grant(grant(7)).await.unwrap();
        api.set(v1::SetRequest { lease: 7, ..set("a/7") }).await.unwrap();
        for (user, secret, expires_s) in
            [("ann", &self.ann, 0), ("eyes", &self.eyes, 0), ("ann", &self.expired, 1)]
        {
            let user = user.to_owned();
            let sha256 = token::digest(secret).unwrap();
            api.apply(Command::Access(AccessChange::AddToken { user, sha256, created_s: 0, expires_s }))
                .await;
        }
        api
    }
}

#[derive(Clone, Copy, Debug)]
enum Connection {
    /// TLS without a client certificate, or loopback.
    Private,
    Certificate(&'static str),
    Plaintext,
}

impl Connection {
    fn to(self, api: &Client) -> Client {
        match self {
            Self::Private => api.clone(),
            Self::Certificate(name) => api.user(name),
            Self::Plaintext => Client { remote: Remote::default(), ..api.clone() },
        }
    }
}

#[track_caller]
fn assert_outcome(outcome: Result<(), String>, denial: Option<&str>, case: &str) {
    match (outcome, denial) {
        (Ok(()), None) => {}
        (Err(error), Some(denial)) if error.contains(denial) => {}
        (outcome, _) => panic!("{case}: expected {denial:?}, got {outcome:?}"),
    }
}

#[tokio::test]
async fn every_credential_has_the_same_user_on_every_transport() {
    use Connection::{Certificate, Plaintext, Private};
    const STANDARD: &str = "authorization";
    let tokens = Tokens::new();
    let Tokens { ann, eyes, expired } = &tokens;
    let bearer = |token: &str| format!("Bearer {token}");
    let both = |user| [user; 2];
    // The user or the denial is given for Lograft's API, and then for etcd's.
    let credentials: &[(_, &[(&str, &str)], _)] = &[
        (Private, &[], both(Err(MISSING))),
        (Private, &[(STANDARD, &bearer(ann))], both(Ok("ann"))),
        (Private, &[(STANDARD, &format!("bEARER  {ann}"))], both(Ok("ann"))),
        (Private, &[(STANDARD, &bearer(eyes))], both(Ok("eyes"))),
        (Private, &[(STANDARD, &bearer(expired))], both(Err(EXPIRED))),
        (Private, &[(STANDARD, &bearer(&token::new()))], both(Err(UNKNOWN))),
        (Private, &[(STANDARD, &format!("Basic {ann}"))], both(Err(MALFORMED))),
        (Private, &[(STANDARD, ann)], [Err(MALFORMED), Ok("ann")]),
        (Private, &[("token", ann)], [Err(MISSING), Ok("ann")]),
        (Private, &[("token", expired)], [Err(MISSING), Err(EXPIRED)]),
        (Private, &[("grpc-metadata-token", ann)], [Err(MISSING), Ok("ann")]),
        (Private, &[("token", ""), (STANDARD, &bearer(ann))], both(Ok("ann"))),
        (Private, &[("token", eyes), (STANDARD, &bearer(ann))], [Ok("ann"), Ok("eyes")]),
        (Certificate("ann"), &[], both(Ok("ann"))),
        (Certificate("eyes"), &[], both(Ok("eyes"))),
        (Certificate("mal"), &[], both(Err(NO_USER))),
        (Certificate("mal"), &[(STANDARD, &bearer(ann))], both(Ok("ann"))),
        (Certificate("ann"), &[(STANDARD, &bearer(eyes))], both(Ok("eyes"))),
        (Certificate("ann"), &[(STANDARD, &bearer(expired))], both(Err(EXPIRED))),
        (Certificate("ann"), &[(STANDARD, &bearer(&token::new()))], both(Err(UNKNOWN))),
        (Certificate("ann"), &[(STANDARD, "")], [Err(MALFORMED), Ok("ann")]),
        (Plaintext, &[], both(Err(MISSING))),
        (Plaintext, &[(STANDARD, &bearer(ann))], both(Err(INSECURE))),
        (Plaintext, &[("token", ann)], [Err(MISSING), Err(INSECURE)]),
    ];
    for (connection, headers, users) in credentials {
        for &(flavor, access, request) in CALLS.iter().chain(STREAMS) {
            // Each case has its own node, because the audit log limits the rate of denials.
            let log = NamedTempFile::new().unwrap();
            let api = tokens.prepare(audited(log.path(), false)).await;
            api.apply_as_root(AccessChange::Enable).await;
            api.script.clear_seen();
            new_lines(&log);

            let user = users[flavor as usize];
            let case = format!("{request} over {connection:?} with {headers:?}");
            let denial =
                if user == Ok("eyes") && access != Access::None { Some(FORBIDDEN) } else { user.err() };
            let outcome = connection.to(&api).open_with(request, headers).await.outcome().await;
            assert_outcome(outcome, denial.map(|texts| texts[flavor as usize]), &case);
            let is_written = denial.is_none() && access == Access::Write;
            assert_eq!(api.writes().len(), usize::from(is_written), "{case}");

            let audited_user = match (user, connection) {
                (Ok(name), _) | (Err(NO_USER | UNKNOWN | MALFORMED), &Certificate(name)) => Some(name),
                (Err(EXPIRED), _) => Some("ann"),
                (Err(_), _) => None,
            };
            let lines = new_lines(&log);
            assert_eq!(lines.is_empty(), !is_written && denial.is_none(), "{case}");
            for line in lines {
                assert_eq!(
                    (line["user"].as_str(), line["change"] != "refused"),
                    (audited_user, is_written),
                    "{case}"
                );
            }

            api.apply_as_root(AccessChange::Disable).await;
            let outcome = connection.to(&api).open_with(request, headers).await.outcome().await;
            assert_eq!(outcome, Ok(()), "with auth disabled: {case}");
        }
    }
}

#[tokio::test]
async fn a_password_is_checked_like_a_token_whatever_the_certificate() {
    const FAILED: Option<&str> = Some("etcdserver: authentication failed, invalid user ID or password");
    let tokens = Tokens::new();
    let api = tokens.prepare(Client::new()).await;
    api.apply_as_root(AccessChange::Enable).await;
    for (connection, password, denial) in [
        (Connection::Private, &*tokens.ann, None),
        (Connection::Private, &tokens.expired, FAILED),
        (Connection::Certificate("mal"), &tokens.ann, None),
        (Connection::Certificate("ann"), &tokens.eyes, FAILED),
        (Connection::Certificate("ann"), "", FAILED),
        (Connection::Plaintext, &tokens.ann, Some(INSECURE[1])),
    ] {
        for request in [
            format!("Auth/Authenticate name:'ann' password:'{password}'"),
            format!(r#"POST /v3/auth/authenticate {{"name":"ann","password":"{password}"}}"#),
        ] {
            let outcome = connection.to(&api).open(&request).await.outcome().await;
            assert_outcome(outcome, denial, &format!("{request} over {connection:?}"));
        }
    }
}

#[tokio::test]
async fn no_credential_reaches_a_key_through_the_metrics_listener() {
    let mut root = Client::new().with_auth().await.user("root");
    root.remote.is_observer = true;
    root.script.clear_seen();
    for (.., request) in CALLS.iter().chain(STREAMS) {
        root.open(request).await.outcome().await.expect_err(request);
        assert_eq!(root.seen(), [], "{request}");
    }
}

#[tokio::test]
async fn every_idle_stream_ends_when_its_credential_stops_authenticating() {
    let tokens = Tokens::new();
    let remove_user = AccessChange::RemoveUser { name: "ann".to_owned() };
    let remove_token =
        AccessChange::RemoveToken { user: "ann".to_owned(), sha256: token::digest(&tokens.ann).unwrap() };
    for (connection, has_token, change, denial) in [
        (Connection::Private, false, &AccessChange::Enable, MISSING),
        (Connection::Plaintext, true, &AccessChange::Enable, INSECURE),
        (Connection::Private, true, &remove_token, UNKNOWN),
        (Connection::Private, true, &remove_user, UNKNOWN),
        (Connection::Certificate("ann"), false, &remove_user, NO_USER),
    ] {
        for &(flavor, _, request) in STREAMS {
            let log = NamedTempFile::new().unwrap();
            let api = connection.to(&tokens.prepare(audited(log.path(), false)).await);
            let was_enabled = *change != AccessChange::Enable;
            if was_enabled {
                api.apply_as_root(AccessChange::Enable).await;
            }
            let api = if has_token { api.bearer(&tokens.ann) } else { api };
            let mut stream = api.open(request).await;
            let case = format!("{request} after {change:?}");
            stream.outcome().await.expect(&case);
            new_lines(&log);

            api.apply_as_root(change.clone()).await;
            assert_outcome(stream.outcome().await, Some(denial[flavor as usize]), &case);
            assert_eq!(new_lines(&log)[0]["user"].as_str(), was_enabled.then_some("ann"), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_majority_does_not_deny_a_token_that_may_be_new() {
    let api = Client::new().with_auth().await.bearer(&token::new());
    api.script.fail_with(RequestError::NoLeader { waited_ms: 1 });
    for &(flavor, _, request) in CALLS.iter().chain(STREAMS) {
        // WhoAmI reports the view of this node.
        if !request.ends_with("whoami") {
            api.expect_error(request, ["no leader", "etcdserver: request timed out"][flavor as usize]).await;
        }
    }
    let authenticate = format!("Auth/Authenticate name:'ann' password:'{}'", token::new());
    api.expect_error(&authenticate, "Unavailable there is no connection available").await;
}
