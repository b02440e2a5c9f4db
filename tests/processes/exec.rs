//! `lograft exec` without a rollout: what the program gets, and what leaves it running.

mod masks;
mod rollouts;

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;

use lograft_client::{Client, Options, RawClient};
use lograft_harness::process::{Cluster, command};
use lograft_harness::{TIMEOUT, in_time, until};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};

/// A cluster, and a directory in which commands run.
struct Lab {
    cluster: Cluster,
    client: Client,
    dir: TempDir,
}

/// A command in the background.
struct Running {
    process: Child,
    errors: PathBuf,
}

impl Lab {
    async fn start(nodes: usize) -> Self {
        let cluster = Cluster::start(nodes).await;
        // A test may kill any node.
        let options =
            Options { endpoints: cluster.endpoints(), command_timeout: TIMEOUT, ..Options::default() };
        let token = Some(cluster.root_token.clone());
        let client = Client::from(RawClient::new(&Options { token, ..options }).unwrap());
        Self { cluster, client, dir: tempfile::tempdir().unwrap() }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::from(command());
        command.args(shell_words::split(line).unwrap()).current_dir(&self.dir).kill_on_drop(true);
        command.env("LOGRAFT_ENDPOINTS", self.cluster.endpoints().join(",")).stdin(Stdio::null());
        command.env("LIMIT", "inherited").env("KEEP_DAYS", "inherited");
        command
    }

    /// Returns the exit code, stdout and stderr.
    async fn run(&self, line: &str) -> (i32, String, String) {
        let output = in_time(line, self.command(line).output()).await.unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    }

    async fn output(&self, line: &str) -> String {
        let (code, output, errors) = self.run(line).await;
        assert_eq!(code, 0, "{line}: {output}{errors}");
        output
    }

    async fn import(&self, prefix: &str, yaml: &str) {
        self.write("settings.yaml", yaml);
        self.output(&format!("import settings.yaml --prefix {prefix}")).await;
    }

    fn spawn(&self, name: &str, line: &str) -> Running {
        let errors = self.dir.path().join(format!("{name}.errors"));
        let mut command = self.command(line);
        command.stdout(Stdio::null()).stderr(File::create(&errors).unwrap());
        Running { process: command.spawn().unwrap(), errors }
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.dir.path().join(file), text).unwrap();
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    async fn eventually_reads(&self, file: &str, text: &str) {
        until(&format!("{file} has {text:?}"), async || self.read(file) == text).await;
    }
}

impl Running {
    fn errors(&self) -> String {
        fs::read_to_string(&self.errors).unwrap()
    }

    async fn eventually_reports(&self, text: &str) {
        until(&format!("it reports {text:?}"), async || self.errors().contains(text)).await;
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.process.id().unwrap().cast_signed()).unwrap(), signal).unwrap();
    }

    async fn code(&mut self) -> Option<i32> {
        in_time("the exit", self.process.wait()).await.unwrap().code()
    }
}

const SETTINGS: &str =
    "{limit: 10, keep_days: null, db: {host: \"a b\\n$é\", pool-size: 0.50}, tags: [x, 1]}";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_gets_its_settings_as_variables_and_its_exit_code_is_passed_on() {
    let lab = Lab::start(1).await;
    lab.import("app/", SETTINGS).await;
    lab.output("set canary/limit 20 --ttl 1h").await;

    let show = r#"sh -c 'echo "$LIMIT|${KEEP_DAYS-unset}|$DB_HOST|$DB_POOL_SIZE|$TAGS"; exit 42'"#;
    let shown = lab.run(&format!("exec --prefix app/ -- {show}")).await;
    assert_eq!(shown, (42, "10|unset|a b\n$é|0.50|[\"x\",1]\n".to_owned(), String::new()));
    let show = "sh -c 'echo $APP_LIMIT $LIMIT'";
    assert_eq!(
        lab.output(&format!("exec --prefix app/ --overrides canary/ --env-prefix APP_ -- {show}")).await,
        "20 inherited\n"
    );

    let exported = lab.output("export --prefix app/ --overrides canary/ --format properties").await;
    assert_eq!(
        exported,
        "db.host=a b\\n$\\u00E9\ndb.pool-size=0.50\nkeep_days=\nlimit=20\ntags[0]=x\ntags[1]=1\n"
    );
    let revision = lab.client.set("canary/limit", "30").await.unwrap() - 1;
    let past = lab
        .output(&format!(
            "export --prefix app/ --overrides canary/ --format env --upper-case --revision {revision}"
        ))
        .await;
    assert!(past.contains("\nLIMIT=20\n"), "{past}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_never_starts_on_settings_that_cannot_reach_it() {
    let lab = Lab::start(1).await;
    let long = "x".repeat(128 << 10);
    for (key, value) in [
        ("canary/limit", "1"),
        ("twice/db/host", "secret"),
        ("twice/db.host", "secret"),
        ("nul/a", "secret\0"),
        ("long/a", &long),
        ("loader/ld/preload", "secret"),
        ("proxy/https_proxy", "secret"),
        ("own/lograft/token", "secret"),
        ("fine/ld/sdk_key", "k"),
        ("fine/env", "prod"),
    ] {
        lab.client.set(key, value).await.unwrap();
    }
    for (flags, code, why) in [
        ("--prefix none/", 3, "no settings"),
        ("--prefix none/ --overrides canary/", 3, "no settings"),
        ("--prefix none/ --rollout none", 3, "no settings"),
        ("--prefix fine", 128, "end with a slash"),
        ("--prefix twice/", 3, "DB_HOST too"),
        ("--prefix nul/", 3, "NUL"),
        ("--prefix long/", 3, "at most 128 KiB"),
        ("--prefix loader/", 3, "--allow-env LD_PRELOAD"),
        ("--prefix proxy/ --keep-case", 3, "--allow-env https_proxy"),
        ("--prefix own/ --file app.env", 3, "--allow-env LOGRAFT_TOKEN"),
        ("--prefix fine/ --file app.conf", 128, "pass --format"),
        ("--prefix fine/ --file missing/app.yaml", 1, "cannot write"),
        ("--prefix fine/ --file missing/app.yaml --rollout fine", 1, "cannot write"),
        ("--prefix fine/ --file . --format yaml", 1, "not a regular file"),
        ("--prefix fine/ --file a.yaml --mirror-file ./a.yaml", 128, "different files"),
    ] {
        let (ended, output, errors) = lab.run(&format!("exec {flags} -- echo started")).await;
        assert_eq!((ended, &*output), (code, ""), "{flags}: {errors}");
        assert!(errors.contains(why) && !errors.contains("secret"), "{flags}: {errors}");
    }
    for flags in
        ["--prefix fine/", "--prefix proxy/ --allow-env HTTPS_PROXY", "--prefix loader/ --env-prefix APP_"]
    {
        assert_eq!(lab.output(&format!("exec {flags} -- echo started")).await, "started\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_follows_valid_changes_and_nothing_else_disturbs_the_program() {
    let mut lab = Lab::start(1).await;
    lab.import("app/", "limit: 1").await;
    // The program installs its handler only once the first change has arrived.
    let program = "echo start >>log; until grep -q 2 app.yaml; do sleep 0.05; done
        trap 'cat app.yaml >>log' USR1; trap 'exit 7' TERM; while [ -e log ]; do sleep 0.05; done";
    lab.write("program", program);
    let flags = "--prefix app/ --file app.yaml --mirror-file mirror";
    let mut exec = lab.spawn("exec", &format!("exec {flags} --signal USR1 -- sh program"));
    lab.eventually_reads("log", "start\n").await;
    assert_eq!(fs::metadata(lab.dir.path().join("app.yaml")).unwrap().permissions().mode() & 0o777, 0o600);
    lab.client.set("app/limit", "2").await.unwrap();
    lab.eventually_reads("log", "start\nlimit: 2\n").await;

    lab.client.set("app/limit/below", "3").await.unwrap();
    exec.eventually_reports("app/limit").await;
    lab.client.delete_prefix("app/").await.unwrap();
    exec.eventually_reports("no settings").await;
    lab.cluster.nodes[0].kill();
    exec.eventually_reports("not current").await;
    assert_eq!(lab.run("exec --prefix app/ -- echo started").await.1, "");
    assert_eq!(lab.output("exec --prefix app/ --mirror-file mirror -- printenv LIMIT").await, "2\n");

    lab.cluster.nodes[0].start();
    lab.cluster.heal("app/limit", "4").await;
    lab.eventually_reads("log", "start\nlimit: 2\nlimit: 4\n").await;
    exec.signal(Signal::TERM);
    assert_eq!(exec.code().await, Some(7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_of_the_file_that_has_failed_is_repeated() {
    let lab = Lab::start(1).await;
    lab.import("app/", "limit: 1").await;
    let folder = lab.dir.path().join("etc");
    fs::create_dir(&folder).unwrap();
    let program = "sh -c 'echo start >log; while [ -e log ]; do sleep 0.05; done'";
    let exec = lab.spawn("exec", &format!("exec --prefix app/ --file etc/app.yaml -- {program}"));
    lab.eventually_reads("log", "start\n").await;

    fs::remove_dir_all(&folder).unwrap();
    lab.client.set("app/limit", "2").await.unwrap();
    exec.eventually_reports("cannot write").await;
    fs::create_dir(&folder).unwrap();
    lab.eventually_reads("etc/app.yaml", "limit: 2\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_restarts_nothing_and_a_denial_only_deletes_the_mirror_file() {
    let lab = Lab::start(1).await;
    lab.import("app/", "limit: 1").await;
    let program = "sh -c 'echo $LIMIT >>log; while [ -e log ]; do sleep 0.05; done'";
    let mut exec = lab.spawn("exec", &format!("exec --prefix app/ --mirror-file mirror -- {program}"));
    lab.eventually_reads("log", "1\n").await;
    lab.client.set("app/limit", "2").await.unwrap();
    exec.eventually_reports("restart the program").await;

    lab.cluster.enable_auth().await;
    until("the mirror file is deleted", async || !lab.dir.path().join("mirror").exists()).await;
    assert_eq!(lab.read("log"), "1\n");
    fs::remove_file(lab.dir.path().join("log")).unwrap();
    assert_eq!(exec.code().await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs java and node: cargo test --test integration java_and_node -- --ignored"]
async fn java_and_node_read_their_settings_with_their_own_libraries() {
    let lab = Lab::start(1).await;
    lab.import("app/", r#"{db: {host: " é😀=\\#\n", port: 5432}, "a b": true}"#).await;
    let hex = "20c3a9f09f98803d5c230a";

    let java = r#"class App { public static void main(String[] arguments) throws Exception {
        var settings = new java.util.Properties();
        settings.load(new java.io.FileInputStream("app.properties"));
        var host = java.util.HexFormat.of().formatHex(settings.getProperty("db.host").getBytes("UTF-8"));
        System.out.println(host + " " + settings.get("db.port") + " " + settings.get("a b"));
    } }"#;
    lab.write("App.java", java);
    assert_eq!(
        lab.output("exec --prefix app/ --file app.properties -- java App.java").await,
        format!("{hex} 5432 true\n")
    );

    lab.write("env.js", "console.log(Buffer.from(process.env.DB_HOST).toString('hex'), process.env.A_B)");
    assert_eq!(lab.output("exec --prefix app/ -- node env.js").await, format!("{hex} true\n"));
    lab.write(
        "file.js",
        "const app = require('./app.json'); console.log(app.db.port + 1, app['a b'] === true)",
    );
    assert_eq!(lab.output("exec --prefix app/ --file app.json -- node file.js").await, "5433 true\n");
}
