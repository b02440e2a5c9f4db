//! A scripted node with a [`Client`], and the client's configuration.

use std::env;
use std::time::Duration;

use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Client, Error, Level, token, v1};
use lograft_harness::balancer::Balancer;
use lograft_node::config::limits::Limits;
use lograft_server::scripted_node::Port;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// After this time a test fails instead of hanging.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// A TTL that outlasts every test, and whose first keep-alive does too.
pub(super) const LONG: Duration = Duration::from_secs(3600);

pub(super) fn connect(endpoint: impl ToString) -> Client {
    Client::builder().endpoints(&endpoint.to_string()).timeout(TIMEOUT).build().unwrap()
}

pub(super) async fn node() -> (Port, Client) {
    let port = Port::open(Limits::default()).await;
    let client = connect(port.address);
    (port, client)
}

/// Waits for a future, which must not hang.
pub(super) async fn soon<T>(future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("timed out")
}

pub(super) async fn text(client: &Client, key: &str) -> Option<String> {
    client.get(key).await.unwrap().map(|entry| entry.text().unwrap().to_owned())
}

pub(super) async fn lease_count(client: &Client) -> usize {
    client.raw().leases(v1::LeaseListRequest::default()).await.unwrap().leases.len()
}

/// The warnings and informational messages of a client.
pub(super) struct Log(UnboundedReceiver<String>);

impl Log {
    pub(super) fn attach(client: &Client) -> (Client, Self) {
        let (sender, receiver) = unbounded_channel();
        let raw = client.raw().clone().with_logger(move |level, message| {
            if level != Level::DEBUG {
                let _ = sender.send(format!("{level} {message}"));
            }
        });
        (raw.into(), Self(receiver))
    }

    pub(super) fn assert_is_empty(&mut self) {
        assert_eq!(self.0.try_recv().ok(), None);
    }

    /// Waits for a message that contains `text`.
    pub(super) async fn expect(&mut self, text: &str) {
        loop {
            let message = soon(self.0.recv()).await.unwrap();
            println!("{message}");
            if message.contains(text) {
                return;
            }
        }
    }
}

/// Returns a client that reaches the node through a proxy, with that proxy and the client's log.
pub(super) async fn behind_proxy(port: &Port) -> (Client, Balancer, Log) {
    let proxy = Balancer::start(&[port.address]).await;
    let (client, log) = Log::attach(&Client::connect(&proxy.address).unwrap());
    (client, proxy, log)
}

/// The clients of a node with auth enabled. Both users may read and write all keys.
pub(super) struct Users {
    pub(super) root: Client,
    pub(super) ann: Client,
    pub(super) anns_token: String,
}

impl Users {
    pub(super) async fn enable(port: &Port) -> Self {
        let tokens = [token::new(), token::new()];
        let builder = Client::builder().endpoints(&port.address.to_string()).timeout(TIMEOUT);
        let [root, ann] = tokens.each_ref().map(|token| builder.clone().token(token).build().unwrap());
        for (name, token) in ["root", "ann"].into_iter().zip(&tokens) {
            let user = v1::User { name: name.into(), roles: vec![name.into()], ..Default::default() };
            let token =
                v1::Token { user: name.into(), sha256: token::digest(token).unwrap(), ..Default::default() };
            for change in [role(name, ""), Change::SetUser(user), Change::AddToken(token)] {
                root.raw().change_auth(change).await.unwrap();
            }
        }
        root.raw().change_auth(Change::Enabled(true)).await.unwrap();
        let [_, anns_token] = tokens;
        Self { root, ann, anns_token }
    }

    /// Restricts `ann` to the keys with this prefix.
    pub(super) async fn restrict(&self, prefix: &str) {
        self.root.raw().change_auth(role("ann", prefix)).await.unwrap();
    }
}

fn role(name: &str, prefix: &str) -> Change {
    let keys =
        vec![v1::KeyPermission { prefix: prefix.into(), read: true, write: true, ..Default::default() }];
    Change::SetRole(v1::Role { name: name.into(), keys, operator: name == "root", ..Default::default() })
}

#[test]
fn a_client_needs_valid_endpoints_but_no_runtime() {
    assert!(Client::connect("n1:2379, http://n2:2379,").is_ok());
    for endpoints in ["", ",", "n1:2379,n2"] {
        assert!(matches!(Client::connect(endpoints), Err(Error::Invalid(_))), "{endpoints:?}");
    }
}

/// Changing the environment of a running process is unsafe, so the test runs itself again in a child process.
#[tokio::test]
async fn a_client_takes_its_endpoints_and_token_from_the_environment() {
    const IS_CHILD: &str = "LOGRAFT_TEST_CHILD";
    if env::var_os(IS_CHILD).is_some() {
        Client::from_env().unwrap().set("child", "was here").await.unwrap();
        return;
    }
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let token = format!("{}\n", users.anns_token);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &token).unwrap();
    let token = ("LOGRAFT_TOKEN", token.as_str());
    let file = ("LOGRAFT_TOKEN_FILE", file.path().to_str().unwrap());
    let run = async |variables: [(&str, &str); 2]| {
        let mut child = std::process::Command::new(env::current_exe().unwrap());
        child.args(["--exact", "setup::a_client_takes_its_endpoints_and_token_from_the_environment"]);
        child.env(IS_CHILD, "1").env("LOGRAFT_ENDPOINTS", port.address.to_string());
        child.envs(variables);
        tokio::task::spawn_blocking(move || child.output()).await.unwrap().unwrap()
    };
    let with_ca = run([token, ("LOGRAFT_CACERT", "ca.pem")]).await;
    assert!(format!("{with_ca:?}").contains("no endpoint uses https://"), "{with_ca:?}");
    let with_both = run([token, file]).await;
    assert!(format!("{with_both:?}").contains("are both set"), "{with_both:?}");
    assert!(run([token, ("LOGRAFT_CACERT", "")]).await.status.success());
    users.root.delete("child").await.unwrap();
    let output = run([file, ("LOGRAFT_TOKEN", "")]).await;
    assert_eq!(text(&users.root, "child").await.as_deref(), Some("was here"), "{output:?}");
}
