//! Lock fencing: holders are paused (SIGSTOP) until their lease expires, while their commands keep writing.
//!
//! `LOGRAFT_STOPPED_HOLDERS=200 cargo test --test integration stopped_for_too_long -- --nocapture` is the long run.

#[cfg(target_os = "linux")]
mod jobs;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use lograft::client::{Client, Options, RawClient};
use lograft::proto::v1;
use lograft_harness::TIMEOUT;
use lograft_harness::process::{Cluster, program, run};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::{Instant, timeout};

/// The number of locks, each with its own holders.
const LOCKS: usize = 4;

/// A script that writes in a loop and prints each exit code, marked `late` if the file `$2` existed before the write.
const WRITER: &str = r#"trap 'echo ended; exit' TERM
echo $PPID >"$2.watchdog"
while :; do
    if [ -e "$2" ]; then when=late; else when=early; fi
    "$0" set "$1" "$LOGRAFT_LOCK_REVISION" --if-lease "$LOGRAFT_LOCK_LEASE" >/dev/null
    echo "$when $?"; sleep 0.03
done"#;

/// `lograft lock`, which runs [`WRITER`]. Dropping it kills both.
struct Holder {
    process: Child,
    reports: Lines<tokio::io::BufReader<ChildStdout>>,
    dir: TempDir,
}

impl Holder {
    /// Starts holders until one has written under the lock. On a slow machine the lease may expire first, so each
    /// failure doubles `ttl`.
    async fn start(endpoint: &str, name: &str, ttl: &mut Duration) -> Self {
        loop {
            let dir = tempfile::tempdir().expect("a directory");
            let [lease, wait] = [*ttl, 4 * *ttl].map(|duration| format!("{}ms", duration.as_millis()));
            let mut command = tokio::process::Command::new(program());
            command.args(["lock", name, "--ttl", &lease, "--command-timeout", &wait, "--"]);
            command.args(["sh", "-c", WRITER, program(), &value_of(name)]).arg(dir.path().join("late"));
            command.env("LOGRAFT_ENDPOINTS", endpoint).process_group(0).kill_on_drop(true);
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
            let mut process = command.spawn().expect("the process starts");
            let reports = tokio::io::BufReader::new(process.stdout.take().expect("a pipe")).lines();
            let mut holder = Self { process, reports, dir };
            if holder.report("early 0").await.is_some() {
                return holder;
            }
            lengthen(ttl);
        }
    }

    /// Returns the writer's next output line with this prefix; `None` if the writer has exited.
    async fn report(&mut self, prefix: &str) -> Option<String> {
        let next = async {
            loop {
                let line = self.reports.next_line().await.expect("text").filter(|line| line != "ended")?;
                if line.starts_with(prefix) {
                    return Some(line);
                }
            }
        };
        timeout(TIMEOUT, next).await.expect("the writer reports or exits")
    }

    /// Signals `lograft lock` and its watchdog. While both are paused, nothing can terminate the writer.
    fn signal(&self, signal: Signal) {
        let pid = self
            .process
            .id()
            .and_then(|id| Pid::from_raw(id.cast_signed()))
            .expect("the process has not been reaped");
        let watchdog = std::fs::read_to_string(self.dir.path().join("late.watchdog")).expect("a file");
        let watchdog = Pid::from_raw(watchdog.trim().parse().expect("a number")).expect("a process");
        // The watchdog has exited if the lock was lost early.
        let _ = kill_process(watchdog, signal);
        kill_process(pid, signal).expect("the process has not been reaped");
    }
}

fn lengthen(ttl: &mut Duration) {
    *ttl *= 2;
    assert!(*ttl < TIMEOUT, "no holder keeps its lock");
}

fn value_of(name: &str) -> String {
    format!("{name}-value")
}

/// Pauses `count` holders in turn, each until its successor has written and its own writer has tried a late write.
/// Returns the number of writes in the key's history.
async fn stop_holders(endpoint: String, name: String, count: usize) -> usize {
    let mut ttl = Duration::from_millis(700);
    let mut stopped = 0;
    let mut holder = Holder::start(&endpoint, &name, &mut ttl).await;
    while stopped < count {
        holder.signal(Signal::STOP);
        let next = Holder::start(&endpoint, &name, &mut ttl).await;
        std::fs::write(holder.dir.path().join("late"), "").expect("a file");
        match holder.report("late").await {
            Some(report) => {
                assert_ne!(report, "late 0", "a holder wrote after its successor, without the lock");
                stopped += 1;
            }
            // The holder lost the lock before it was paused, so retry with a longer TTL.
            None => lengthen(&mut ttl),
        }
        holder.signal(Signal::CONT);
        timeout(TIMEOUT, holder.process.wait())
            .await
            .expect("the holder exits after losing its lock")
            .expect("a child");
        holder = next;
    }
    drop(holder);
    timeout(TIMEOUT, check_history(endpoint, value_of(&name))).await.expect("the history is read")
}

/// Checks that no holder wrote after a later one. Returns the number of writes.
async fn check_history(endpoint: String, key: String) -> usize {
    let options = Options { endpoints: vec![endpoint], command_timeout: TIMEOUT, ..Options::default() };
    let client = RawClient::new(&options).expect("a valid address");
    let last =
        client.get(v1::GetRequest { key: key.clone(), ..Default::default() }).await.expect("a node serves");
    let last = last.kv.expect("a holder has written").mod_revision;
    let mut watch =
        client.watch(v1::WatchRequest { key, from_revision: 1, no_coalesce: true, ..Default::default() });
    let mut holders: Vec<u64> = Vec::new();
    loop {
        let response = watch.next().await.expect("a node serves");
        let kvs = response.events.into_iter().flat_map(|event| event.kv);
        holders.extend(kvs.map(|kv| kv.value.parse::<u64>().expect("a revision")));
        if response.complete_revision >= last {
            assert!(holders.is_sorted(), "a holder wrote after its successor: {holders:?}");
            return holders.len();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_was_stopped_for_too_long_writes_nothing_more() {
    let stopped =
        std::env::var("LOGRAFT_STOPPED_HOLDERS").map_or(LOCKS, |count| count.parse().expect("a number"));
    let begun = Instant::now();
    let cluster = Cluster::start(3).await;
    let holders = (0..LOCKS).map(|index| {
        let endpoint = cluster.nodes[index % 3].endpoint();
        tokio::spawn(stop_holders(endpoint, format!("job{index}"), stopped.div_ceil(LOCKS)))
    });
    let mut changes = 0;
    for holder in holders.collect::<Vec<_>>() {
        changes += holder.await.expect("no late write");
    }
    println!(
        "\nsummary: stopped holders: {} paused past their lease's expiry, {changes} writes, 0 late writes in {:.0} s",
        stopped.div_ceil(LOCKS) * LOCKS,
        begun.elapsed().as_secs_f64()
    );
}

/// Builds a `lograft lock` command against the cluster's first node.
fn lock(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    let endpoint = cluster.nodes[0].endpoint();
    command.env("LOGRAFT_ENDPOINTS", endpoint).arg("lock").args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_that_times_out_runs_no_command() {
    let cluster = Cluster::start(1).await;
    let endpoints = vec![cluster.nodes[0].endpoint()];
    let client = RawClient::new(&Options { endpoints, ..Options::default() }).expect("a valid address");
    let held = Client::from(client.clone()).lock("job").ttl(TIMEOUT).await.expect("the lock is free");
    let given_up = lock(&cluster, &["job", "--command-timeout", "300ms", "--", "echo", "it ran"]).output();
    let given_up = given_up.expect("the process starts");
    assert_eq!((given_up.status.code(), &*given_up.stdout), (Some(7), &b""[..]), "{given_up:?}");
    let leases = client.leases(v1::LeaseListRequest::default()).await.expect("a list").leases;
    assert_eq!(leases.len(), 1, "a timed-out lock must revoke its lease");
    held.unlock().await.expect("released");
    let ran = lock(&cluster, &["job", "--command-timeout", "20s", "--", "echo", "it ran"]).output();
    assert_eq!(ran.expect("the process starts").stdout, b"it ran\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_does_not_outlive_the_lock_that_runs_it() {
    let cluster = Cluster::start(1).await;
    let script = "sleep 0.2; echo it runs; sleep 300; :";
    let mut holder = lock(&cluster, &["job", "--", "sh", "-c", script]).spawn().unwrap();
    let mut output = BufReader::new(holder.stdout.take().expect("a pipe"));
    let mut line = String::new();
    output.read_line(&mut line).expect("the process runs");
    assert_eq!(line, "it runs\n");
    holder.kill().expect("the process runs");
    holder.wait().expect("the process has exited");
    // The command holds the write end of the pipe, so this read returns only when the command has exited.
    let ended = tokio::task::spawn_blocking(move || output.read_line(&mut String::new()));
    assert_eq!(timeout(TIMEOUT, ended).await.expect("the process exits").unwrap().unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_killed_script_leaves_no_process_running_when_the_next_holder_starts() {
    let cluster = Cluster::start(1).await;
    let endpoint = format!("--endpoints=127.0.0.1:{}", cluster.nodes[0].client_port);
    // `setsid` detaches the command from any terminal that the test has.
    let mut holder = tokio::process::Command::new("setsid");
    holder.args(["--wait", program(), "lock", "job", &endpoint, "--", "sh", "-c", "sleep 300 & kill $$"]);
    // `output` returns only when every process that inherited the pipe has exited.
    let ended = timeout(TIMEOUT, holder.output())
        .await
        .expect("all child processes exit")
        .expect("the process starts");
    assert_eq!(ended.status.code(), Some(128 + 15));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alive_reports_lease_expiry_although_the_node_hangs() {
    let cluster = Cluster::start(1).await;
    let endpoint = format!("--endpoints=127.0.0.1:{}", cluster.nodes[0].client_port);
    assert_eq!(run(&["lease", "grant", "3s", "--id=7", &endpoint]).0, 0);
    let mut keeper = tokio::process::Command::new(program());
    keeper.args(["lease", "keep-alive", "7", "--command-timeout=1h", &endpoint]).kill_on_drop(true);
    let mut keeper =
        keeper.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the process starts");
    keeper.stdout.as_mut().expect("a pipe").read_u8().await.expect("the first keep-alive is printed");
    cluster.nodes[0].freeze();
    let ended =
        timeout(TIMEOUT, keeper.wait_with_output()).await.expect("keep-alive exits on expiry").unwrap();
    assert!(String::from_utf8_lossy(&ended.stderr).contains("not renewed in time"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_keys_of_a_lease_are_shown() {
    let cluster = Cluster::start(1).await;
    let endpoint = cluster.nodes[0].endpoint();
    let client = RawClient::new(&Options { endpoints: vec![endpoint.clone()], ..Options::default() })
        .expect("a valid address");
    let lease = Client::from(client.clone()).lease(TIMEOUT).await.expect("granted");
    for hundred in 0..21 {
        let set = |at| v1::SetRequest {
            key: format!("key/{hundred}/{at}"),
            lease: lease.id(),
            ..Default::default()
        };
        let success = (0..100).map(|at| v1::Op { op: Some(v1::op::Op::Set(set(at))) }).collect();
        client.txn(v1::TxnRequest { success, ..Default::default() }).await.expect("attached");
    }
    let (code, shown, errors) =
        run(&["lease", "ttl", &lease.id().to_string(), "--keys", "--endpoints", &endpoint]);
    assert_eq!((code, shown.matches("key/").count()), (0, 2100), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registered_key_exists_while_its_command_runs() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let register = |key: &str, script: &str| {
        let mut command = tokio::process::Command::new(program());
        command.args([
            "register",
            key,
            "up",
            "--ttl",
            "1h",
            "--drain",
            "0s",
            "--",
            "sh",
            "-c",
            script,
            program(),
        ]);
        command.env("LOGRAFT_ENDPOINTS", node.endpoint()).stdout(Stdio::piped()).kill_on_drop(true);
        command.spawn().expect("the process starts")
    };
    let exit_code = async |mut child: Child| timeout(TIMEOUT, child.wait()).await.unwrap().unwrap().code();

    assert_eq!(exit_code(register("", "exit 42")).await, Some(3), "a refused key runs no command");
    assert_eq!(exit_code(register("k", r#""$0" get k --fail && exit 42"#)).await, Some(42));
    assert_eq!(node.get("k").await.expect("a read"), None);

    let mut service =
        register("k", r#"trap 'exec "$0" get k --fail' TERM; echo; while :; do sleep 0.1; done"#);
    service.stdout.as_mut().expect("a pipe").read_u8().await.expect("the command runs");
    node.delete("k").await.expect("a deletion");
    node.eventually_gets("k", |value| value == Some("up")).await;
    kill_process(Pid::from_raw(service.id().unwrap().cast_signed()).unwrap(), Signal::TERM).unwrap();
    assert_eq!(exit_code(service).await, Some(4), "the key is deleted before the command gets SIGTERM");
}
