//! A job under `lograft lock`, `elect` or `register`: when all its processes are stopped, and what the exit code is.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use lograft_client::Client;
use lograft_harness::balancer::Balancer;
use lograft_harness::process::{Cluster, program};
use lograft_harness::{in_time, until};
use lograft_os::IS_LINUX;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};

/// One process of a job. It records SIGTERM, and keeps running until the test's directory is deleted.
const PART: &str = r#"trap "touch $1.terminated" TERM
touch "$1.started"
while [ -e part ]; do sleep 0.1; done"#;

/// A job that exits with 0 on SIGTERM. Its parts have the same group, another group, another session, and no parent.
/// They all share a lock on the file `running`.
const JOB: &str = r#"exec 9>running; flock 9
trap 'exit 0' TERM
sh part child &
timeout 1h sh part group &
setsid sh part session &
if [ -e with-orphan ]; then (env -i setsid /bin/sh part orphan &); fi
echo "$LOGRAFT_LOCK_LEASE $PPID" >ids.new; mv ids.new ids
until [ -e finish ] || [ ! -e part ]; do sleep 0.1; done"#;

/// Only Linux finds a process whose parent has exited.
const PARTS: &[&str] =
    if IS_LINUX { &["child", "group", "session", "orphan"] } else { &["child", "group", "session"] };

struct Job {
    supervisor: Child,
    dir: TempDir,
}

impl Job {
    /// Runs a shell command in which `$LOGRAFT` is the program, and waits until `sh job` has started all its parts.
    async fn start(endpoints: &str, line: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("part"), PART).expect("a file");
        fs::write(dir.path().join("job"), JOB).expect("a file");
        if IS_LINUX {
            fs::write(dir.path().join("with-orphan"), "").expect("a file");
        }
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", &format!("exec {line}")]).current_dir(&dir).kill_on_drop(true);
        command.env("LOGRAFT", fs::canonicalize(program()).expect("the program"));
        command.env("LOGRAFT_ENDPOINTS", endpoints).stdin(Stdio::piped()).stdout(Stdio::null());
        command.stderr(File::create(dir.path().join("errors")).expect("a file"));

        let job = Self { supervisor: command.spawn().expect("the process starts"), dir };
        until("the job runs", async || job.has("ids") && job.all_parts("started")).await;
        job
    }

    fn has(&self, file: &str) -> bool {
        self.dir.path().join(file).exists()
    }

    fn all_parts(&self, state: &str) -> bool {
        PARTS.iter().all(|part| self.has(&format!("{part}.{state}")))
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).expect("a file")
    }

    fn lease(&self) -> u64 {
        self.read("ids").split(' ').next().expect("two ids").parse().expect("a lease")
    }

    fn watchdog(&self) -> Pid {
        let id = self.read("ids").split(' ').nth(1).expect("two ids").trim().parse().expect("a number");
        Pid::from_raw(id).expect("a process")
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.supervisor.id().expect("it runs").cast_signed()).expect("a process")
    }

    fn is_running(&self) -> bool {
        File::open(self.dir.path().join("running")).expect("a file").try_lock().is_err()
    }

    fn finish(&self) {
        fs::write(self.dir.path().join("finish"), "").expect("a file");
    }

    async fn exits(&mut self, code: i32) {
        let status = in_time("the supervisor's exit", self.supervisor.wait()).await.expect("a child");
        assert_eq!(status.code(), Some(code), "{}", self.read("errors"));
    }
}

fn connect(cluster: &Cluster) -> Client {
    Client::from(cluster.lograft())
}

async fn proxy_to(cluster: &Cluster) -> Balancer {
    Balancer::start(&[SocketAddr::from(([127, 0, 0, 1], cluster.nodes[0].client_port))]).await
}

#[tokio::test]
async fn a_revocation_stops_all_parts_of_a_job_and_is_a_failure() {
    let cluster = Cluster::start(1).await;
    for subcommand in ["lock job", "lock job --slots 2", "elect job me"] {
        let line = format!("$LOGRAFT {subcommand} --ttl 1h -- sh job");
        let mut job = Job::start(&cluster.nodes[0].endpoint(), &line).await;
        cluster.lograft().revoke(job.lease()).await.expect("the lease exists");
        job.exits(1).await;
        assert!(!job.is_running() && job.read("errors").contains("is lost"), "{}", job.read("errors"));
    }
}

#[tokio::test]
async fn a_job_on_a_terminal_or_in_a_container_is_stopped_too() {
    const CONTAINER: &str = "unshare --user --map-root-user --pid --fork --kill-child";
    let cluster = Cluster::start(1).await;
    // The shell outlives the lock, so that neither a hangup nor the end of the container stops the job.
    let script = "$LOGRAFT lock job --ttl 1h -- sh job; echo $? >code.new; mv code.new code; read -r _";
    let mut lines = vec![format!("script -qc '{script}' /dev/null")];
    if Command::new("sh")
        .args(["-c", &format!("{CONTAINER} true")])
        .status()
        .await
        .is_ok_and(|ran| ran.success())
        && IS_LINUX
    {
        // This container sees the `/proc` of the machine, which has other process ids.
        lines.push(format!("{CONTAINER} sh -c '{script}'"));
    }

    for line in lines {
        let job = Job::start(&cluster.nodes[0].endpoint(), &line).await;
        cluster.lograft().revoke(job.lease()).await.expect("the lease exists");
        until("the lock has exited", async || job.has("code")).await;
        assert_eq!((job.read("code").as_str(), job.is_running()), ("1\n", false), "{line}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_job_may_use_huge_pages_if_its_caller_may() {
    let cluster = Cluster::start(1).await;
    let line =
        "grep THP /proc/self/status >caller; $LOGRAFT lock job -- grep THP /proc/self/status >own; sh job";
    let job = Job::start(&cluster.nodes[0].endpoint(), &format!("sh -c '{line}'")).await;
    assert_eq!(job.read("own"), job.read("caller"));
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    CutOff,
    Paused,
    Killed,
    GroupKilled,
}

#[tokio::test]
async fn a_job_has_stopped_before_its_lease_expires() {
    let cluster = Cluster::start(1).await;
    let suffer = async |fault: Fault| {
        let name = format!("{fault:?}");
        let proxy = proxy_to(&cluster).await;
        let mut job = Job::start(&proxy.address, &format!("$LOGRAFT lock {name} -- sh job")).await;
        match fault {
            Fault::CutOff => proxy.set_stalled(true),
            Fault::Paused => kill_process(job.pid(), Signal::STOP).expect("it runs"),
            Fault::Killed => kill_process(job.pid(), Signal::KILL).expect("it runs"),
            Fault::GroupKilled => kill_process_group(job.pid(), Signal::KILL).expect("it runs"),
        }

        let _next = in_time("the lock", connect(&cluster).lock(&name).into_future()).await.expect("a lock");
        assert!(!job.is_running(), "{fault:?}: the job overlaps its successor");
        assert!(job.all_parts("terminated"), "{fault:?}: a part has had no SIGTERM");
        if matches!(fault, Fault::CutOff | Fault::Paused) {
            // A holder that was cut off may have exited, but is not reaped yet.
            let _ = kill_process(job.pid(), Signal::CONT);
            job.exits(1).await;
        }
    };
    let faults = [Fault::CutOff, Fault::Paused, Fault::Killed, Fault::GroupKilled];
    futures_util::future::join_all(faults.map(suffer)).await;
}

#[tokio::test]
async fn a_job_does_not_outlive_its_watchdog() {
    let cluster = Cluster::start(1).await;
    let mut job = Job::start(&cluster.nodes[0].endpoint(), "$LOGRAFT lock job --ttl 1h -- sh job").await;
    kill_process(job.watchdog(), Signal::KILL).expect("it runs");
    job.exits(1).await;
    assert!(!IS_LINUX || !job.is_running());
}

#[tokio::test]
async fn a_requested_stop_ends_all_parts_and_keeps_the_exit_code() {
    let cluster = Cluster::start(1).await;
    let mut job = Job::start(&cluster.nodes[0].endpoint(), "$LOGRAFT lock job --ttl 1h -- sh job").await;
    kill_process(job.pid(), Signal::TERM).expect("it runs");
    job.exits(0).await;
    assert!(!job.is_running() && job.all_parts("terminated"));

    // A registration waits for its service until it gets a second signal.
    let mut job =
        Job::start(&cluster.nodes[0].endpoint(), "$LOGRAFT register k v --drain 0s -- sh job").await;
    kill_process(job.pid(), Signal::TERM).expect("it runs");
    until("all parts have had SIGTERM", async || job.all_parts("terminated")).await;
    kill_process(job.pid(), Signal::TERM).expect("it runs");
    job.exits(0).await;
    assert!(!job.is_running());
    assert_eq!(connect(&cluster).count("").await, Ok(0));
}

#[tokio::test]
async fn a_job_that_loses_its_lock_while_it_is_stopping_is_killed_and_a_failure() {
    let cluster = Cluster::start(1).await;
    let mut job = Job::start(&cluster.nodes[0].endpoint(), "$LOGRAFT lock revoked --ttl 1h -- sh job").await;
    kill_process(job.pid(), Signal::TERM).expect("it runs");
    until("all parts have had SIGTERM", async || job.all_parts("terminated")).await;
    cluster.lograft().revoke(job.lease()).await.expect("the lease exists");
    job.exits(1).await;
    assert!(!job.is_running() && job.read("errors").contains("was terminated"), "{}", job.read("errors"));

    // This lease ends before the time that a job has to stop.
    let proxy = proxy_to(&cluster).await;
    let mut job = Job::start(&proxy.address, "$LOGRAFT lock cut-off --ttl 4s -- sh job").await;
    proxy.set_stalled(true);
    kill_process(job.pid(), Signal::TERM).expect("it runs");
    let _next = in_time("the lock", connect(&cluster).lock("cut-off").into_future()).await.expect("a lock");
    assert!(!job.is_running(), "the job overlaps its successor");
    job.exits(1).await;
}

#[tokio::test]
async fn what_a_normal_exit_leaves_running_is_not_signaled() {
    let cluster = Cluster::start(1).await;
    for subcommand in ["lock job", "register k v"] {
        let line = format!("$LOGRAFT {subcommand} --ttl 1h -- sh job");
        let mut job = Job::start(&cluster.nodes[0].endpoint(), &line).await;
        job.finish();
        job.exits(0).await;
        assert!(job.is_running() && !PARTS.iter().any(|part| job.has(&format!("{part}.terminated"))));
        assert_eq!(connect(&cluster).count("").await, Ok(0));
    }
}

#[tokio::test]
async fn a_job_that_finishes_before_it_learns_of_the_loss_is_a_failure() {
    let cluster = Cluster::start(1).await;
    let proxy = proxy_to(&cluster).await;
    let mut job = Job::start(&proxy.address, "$LOGRAFT lock job --ttl 1h -- sh job").await;
    proxy.set_stalled(true);
    cluster.lograft().revoke(job.lease()).await.expect("the lease exists");
    job.finish();
    until("the watchdog has exited", async || test_kill_process(job.watchdog()).is_err()).await;
    proxy.set_stalled(false);
    job.exits(1).await;
}

#[tokio::test]
async fn neither_an_election_nor_a_hung_node_ends_a_job() {
    let outlast = async |is_leader: bool, signal: Signal| {
        let cluster = Cluster::start(3).await;
        let failing = (cluster.leader().await + usize::from(!is_leader)) % 3;
        let mut endpoints = cluster.endpoints();
        endpoints.swap(0, failing);
        let mut job = Job::start(&endpoints.join(","), "$LOGRAFT lock job -- sh job").await;
        cluster.nodes[failing].signal(signal);

        // Once a lease that began after the failure has expired, that of the job must have been renewed.
        let other = Client::connect(&endpoints[1..].join(",")).expect("valid endpoints");
        let set = async || other.set("timer", "").ttl(Duration::from_secs(10)).await.is_ok();
        until("the cluster accepts writes", set).await;
        until("a TTL has passed", async || other.get("timer").await == Ok(None)).await;
        job.finish();
        job.exits(0).await;
    };
    tokio::join!(outlast(true, Signal::KILL), outlast(true, Signal::STOP), outlast(false, Signal::STOP));
}
