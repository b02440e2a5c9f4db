//! A fresh single-node etcd or Lograft, as a child process.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, path::Path};

use lograft::proto::etcd::etcdserverpb as pb;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::etcd_differential::client::{Client, RANGE, TIMEOUT};
use crate::support::ports::free_ports;

/// A running server, which is killed on drop.
pub(crate) struct Server {
    pub(crate) client: Client,
    process: Child,
    directory: TempDir,
}

impl Server {
    /// Starts the etcd that the variable `ETCD` names. Its election timeout stays at the default, because the shortest
    /// TTL of a lease follows from it.
    pub(crate) async fn etcd() -> Self {
        let program = env::var("ETCD").expect("ETCD names etcd's binary: see scripts/etcd-differential");
        Self::start(|client_url, peer_url| {
            let mut command = Command::new(program);
            command.args(["--unsafe-no-fsync", "--log-level=error", "--advertise-client-urls", client_url]);
            command.args(["--initial-advertise-peer-urls", peer_url]);
            command
        })
        .await
    }

    /// Starts the Lograft that was built with the tests, unless the variable `LOGRAFT` names another one.
    pub(crate) async fn lograft() -> Self {
        let program = env::var("LOGRAFT").unwrap_or_else(|_| env!("CARGO_BIN_EXE_lograft").to_owned());
        Self::start(|_, _| {
            let mut command = Command::new(program);
            command.arg("serve");
            command
        })
        .await
    }

    /// `command` gets the client URL and the peer URL. The flags that both servers have are added here.
    async fn start(command: impl FnOnce(&str, &str) -> Command) -> Self {
        let memory = Path::new("/dev/shm");
        let directory = tempfile::tempdir_in(memory).or_else(|_| tempfile::tempdir()).expect("a directory");
        let ports = free_ports(2);
        let [client_url, peer_url] = [0, 1].map(|at| format!("http://127.0.0.1:{}", ports[at]));
        let log = File::create(directory.path().join("log")).expect("a log file");
        let process = command(&client_url, &peer_url)
            .args(["--name=n1", "--listen-client-urls", &client_url, "--listen-peer-urls", &peer_url])
            .arg(format!("--initial-cluster=n1={peer_url}"))
            .arg("--data-dir")
            .arg(directory.path().join("data"))
            // Both servers would take these for settings.
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the server starts");
        let mut server = Self { client: Client::new(ports[0]), process, directory };
        let (begun, read) = (Instant::now(), pb::RangeRequest { key: "a".into(), ..Default::default() });
        while let Err(error) = server.client.call::<_, pb::RangeResponse>(RANGE, read.clone()).await {
            let is_running = server.process.try_wait().is_ok_and(|status| status.is_none());
            assert!(is_running && begun.elapsed() < TIMEOUT, "{error}\n{}", server.log());
            sleep(Duration::from_millis(20)).await;
        }
        server
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
