//! Authentication and permissions: revocation under load, lockout recovery, quotas, and no secrets in logs.

mod stale;

use std::fs;

use lograft_client::{Client, Error, Options, RawClient, TlsFiles, v1};
use lograft_harness::process::{Cluster, run};
use lograft_harness::{TIMEOUT, pause, until};
use tokio::time::Instant;

use crate::processes::supervisor::{Supervisor, six_ports};

const VALUE: &str = "a-value-that-nobody-may-log";

struct Bench {
    cluster: Supervisor,
}

impl Bench {
    fn tls(&self) -> TlsFiles {
        let file = |name: &str| Some(self.cluster.dir.join("certs").join(name));
        TlsFiles { cacert: file("ca.crt"), cert: file("admin.crt"), key: file("admin.key") }
    }

    fn endpoint(&self, node: u16) -> String {
        format!("https://127.0.0.1:{}", self.cluster.base + 2 * node)
    }

    /// Runs a subcommand as the user `admin`, authenticated by client certificate.
    fn admin(&self, arguments: &[&str]) -> String {
        let tls = self.tls();
        let file = |path: Option<std::path::PathBuf>| path.expect("the path is set").display().to_string();
        let cacert = file(tls.cacert);
        let cert = file(tls.cert);
        let key = file(tls.key);
        let endpoint = self.endpoint(0);
        let connection = ["--endpoints", &endpoint, "--cacert", &cacert, "--cert", &cert, "--key", &key];
        let (code, output, errors) = run(&[arguments, &connection].concat());
        assert_eq!(code, 0, "{arguments:?}: {errors}");
        output
    }

    /// Returns a client of one node that authenticates with this token.
    fn client(&self, node: u16, token: &str) -> RawClient {
        let endpoints = vec![self.endpoint(node)];
        let token = Some(token.to_owned());
        RawClient::new(&Options { endpoints, tls: self.tls(), token, ..Options::default() })
            .expect("valid client options")
    }
}

async fn write(client: &RawClient, key: &str) -> Result<u64, Error> {
    let set = v1::SetRequest { key: key.to_owned(), value: VALUE.to_owned(), ..Default::default() };
    client.set(set).await.map(|answer| answer.header.expect("a header").revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permission_revoked_under_load_is_denied_on_every_node_at_once() {
    let data = tempfile::tempdir().expect("a directory");
    let cluster = Supervisor::start_with(&data.path().join("data"), six_ports(), &["--tls"]);
    cluster.wait_for_log("the cluster is ready", 0).await;
    let mut bench = Bench { cluster };
    bench.admin(&["role", "set", "all", "--read", "", "--write", "", "--operator"]);
    bench.admin(&["user", "set", "admin", "all"]);
    bench.admin(&["role", "set", "app", "--read", "app/", "--write", "app/"]);
    bench.admin(&["user", "set", "ann", "app"]);
    let token = bench.admin(&["token", "new", "ann"]).trim().to_owned();
    bench.admin(&["auth", "enable"]);

    let clients: Vec<RawClient> = (0..3).map(|node| bench.client(node, &token)).collect();
    for client in &clients {
        write(client, "app/a").await.expect("ann may write app/");
        let refused = write(client, "other").await.expect_err("ann may write only app/");
        assert!(matches!(refused, Error::Denied(_)), "{refused}");
        assert!(matches!(client.status().await, Err(Error::Denied(_))), "ann is no observer");
    }
    let mut watch = clients[1].watch(v1::WatchRequest { prefix: "app/".to_owned(), ..Default::default() });
    watch.next().await.expect("ann may watch");
    let lock =
        Client::from(clients[2].clone()).lock("app/lock").ttl(100 * TIMEOUT).await.expect("the lock is free");

    let load = clients.iter().cloned().map(|client| {
        tokio::spawn(async move {
            let mut last = 0;
            loop {
                match write(&client, "app/load").await {
                    Ok(revision) => last = revision,
                    Err(Error::Denied(_)) => return last,
                    // An attempt timed out, and its retry was denied.
                    Err(Error::UnknownOutcome(why)) if why.message.contains("lacks permission") => {
                        return last;
                    }
                    Err(error) => panic!("{error}"),
                }
            }
        })
    });
    let load: Vec<_> = load.collect();
    let is_load = |event: &v1::Event| event.kv.as_ref().is_some_and(|kv| kv.key == "app/load");
    while !watch.next().await.expect("the watch receives events").events.iter().any(is_load) {}
    let revoked: serde_json::Value =
        serde_json::from_str(&bench.admin(&["role", "rm", "app", "-w", "json"])).expect("a document");
    let revoked = revoked["header"]["revision"].as_u64().expect("a revision");
    // Once the role is removed, every node must deny the user's writes.
    for client in &clients {
        let is_denied = async || {
            let error = write(client, "app/late").await.expect_err("ann has no role");
            matches!(error, Error::Denied(_))
        };
        until("the node responds in time, with a denial", is_denied).await;
    }
    for last in load {
        let last = last.await.expect("the writer stops when it is denied");
        assert!(last > 0 && last <= revoked, "last write at {last}, permission revoked at {revoked}");
    }
    let stored: serde_json::Value =
        serde_json::from_str(&bench.admin(&["get", "app/load", "-w", "json"])).expect("a document");
    let applied = stored["kv"]["mod_revision"].as_u64().expect("a revision");
    assert!(applied <= revoked, "a write was applied at {applied}, permission revoked at {revoked}");
    bench.admin(&["del", lock.key()]);
    tokio::time::timeout(TIMEOUT, lock.lost())
        .await
        .expect("a lock that its holder cannot read counts as lost");
    bench.admin(&["set", "app/after", VALUE]);
    let denied = loop {
        match watch.next().await {
            Ok(response) => {
                let late = response.events.iter().filter_map(|event| event.kv.as_ref());
                assert!(late.into_iter().all(|kv| kv.mod_revision <= revoked), "{response:?}");
            }
            Err(error) => break error,
        }
    };
    assert!(matches!(denied, Error::Denied(_)), "{denied}");

    let own = bench.admin(&["token", "new", "admin"]).trim().to_owned();
    let sha256 = lograft_client::token::digest(&own).expect("a token");
    let removal = v1::change_auth_request::Change::RemoveToken(v1::Token {
        user: "admin".to_owned(),
        sha256,
        ..Default::default()
    });
    let refused = bench.client(1, &own).change_auth(removal).await.expect_err("a token cannot remove itself");
    assert!(refused.to_string().contains("the token that it would remove"), "{refused}");

    bench.cluster.stop().await;
    for node in 1..=3 {
        let log = fs::read_to_string(bench.cluster.dir.join(format!("n{node}.log"))).expect("a log");
        assert!(!log.contains(&token) && !log.contains(VALUE), "n{node} has logged a secret");
        assert!(log.contains("request denied"), "n{node} did not log the denied requests");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_who_can_start_a_member_gets_access_without_a_token() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    let endpoint = node.endpoint();
    let ran = |arguments: &[&str]| run(&[arguments, &["--endpoints", &endpoint]].concat());
    assert_eq!(ran(&["role", "set", "all", "--read", "", "--write", "", "--operator"]).0, 0);
    assert_eq!(ran(&["user", "set", "admin", "all"]).0, 0);
    let token = node.data_dir.with_extension("token");
    fs::write(&token, ran(&["token", "new", "admin"]).1).expect("a file");
    let enable = ["auth", "enable", "--token-file", token.to_str().expect("text")];
    assert_eq!(ran(&enable).0, 0);
    node.set("a", "1").await.expect_err("authentication is required");

    node.kill();
    let audit = node.data_dir.with_extension("audit");
    let usual = node.flags.clone();
    node.flags.extend(["--disable-auth".to_owned(), format!("--audit-log={}", audit.display())]);
    node.start();
    node.eventually_logs("authentication is now disabled").await;
    node.set("a", "2").await.expect("auth is disabled");
    let noted = fs::read_to_string(audit).expect("a log");
    assert!(noted.contains(r#""user":null,"change":"auth disable","target":"--disable-auth""#), "{noted}");
    node.terminate();
    node.flags = usual;
    node.start();
    node.eventually_sets("a", "3").await;
    assert_eq!(ran(&enable).0, 0, "users, roles and tokens are still there");
    node.set("a", "4").await.expect_err("auth is enabled again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_holds_also_after_a_backup_and_a_restart() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    let endpoint = node.endpoint();
    let ran = |arguments: &[&str]| run(&[arguments, &["--endpoints", &endpoint]].concat());
    let token = |name: &str| {
        let file = node.data_dir.with_extension(name);
        let file = file.to_str().expect("text").to_owned();
        assert_eq!(ran(&["token", "new", name, &file]).0, 0);
        file
    };
    assert_eq!(ran(&["role", "set", "all", "--read", "", "--write", "", "--operator"]).0, 0);
    assert_eq!(ran(&["role", "set", "app", "--read", "app/", "--write", "app/", "--max-keys", "1"]).0, 0);
    assert_eq!((ran(&["user", "set", "admin", "all"]).0, ran(&["user", "set", "web", "app"]).0), (0, 0));
    let admin = token("admin");
    let web = token("web");
    let by_admin = ["--token-file", &admin];
    let by_web = ["--token-file", &web];
    assert_eq!(ran(&[&["auth", "enable"][..], &by_admin].concat()).0, 0);

    let set = |key| ran(&[&["set", key, "v"][..], &by_web].concat());
    assert_eq!(set("app/a").0, 0);
    let refused = set("app/b");
    assert!(refused.0 != 0 && refused.2.contains("the role app has a quota of 1 keys"), "{refused:?}");
    let roles = ran(&[&["role", "list"][..], &by_admin].concat());
    assert!(roles.1.contains("1 of 1 keys"), "{roles:?}");
    let users = ran(&[&["user", "list"][..], &by_admin].concat());
    assert!(users.1.contains("app: 1 of 1 keys"), "{users:?}");
    let backup = node.data_dir.with_extension("db");
    let backup = backup.to_str().expect("text");
    let taken = ran(&[&["backup", backup][..], &by_admin].concat());
    assert_eq!(taken.0, 0, "{taken:?}\n{}", node.log_tail());
    assert_eq!(run(&["verify", backup]).0, 0);
    node.terminate();
    node.start();
    node.eventually_logs("listening").await;
    let begun = Instant::now();
    while ran(&[&["del", "app/a"][..], &by_web].concat()).0 != 0 {
        assert!(begun.elapsed() < TIMEOUT, "{}", node.log_tail());
        pause().await;
    }
    assert_eq!((set("app/b").0, set("app/c").0 != 0), (0, true), "the quota allows exactly one key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_set_changes_only_what_it_names_and_prints_what_it_removes() {
    let cluster = Cluster::start(1).await;
    let set = async |flags: &str| {
        let line = format!("role set web {flags} --endpoints {}", cluster.nodes[0].endpoint());
        let (code, _, errors) = run(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!(code, 0, "{flags}: {errors}");
        let roles = cluster.lograft().show_auth().await.expect("the roles").roles;
        let role = roles.into_iter().find(|role| role.name == "web").expect("the role");
        let v1::Resources { keys, bytes, leases, watches } = role.quota.unwrap_or_default();
        (v1::Role { quota: None, used: None, ..role }, [keys, bytes, leases, watches], errors)
    };
    let (permissions, ..) = set("--read app/ --write app/ --read-key k --observer --max-keys 1").await;
    for (flags, quota) in [
        ("--max-bytes 1KiB --max-watches 4", [1, 1024, 0, 4]),
        ("--max-leases 3 --max-keys none", [0, 1024, 3, 4]),
        ("--max-bytes none", [0, 0, 3, 4]),
    ] {
        assert_eq!(set(flags).await, (permissions.clone(), quota, String::new()), "{flags}");
    }

    let (role, quota, removed) = set("--read app/ --max-keys 9").await;
    assert_eq!((role.keys.len(), role.keys[0].write, role.observer, quota), (1, false, false, [9, 0, 3, 4]));
    assert_eq!(
        removed.replace("lograft: ", ""),
        "removed: read the key k\nremoved: write app/\nremoved: observer\n"
    );
    let (role, quota, removed) = set("").await;
    assert_eq!((role.keys.len(), quota, &*removed), (0, [9, 0, 3, 4], "lograft: removed: read app/\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_permission_beside_a_quota_replaces_the_permissions_of_a_role() {
    let cluster = Cluster::start(1).await;
    let set = |flags: &str| {
        let line = format!("role set web {flags} --endpoints {}", cluster.nodes[0].endpoint());
        run(&line.split_whitespace().collect::<Vec<_>>()).2
    };
    assert!(set("--max-keys 1").contains("which has no permissions"));
    let keys =
        ["--read k", "--write k", "--read-key k", "--write-key k", "--read-range a b", "--write-range a b"];
    for flag in keys.into_iter().chain(["--operator", "--observer", "--backup", "--lease"]) {
        set("--write old/");
        assert_eq!(set(&format!("{flag} --max-keys 9")), "lograft: removed: write old/\n", "{flag}");
    }
}
