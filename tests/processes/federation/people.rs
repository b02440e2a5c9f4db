//! Sign-ins through a provider, `lograft login`, and a user's own password. The console's part is tested in a browser.

use std::os::unix::fs::PermissionsExt;

use ring::digest::{SHA256, digest};

use super::provider::{Key, encode, with};
use super::*;

const VERIFIER: &str = "a-secret-of-the-browser";

impl Lab {
    /// Also has the issuer `corp`, whose group `dev` has the role `app`.
    async fn with_sign_in(nodes: usize) -> Self {
        let lab = Self::start(nodes).await;
        lab.write("secret", "a secret\n");
        let client = "--client-id console --client-secret-file secret --scope groups";
        lab.admin(&format!("issuer set corp {} {client}", lab.provider.url)).await;
        lab.admin("binding set dev --issuer corp --claim groups=dev --role app").await;
        lab
    }

    fn id_claims(&self, changes: Value) -> String {
        let nonce = encode(digest(&SHA256, VERIFIER.as_bytes()));
        let ann = json!({"sub": "17", "email": "ann@example.com", "email_verified": true, "groups": ["all", "dev"]});
        self.provider.claims(with(with(ann, json!({"aud": "console", "nonce": nonce})), changes))
    }

    /// Finishes a sign-in on the last member. Returns the login's token, or the message of the refusal.
    async fn exchange(&self, code: &str) -> Result<String, String> {
        let request = json!({"issuer": "corp", "code": code, "code_verifier": VERIFIER, "redirect_uri": "http://a/ui/?b&c"});
        let (_, body) =
            self.cluster.nodes.last().unwrap().http("POST", "/v1/sign-in", &request.to_string()).await;
        serde_json::from_str::<Value>(&body).unwrap()["token"].as_str().map(str::to_owned).ok_or(body)
    }

    async fn sign_in(&self, id_token: String) -> Result<String, String> {
        self.provider.state().codes.insert("a code".to_owned(), id_token);
        self.exchange("a code").await
    }

    async fn sign_in_ann(&self) -> String {
        self.sign_in(self.provider.key.sign(json!({}), self.id_claims(json!({})))).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sign_in_is_valid_on_every_member_and_needs_its_own_id_token() {
    let lab = Lab::with_sign_in(3).await;
    let (_, providers) = lab.cluster.nodes[0].http("GET", "/v1/providers", "").await;
    assert!(
        providers.contains(r#""scopes":["openid","groups"]"#) && !providers.contains(r#""ci""#),
        "{providers}"
    );
    let token = lab.sign_in_ann().await;
    lab.run_as(&token, "set app/a 1").await.unwrap();
    Lab::assert_refused(lab.run_as(&token, "set other 1").await, "lacks permission");
    assert!(lab.admin("history --prefix app/").await.contains("corp:ann@example.com"));
    let exchange = lab.provider.state().exchange.clone();
    assert_eq!([&exchange["code_verifier"], &exchange["redirect_uri"]], [VERIFIER, "http://a/ui/?b&c"]);
    assert_eq!(exchange["authorization"], "Basic Y29uc29sZTphJTIwc2VjcmV0");
    assert!(!exchange.contains_key("client_id"));
    let shown = lab.admin("auth show -w json").await;
    assert!(![shown, providers, lab.audit()].concat().contains("a secret"));

    Lab::assert_refused(lab.exchange("a code").await, "used before");
    let signed = |changes| lab.provider.key.sign(json!({}), lab.id_claims(changes));
    for (id_token, why) in [
        (signed(json!({"nonce": "other"})), "another sign-in"),
        (signed(json!({"aud": AUDIENCE})), "audience"),
        (signed(json!({"aud": ["console", "other"], "azp": "other"})), "audience"),
        (signed(json!({"iss": "https://other.example"})), "not trusted"),
        (signed(json!({"exp": 1})), "expired"),
        (signed(json!({"groups": ["all"]})), "matches no binding"),
    ] {
        Lab::assert_refused(lab.sign_in(id_token).await, why);
    }
    let forged = Key::new("first", "ES256").sign(json!({}), lab.id_claims(json!({})));
    Lab::assert_refused(lab.sign_in(forged).await, "sign");
    // An ID token passes through logs and other programs, and is not a bearer token.
    Lab::assert_refused(lab.user(&signed(json!({}))).await, "audience");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_can_end_a_sign_in_in_every_way() {
    let lab = Lab::with_sign_in(1).await;
    let binding = "binding set dev --issuer corp --claim groups=dev --role app";
    let issuer = format!("issuer set corp {} --client-id console", lab.provider.url);
    for (withdrawal, restoration) in [
        ("token revoke ID", vec![]),
        ("user block corp:ann@example.com", vec!["user unblock corp:ann@example.com"]),
        ("user block corp:17", vec!["user unblock corp:17"]),
        ("binding remove dev", vec![binding]),
        (&format!("{binding} --claim team=a"), vec![binding]),
        (&format!("{issuer} --require team=a"), vec![&issuer]),
        ("issuer remove corp", vec![&issuer, binding]),
    ] {
        let token = lab.sign_in_ann().await;
        let id = &lograft_harness::auth::digest(&token)[..12];
        let mut watch = lab.client(&token).watch("app/a").start().await.unwrap();
        lab.admin(&format!("{binding} --role root")).await;
        assert!(
            lab.run_as(&token, "token list").await.unwrap().contains(&format!("{id}, corp:ann@example.com"))
        );

        lab.admin(&withdrawal.replace("ID", id)).await;
        assert!(in_time("the end of the watch", watch.next()).await.unwrap().is_err(), "{withdrawal}");
        for line in restoration {
            lab.admin(line).await;
        }
        Lab::assert_refused(lab.user(&token).await, "unknown token");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saved_login_is_private_and_used_only_for_its_cluster_and_without_another_credential() {
    let lab = Lab::with_sign_in(1).await;
    let token = lab.sign_in_ann().await;
    Lab::assert_refused(lab.run("login", &[], &token[..20]).await, "the whole code");
    Lab::assert_refused(lab.run("login", &[], &lograft_client::token::new()).await, "unknown token");
    let output = lab.run("login", &[], &format!(" {token}\r\n")).await.unwrap();
    assert!(output.contains(&format!("http://{}/ui/#/login", lab.cluster.nodes[0].endpoint())), "{output}");
    let file = fs::read_dir(lab.dir.path().join("lograft/logins")).unwrap().next().unwrap().unwrap();
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    assert!(lab.run("whoami", &[], "").await.unwrap().starts_with("corp:ann@example.com\n"));
    assert!(lab.admin("whoami").await.starts_with("root\n"));
    let other_name = format!("whoami --endpoints localhost:{}", lab.cluster.nodes[0].client_port);
    Lab::assert_refused(lab.run(&other_name, &[], "").await, "authentication required");
    lab.admin("cert ca --dir certs").await;
    Lab::assert_refused(lab.run("logout --cacert certs/ca.crt", &[], "").await, "no saved login");

    lab.admin("logout").await;
    assert!(!file.path().exists());
    Lab::assert_refused(lab.user(&token).await, "unknown token");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_changes_their_own_password_given_the_old_one() {
    let lab = Lab::start(1).await;
    let token = lab.cluster.add_user("ann", "ann/").await;
    let passwd = async |token: &str, old| {
        lab.run("user passwd", &[("LOGRAFT_TOKEN", token), ("LOGRAFT_PASSWORD", old)], "new").await
    };
    Lab::assert_refused(passwd(&token, "old").await, "no password");
    lab.run("user passwd ann", &[("LOGRAFT_TOKEN", &lab.cluster.root_token)], "old").await.unwrap();
    Lab::assert_refused(passwd(&token, "guess").await, "old password is wrong");
    Lab::assert_refused(passwd(&lab.provider.token(json!({})), "old").await, "no password");

    let as_ann = async |line: &str, password| {
        lab.run(&format!("{line} --username ann"), &[("LOGRAFT_PASSWORD", password)], "new").await
    };
    Lab::assert_refused(as_ann("user passwd root", "old").await, "lacks permission");
    as_ann("user passwd", "old").await.unwrap();
    as_ann("user passwd ann", "new").await.unwrap();
    Lab::assert_refused(as_ann("whoami", "old").await, "wrong user name or password");
    assert!(lab.audit().contains(r#""user":"ann","change":"user passwd""#));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_userinfo_completes_an_id_token_but_cannot_make_it_valid() {
    let lab = Lab::with_sign_in(1).await;
    lab.provider.state().userinfo = serde_json::from_str(&lab.id_claims(json!({}))).unwrap();
    let without = |claims| lab.provider.key.sign(json!({}), lab.id_claims(claims));
    let token = lab.sign_in(without(json!({"groups": null, "email_verified": null}))).await.unwrap();
    assert_eq!(lab.user(&token).await.unwrap(), "corp:ann@example.com");
    Lab::assert_refused(lab.sign_in(without(json!({"nonce": null}))).await, "another sign-in");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_binding_that_moves_to_another_issuer_leaves_its_people() {
    let lab = Lab::with_sign_in(1).await;
    let token = lab.sign_in_ann().await;
    lab.admin("binding set dev --issuer ci --claim groups=dev --role app").await;
    Lab::assert_refused(lab.user(&token).await, "unknown token");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_logout_that_has_not_reached_the_cluster_fails_and_can_be_repeated() {
    let mut lab = Lab::with_sign_in(1).await;
    let token = lab.sign_in_ann().await;
    lab.run("login", &[], &token).await.unwrap();
    lab.cluster.nodes[0].kill();
    lab.run("logout --command-timeout 1s", &[], "").await.unwrap_err();

    lab.cluster.nodes[0].start();
    lab.wait_for_start().await;
    lab.admin("logout").await;
    Lab::assert_refused(lab.user(&token).await, "unknown token");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_secret_is_read_in_every_encoding() {
    let lab = Lab::with_sign_in(1).await;
    for secret in encodings("a secret\n") {
        fs::write(lab.dir.path().join("secret"), secret).unwrap();
        let client = "--client-id console --client-secret-file secret";
        lab.admin(&format!("issuer set corp {} {client}", lab.provider.url)).await;
        lab.sign_in_ann().await;
        assert_eq!(lab.provider.state().exchange["authorization"], "Basic Y29uc29sZTphJTIwc2VjcmV0");
    }
}
