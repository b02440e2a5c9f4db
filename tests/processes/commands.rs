//! Everyday work on the command line: conditional writes, `edit`, deleting a prefix, debounced watches,
//! registrations, and the lists of locks and leases.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::Duration;

use lograft_client::Client;
use lograft_fuzz_helpers::sized;
use lograft_harness::process::{Cluster, program, run};
use lograft_harness::{TIMEOUT, pause, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

const ERROR: i32 = 1;
const NO_SUCH_KEY: i32 = 4;
const INTERRUPTED: i32 = 5;
const CONDITION_FAILED: i32 = 8;

/// A single node, and a shell in which `lograft` is its client.
pub(super) struct Shell {
    pub(super) client: Client,
    endpoint: String,
    /// The working directory, and the one for temporary files.
    dir: TempDir,
    cluster: Cluster,
}

impl Shell {
    pub(super) async fn start() -> Self {
        let mut cluster = Cluster::new(1);
        // On a busy machine, applying a large batch takes longer than the default timeout.
        cluster.nodes[0].add_flags(&[("request-timeout", "60s")]);
        cluster.nodes[0].start();
        cluster.ready().await;
        let endpoint = cluster.nodes[0].endpoint();
        let client = Client::builder().endpoints(&endpoint).timeout(TIMEOUT).build().expect("valid options");
        let dir = tempfile::tempdir().expect("a directory");
        let link = dir.path().join("lograft");
        std::os::unix::fs::symlink(fs::canonicalize(program()).expect("the program"), link).expect("a link");
        Self { client, endpoint, dir, cluster }
    }

    pub(super) fn spawn(&self, script: &str) -> Child {
        let path = format!("{}:{}", self.dir.path().display(), std::env::var("PATH").expect("a PATH"));
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(&self.dir).env_clear().kill_on_drop(true);
        command.env("PATH", path).env("TMPDIR", self.dir.path()).env("LOGRAFT_ENDPOINTS", &self.endpoint);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("sh starts")
    }

    /// Runs a script that must exit with `code`. Returns its stdout and stderr.
    pub(super) async fn exits(&self, code: i32, script: &str) -> (String, String) {
        let ended = timeout(TIMEOUT, self.spawn(script).wait_with_output()).await;
        let ended = ended.expect("the script exits").expect("a child of this process");
        let [output, errors] =
            [ended.stdout, ended.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
        assert_eq!(ended.status.code(), Some(code), "{script}: {output}{errors}");
        (output, errors)
    }

    pub(super) async fn ok(&self, script: &str) -> String {
        self.exits(0, script).await.0
    }

    pub(super) async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -w json")).await).expect("one JSON document")
    }

    pub(super) async fn value(&self, key: &str) -> String {
        self.ok(&format!("lograft get {key} --value-file -")).await
    }

    /// Creates `count` keys with a prefix, attached to `lease` unless that is 0.
    async fn fill(&self, prefix: &str, count: usize, lease: u64) {
        let keys: Vec<_> = (0..count).map(|number| format!("{prefix}{number:06}")).collect();
        for keys in keys.chunks(128) {
            let txn = keys.iter().fold(self.client.txn(), |txn, key| txn.set_with_lease(key, "v", lease));
            txn.await.expect("the node accepts writes");
        }
    }

    /// The drafts that `edit` has left behind.
    pub(super) fn drafts(&self) -> Vec<std::path::PathBuf> {
        let files = fs::read_dir(&self.dir).expect("a directory").map(|file| file.expect("an entry"));
        let drafts = files.filter(|file| file.file_name().to_string_lossy().starts_with("lograft-"));
        drafts.map(|file| file.path()).collect()
    }
}

#[track_caller]
pub(super) fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{text:?} does not contain {part:?}");
    }
}

/// The command that `text` suggests.
#[track_caller]
fn suggested(text: &str) -> &str {
    text.split_once("to undo this, run: ").unwrap_or_else(|| panic!("no command in {text:?}")).1.trim_end()
}

#[tokio::test]
async fn a_prefix_may_be_given_as_in_etcdctl() {
    let shell = Shell::start().await;
    shell.ok("lograft set a/1 one && lograft set a/2 two && lograft set b three").await;
    for line in ["ls a/", "list a/ --prefix", "list --prefix a/", "get --prefix a/", "get a/ --prefix"] {
        assert_eq!(shell.ok(&format!("lograft {line}")).await, "a/1\none\na/2\ntwo\n", "{line}");
    }
    assert_eq!(shell.ok("lograft get '' --prefix --keys-only").await, "a/1\na/2\nb\n");
    assert_eq!(shell.ok("lograft get a/ --prefix --print-value-only --revision 2").await, "one\n");
    shell.exits(NO_SUCH_KEY, "lograft get c/ --prefix --fail").await;
    assert_eq!(
        shell.ok("lograft watch a/ --prefix --initial --once").await,
        "SET\na/1\none\nSET\na/2\ntwo\n"
    );
    assert_eq!(shell.ok("lograft delete a/ && lograft delete a/ --prefix").await, "0\n2\n");
}

#[tokio::test]
async fn every_failed_condition_has_the_same_exit_code() {
    let shell = Shell::start().await;
    shell.ok("lograft set k 10").await;
    for line in [
        "lograft set k 20 --if-mod-revision 0",
        "lograft set k 20 --if-value 11",
        "lograft set k 20 --if-value 11 --ttl 1h",
        "lograft set missing 20 --if-value ''",
        "lograft set k 20 --if-lease 7",
        "lograft set k 20 --if-lease 7 --if-value 10",
        "lograft del k --if-mod-revision 1",
        "lograft del k --if-mod-revision 1 -w json",
        r"printf 'value(k) = 11\n\nput k 20' | lograft txn",
        r#"echo '{"if_lease":7,"success":[{"delete":{"key":"k"}}]}' | lograft txn"#,
    ] {
        let (_, errors) = shell.exits(CONDITION_FAILED, line).await;
        assert_eq!(errors.lines().count(), 1, "{line}: {errors}");
    }
    shell.exits(ERROR, "lograft set k 20 --lease 7").await;
    assert_eq!(
        shell.ok("lograft ls && lograft lease list").await,
        "k\n10\n",
        "no key or lease is left behind"
    );

    let line = "lograft set k 20 --if-value 10 --prev-kv --request-id once";
    assert_eq!(shell.ok(&format!("{line} && {line}")).await, "OK\nk\n10\n".repeat(2));
    assert_eq!(shell.json("lograft set k 30 --if-value 20").await["header"]["revision"], 4);
}

#[tokio::test]
async fn a_key_with_a_ttl_expires() {
    let shell = Shell::start().await;
    let mut changes = shell.client.watch("k").start().await.expect("a watch");
    for line in ["lograft set k v --ttl 1s", r"printf '\nput k v --ttl 1s' | lograft txn"] {
        shell.ok(line).await;
        for expected in ["Set", "Delete"] {
            let change = timeout(TIMEOUT, changes.next()).await.expect("the key expires");
            assert_contains(&format!("{change:?}"), &[expected]);
        }
    }
}

#[tokio::test]
async fn edit_saves_only_a_changed_value_and_keeps_the_lease() {
    let shell = Shell::start().await;
    assert_eq!(shell.ok("EDITOR='echo 10 >' lograft edit new").await, "OK\n");
    assert_eq!(shell.value("new").await, "10", "the editor's newline is removed");
    shell.ok(r#"EDITOR='printf "\r\n" >>' lograft edit new"#).await;
    assert_eq!(shell.value("new").await, "10", "a CRLF is removed as a whole");
    shell.ok(r"printf 'a\n' | lograft set k --ttl 1h").await;
    let before = shell.client.get("k").await.expect("a read").expect("the key");
    assert_eq!(shell.json("VISUAL=true EDITOR=false lograft edit k").await["changed"], false);
    shell.exits(ERROR, "EDITOR=false lograft edit k").await;
    // Ctrl-C reaches `lograft` and the shell too, but is meant for the editor.
    shell.ok("EDITOR='kill -INT $PPID $$; echo b >>' lograft edit k").await;
    let after = shell.client.get("k").await.expect("a read").expect("the key");
    assert_eq!((after.value(), after.version(), after.lease()), (&b"a\nb\n"[..], 2, before.lease()));
    assert!(shell.drafts().is_empty(), "{:?}", shell.drafts());
}

#[tokio::test]
async fn edit_keeps_the_draft_if_it_cannot_save() {
    let shell = Shell::start().await;
    for (editor, code, reason) in [
        ("lograft set app/k.json theirs; echo mine >", CONDITION_FAILED, "was changed at revision"),
        ("lograft del app/k.json; echo mine >", CONDITION_FAILED, "was deleted"),
        ("echo mine >$1; false", ERROR, "the editor"),
    ] {
        shell.ok("lograft set app/k.json old --ttl 1h").await;
        let (_, errors) = shell.exits(code, &format!("EDITOR='{editor}' lograft edit app/k.json")).await;
        let [draft] = &shell.drafts()[..] else { panic!("one draft is kept: {errors}") };
        assert_contains(&errors, &[reason, &draft.display().to_string(), "k.json\n"]);
        assert_eq!(fs::read_to_string(draft).expect("the draft"), "mine");
        assert_eq!(fs::metadata(draft).expect("the draft").permissions().mode() & 0o777, 0o600);
        assert!(!shell.ok("lograft ls").await.contains("mine"));
        fs::remove_file(draft).expect("the draft");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn edit_asks_before_it_replaces_valid_json_with_invalid_json() {
    let shell = Shell::start().await;
    // The editor makes the mistake, and corrects it if it finds it.
    let editor = "if grep -q ten $1; then echo 11 >$1; else echo ten >$1; fi";
    fs::write(shell.dir.path().join("editor"), editor).expect("a script");
    let edit = "EDITOR='sh editor' lograft edit limit";
    let in_terminal = format!("script -qec \"{edit}\" /dev/null");
    for (script, answer, code, value) in [
        (edit, "s\n", 3, "10"),
        (&format!("{edit} --yes"), "", 0, "ten"),
        (&in_terminal, "\n", 0, "11"),
        (&in_terminal, "what?\ns\n", 0, "ten"),
        (&in_terminal, "q\n", INTERRUPTED, "10"),
    ] {
        shell.ok("lograft set limit 10").await;
        let mut editing = shell.spawn(script);
        let mut keyboard = editing.stdin.take().expect("a pipe");
        keyboard.write_all(answer.as_bytes()).await.expect("a pipe");
        let ended = timeout(TIMEOUT, editing.wait_with_output()).await.expect("it exits").expect("a child");
        assert_eq!((ended.status.code(), &*shell.value("limit").await), (Some(code), value), "{ended:?}");

        let drafts = shell.drafts();
        assert_eq!(drafts.len(), usize::from(code != 0), "{script}");
        for draft in drafts {
            assert_eq!(fs::read_to_string(&draft).expect("the draft"), "ten");
            fs::remove_file(draft).expect("the draft");
        }
    }
}

#[tokio::test]
async fn whoami_prints_the_user_and_the_permissions() {
    let shell = Shell::start().await;
    assert_contains(&shell.ok("lograft whoami").await, &["authentication is disabled"]);
    shell.cluster.enable_auth().await;
    shell.exits(ERROR, "lograft whoami").await;
    let shown = shell.ok(&format!("LOGRAFT_TOKEN={} lograft whoami", shell.cluster.root_token)).await;
    assert!(shown.starts_with("root\nread: all keys\nwrite: all keys\nprivileges: operator"), "{shown}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn deleting_a_prefix_asks_on_a_terminal_and_prints_the_undo_command() {
    let shell = Shell::start().await;
    shell.ok("lograft set 'a b/1' one && lograft set 'a b/2' two").await;
    let (keys, summary) = shell.exits(0, "lograft del --prefix 'a b/' --dry-run").await;
    assert_eq!((&*keys, &*summary), ("a b/1\na b/2\n", "lograft: dry run: would delete 2 keys\n"));

    // `script` runs the command in a pseudo-terminal, and copies its output to stdout.
    let in_terminal = |flags| format!("script -qec \"lograft del --prefix 'a b/' {flags}\" /dev/null");
    for (answer, code, left) in [("n\n", INTERRUPTED, 2), ("y\n", 0, 0)] {
        let mut terminal = shell.spawn(&in_terminal(""));
        let mut keyboard = terminal.stdin.take().expect("a pipe");
        keyboard.write_all(answer.as_bytes()).await.expect("`script` reads stdin");
        let ended = timeout(TIMEOUT, terminal.wait_with_output()).await.expect("it exits").expect("a child");
        assert_contains(
            &String::from_utf8_lossy(&ended.stdout),
            &["Delete 2 keys with the prefix 'a b/'? [y/N]"],
        );
        assert_eq!(ended.status.code(), Some(code), "{ended:?}");
        assert_eq!(shell.client.count("a b/").await, Ok(left));
    }
    shell.ok("lograft undo --revision 4 --yes").await;
    let shown = shell.ok(&in_terminal("--yes")).await;
    assert!(!shown.contains("[y/N]"), "{shown}");
    shell.ok(&format!("{} --yes", suggested(&shown))).await;

    let (count, advice) = shell.exits(0, "lograft del --prefix 'a b/'").await;
    assert_eq!((&*count, suggested(&advice)), ("2\n", "lograft undo --prefix 'a b/' --revision 8"));
    assert_eq!(shell.exits(0, "lograft del --prefix 'a b/'").await, ("0\n".to_owned(), String::new()));
}

#[tokio::test]
async fn the_undo_command_covers_all_batches_or_is_not_offered() {
    let keys: usize = sized(5001, 50_001);
    let shell = Shell::start().await;
    shell.ok("lograft history keep 256MiB").await;
    shell.fill("big/", keys, 0).await;
    let (_, advice) = shell.exits(0, "lograft del --prefix big/ --command-timeout 60s").await;
    let plan = shell.json(&format!("{} --dry-run --command-timeout 60s", suggested(&advice))).await;
    assert_eq!(plan["total_keys"], keys, "{advice}");

    shell.ok("lograft history keep 1MiB").await;
    shell.fill("lost/", 5000, 0).await;
    let (count, advice) = shell.exits(0, "lograft del --prefix lost/ --command-timeout 60s").await;
    assert!(count == "5000\n" && advice.contains("cannot be undone") && !advice.contains("run:"), "{advice}");
}

#[tokio::test]
async fn a_change_that_could_not_be_undone_warns_beforehand() {
    const WARNING: &str = "cannot be undone: the history cannot keep the old values";
    let shell = Shell::start().await;
    shell.ok("lograft history keep 1MiB").await;
    for key in ["big/a", "big/b", "big/c", "small/a"] {
        shell.client.set(key, vec![b'v'; 400_000]).await.expect("a write");
    }
    let import = |keys: &str| format!("echo '{{{keys}}}' | lograft import - --prefix big/ --prune");
    let keeps_most = "lograft export --prefix big/ | head -n 2 | lograft import - --prefix big/ --prune";
    for (command, undoable) in [
        ("lograft del --prefix small/", true),
        ("lograft del --prefix big/", false),
        (keeps_most, true),
        (&import(r#""big/a":1"#), false),
    ] {
        let (_, errors) = shell.exits(0, &format!("{command} --dry-run")).await;
        assert_eq!(errors.contains(WARNING), !undoable, "{command}: {errors}");
        assert_eq!(shell.json(&format!("{command} --dry-run")).await["undoable"], undoable, "{command}");
    }
    let (_, errors) = shell.exits(3, &import(r#""big/a":1"#)).await;
    assert!(errors.contains(WARNING) && errors.contains("nothing was changed"), "{errors}");
    let (_, errors) = shell.exits(0, "lograft del --prefix big/ --yes").await;
    assert!(errors.contains(WARNING) && !errors.contains("run:"), "{errors}");
}

#[tokio::test]
async fn a_debounced_watch_runs_its_command_once_for_many_keys() {
    const REPORT: &str = "sh -c 'echo $LOGRAFT_WATCH_REVISION $LOGRAFT_WATCH_EVENT $(cat)'";
    let shell = Shell::start().await;
    let once = |flags: &str| format!("lograft watch --prefix conf/ --once {flags} -- {REPORT}");
    assert_eq!(shell.ok(&once("--initial --debounce 1h")).await, "1\n", "it also runs without keys");
    shell.fill("conf/", 500, 0).await;
    assert_eq!(shell.ok(&once("--initial --debounce 1h")).await, "5 SET v\n");
    assert_eq!(shell.ok(&once("--from 2 --debounce 1s")).await, "5 SET v\n");

    let mut watch =
        shell.spawn(&format!("exec lograft watch conf/ --prefix --initial --debounce 10ms -- {REPORT}"));
    let mut runs = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
    let mut next_run = async || timeout(TIMEOUT, runs.next_line()).await.expect("a run").expect("text");
    assert_eq!(next_run().await.as_deref(), Some("5 SET v"));
    shell.client.delete_prefix("conf/").await.expect("a write");
    assert_eq!(next_run().await.as_deref(), Some("6 DELETE"));
    shell.client.set("conf/new", "last").await.expect("a write");
    assert_eq!(next_run().await.as_deref(), Some("7 SET last"));
}

#[tokio::test]
async fn a_debounced_watch_repeats_a_failed_run_until_it_succeeds() {
    let shell = Shell::start().await;
    shell.client.set("conf/a", "1").await.expect("a write");
    for (flags, input) in [("--initial --debounce 10ms", "1"), ("--mirror", r#"{"conf/a":"1"}"#)] {
        shell
            .exits(ERROR, &format!("rm -f tried; lograft watch --prefix conf/ {flags} --once -- false"))
            .await;

        let script = "test -e tried || { touch tried; exit 1; }; echo $(cat)";
        let mut watch =
            shell.spawn(&format!("exec lograft watch --prefix conf/ {flags} -- sh -c '{script}'"));
        let mut runs = Lines::of(&mut watch);
        assert_eq!(runs.next().await, input);
    }
}

#[tokio::test]
async fn a_watch_repeats_a_failed_run_without_holding_up_other_keys() {
    const COMMAND: &str = r#"sh -c 'v=$(cat); test $v = good -o -e $v && echo $LOGRAFT_WATCH_KEY $v'"#;
    let shell = Shell::start().await;
    let set = async |key, value| shell.client.set(key, value).await.expect("a write");
    let from = set("a", "late").await;
    set("b", "wrong").await;
    set("c", "good").await;
    let (output, errors) = shell.exits(ERROR, &format!("lograft watch --initial --once -- {COMMAND}")).await;
    assert_eq!(output, "c good\n");
    assert_contains(&errors, &[&format!("key \"a\" at revision {from}: the command failed"), "key \"b\""]);
    shell.exits(ERROR, "lograft watch --initial --once -- ./missing").await;

    let mut watch = shell.spawn(&format!("exec lograft watch --from {from} -- {COMMAND}"));
    let mut runs = Lines::of(&mut watch);
    assert_eq!(runs.next().await, "c good");
    set("b", "good").await;
    assert_eq!(runs.next().await, "b good");
    // The replaced change would now succeed, and undo the later one.
    shell.ok("touch wrong late").await;
    assert_eq!(runs.next().await, "a late");
    set("d", "good").await;
    assert_eq!(runs.next().await, "d good");
}

#[tokio::test]
async fn a_watch_gives_up_if_its_command_fails_for_many_keys() {
    let shell = Shell::start().await;
    shell.fill("conf/", 1000, 0).await;
    let (_, errors) = shell.exits(ERROR, "lograft watch --initial -- false").await;
    assert_contains(&errors, &["resume with --from 2"]);
}

#[tokio::test]
async fn a_mirroring_watch_gives_its_command_all_keys_and_starts_from_its_file() {
    let shell = Shell::start().await;
    let mut watch = shell.spawn("exec lograft watch --prefix s/ --mirror --mirror-file saved -- cat");
    let mut runs = Lines::of(&mut watch);
    assert_eq!(runs.next().await, "{}");
    shell.client.txn().set("s/a", "\"1\"").set("s/b", "2").set("s/binary", b"\xff").await.expect("a write");
    assert_eq!(runs.next().await, r#"{"s/a":"\"1\"","s/b":"2"}"#);
    shell.client.set("s/b", "2").await.expect("a write that changes no input");
    shell.client.delete("s/a").await.expect("a write");
    assert_eq!(runs.next().await, r#"{"s/b":"2"}"#);

    let offline = "lograft watch --endpoints 127.0.0.1:1 --prefix s/ --mirror --once";
    let from_file = format!("{offline} --mirror-file saved -- cat");
    until("the file is current", async || shell.ok(&from_file).await == "{\"s/b\":\"2\"}\n").await;
    shell.exits(2, &format!("{offline} -- cat")).await;
    let onto_text = "echo text >text; lograft watch --prefix s/ --mirror --mirror-file text -- cat";
    assert_contains(&shell.exits(3, onto_text).await.1, &["no mirror has written"]);
    shell.exits(128, "lograft watch key --mirror -- cat").await;
}

/// The lines that a child prints.
struct Lines(tokio::io::Lines<BufReader<ChildStdout>>);

impl Lines {
    fn of(child: &mut Child) -> Self {
        Self(BufReader::new(child.stdout.take().expect("a pipe")).lines())
    }

    async fn next(&mut self) -> String {
        timeout(TIMEOUT, self.0.next_line()).await.expect("a line in time").expect("text").expect("a line")
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_raw(child.id().expect("it runs").cast_signed()).expect("an id"), signal)
        .expect("sent");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_registration_follows_its_check_and_drains_before_its_command_stops() {
    let shell = Shell::start().await;
    let is_listed = async || shell.client.get("k").await.expect("a read").is_some();
    let service = r#"for s in HUP USR1; do trap "echo $s" $s; done; trap "exit 9" TERM; echo up; while :; do sleep 0.1; done"#;
    let flags = "--check 'test -e healthy' --check-interval 20ms --check-timeout 1m --drain 1h";
    // `setsid` detaches the process from any terminal that the test has, and `env` undoes a `nohup`.
    let detached = "exec setsid env --default-signal=HUP";
    let mut register = shell.spawn(&format!("{detached} lograft register k v {flags} -- sh -c '{service}'"));
    let mut lines = Lines::of(&mut register);
    assert_eq!(lines.next().await, "up");
    assert!(!is_listed().await);
    shell.ok("touch healthy").await;
    until("the key is listed", is_listed).await;

    signal(&register, Signal::HUP);
    assert_eq!(lines.next().await, "HUP");
    assert!(is_listed().await);
    signal(&register, Signal::TERM);
    until("the key is unlisted", async || !is_listed().await).await;
    signal(&register, Signal::USR1);
    assert_eq!(lines.next().await, "USR1", "the command runs during the drain");

    signal(&register, Signal::TERM);
    assert_eq!(timeout(TIMEOUT, register.wait()).await.expect("it exits").expect("a child").code(), Some(9));
    shell.exits(128, "lograft register k v --check htp://host -- true").await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn process_1_reaps_orphans_and_exits_with_its_command() {
    const CONTAINER: &str = "setsid unshare --user --map-root-user --pid --fork --kill-child";
    let shell = Shell::start().await;
    if !shell.spawn(&format!("{CONTAINER} true")).wait().await.expect("a child").success() {
        return eprintln!("skipped: this machine allows no user namespaces");
    }

    // The script asks process 1 to stop it. Its child outlives it, and becomes an orphan.
    let script = "sh -c 'trap \\\"sleep 0.2; exit\\\" TERM; kill 1; while :; do sleep 0.1; done'; true";
    for subcommand in ["register k v --drain 0s --check true", "lock job", "elect job me"] {
        shell.exits(128 + 15, &format!("{CONTAINER} lograft {subcommand} -- sh -c \"{script}\"")).await;
        shell.exits(42, &format!("{CONTAINER} lograft {subcommand} -- sh -c 'exit 42'")).await;
    }
    assert_eq!(shell.client.count("").await, Ok(0));
}

#[tokio::test]
async fn a_semaphore_admits_as_many_commands_as_it_has_slots_and_lists_them_all() {
    let shell = Shell::start().await;
    let lock = "lograft lock job --slots 2 --command-timeout";
    let listed = shell.ok(&format!("{lock} 1m -- {lock} 1m -- lograft locks")).await;
    assert_eq!(listed.matches("job: held by").count(), 2, "{listed}");
    shell.exits(7, &format!("{lock} 1m -- {lock} 1m -- {lock} 100ms -- true")).await;
    shell.exits(128, "lograft lock job --slots 0 -- true").await;
}

#[tokio::test]
async fn locks_lists_holders_and_waiters_in_order() {
    let shell = Shell::start().await;
    assert_eq!(shell.ok("lograft locks").await, "");
    let holder = shell.client.lock("jobs/a").ttl(TIMEOUT).await.expect("a free lock");
    // etcd's clients write a signed ID without padding. The lock's key follows a full page of other keys.
    let negative = 255_i64.wrapping_neg().cast_unsigned();
    shell.ok(&format!("lograft lease grant 1h --id 26 && lograft lease grant 1h --id {negative}")).await;
    shell.fill("data/", 1100, 26).await;
    for (key, lease) in [("jobs/a/-ff", negative), ("jobs/a/1a", 26), ("other/1a", 26), ("jobs/no/1b", 26)] {
        shell.client.set(key, "").lease(lease).await.expect("a write");
    }

    let shown = shell.ok("lograft locks").await;
    let lines: Vec<_> = shown.lines().map(|line| line.split_once(", age ").expect("an age").0).collect();
    assert!(lines[0].starts_with(&format!("jobs/a: held by pid {}", std::process::id())), "{shown}");
    assert!(lines[0].ends_with(&format!(", lease {}", holder.lease().id())), "{shown}");
    let first_waiter = format!("  waiter 1: lease {negative}");
    assert_eq!(lines[1..], [&first_waiter, "  waiter 2: lease 26", "other: held by lease 26"]);
    assert_contains(&shell.ok("lograft locks -w table").await, &["AGE", "| waiter 2 | 26 "]);

    holder.proclaim("worker-1").await.expect("a write");
    assert_contains(&shell.ok("lograft locks").await, &[", value worker-1\n"]);

    holder.unlock().await.expect("a write");
    let document = shell.json("lograft locks jobs/").await;
    let [lock] = &document["locks"].as_array().expect("a list")[..] else { panic!("{document}") };
    assert_eq!((&lock["holder"]["key"], &lock["waiters"][0]["lease"]), (&"jobs/a/-ff".into(), &"26".into()));
}

#[tokio::test]
async fn a_lock_is_kept_until_its_terminated_command_has_exited() {
    let shell = Shell::start().await;
    let command = "trap 'lograft locks; exit 0' TERM; kill -TERM $PPID; while :; do sleep 0.1; done";
    let mut holder =
        shell.spawn(&format!("exec lograft lock job -- sh -c \"{}\"", command.replace('$', r"\$")));
    let mut output = holder.stdout.take().expect("a pipe");
    let mut shown = String::new();
    timeout(TIMEOUT, output.read_to_string(&mut shown)).await.expect("it exits").expect("text");
    assert_contains(&shown, &["job: held by "]);
    assert_eq!(shell.ok("lograft locks").await, "");
}

#[tokio::test]
async fn the_lease_list_has_the_time_left_and_the_key_count() {
    let shell = Shell::start().await;
    shell.ok("lograft lease grant 1h --id 7 --name leaked && lograft lease grant 2h --id 8").await;
    shell.fill("k/", 2100, 7).await;
    let shown = shell.ok("lograft lease list").await;
    assert_contains(&shown, &[" left of 1h, 2100 keys, leaked, since ", " left of 2h, 0 keys, since "]);
    let lease = shell.json("lograft lease list").await["leases"][0].clone();
    assert_eq!((&lease["id"], &lease["keys"]), (&"7".into(), &2100.into()));
    let left = Duration::from_millis(lease["left_ms"].as_u64().expect("a number"));
    assert!(!left.is_zero() && left <= Duration::from_secs(3600), "{lease}");
    assert_contains(&shell.ok("lograft lease ls -w table").await, &["LEFT MS", "| 2100 "]);
}

#[tokio::test]
async fn bench_deletes_only_the_keys_that_it_created() {
    let shell = Shell::start().await;
    shell.ok("lograft bench --fill 2 --keep").await;
    let mut created = shell.client.watch_prefix("bench/").start().await.expect("a watch");
    let bench = shell.spawn("exec lograft bench --fill 1500 --duration 1h --clients 8");
    timeout(TIMEOUT, created.next()).await.expect("the run starts");
    drop(created);
    let foreign = ["bench/0000000005x", "bench/0000001500", "bench/7"];
    for key in foreign {
        shell.client.set(key, "mine").await.expect("a write");
    }
    while shell.client.count("bench/").await.expect("a read") < 1503 {
        pause().await;
    }
    shell.ok(&format!("kill -INT {}", bench.id().expect("it runs"))).await;
    let ended = timeout(TIMEOUT, bench.wait_with_output()).await.expect("it exits").expect("a child");
    assert_eq!(ended.status.code(), Some(INTERRUPTED), "{ended:?}");
    let left = shell.ok("lograft ls --keys-only").await;
    assert_eq!(
        left.lines().collect::<Vec<_>>(),
        [&["bench/0000000000", "bench/0000000001"][..], &foreign].concat()
    );
}

#[tokio::test]
async fn status_opens_with_a_verdict() {
    let mut cluster = Cluster::start(3).await;
    let endpoints: Vec<_> = cluster.endpoints();
    let all = endpoints.join(",");
    // An election may be in progress, so ask until the verdict appears.
    let expect = async |endpoints: &str, parts: [&str; 2]| {
        let begun = tokio::time::Instant::now();
        loop {
            let (_, shown, _) = run(&["status", "-w", "table", "--endpoints", endpoints]);
            let verdict = shown.lines().next().unwrap_or_default();
            if verdict.starts_with(parts[0]) && verdict.contains(parts[1]) {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "{parts:?}: {shown}");
            pause().await;
        }
    };
    expect(&all, ["healthy: n", " leads, 3 of 3 endpoints responding"]).await;
    expect(&endpoints[0], ["healthy: n", "2 members not queried (use --cluster)"]).await;
    let verdicts = [
        ["degraded: n", "2 of 3 endpoints"],
        ["unhealthy: ", "1 of 3 endpoints"],
        ["unknown: ", "no endpoint"],
    ];
    for (node, parts) in cluster.nodes.iter_mut().zip(verdicts) {
        node.kill();
        expect(&all, parts).await;
    }
}
