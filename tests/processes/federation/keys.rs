//! The keys of an issuer: rotation, outages, floods, and the way to its server.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncBufReadExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use super::provider::Key;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_key_is_fetched_and_a_withdrawn_one_stops_working_on_every_member() {
    let lab = Lab::start(3).await;
    let old = lab.provider.token(json!({}));
    let mut watch = lab.client(&old).watch("app/a").start().await.unwrap();
    for node in 0..3 {
        assert_eq!(lab.http(node, &old, Request::new("GET", "/v1/whoami")).await.0, 200);
    }

    let key = Key::new("second", "RS256");
    lab.provider.state().keys = vec![key.jwk.clone()];
    lab.client(&key.sign(json!({}), lab.provider.claims(json!({})))).set("app/b", "1").await.unwrap();
    assert!(in_time("the end of the watch", watch.next()).await.unwrap().is_err());
    for node in 0..3 {
        let status = async || lab.http(node, &old, Request::new("GET", "/v1/kv/app/b")).await.0;
        assert_ne!(status().await, 200);
        until("the refusal is definite", async || status().await == 401).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn known_keys_outlast_an_outage_a_restart_and_a_restore() {
    let mut lab = Lab::start(1).await;
    let token = lab.provider.token(json!({}));
    lab.run_as(&token, "lease grant 1h").await.unwrap();
    lab.provider.state().is_down = true;
    lab.admin(&format!("issuer set ci {} --audience {AUDIENCE} --audience more", lab.provider.url)).await;
    lab.admin("backup backup.db").await;
    assert!(lab.admin("backup etcd.db --format etcd").await.contains("issuers or bindings"));

    for is_restored in [false, true] {
        let node = &mut lab.cluster.nodes[0];
        node.kill();
        if is_restored {
            fs::remove_dir_all(&node.data_dir).unwrap();
            let flags = node.arguments()[1..].join(" ");
            lab.admin(&format!("restore backup.db {flags}")).await;
        }
        lab.cluster.nodes[0].start();
        lab.wait_for_start().await;
        lab.client(&token).set("app/a", "1").await.unwrap();
        assert!(lab.run_as(&token, "lease list -w json").await.unwrap().contains(r#""owner":"ci:job""#));
    }
    let doctor = async || lab.try_admin("doctor").await.unwrap_or_else(|findings| findings);
    until("doctor reports it", async || doctor().await.contains("cannot refresh the keys of the issuer ci"))
        .await;

    let key = Key::new("second", "EdDSA");
    let new = key.sign(json!({}), lab.provider.claims(json!({})));
    lab.provider.state().keys.push(key.jwk);
    let (status, body) = lab.http(0, &new, Request::new("GET", "/v1/whoami")).await;
    assert_eq!((status, &body["reason"]), (503, &json!("ISSUER_UNAVAILABLE")));
    let impatient =
        Options { token: Some(new.clone()), command_timeout: Duration::from_secs(1), ..lab.options() };
    assert!(RawClient::new(&impatient).unwrap().who_am_i().await.unwrap_err().is_transient());

    lab.provider.state().is_down = false;
    lab.user(&new).await.unwrap();
    assert!(!doctor().await.contains("cannot refresh"));
    assert!(lab.audit().contains(r#""change":"issuer keys""#));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_key_ids_do_not_flood_the_issuer() {
    let lab = Lab::start(1).await;
    let untrusted = Provider::start().await;
    let header = json!({"kid": "own", "jku": format!("{}/keys", untrusted.url), "x5u": untrusted.url});
    Lab::assert_refused(
        lab.user(&untrusted.key.sign(header, lab.provider.claims(json!({})))).await,
        "not signed",
    );
    assert_eq!(untrusted.state().paths, [""; 0], "the node has fetched what a token points to");

    let begun = Instant::now();
    let before = lab.provider.fetches();
    let floods = (0..8).map(async |task| {
        for number in 0..25 {
            let token = lab
                .provider
                .key
                .sign(json!({"kid": format!("{task}-{number}")}), lab.provider.claims(json!({})));
            assert_ne!(lab.http(0, &token, Request::new("GET", "/v1/whoami")).await.0, 200);
        }
    });
    let (_, user) = tokio::join!(futures_util::future::join_all(floods), async {
        lab.user(&lab.provider.token(json!({}))).await
    });
    user.unwrap();
    let fetches = lab.provider.fetches() - before;
    assert!(fetches as u64 <= 2 + begun.elapsed().as_secs() / 5, "{fetches}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issuers_with_one_url_keep_their_keys_and_their_bindings_apart() {
    let lab = Lab::start(1).await;
    let key = Key::new("first", "ES256");
    for keys in encodings(&format!("{:#}\n", json!({"keys": [key.jwk]}))) {
        fs::write(lab.dir.path().join("keys"), keys).unwrap();
        lab.admin(&format!("issuer set b {} --audience {AUDIENCE} --jwks-file keys", lab.provider.url)).await;
    }
    let token = key.sign(json!({}), lab.provider.claims(json!({})));
    Lab::assert_refused(lab.user(&token).await, r#""b:job" is valid, but matches no binding"#);

    lab.admin("binding set b --issuer b --claim sub=job --role app").await;
    assert_eq!(lab.user(&token).await.unwrap(), "b:job");
    assert_eq!(lab.user(&lab.provider.token(json!({}))).await.unwrap(), "ci:job");
}

/// Starts a proxy that needs a password, and connects every tunnel to `port`. Returns its URL, and counts the tunnels.
async fn start_proxy(port: u16, tunnels: Arc<AtomicUsize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://ann:secret@{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let mut client = BufReader::new(client);
            let mut head = String::new();
            while client.read_line(&mut head).await.unwrap() > "\r\n".len() {}
            assert!(
                head.starts_with(&format!("CONNECT issuer.invalid:{port} "))
                    && head.contains("YW5uOnNlY3JldA==")
            );
            tunnels.fetch_add(1, Ordering::Relaxed);
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_issuer_is_reached_through_a_proxy_and_only_with_its_ca() {
    let [own, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["issuer.invalid".to_owned()]).unwrap());
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(lograft_net::tls::provider())
        .with_safe_default_protocol_versions();
    let config =
        config.unwrap().with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key).unwrap();
    let provider = Provider::start_at("https://issuer.invalid", Some(Arc::new(config).into())).await;
    let tunnels = Arc::new(AtomicUsize::new(0));
    let proxy = start_proxy(provider.port, Arc::clone(&tunnels)).await;

    let mut lab = Lab::start(1).await;
    let node = &mut lab.cluster.nodes[0];
    node.terminate();
    let mut behind_proxy = command();
    behind_proxy.args(node.arguments()).env("HTTPS_PROXY", proxy).env("NO_PROXY", "other.invalid");
    node.start_as(behind_proxy);
    lab.wait_for_start().await;

    let set = format!("issuer set ci {} --audience {AUDIENCE} --ca-file ca", provider.url);
    lab.write("ca", &other.cert.pem());
    Lab::assert_refused(lab.try_admin(&set).await, "certificate");
    lab.write("ca", &own.cert.pem());
    let keys = std::mem::replace(
        &mut provider.state().discovery["jwks_uri"],
        format!("{}/keys", lab.provider.url).into(),
    );
    Lab::assert_refused(lab.try_admin(&set).await, "not an https:// URL");
    provider.state().discovery["jwks_uri"] = keys;
    provider.state().keys.push(json!({"padding": "x".repeat(1 << 20)}));
    Lab::assert_refused(lab.try_admin(&set).await, "length limit");
    provider.state().keys.pop();

    for ca in encodings(&own.cert.pem()) {
        fs::write(lab.dir.path().join("ca"), ca).unwrap();
        lab.admin("issuer remove ci").await;
        lab.admin(&set).await;
    }
    lab.admin("binding set jobs --issuer ci --claim sub=job --role app").await;
    lab.user(&provider.token(json!({}))).await.unwrap();
    assert!(tunnels.load(Ordering::Relaxed) >= 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_issuer_can_replace_a_key_under_its_id_and_withdraw_all() {
    let lab = Lab::start(1).await;
    let key = Key::new("first", "ES256");
    lab.provider.state().keys = vec![key.jwk.clone()];
    lab.provider.state().discovery["jwks_uri"] = format!("{}/policies?p=keys", lab.provider.url).into();
    let token = key.sign(json!({}), lab.provider.claims(json!({})));
    lab.user(&token).await.unwrap();

    lab.provider.state().keys.clear();
    let other = lab.provider.token(json!({}));
    until("the last key is withdrawn", async || {
        lab.http(0, &other, Request::new("GET", "/v1/whoami")).await;
        lab.http(0, &token, Request::new("GET", "/v1/whoami")).await.0 != 200
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_way_to_an_issuer_is_not_accepted_unchecked() {
    let lab = Lab::start(1).await;
    lab.provider.state().is_down = true;
    lab.admin("cert ca --dir certs").await;
    for flags in ["--ca-file certs/ca.crt", "--client-id console"] {
        let set = format!("issuer set ci {} --audience {AUDIENCE} {flags}", lab.provider.url);
        Lab::assert_refused(lab.try_admin(&set).await, "HTTP status 503");
    }
}
