//! JWTs of a trusted issuer as bearer tokens: their names, their permissions, and how their access ends.

mod forgery;
mod keys;
mod people;
pub(super) mod provider;

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use lograft_client::{Change, Client, Error, Options, RawClient, Reason, TokenSource, v1};
use lograft_harness::http::Request;
use lograft_harness::process::{Cluster, command};
use lograft_harness::{TIMEOUT, in_time, until};
use lograft_os::clock::now_s;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::encodings::encodings;
use provider::{AUDIENCE, Provider};

/// A node accepts a token for this many seconds after its expiry.
const SKEW_S: u64 = 60;

/// A cluster with auth, whose issuer `ci` gives the subject `job` the role `app` for the prefix `app/`.
struct Lab {
    cluster: Cluster,
    provider: Provider,
    dir: TempDir,
}

impl Lab {
    async fn start(nodes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::new(nodes);
        cluster.nodes[0].add_flags(&[("audit-log", dir.path().join("audit").to_str().unwrap())]);
        let cluster = cluster.started().await;
        cluster.enable_auth().await;

        let lab = Self { cluster, provider: Provider::start().await, dir };
        lab.admin("role set app --read app/ --write app/").await;
        lab.admin(&format!("issuer set ci {} --audience {AUDIENCE}", lab.provider.url)).await;
        lab.admin("binding set jobs --issuer ci --claim sub=job --role app").await;
        lab
    }

    /// Runs a command without a credential in its environment. Returns its output, or else its errors.
    async fn run(&self, line: &str, variables: &[(&str, &str)], input: &str) -> Result<String, String> {
        let mut command = Command::from(command());
        command
            .args(shell_words::split(line).unwrap())
            .current_dir(&self.dir)
            .env("XDG_STATE_HOME", self.dir.path());
        command
            .env("LOGRAFT_ENDPOINTS", self.cluster.nodes[0].endpoint())
            .env("LOGRAFT_COMMAND_TIMEOUT", "1m");
        command
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // The command may exit without reading it.
        drop(child.stdin.take().unwrap().write_all(input.as_bytes()).await);

        let output = in_time(line, child.wait_with_output()).await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    async fn run_as(&self, token: &str, line: &str) -> Result<String, String> {
        self.run(line, &[("LOGRAFT_TOKEN", token)], "").await
    }

    async fn try_admin(&self, line: &str) -> Result<String, String> {
        self.run_as(&self.cluster.root_token, line).await
    }

    async fn admin(&self, line: &str) -> String {
        self.try_admin(line).await.unwrap_or_else(|errors| panic!("{line}: {errors}"))
    }

    async fn wait_for_start(&self) {
        until("the node serves", async || self.try_admin("get ready").await.is_ok()).await;
    }

    fn options(&self) -> Options {
        Options { endpoints: self.cluster.endpoints(), command_timeout: TIMEOUT, ..Options::default() }
    }

    fn client(&self, token: &str) -> Client {
        RawClient::new(&Options { token: Some(token.to_owned()), ..self.options() }).unwrap().into()
    }

    async fn http(&self, node: usize, token: &str, request: Request) -> (u16, Value) {
        let request = request.headers([format!("authorization: Bearer {token}")]);
        let (status, body) = request.fetch(self.cluster.nodes[node].client_port).await;
        (status, serde_json::from_str(&body).unwrap_or(body.into()))
    }

    /// Returns the user of a token, or the reason and the message of the first definite refusal.
    async fn user(&self, token: &str) -> Result<String, String> {
        let mut body = Value::Null;
        until("the node decides", async || {
            let status;
            (status, body) = self.http(0, token, Request::new("GET", "/v1/whoami")).await;
            status != 503
        })
        .await;
        let text = |name: &str| body[name].as_str().map(str::to_owned);
        text("user").ok_or_else(|| format!("{}: {}", text("reason").unwrap(), text("message").unwrap()))
    }

    #[track_caller]
    fn assert_refused(result: Result<String, String>, why: &str) {
        assert!(result.as_ref().is_err_and(|message| message.contains(why)), "expected {why:?}: {result:?}");
    }

    /// Replaces a file atomically.
    fn write(&self, name: &str, text: &str) -> PathBuf {
        let [new, path] = ["new", name].map(|name| self.dir.path().join(name));
        fs::write(&new, text).unwrap();
        fs::rename(new, &path).unwrap();
        path
    }

    fn audit(&self) -> String {
        fs::read_to_string(self.dir.path().join("audit")).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_jwt_is_a_bearer_token_in_every_api_and_its_name_is_recorded() {
    let lab = Lab::start(1).await;
    let token = lab.provider.token(json!({}));
    lab.run_as(&token, "set app/grpc 1").await.unwrap();
    assert_eq!(lab.http(0, &token, Request::new("PUT", "/v1/kv/app/http").body("1")).await.0, 200);
    lab.cluster.etcd(0).with("token", &token).put("app/etcd", "1", 0).await.unwrap();
    let login = json!({"name": "any", "password": token}).to_string();
    let (_, login) = lab.cluster.nodes[0].http("POST", "/v3/auth/authenticate", &login).await;
    assert!(login.contains(&token), "a client of etcd gives it as its password: {login}");

    let expired = json!({"user": "any", "password": lab.provider.token(json!({"exp": 1}))}).to_string();
    assert!(lab.cluster.nodes[0].http("POST", "/v1/login", &expired).await.1.contains("TOKEN_EXPIRED"));
    Lab::assert_refused(lab.run_as(&token, "set other 1").await, r#""ci:job" lacks permission"#);
    Lab::assert_refused(lab.run_as(&token, "issuer list").await, "lacks permission");
    assert_eq!(lab.admin("history --prefix app/").await.matches("ci:job").count(), 3);
    lab.run_as(&token, "lease grant 1h").await.unwrap();
    assert!(lab.admin("lease list -w json").await.contains(r#""owner":"ci:job""#));

    lab.admin("limit set --user ci:job --requests 1").await;
    until("the limit applies", async || {
        lab.http(0, &token, Request::new("GET", "/v1/kv/app/http")).await.0 == 429
    })
    .await;

    let audit = lab.audit();
    for part in [r#""user":"ci:job","change":"set""#, r#""change":"issuer set""#, r#""claims":["sub=job"]"#] {
        assert!(audit.contains(part), "{part}: {audit}");
    }
    let signature = token.rsplit('.').next().unwrap();
    assert!(!audit.contains(signature) && lab.cluster.nodes[0].logged(signature).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_follow_the_bindings_of_a_token_and_never_its_name() {
    let lab = Lab::start(1).await;
    lab.admin("role set prod --read prod/ --write prod/").await;
    lab.admin("binding set main --issuer ci --claim sub=job --claim ref=main --role prod").await;
    let [main, branch] = ["main", "topic"].map(|name| lab.client(&lab.provider.token(json!({"ref": name}))));
    for _ in 0..2 {
        main.set("prod/a", "1").await.unwrap();
        main.set("app/a", "1").await.unwrap();
        branch.set("app/a", "2").await.unwrap();
        assert!(matches!(branch.set("prod/a", "2").await, Err(Error::Denied(_))));
        assert!(matches!(branch.get("prod/a").await, Err(Error::Denied(_))));
    }

    lab.admin("binding set main --issuer ci --claim sub=job --claim ref=topic --role prod").await;
    branch.set("prod/a", "2").await.unwrap();
    assert!(matches!(main.set("prod/a", "3").await, Err(Error::Denied(_))));

    // A local user can have neither such a name, nor an issuer the beginning of a local user's.
    Lab::assert_refused(lab.try_admin("user set ci:job root").await, "would collide");
    lab.admin("user set other:job app").await;
    let other = format!("issuer set other {} --audience other", lab.provider.url);
    Lab::assert_refused(lab.try_admin(&other).await, "would collide");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_withdrawal_ends_new_requests_and_open_streams() {
    let lab = Lab::start(3).await;
    let token = lab.provider.token(json!({}));
    let issuer = format!("issuer set ci {} --audience", lab.provider.url);
    let binding = "binding set jobs --issuer ci --role app --claim sub=job";
    for (withdrawal, why, restoration) in [
        ("binding remove jobs".to_owned(), "matches no binding", vec![binding]),
        (format!("{binding}2"), "matches no binding", vec![binding]),
        ("user block ci:job".to_owned(), "blocked", vec!["user unblock ci:job"]),
        (format!("{issuer} other"), "audience", vec![&format!("{issuer} {AUDIENCE}")]),
        (
            format!("{issuer} {AUDIENCE} --require a=b"),
            "lacks a claim",
            vec![&format!("{issuer} {AUDIENCE}")],
        ),
        ("issuer remove ci".to_owned(), "not trusted", vec![&format!("{issuer} {AUDIENCE}"), binding]),
    ] {
        let endpoints = vec![lab.cluster.nodes[2].endpoint()];
        let client =
            RawClient::new(&Options { endpoints, token: Some(token.clone()), ..lab.options() }).unwrap();
        let client = Client::from(client);
        let mut watch = client.watch_prefix("app/").start().await.unwrap();

        lab.admin(&withdrawal).await;
        assert!(matches!(client.set("app/a", "1").await, Err(Error::Denied(_))), "{withdrawal}");
        let end = in_time("the end of the watch", watch.next()).await.unwrap();
        assert!(matches!(end, Err(Error::Denied(_))), "{withdrawal}: {end:?}");
        Lab::assert_refused(lab.user(&token).await, why);
        for line in restoration {
            lab.admin(line).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_of_other_bindings_fail_no_write() {
    let lab = Lab::start(1).await;
    let client = lab.client(&lab.provider.token(json!({})));
    let changes = futures_util::future::join_all((0..4).map(async |task| {
        for number in 0..25 {
            let claims = vec![v1::Claim { name: "sub".into(), value: number.to_string() }];
            let binding = v1::Binding {
                name: task.to_string(),
                issuer: "ci".into(),
                claims,
                roles: vec!["app".into()],
            };
            lab.cluster.change_auth(v1::change_auth_request::Change::SetBinding(binding)).await;
        }
    }));
    let writes = async {
        loop {
            client.set("app/a", "1").await.unwrap();
        }
    };
    tokio::select! {
        _ = changes => {}
        () = writes => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_a_watch_and_a_registration_outlast_their_token() {
    let lab = Lab::start(1).await;
    let short_lived = || lab.provider.token(json!({"exp": now_s() + 10 - SKEW_S}));
    let token_source = Some(TokenSource::file(lab.write("token", &short_lived())).unwrap());
    let client = Client::from(RawClient::new(&Options { token_source, ..lab.options() }).unwrap());
    let rotation = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(500));
        loop {
            ticks.tick().await;
            lab.write("token", &short_lived());
        }
    };

    let work = async {
        let lock = client.lock("app/lock").await.unwrap();
        let registration = client.register("app/service", "up").await.unwrap();
        let registered = registration.registered().await.unwrap();
        let mut watch = client.watch("app/a").start().await.unwrap();
        // This expires no earlier than any token that they have begun with.
        let last = short_lived();
        let mut plain = lab.client(&last).watch("app/a").start().await.unwrap();
        let end = in_time("the expiry", plain.next()).await.unwrap().unwrap_err();
        assert_eq!(end.reason(), Some(Reason::TokenExpired));

        let revision = client.set("app/a", "1").await.unwrap();
        let change = in_time("the change", watch.next()).await.unwrap().unwrap();
        assert!(matches!(change, Change::Set(entry) if entry.revision() == revision));
        assert_eq!(client.get("app/service").await.unwrap().unwrap().revision(), registered);
        assert!(lock.is_held());
        lock.unlock().await.unwrap();
    };
    tokio::select! {
        () = work => {}
        () = rotation => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_and_the_holder_and_waiter_of_a_lock_wait_for_a_token_that_comes_late() {
    let lab = Lab::start(1).await;
    let holder = lab.client(&lab.provider.token(json!({})));
    let first = holder.lock("app/wanted").await.unwrap();
    let expiry = now_s() + 10 - SKEW_S;
    let [short_lived, longer_lived] = [expiry, expiry + 3].map(|exp| lab.provider.token(json!({"exp": exp})));
    let token_source = Some(TokenSource::file(lab.write("token", &short_lived)).unwrap());
    let client = Client::from(RawClient::new(&Options { token_source, ..lab.options() }).unwrap());
    let held = client.lock("app/held").ttl(Duration::from_secs(600)).await.unwrap();
    let mut watch = client.watch("app/a").start().await.unwrap();
    let mut fixed = lab.client(&longer_lived).watch("app/a").start().await.unwrap();

    let late_rotation = async {
        assert_eq!(fixed.next().await.unwrap().unwrap_err().reason(), Some(Reason::TokenExpired));
        lab.write("token", &lab.provider.token(json!({})));
        first.unlock().await.unwrap();
        holder.set("app/a", "1").await.unwrap()
    };
    let waiter = client.lock("app/wanted").into_future();
    let all = async { tokio::join!(late_rotation, watch.next(), waiter) };
    let (revision, change, wanted) = in_time("the new token", all).await;
    assert!(matches!(change, Some(Ok(Change::Set(entry))) if entry.revision() == revision));
    assert!(wanted.unwrap().is_held() && held.is_held());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_keeps_its_file_when_its_token_expires_but_not_when_its_access_ends() {
    let lab = Lab::start(1).await;
    let token_source = Some(TokenSource::file(lab.write("token", &lab.provider.token(json!({})))).unwrap());
    let client = Client::from(RawClient::new(&Options { token_source, ..lab.options() }).unwrap());
    let path = lab.dir.path().join("mirror");
    let mirror = client.mirror("app/").file(&path).await.unwrap();
    let expired = lab.provider.token(json!({"exp": 1}));
    let opened = lab.client(&expired).mirror("app/").file(&path).await;
    assert_eq!(opened.unwrap_err().reason(), Some(Reason::TokenExpired));
    assert!(path.exists());

    // The stream must end, for the mirror to meet the expired token.
    lab.write("token", &expired);
    lab.admin("user block ci:job").await;
    let has_expired = || mirror.current().is_err_and(|error| error.reason() == Some(Reason::TokenExpired));
    until("the mirror reports the expiry", async || has_expired()).await;
    assert!(path.exists());

    lab.write("token", &lab.provider.token(json!({})));
    until("the file is deleted", async || !path.exists()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_users_of_a_binding_share_the_quotas_of_its_role() {
    let lab = Lab::start(1).await;
    lab.admin("role set app --max-leases 2 --max-watches 2 --max-keys 2").await;
    lab.admin("binding set jobs --issuer ci --claim sub=job:* --role app").await;
    let tokens = [1, 2, 3].map(|number| lab.provider.token(json!({"sub": format!("job:{number}")})));
    let mut watches = Vec::new();
    for (number, token) in tokens.iter().enumerate() {
        let status = async |method, path: &str| lab.http(0, token, Request::new(method, path)).await.0;
        let watch =
            Request::new("GET", "/v1/watch?prefix=app/").headers([format!("authorization: Bearer {token}")]);
        watches.push(watch.send(lab.cluster.nodes[0].client_port).await);
        let statuses = [
            status("POST", "/v1/leases?ttl_ms=3600000").await,
            status("PUT", &format!("/v1/kv/app/{number}")).await,
            watches[number].status,
        ];
        assert_eq!(statuses.map(|status| status < 300), [number < 2; 3], "{statuses:?}");
    }
    assert!(lab.admin("role list").await.contains("2 of 2 keys, 2 of 2 leases, 2 of 2 watches"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_and_mistaken_settings_are_refused() {
    let lab = Lab::start(1).await;
    lab.write("keys", &json!({"keys": [lab.provider.key.jwk]}).to_string());
    lab.write("secret-key", r#"{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}"#);
    let url = &lab.provider.url;
    let given = "--audience a --jwks-file keys";
    let github = format!("issuer set new https://token.actions.githubusercontent.com {given}");
    let google = format!("issuer set new https://accounts.google.com {given}");
    for (line, why) in [
        (format!("issuer set new {url}"), "--audience"),
        (format!("issuer set new {url} --audience ''"), "needs an audience"),
        (format!("issuer set new {url}/ --audience a"), "it calls itself"),
        (format!("issuer set new {url}/wrong --audience a"), "HTTP status 404"),
        (format!("issuer set a:b {url} {given}"), "invalid issuer name"),
        (format!("issuer set kubernetes {url} {given}"), "reserved"),
        (format!("issuer set new {url} --audience a --jwks-file secret-key"), "no key for signatures"),
        (format!("issuer set new {url} --audience a --jwks-file audit"), "not a JSON Web Key Set"),
        (format!("issuer set new {url} --audience a --ca-file keys"), "invalid CA"),
        ("issuer set new http://issuer.invalid --audience a".to_owned(), "only https://"),
        (github.clone(), "all of its customers"),
        (format!("{github} --require ref=refs/heads/main"), "all of its customers"),
        (
            format!("issuer set new https://gitlab.com {given} --require groups_direct=acme"),
            "all of its customers",
        ),
        (format!("{google} --require email=*@example.com"), "all of its customers"),
        (format!("{github} --require repository_owner=*"), "a * may only"),
        ("binding set new --issuer ci --role app --claim sub=job*".to_owned(), "a * may only"),
        ("binding set new --issuer ci --role app --claim sub==job".to_owned(), "with one ="),
        ("binding set new --issuer ci --role app --claim 'sub = job'".to_owned(), "no space"),
        ("binding set new --issuer ci --role app --claim email=@example.com".to_owned(), "*@DOMAIN"),
        ("binding set new --issuer ci --role app --claim sub=".to_owned(), "its value is empty"),
        ("binding set new --issuer none --role app --claim sub=job".to_owned(), "no issuer"),
        ("binding set new --issuer ci --role none --claim sub=job".to_owned(), "no role"),
        ("user block root".to_owned(), "not the user of an issuer"),
    ] {
        Lab::assert_refused(lab.try_admin(&line).await, why);
    }
    let without_claims =
        r#"{"set_binding": {"name": "new", "issuer": "ci", "claims": [], "roles": ["app"]}}"#;
    let request = Request::new("POST", "/v1/auth").body(without_claims);
    assert_eq!(lab.http(0, &lab.cluster.root_token, request).await.0, 400);
    lab.admin(&format!("{github} --require repository=acme/*")).await;
    lab.admin(&format!("{google} --require email=*@acme.iam.gserviceaccount.com")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_external_operator_does_not_count_against_a_lockout() {
    let lab = Lab::start(1).await;
    lab.admin("binding set jobs --issuer ci --claim sub=job --role root").await;
    let token = lab.provider.token(json!({}));
    let root_id = &lograft_harness::auth::digest(&lab.cluster.root_token)[..12];
    Lab::assert_refused(
        lab.run_as(&token, &format!("token revoke {root_id}")).await,
        "no operator would have",
    );
    Lab::assert_refused(lab.run_as(&token, "user remove root").await, "at least one user");
    lab.run_as(&token, "auth disable").await.unwrap();
    Lab::assert_refused(lab.run_as(&token, "auth enable").await, "lock yourself out");

    // A client that has begun without auth continues with it.
    let client = lab.client(&token);
    let mut watch = client.watch("app/a").start().await.unwrap();
    client.set("app/b", "1").await.unwrap();
    lab.admin("auth enable").await;
    client.set("app/a", "1").await.unwrap();
    in_time("the change", watch.next()).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_that_is_named_twice_needs_both_values() {
    let lab = Lab::start(1).await;
    lab.admin("binding set jobs --issuer ci --claim groups=a --claim groups=b --role app").await;
    for (groups, is_bound) in [(&["a"][..], false), (&["b"], false), (&["b", "a"], true)] {
        assert_eq!(lab.user(&lab.provider.token(json!({"groups": groups}))).await.is_ok(), is_bound);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_user_does_not_enter_through_another_name_of_the_issuer() {
    let lab = Lab::start(1).await;
    lab.admin(&format!("issuer set twin {} --audience {AUDIENCE}", lab.provider.url)).await;
    lab.admin("binding set twin --issuer twin --claim sub=job --role app").await;
    let token = lab.provider.token(json!({}));
    for name in ["ci:job", "twin:job"] {
        lab.admin(&format!("user block {name}")).await;
        Lab::assert_refused(lab.user(&token).await, "blocked");
        lab.admin(&format!("user unblock {name}")).await;
    }
}
