//! The library, as an application uses it.

#[path = "library/cargo_features.rs"]
mod cargo_features;

use lograft_config::{HttpUrl, Layers, ServerConfig};
use lograft_embed::{Cluster, Error, Node};
use lograft_server::data_dir::{bootstrap_directory, open_directory};
use lograft_server::server::{KeptLock, serve_observed};
use tokio::sync::{RwLock, watch};

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// Held exclusively to run a child process, which shares the locks on all data directories until it calls exec.
static PROCESS: RwLock<()> = RwLock::const_new(());

#[tokio::test]
async fn a_lock_outlives_the_leader() -> TestResult {
    let _shared = PROCESS.read().await;
    let mut cluster = Cluster::temporary(3).await?;
    let client = cluster.client();
    let lock = client.lock("report").await?;

    let leader = cluster.leader().await?;
    cluster.stop(leader).await?;
    assert_ne!(cluster.leader().await?, leader);

    assert!(client.try_lock("report").await?.is_none());
    client.set("result", "done").fenced_by(&lock).await?;
    cluster.restart(leader).await?;

    cluster.kill(cluster.leader().await?);
    assert!(client.try_lock("report").await?.is_none());

    lock.unlock().await?;
    let next = client.try_lock("report").await?.expect("the lock is free");
    next.unlock().await?;
    cluster.shutdown().await?;
    Ok(())
}

#[tokio::test]
async fn a_durable_node_keeps_its_keys_after_a_shutdown_and_after_a_drop() -> TestResult {
    let _shared = PROCESS.read().await;
    let directory = tempfile::tempdir()?;
    let builder = Node::builder(directory.path().join("data"));
    let node = builder.clone().start().await?;
    node.client().set("key/1", "v").await?;
    assert!(matches!(builder.clone().start().await, Err(Error::Start(_))), "the directory is locked");
    node.shutdown().await?;

    let node = builder.clone().start().await?;
    node.client().set("key/2", "v").await?;
    drop(node);

    let node = builder.start().await?;
    assert_eq!(node.client().count("key/").await?, 2);
    Ok(())
}

#[tokio::test]
async fn a_kept_lock_outlives_its_node() -> TestResult {
    let _shared = PROCESS.read().await;
    let directory = tempfile::tempdir()?;
    let mut config = ServerConfig::from_layers(&Layers::load(&[], &|_| None).unwrap()).unwrap();
    config.data_dir = directory.path().join("data");
    config.listen_client_urls = vec![HttpUrl::parse("http://127.0.0.1:0").unwrap()];
    config.listen_peer_urls.clone_from(&config.listen_client_urls);
    config.notifies_systemd = false;

    let lock = KeptLock::default();
    let (report_serving, mut serving) = watch::channel(());
    let stop = Box::pin(async move { serving.changed().await.unwrap() });
    serve_observed(config.clone(), stop, lock.clone(), Box::new(move |_| report_serving.send_replace(())))
        .await?;

    let is_locked = || open_directory(&config).is_err_and(|error| error.to_string().contains("in use"));
    assert!(is_locked());
    drop(lock);
    assert!(!is_locked());
    Ok(())
}

#[tokio::test]
async fn an_unknown_flag_is_refused() -> TestResult {
    let directory = tempfile::tempdir()?;
    let started = Node::builder(directory.path()).flag("max-kye-bytes", "1").start().await;
    assert!(matches!(started, Err(Error::Config(why)) if why.contains("--max-kye-bytes")));
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
fn a_hundred_temporary_nodes_leak_nothing() -> TestResult {
    use std::time::Duration;
    use std::{env, fs, process};
    use tokio::time::Instant;

    // The counts are those of a whole process, so the test needs its own.
    const IS_CHILD: &str = "LEAK_TEST_IS_CHILD";
    if env::var_os(IS_CHILD).is_none() {
        let _exclusive = PROCESS.blocking_write();
        let directory = tempfile::tempdir()?;
        let output = process::Command::new(env::current_exe()?)
            .args(["--exact", "a_hundred_temporary_nodes_leak_nothing"])
            .env(IS_CHILD, "1")
            .env("TMPDIR", directory.path())
            .output()?;
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && report.contains("1 passed"), "{report}");
        assert_eq!(fs::read_dir(directory.path())?.count(), 0);
        return Ok(());
    }

    let counts =
        || ["/proc/self/task", "/proc/self/fd"].map(|path| fs::read_dir(path).expect("procfs").count());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let before = counts();
        for round in 0..100 {
            let node = Node::temporary().await?;
            node.client().set("greeting", "hello").await?;
            if round % 2 == 0 {
                node.shutdown().await?;
            }
        }
        // The last client closes its socket in a task of this runtime, and procfs briefly lists a joined thread.
        let deadline = Instant::now() + Duration::from_secs(5);
        while counts() != before && Instant::now() < deadline {
            tokio::task::yield_now().await;
        }
        assert_eq!(counts(), before, "threads and file descriptors");
        Ok(())
    })
}

#[tokio::test]
async fn a_member_of_a_cluster_does_not_start_without_a_peer_address() -> TestResult {
    let _shared = PROCESS.read().await;
    let directory = tempfile::tempdir()?;
    let members =
        ("initial-cluster".to_owned(), "default=http://127.0.0.1:1,b=http://127.0.0.1:2".to_owned());
    let mut config = ServerConfig::from_layers(&Layers::load(&[members], &|_| None)?)?;
    config.data_dir = directory.path().join("data");
    bootstrap_directory(&config)?;

    let error = Node::builder(&config.data_dir).start().await.unwrap_err();
    assert!(format!("{error:?}").contains("no TCP address"), "{error:?}");
    Ok(())
}
