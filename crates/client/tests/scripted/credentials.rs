//! Tests that a client follows its token file, and logs in whenever that is necessary.

use futures_util::future::try_join_all;
use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Client, ClientBuilder, Error, token, v1};
use lograft_harness::auth::digest;
use lograft_harness::until;
use lograft_server::scripted_node::Port;
use tempfile::NamedTempFile;

use super::pipelining::open_pipeline;
use super::setup::{LONG, TIMEOUT, Users, node, soon};

fn builder(port: &Port) -> ClientBuilder {
    Client::builder().endpoints(&port.address.to_string()).timeout(TIMEOUT)
}

async fn add_token(users: &Users, user: &str) -> String {
    let secret = token::new();
    let token = v1::Token { user: user.into(), sha256: digest(&secret), ..Default::default() };
    users.root.raw().change_auth(Change::AddToken(token)).await.unwrap();
    secret
}

async fn revoke(users: &Users, secret: &str) {
    let token = v1::Token { sha256: digest(secret), ..Default::default() };
    users.root.raw().change_auth(Change::RemoveToken(token)).await.unwrap();
}

/// Sets Ann's password, which ends her logins.
async fn set_password(users: &Users, password: &str) {
    let password = v1::Password { user: "ann".into(), password: password.into() };
    users.root.raw().change_auth(Change::SetPassword(password)).await.unwrap();
}

/// Checks that requests, a watch and a lock do not notice that `end_token` invalidates the token in use.
async fn assert_outlasts(port: &Port, client: &Client, end_token: impl Future<Output = ()>) {
    let mut watch = client.watch("k").start().await.unwrap();
    let lock = client.lock("job").ttl(LONG).await.unwrap();
    open_pipeline(port, client.raw()).await;
    end_token.await;

    try_join_all((0..10).map(|_| client.set("k", "").fenced_by(&lock).into_future())).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().unwrap().version(), 10);
    soon(watch.next()).await.unwrap().unwrap();
    assert!(lock.is_held());
    lock.unlock().await.unwrap();
}

#[tokio::test]
async fn a_token_may_be_revoked_as_soon_as_its_file_is_replaced() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let file = NamedTempFile::new().unwrap();
    assert!(matches!(builder(&port).token_file(file.path()).build(), Err(Error::Invalid(_))));
    std::fs::write(&file, &users.anns_token).unwrap();
    let client = builder(&port).token_file(file.path()).build().unwrap();
    let second = add_token(&users, "ann").await;
    let rotate = async {
        std::fs::write(&file, &second).unwrap();
        revoke(&users, &users.anns_token).await;
    };
    assert_outlasts(&port, &client, rotate).await;

    let mut watch = client.watch("k").start().await.unwrap();
    std::fs::write(&file, "").unwrap();
    revoke(&users, &second).await;
    let error = client.get("k").await.unwrap_err();
    assert!(error.to_string().contains("unknown token"), "the last token is still sent: {error}");
    assert!(matches!(soon(watch.next()).await, Some(Err(Error::Denied(_)))));
}

#[tokio::test]
async fn a_new_token_is_used_although_the_old_one_is_valid_and_has_a_pipeline() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    users.restrict("k").await;
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, &users.anns_token).unwrap();
    let client = builder(&port).token_file(file.path()).build().unwrap();
    open_pipeline(&port, client.raw()).await;
    std::fs::write(&file, add_token(&users, "root").await).unwrap();
    until("the client acts as root", async || client.get("secret").await.is_ok()).await;
    try_join_all((0..10).map(|_| client.get("secret").into_future())).await.unwrap();
}

#[tokio::test]
async fn a_client_logs_in_when_auth_is_enabled_and_when_its_login_has_ended() {
    let (port, _) = node().await;
    let client = builder(&port).password("ann", "sesame").build().unwrap();
    assert!(!format!("{client:?} {:?}", builder(&port).password("ann", "sesame")).contains("sesame"));
    client.set("before auth", "").await.unwrap();
    let users = Users::enable(&port).await;
    set_password(&users, "sesame").await;
    assert_outlasts(&port, &client, set_password(&users, "sesame")).await;

    set_password(&users, "changed").await;
    for error in [client.set("k", "").await.unwrap_err(), client.get("k").await.unwrap_err()] {
        assert!(
            matches!(&error, Error::Denied(why) if why.contains("wrong user name or password")),
            "{error}"
        );
    }
    set_password(&users, "sesame").await;
    until("the client has logged in again", async || client.get("k").await.is_ok()).await;
}

#[tokio::test]
async fn a_request_that_is_not_polled_during_its_login_blocks_no_other() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    set_password(&users, "sesame").await;
    let client = builder(&port).password("ann", "sesame").build().unwrap();
    let seen = port.script.seen().len();

    let mut parked = client.get("k").into_future();
    tokio::select! {
        biased;
        () = until("the login has begun", async || port.script.seen().len() > seen) => {}
        _ = &mut parked => {}
    }
    client.set("k", "").await.unwrap();
}

#[test]
fn a_password_is_never_sent_unencrypted() {
    let builder = Client::builder().endpoints("10.0.0.1:2379").password("ann", "sesame");
    assert!(matches!(builder.clone().build(), Err(Error::Invalid(_))));
    assert!(builder.insecure_token().build().is_ok());
}
