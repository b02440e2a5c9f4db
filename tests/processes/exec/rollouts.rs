//! `lograft exec --rollout` with real programs. The rules themselves are tested beside their code.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_harness::auth::{role, set_user};
use lograft_harness::{free_ports, pause, until};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{Lab, Running};

/// Answers each connection with its value. It stops at once on SIGTERM, so only the drain protects a request. The value
/// `crash` ends it after it has passed its first check.
const SERVER: &str = r#"
use IO::Socket::INET;
my ($port, $value) = ($ARGV[0], $ENV{VALUE});
open(my $log, ">>", "starts"); print $log "$value\n"; close $log;
my $server = IO::Socket::INET->new(LocalAddr => "127.0.0.1:$port", Listen => 128, ReuseAddr => 1) or die;
$SIG{PIPE} = "IGNORE";
while (my $client = $server->accept) {
    print $client $value; close $client;
    exit 1 if $value eq "crash";
}"#;

/// Records each start, and is healthy unless its value is `sick` or has been revoked.
const PROGRAM: &str = r#"trap 'rm "$1.value"; exit' TERM
echo "$VALUE" >"$1.value"; echo "$1 $VALUE" >>starts
while [ -e starts ]; do sleep 0.05; done"#;

const QUICK: &str = "--prefix app/ --rollout app --check-interval 100ms --min-healthy 500ms";

impl Lab {
    fn server(&self, port: u16) -> Running {
        // On a busy machine, the default TTL and timeout would unlist a healthy instance.
        let check = format!("--check tcp://127.0.0.1:{port} --check-timeout 30s");
        let flags = format!("--register services/{port} {port} --ttl 1m {check}");
        self.spawn(&port.to_string(), &format!("exec {QUICK} {flags} -- perl server.pl {port}"))
    }

    fn instance(&self, name: &str, flags: &str) -> Running {
        self.write("program", PROGRAM);
        let check = format!("'grep -vx sick {name}.value && test ! -e revoked.$(cat {name}.value)'");
        self.spawn(
            name,
            &format!("exec {QUICK} --instance {name} --check {check} {flags} -- sh program {name}"),
        )
    }

    async fn finishes_with(&self, instances: usize) {
        let finished = format!("finished: {instances} of {instances} ");
        until(&finished, async || self.run("rollout status app").await.1.starts_with(&finished)).await;
    }

    /// Waits for a stop, and returns its reason.
    async fn stops(&self) -> String {
        let (code, output, errors) = self.run("rollout status app --wait").await;
        assert_eq!(code, 1, "{output}{errors}");
        errors
    }

    fn starts_on(&self, value: &str) -> usize {
        self.read("starts").lines().filter(|line| line.split(' ').next_back() == Some(value)).count()
    }
}

/// Calls the listed instances in turn until `is_done`, and never retries. Returns the number of requests.
async fn gateway(mirror: lograft_client::Mirror, is_done: &AtomicBool) -> usize {
    let mut requests = 0;
    while !is_done.load(Ordering::Relaxed) {
        let listed = mirror.snapshot();
        assert!(listed.len() >= 4, "only {} instances are listed", listed.len());
        for entry in listed.iter() {
            let mut stream =
                TcpStream::connect(format!("127.0.0.1:{}", entry.text().unwrap())).await.unwrap();
            let mut value = String::new();
            stream.read_to_string(&mut value).await.unwrap();
            assert!(!["", "crash"].contains(&&*value), "{value:?}");
            requests += 1;
        }
        pause().await;
    }
    requests
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_lose_no_request_and_a_bad_one_reaches_one_instance() {
    let mut lab = Lab::start(3).await;
    lab.write("server.pl", SERVER);
    lab.client.set("app/value", "1").await.unwrap();
    let ports = free_ports(6);
    let mut servers: Vec<_> = ports[..5].iter().map(|port| lab.server(*port)).collect();
    lab.finishes_with(5).await;
    let mirror = lab.client.mirror("services/").await.unwrap();
    until("all are listed", async || mirror.snapshot().len() == 5).await;

    let is_done = AtomicBool::new(false);
    let deploy = async {
        let revision = lab.client.set("app/value", "crash").await.unwrap();
        until("the change is tried", async || lab.starts_on("crash") == 1).await;
        servers.push(lab.server(ports[5]));
        let why = lab.stops().await;
        assert!(
            why.contains(&format!("revision {revision} has failed")) && why.contains("exit status: 1"),
            "{why}"
        );
        until("both run the good settings", async || lab.starts_on("1") == 7).await;

        lab.client.set("app/value", "2").await.unwrap();
        until("the change is tried", async || lab.starts_on("2") == 1).await;
        let leader = lab.cluster.leader().await;
        lab.cluster.nodes[leader].kill();
        lab.output("rollout status app --wait").await;
        assert_eq!([lab.starts_on("crash"), lab.starts_on("2")], [1, 6]);
        is_done.store(true, Ordering::Relaxed);
    };
    assert!(tokio::join!(gateway(mirror, &is_done), deploy).0 > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attempt_that_ends_its_process_has_failed_and_the_mirror_file_keeps_proven_settings() {
    let mut lab = Lab::start(1).await;
    lab.client.set("app/value", "good").await.unwrap();
    let flags = "--mirror-file mirror --ttl 2s";
    let mut first = lab.instance("a", flags);
    lab.finishes_with(1).await;

    lab.client.set("app/value", "sick").await.unwrap();
    until("the change is tried", async || lab.starts_on("sick") == 1).await;
    first.signal(Signal::KILL);
    first.code().await;
    let mut second = lab.instance("a", flags);
    assert!(lab.stops().await.contains("killed or cut off"));
    until("it runs the good settings", async || lab.starts_on("good") == 2).await;
    assert_eq!(lab.starts_on("sick"), 1);

    lab.output("rollout retry app").await;
    until("the change is tried again", async || lab.starts_on("sick") == 2).await;
    second.signal(Signal::TERM);
    second.code().await;
    assert!(lab.stops().await.contains("stopped before it became healthy"));
    assert!(!lab.output("get --prefix rollouts/").await.contains("sick"));

    lab.cluster.nodes[0].kill();
    let _third = lab.instance("a", flags);
    until("it starts during the outage", async || lab.starts_on("good") == 3).await;
    lab.cluster.nodes[0].start();
    lab.cluster.heal("app/value", "better").await;
    lab.finishes_with(1).await;
    assert_eq!([lab.starts_on("sick"), lab.starts_on("better")], [2, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_override_stops_its_own_instance_and_a_hidden_change_restarts_nothing() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "1").await.unwrap();
    lab.client.set("canary/value", "own").await.unwrap();
    let flags = "--overrides canary/ --start-timeout 3s";
    let mut canary = lab.instance("canary", flags);
    let _other = lab.instance("other", "");
    lab.finishes_with(2).await;
    lab.client.set("app/value", "2").await.unwrap();
    lab.output("rollout status app --wait").await;
    assert_eq!([lab.starts_on("own"), lab.starts_on("2")], [1, 1]);

    lab.client.set("canary/value", "sick").await.unwrap();
    assert!(lab.stops().await.contains("canary is held"));
    canary.signal(Signal::TERM);
    canary.code().await;
    let _canary = lab.instance("canary", flags);
    until("it starts on its last good override", async || lab.starts_on("own") == 3).await;

    lab.client.set("app/value", "3").await.unwrap();
    lab.stops().await;
    assert_eq!(lab.read("other.value"), "3\n");
    lab.client.delete("canary/value").await.unwrap();
    lab.output("rollout status app --wait").await;
    assert_eq!(lab.read("canary.value"), "3\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unhealthy_instances_take_a_new_password_without_a_turn() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "old").await.unwrap();
    let _instances = ["a", "b"].map(|name| lab.instance(name, ""));
    lab.finishes_with(2).await;
    let _turn = lab.client.lock("rollouts/app/turn").await.unwrap();

    lab.write("revoked.old", "");
    until("both are unhealthy", async || {
        lab.output("rollout status app").await.matches("  unhealthy").count() == 2
    })
    .await;
    lab.client.set("app/value", "new").await.unwrap();
    lab.output("rollout status app --wait").await;
    assert_eq!(lab.starts_on("new"), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signal_replaces_the_restart_in_both_directions() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "good").await.unwrap();
    let program = "trap 'cp app.env loaded; cat loaded >>log' USR1; cp app.env loaded; echo start >>log
        while [ -e log ]; do sleep 0.05; done";
    lab.write("program", program);
    let flags = "--file app.env --signal USR1 --check 'grep =good loaded' --start-timeout 3s";
    let _instance = lab.spawn("a", &format!("exec {QUICK} {flags} -- sh program"));
    lab.finishes_with(1).await;

    lab.client.set("app/value", "bad").await.unwrap();
    lab.stops().await;
    lab.eventually_reads("log", "start\nVALUE=bad\nVALUE=good\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_its_signal_does_not_heal_is_restarted() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "good").await.unwrap();
    let program = "trap 'cp app.env loaded; trap : USR1' USR1; cp app.env loaded; cat loaded >>log
        while [ -e log ]; do sleep 0.05; done";
    lab.write("program", program);
    let flags = "--file app.env --signal USR1 --check 'grep =good loaded' --start-timeout 3s";
    let instance = lab.spawn("a", &format!("exec {QUICK} {flags} -- sh program"));
    lab.finishes_with(1).await;
    lab.client.set("app/value", "bad").await.unwrap();
    lab.eventually_reads("log", "VALUE=good\nVALUE=good\n").await;

    lab.write("loaded", "");
    instance.eventually_reports("the program is unhealthy").await;
    lab.client.set("app/value", "good2").await.unwrap();
    lab.eventually_reads("log", "VALUE=good\nVALUE=good\nVALUE=good2\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_cannot_be_written_stops_the_rollout_but_not_the_program() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "1").await.unwrap();
    let folder = lab.dir.path().join("etc");
    fs::create_dir(&folder).unwrap();
    let program = "sh -c 'cat etc/app.env >>log; while [ -e log ]; do sleep 0.05; done'";
    let flags = "--file etc/app.env --check true --register services/a a --drain 100ms";
    let _instance = lab.spawn("a", &format!("exec {QUICK} {flags} -- {program}"));
    lab.finishes_with(1).await;
    let listed = lab.client.get("services/a").await.unwrap().unwrap().revision();

    fs::remove_dir_all(&folder).unwrap();
    lab.client.set("app/value", "2").await.unwrap();
    assert!(lab.stops().await.contains("cannot write"));
    assert_eq!(lab.client.get("services/a").await.unwrap().unwrap().revision(), listed);

    fs::create_dir(&folder).unwrap();
    lab.output("rollout retry app").await;
    lab.eventually_reads("log", "VALUE=1\nVALUE=2\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mirror_file_never_keeps_settings_that_have_only_begun_to_pass() {
    let mut lab = Lab::start(1).await;
    lab.client.set("app/value", "good").await.unwrap();
    lab.output("exec --prefix app/ --mirror-file mirror -- true").await;
    lab.client.set("app/value", "new").await.unwrap();
    let flags = "--rollout app --mirror-file mirror --check-interval 50ms --min-healthy 1h";
    let program = "sh -c 'until [ $(cat checks | wc -l) -gt 3 ]; do sleep 0.05; done'";
    lab.output(&format!("exec --prefix app/ {flags} --check 'echo >>checks' -- {program}")).await;

    lab.cluster.nodes[0].kill();
    assert_eq!(lab.output("exec --prefix app/ --mirror-file mirror -- printenv VALUE").await, "good\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mirror_file_never_keeps_settings_that_were_only_forced_on_a_program() {
    let mut lab = Lab::start(1).await;
    lab.client.set("app/value", "good").await.unwrap();
    let mut instance = lab.instance("a", "--mirror-file mirror");
    lab.finishes_with(1).await;
    lab.write("revoked.good", "");
    instance.eventually_reports("the program is unhealthy").await;
    lab.client.set("app/value", "sick").await.unwrap();
    until("the change is forced", async || lab.starts_on("sick") == 1).await;
    instance.signal(Signal::TERM);
    instance.code().await;

    lab.cluster.nodes[0].kill();
    assert_eq!(lab.output("exec --prefix app/ --mirror-file mirror -- printenv VALUE").await, "good\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_program_without_a_check_is_listed_only_after_a_while() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "1").await.unwrap();
    lab.write("program", PROGRAM);
    let flags = "--prefix app/ --rollout app --min-healthy 2s --register services/a a --drain 100ms";
    let _instance = lab.spawn("a", &format!("exec {flags} -- sh program a"));
    lab.finishes_with(1).await;

    let changed_at = Instant::now();
    let revision = lab.client.set("app/value", "2").await.unwrap();
    let is_listed =
        async || lab.client.get("services/a").await.unwrap().is_some_and(|key| key.revision() > revision);
    until("it is listed again", is_listed).await;
    assert!(changed_at.elapsed() >= Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn past_settings_are_read_by_the_schema_and_a_wait_outlasts_an_outage() {
    let mut lab = Lab::start(1).await;
    lab.write("schema.json", r#"{"properties": {"value": {"type": "string"}}}"#);
    lab.output("schema set app/ schema.json").await;
    lab.client.set("app/value", "1").await.unwrap();
    let _first = lab.instance("a", "");
    lab.finishes_with(1).await;
    let turn = lab.client.lock("rollouts/app/turn").await.unwrap();
    lab.client.set("app/value", "2").await.unwrap();
    let file = lab.output("exec --prefix app/ --rollout app --file app.json -- cat app.json").await;
    assert!(file.contains(r#""value": "1""#), "{file}");

    let mut job = lab.spawn("job", "rollout status app --wait --command-timeout 2s");
    job.eventually_reports("instances are current").await;
    lab.cluster.nodes[0].kill();
    job.eventually_reports("127.0.0.1").await;
    lab.cluster.nodes[0].start();
    drop(turn);
    assert_eq!(job.code().await, Some(0), "{}", job.errors());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_ends_all_that_the_program_has_left() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "1").await.unwrap();
    // Its child ignores SIGTERM, and keeps a lock that the next start needs.
    let program = r#"exec 9>lock; flock -n 9 || exit 9; trap '' TERM
        while [ -e program ]; do sleep 0.05; done &
        echo "$VALUE" >>starts; [ "$VALUE" != crash ] && wait"#;
    lab.write("program", program);
    let _instance = lab
        .spawn("a", "exec --prefix app/ --rollout app --min-healthy 3s --stop-timeout 200ms -- sh program");
    lab.finishes_with(1).await;
    lab.client.set("app/value", "crash").await.unwrap();
    lab.eventually_reads("starts", "1\ncrash\n1\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_instance_finds_the_good_settings_as_long_as_the_history_has_them() {
    let lab = Lab::start(1).await;
    lab.client.set("app/value", "good").await.unwrap();
    let _first = lab.instance("a", "--start-timeout 3s");
    lab.finishes_with(1).await;
    let before = lab.client.set("unrelated", "").await.unwrap();
    let after = lab.client.set("app/value", "sick").await.unwrap();
    lab.stops().await;

    for (oldest, value) in [(before, "good\n"), (after, "sick\n")] {
        lab.client.raw().compact(oldest).await.unwrap();
        assert_eq!(lab.output("exec --prefix app/ --rollout app -- printenv VALUE").await, value);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_does_not_start_without_the_use_of_its_keys() {
    let lab = Lab::start(1).await;
    for key in ["app/value", "staging/value", "rollouts/taken/record"] {
        lab.client.set(key, "1").await.unwrap();
    }
    let _running = lab.instance("a", "");
    lab.finishes_with(1).await;
    for (flags, why) in [
        ("--prefix staging/ --rollout app", "choose another name"),
        ("--prefix app/ --rollout taken", "not written by a rollout"),
        ("--prefix rollouts/ --rollout app", "overlap"),
    ] {
        let (_, output, errors) = lab.run(&format!("exec {flags} -- echo started")).await;
        assert!(output.is_empty() && errors.contains(why), "{flags}: {errors}");
    }
    assert!(lab.run("rollout status typo --wait").await.2.contains("there is no rollout"));

    let token = lab.cluster.add_user("service", "app/").await;
    lab.write("token", &token);
    let mut both = role("deployed", "app/");
    both.keys.extend(role("", "rollouts/app/").keys);
    let deployed = lograft_client::token::new();
    set_user(lab.client.raw(), both, &deployed).await;
    lab.write("deployed", &deployed);
    lab.cluster.enable_auth().await;
    for (flags, expected) in [
        ("--token-file token", ""),
        ("--token-file deployed --register services/a a", ""),
        ("--token-file deployed", "started\n"),
    ] {
        let (_, output, errors) =
            lab.run(&format!("exec --prefix app/ --rollout app {flags} -- echo started")).await;
        assert_eq!(output, expected, "{flags}: {errors}");
    }
}
