//! `lograft export` and `lograft import`: formats, refusals, pruning, conflicts and permissions.

mod deadlines;
mod documents;
mod files;
mod mistakes;
mod planner;
mod schemas;
mod settings;
mod verdicts;
mod workflow;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lograft_client::Client;
use lograft_fuzz_helpers::sized;
use lograft_harness::TIMEOUT;
use lograft_harness::process::{Cluster, program};
use proptest::collection::{btree_map, vec};
use proptest::prelude::{Strategy, any, prop_oneof};
use proptest::test_runner::{Config, RngSeed, TestRunner};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::block_in_place;

const ERROR: i32 = 1;
const INVALID_INPUT: i32 = 3;
const INTERRUPTED: i32 = 5;
const CONDITION_FAILED: i32 = 8;
const BAD_ARGUMENTS: i32 = 128;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// A node, and a working directory for the commands.
struct Store {
    cluster: Cluster,
    client: Client,
    dir: TempDir,
}

impl Store {
    async fn start(flags: &[&str]) -> Self {
        let mut cluster = Cluster::new(1);
        cluster.nodes[0].flags.push("--request-timeout=60s".to_owned());
        cluster.nodes[0].flags.extend(flags.iter().map(ToString::to_string));
        cluster.nodes[0].start();
        cluster.ready().await;
        let endpoint = cluster.nodes[0].endpoint();
        let client = Client::builder().endpoints(&endpoint).timeout(TIMEOUT).build().expect("a client");
        Self { cluster, client, dir: tempfile::tempdir().expect("a directory") }
    }

    /// Starts a client subcommand with a long timeout.
    fn spawn(&self, line: &str, input: impl AsRef<[u8]>) -> Child {
        self.spawn_exactly(&format!("--command-timeout=60s {line}"), input)
    }

    /// Starts a command line with `input` as its stdin.
    fn spawn_exactly(&self, line: &str, input: impl AsRef<[u8]>) -> Child {
        let mut child = Command::new(program())
            .args(shell_words::split(line).expect("a command line"))
            .env("LOGRAFT_ENDPOINTS", self.cluster.nodes[0].endpoint())
            .current_dir(self.dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program runs");
        // The command may exit without reading its input.
        drop(child.stdin.take().expect("a pipe").write_all(input.as_ref()));
        child
    }

    /// Runs a command that must succeed, and returns its stdout.
    #[track_caller]
    fn ok(&self, line: &str, input: impl AsRef<[u8]>) -> String {
        let (code, output, errors) = finish(self.spawn(line, input));
        assert_eq!(code, 0, "{line}: {errors}");
        output
    }

    /// Runs a command that must fail with `expected_code`, print nothing, and have `message` in its stderr.
    #[track_caller]
    fn fails(&self, line: &str, input: impl AsRef<[u8]>, expected_code: i32, message: &str) {
        let (code, output, errors) = finish(self.spawn(line, input));
        assert_eq!((code, output.as_str()), (expected_code, ""), "{line}: {errors}");
        assert!(errors.contains(message), "{line}: {errors:?} does not contain {message:?}");
    }

    /// Runs the `undo` command that an import has printed.
    #[track_caller]
    fn undo(&self, report: &str) {
        for command in report.split_once("to undo this, run: ").expect("an undo command").1.lines() {
            self.ok(&format!("{} --yes", command.strip_prefix("lograft ").expect("a plain command")), "");
        }
    }

    async fn pairs(&self, prefix: &str) -> Pairs {
        let entries = self.client.list(prefix).await.expect("a list");
        entries.iter().map(|entry| (entry.key().to_vec(), entry.value().to_vec())).collect()
    }

    /// Replaces the keys of `app/`.
    async fn reset(&self, pairs: &Pairs) {
        self.client.delete_prefix("app/").await.expect("a deletion");
        let txn = pairs.iter().fold(self.client.txn(), |txn, (key, value)| txn.set(key, value));
        txn.await.expect("a write");
    }

    /// Starts a command through a proxy, and returns when the proxy has held back a request that contains `HOLD`. The
    /// request continues when the returned sender is dropped.
    async fn held(&self, line: &str, input: &str) -> (Child, oneshot::Sender<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let proxy = listener.local_addr().expect("an address");
        let port = self.cluster.nodes[0].client_port;
        let (is_held, held) = oneshot::channel();
        let (release, released) = oneshot::channel::<()>();
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
            let (mut from_node, mut to_node) = TcpStream::connect(("127.0.0.1", port)).await?.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
            let mut received = Vec::new();
            let mut forwarded = 0;
            while !received.windows(4).any(|window| window == b"HOLD") {
                to_node.write_all(&received[forwarded..]).await?;
                forwarded = received.len();
                assert_ne!(from_client.read_buf(&mut received).await?, 0, "the import sent no write");
            }
            is_held.send(()).expect("the test waits");
            drop(released.await);
            // On a busy machine, the client repeats a slow request over a new connection.
            tokio::spawn(async move {
                while let Ok((mut client, _)) = listener.accept().await {
                    tokio::spawn(async move {
                        let mut node = TcpStream::connect(("127.0.0.1", port)).await?;
                        tokio::io::copy_bidirectional(&mut client, &mut node).await
                    });
                }
            });
            to_node.write_all(&received[forwarded..]).await?;
            tokio::io::copy(&mut from_client, &mut to_node).await
        });
        let child = self.spawn(&format!("{line} --endpoints {proxy}"), input);
        tokio::time::timeout(TIMEOUT, held).await.expect("a write in time").expect("a write");
        (child, release)
    }
}

/// Waits for a command. Returns its exit code, stdout and stderr.
fn finish(child: Child) -> (i32, String, String) {
    let output = block_in_place(|| child.wait_with_output()).expect("the program exits");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("an exit code"), text(output.stdout), text(output.stderr))
}

fn pairs(pairs: &[(&str, &str)]) -> Pairs {
    pairs.iter().map(|(key, value)| (key.as_bytes().to_vec(), value.as_bytes().to_vec())).collect()
}

/// Returns jsonl with `count` keys below `prefix`.
fn numbered(prefix: &str, count: usize, value: &str) -> String {
    (0..count)
        .map(|number| json!({"key": format!("{prefix}{number:05}"), "value": value}).to_string() + "\n")
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_writes_each_format_from_one_revision_or_names_the_key_that_it_refuses() {
    let store = Store::start(&[]).await;
    store.reset(&pairs(&[("app/MOTD", "it's 5\n"), ("app/PORT", "80"), ("other", "x")])).await;
    let revision = store.client.set("app/PORT", "8080").await.expect("a write");
    store.client.set(b"app/\xff", b"\xfe").await.expect("a write");

    let jsonl = r#"{"key":"app/MOTD","value":"it's 5\n"}
{"key":"app/PORT","value":"8080"}
{"key64":"YXBwL/8=","value64":"/g=="}
"#;
    assert_eq!(store.ok("export --prefix app/", ""), jsonl);
    let past =
        |format| store.ok(&format!("export --prefix app/ --revision {revision} --format {format}"), "");
    assert_eq!(past("json"), "{\n  \"app/MOTD\": \"it's 5\\n\",\n  \"app/PORT\": \"8080\"\n}\n");
    assert_eq!(past("env"), "# lograft prefix: \"app/\"\nMOTD=\"it's 5\n\"\nPORT=8080\n");
    assert!(store.ok("import - --prefix copy/", past("env")).starts_with("done: 2 added"));
    assert_eq!(store.pairs("copy/").await, pairs(&[("copy/MOTD", "it's 5\n"), ("copy/PORT", "8080")]));

    for (format, key, value, message) in [
        ("json", &b"app/\xff"[..], &b"v"[..], r"$'app/\xff' in this format: it is not UTF-8"),
        ("json", b"app/z", b"\xff", "app/z in this format: its value is not UTF-8"),
        ("env", b"app/z", b"\xff", "app/z in this format: its value is not UTF-8"),
        ("env", b"app/z", b"a\0", "app/z in this format: its value contains a NUL"),
        ("env", b"app/z", b"it's $5", "app/z in this format: a shell and dotenv"),
        ("env", b"app/z", b"${HOME}", "app/z in this format: a shell and dotenv"),
        ("env", b"app/z", b"C:\\", "app/z in this format: a shell and dotenv"),
        ("env", b"app/z", b"a\r\n", "app/z in this format: a shell and dotenv"),
        ("env", b"app/OPTIND", b"a[$(id)]", "app/OPTIND in this format: a shell would evaluate"),
        ("env", b"app/2fa", b"v", "app/2fa in this format: its variable would begin with a digit"),
        ("env", b"app/", b"v", "app/ in this format: the part after the prefix is not"),
    ] {
        store.reset(&[(b"app/A".to_vec(), vec![b'a'; 100_000]), (key.to_vec(), value.to_vec())].into()).await;
        store.fails(&format!("export --prefix app/ --format {format}"), "", INVALID_INPUT, message);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_bytes_round_trip_through_jsonl_and_the_other_formats_round_trip_or_refuse() {
    let store = Store::start(&[]).await;
    let text = || prop_oneof!["(?s).{0,20}", "[a-z'\"\\\\$`#~=!* \t\r\n]{0,20}"].prop_map(String::into_bytes);
    let names = || "[A-Za-z_][A-Za-z0-9_]{0,8}|export|key|value".prop_map(String::into_bytes);
    let bytes = || vec(any::<u8>(), 0..20);
    let env_text = prop_oneof!["[a-z'\"\\\\#~=!* \t\n]{0,20}[a']", "[a-z\"$`#~=!* \t\n]{0,20}"];
    let cases = prop_oneof![
        btree_map(bytes(), bytes(), 1..40),
        btree_map(text(), text(), 1..40),
        btree_map(names(), env_text.prop_map(String::into_bytes), 1..40),
    ];
    let check = async |relative: Pairs| {
        let stored: Pairs =
            relative.iter().map(|(key, value)| ([b"app/", &key[..]].concat(), value.clone())).collect();
        let is_text =
            relative.iter().all(|(key, value)| str::from_utf8(key).and(str::from_utf8(value)).is_ok());
        let is_name = |key: &[u8]| {
            key.first().is_some_and(|first| !first.is_ascii_digit())
                && key.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
        };
        let is_env = is_text && relative.values().all(|value| !value.contains(&0));
        store.reset(&stored).await;
        for (format, fits) in [("jsonl", true), ("json", is_text), ("env", is_env)] {
            let export = format!("export --prefix app/ --format {format}");
            // Other names are converted, so an import cannot restore them.
            if format == "env" && fits && !relative.keys().all(|key| is_name(key)) {
                continue;
            }
            if !fits {
                store.fails(&export, "", INVALID_INPUT, "cannot export");
                continue;
            }
            let (code, file, errors) = finish(store.spawn(&export, ""));
            if format == "env" && errors.contains("a shell and dotenv") {
                continue;
            }
            assert_eq!(code, 0, "{errors}");
            store.reset(&Pairs::new()).await;
            store.ok("import -", &file);
            assert_eq!(store.pairs("").await, stored, "{file}");
            let report = store.ok("import - --prefix app/ --prune", &file);
            assert_eq!(report, format!("done: 0 added, 0 changed, {} unchanged, 0 removed\n", stored.len()));
        }
    };
    let runtime = tokio::runtime::Handle::current();
    let config = Config {
        rng_seed: RngSeed::Fixed(1),
        cases: sized(6, 24),
        max_shrink_iters: 100,
        failure_persistence: None,
        ..Config::default()
    };
    let result = block_in_place(|| {
        TestRunner::new(config).run(&cases, |case| {
            runtime.block_on(check(case));
            Ok(())
        })
    });
    result.expect("every case passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shell_reads_an_env_export_back_exactly() {
    let store = Store::start(&[]).await;
    let a = "~ a\"c $HOME `id` \\ #! \n\nü\n";
    let c = r#"it's \\ \n \" !"#;
    store.reset(&pairs(&[("app/A", a), ("app/B", ""), ("app/C", c)])).await;
    let script = store.ok("export --prefix app/ --format env", "") + r#"printf '%s|' "$A" "$B" "$C""#;
    let output = Command::new("sh").args(["-uc", &script]).output().expect("a shell");
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{a}||{c}|"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_env_value_is_read_as_dotenv_reads_it_or_refused() {
    let store = Store::start(&[]).await;
    for (written, value) in [
        (r#"{"a":"b"}"#, r#"{"a":"b"}"#),
        (r"C:\temp\new\", r"C:\temp\new\"),
        (r"^\d+$", r"^\d+$"),
        ("  two words\t# a comment", "two words"),
        ("#fff", "#fff"),
        (r#""a\tb\\c\d\"" # a comment"#, "a\tb\\c\\d\""),
        ("'$HOME \\n\n`it\\'s`'", "$HOME \\n\n`it's`"),
    ] {
        store.ok("import - --prefix app/", format!("export A ={written}\r\n"));
        assert_eq!(store.pairs("").await, pairs(&[("app/A", value)]), "{written}");
    }
    for written in [
        "$HOME",
        "\"$(id)\"",
        "`id`",
        "'${HOME}'",
        r#""\$""#,
        " # empty?",
        "'a'b",
        "'a'#b",
        r"'it'\''s'",
        r"'a\\b'",
        r"'a\'",
        r#""a\\""#,
        "a\rb",
        "'a\rb'",
        "'open",
    ] {
        let file = format!("A='one\ntwo'\nB={written}\n");
        store.fails("import - --prefix app/", file, INVALID_INPUT, "stdin, line 3: ");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_detects_each_format_and_selects_the_prefix() {
    let store = Store::start(&[]).await;
    let consul = r#"[
	{
		"key": "app/",
		"flags": 0,
		"value": ""
	},
	{"key": "app/db/", "flags": 0, "value": null},
	{"key": "app/db/host", "flags": 42, "value": "ZGIx"},
	{"key": "app/empty", "flags": 0, "value": null},
	{"key": "web/port", "flags": 0, "value": "ODA="}
]"#;
    let etcd = r#"{"header":{"cluster_id":14841639068965178418,"member_id":10276657743932975437,"revision":5,
"raft_term":2},"kvs":[{"key":"YXBwL2E=","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="},
{"key":"YXBwL2I=","create_revision":3,"mod_revision":3,"version":1},
{"key":"YXBwL2xvY2s=","create_revision":4,"mod_revision":4,"version":1,"value":"MQ==","lease":7587869165137923077},
{"key":"d2Vi","create_revision":5,"mod_revision":5,"version":1,"value":"MQ=="}],"count":4}"#;
    let by_hand = "\u{feff}{\"format\":2, \"app/n\": 1.10, \"app/on\": true,\n\
                   \"app/o\": {\"z\": [1, \"a \\\" b\\\\\"],\n \"a\": null}}";
    let env = "# settings\r\nexport A=1 # one\r\n\nB=\"x \\\"y\\\" $ \\n\"\nC=http://h/?a&b#c\nD=\n";
    let jsonl = "{\"key\":\"app/a\",\"value\":7,\"version\":1}\r\n\n{\"key\":\"b\",\"value64\":\"\"}";
    for (file, expected) in [
        (consul, &[("app/db/host", "db1"), ("app/empty", "")][..]),
        (&etcd.replace('\n', ""), &[("app/a", "1"), ("app/b", "")]),
        (by_hand, &[("app/n", "1.10"), ("app/on", "true"), ("app/o", r#"{"z":[1,"a \" b\\"],"a":null}"#)]),
        (r#"{"app/a":"1"}"#, &[("app/a", "1")]),
        (env, &[("app/A", "1"), ("app/B", "x \"y\" $ \n"), ("app/C", "http://h/?a&b#c"), ("app/D", "")]),
        (jsonl, &[("app/a", "7")]),
    ] {
        store.reset(&Pairs::new()).await;
        fs::write(store.dir.path().join("file"), file).expect("a file");
        store.ok("import file --prefix app/", "");
        assert_eq!(store.pairs("").await, pairs(expected), "{file}");
    }
    store.reset(&Pairs::new()).await;
    store.ok("import - --format json", r#"{"key":"a","value":"b"}"#);
    assert_eq!(store.pairs("").await, pairs(&[("key", "a"), ("value", "b")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_recovers_one_prefix_from_a_backup_and_names_a_corrupt_one() {
    let store = Store::start(&[]).await;
    store.reset(&pairs(&[("app/a", "first"), ("other", "old")])).await;
    let lease = store.client.lease(Duration::from_secs(3600)).await.expect("a lease");
    store.client.set("app/lock", "me").lease(&lease).await.expect("a write");
    store.ok("backup monday.db", "");
    let mut backup = fs::read(store.dir.path().join("monday.db")).expect("a backup");
    for source in ["monday.db", "-"] {
        store.reset(&pairs(&[("other", "new")])).await;
        store.ok(&format!("import {source} --prefix app/"), &backup);
        assert_eq!(store.pairs("").await, pairs(&[("app/a", "first"), ("other", "new")]));
    }
    store.client.set("app/lock", "permanent now").await.expect("a write");
    assert!(store.ok("import monday.db --prefix app/ --prune", "").contains("0 removed"));
    store.fails("import -", &backup[..backup.len() / 2], INVALID_INPUT, "stdin is corrupt");
    let middle = backup.len() / 2;
    backup[middle] ^= 1;
    fs::write(store.dir.path().join("monday.db"), backup).expect("a file");
    store.fails("import monday.db", "", INVALID_INPUT, "monday.db is corrupt");
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("memory is writable")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_reader_of_backups_reads_gzip_and_names_other_archives() {
    let store = Store::start(&[]).await;
    store.ok("set k v", "");
    store.ok("backup plain.db", "");
    let backup = fs::read(store.dir.path().join("plain.db")).expect("a backup");
    let etcd = include_bytes!("../fixtures/etcd-3.5.30/keys.db");
    let lines = |commands: &[&str], bytes: &[u8]| {
        fs::write(store.dir.path().join("file"), bytes).expect("a file");
        let lines = commands.iter().flat_map(|command| ["file", "-"].map(|path| format!("{command} {path}")));
        lines.collect::<Vec<_>>()
    };
    // A client flag, which `Store::spawn` adds, is an error for the offline commands.
    let run = |line: &str, input: &[u8]| {
        drop(fs::remove_dir_all(store.dir.path().join("new")));
        finish(store.spawn_exactly(line, input))
    };
    let all = ["verify", "restore --data-dir new", "import"];
    let two_members = [gzip(&backup[..5]), gzip(&backup[5..])].concat();
    // A node's own snapshot is compressed with zstd.
    store.ok("snapshot", "");
    let snapshot = fs::read(&store.cluster.nodes[0].files("db")[0]).expect("a snapshot");
    assert!(snapshot.starts_with(b"\x28\xb5\x2f\xfd"));
    for (commands, bytes) in [
        (&all[..], &two_members),
        (&all[..], &snapshot),
        (&all[..], &gzip(&snapshot)),
        (&all[..2], &gzip(etcd)),
    ] {
        for line in lines(commands, bytes) {
            let (code, _, errors) = run(&line, bytes);
            assert_eq!(code, 0, "{line}: {errors}");
        }
    }
    let tar = [&[b'a'; 257][..], b"ustar\0", &backup].concat();
    let mut flipped = gzip(&backup);
    *flipped.iter_mut().nth_back(5).expect("a checksum") ^= 1;
    for (bytes, message) in [
        (&two_members[..5], "the gzip data is truncated"),
        (&two_members[..two_members.len() - 1], "the gzip data is truncated"),
        (&flipped, "the gzip data is corrupt"),
        (b"\x28\xb5\x2f\xfd\x04", "the zstd data is truncated"),
        (
            b"\x28\xb5\x2f\xfd\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
            "the zstd data is corrupt",
        ),
        (&gzip(&gzip(&snapshot)), "compressed several times"),
        (b"\xfd7zXZ\0\0", "compressed with xz"),
        (b"age-encryption.org/v1\n", "encrypted with age"),
        (&tar, "a tar archive"),
        (&gzip(&tar), "a tar archive"),
    ] {
        for line in lines(&all, bytes) {
            let (code, _, errors) = run(&line, bytes);
            assert!(code != 0 && errors.contains(message), "{line}: {errors}");
        }
    }
    let (_, _, errors) = run("restore --data-dir new -", b"some unknown format\n");
    assert!(errors.contains("neither a Lograft backup nor an etcd snapshot"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_file_is_refused_before_the_first_write() {
    let store = Store::start(&["--max-key-bytes=20", "--max-value-bytes=1000"]).await;
    let valid = numbered("app/", 300, "v");
    for (last_line, message) in [
        (r#"{"key":"app/00001","value":"v"}"#, "duplicate key app/00001, first on line 2"),
        (r#"{"key":"","value":"v"}"#, "the key is empty"),
        (r#"{"key":"z"}"#, r#"a line of jsonl needs either "value""#),
        (r#"{"key":"z","key64":"eg==","value":""}"#, r#"a line of jsonl needs either "key""#),
        (r#"{"key":"z","value64":"?"}"#, r#""value64" is not valid base64"#),
        (r#"{"key":"z","val"#, "EOF while parsing"),
        (r#"{"key":"zzzzzzzzzzzzzzzzzzzzz","value":""}"#, "zzzzzzzzzzzzzzzzzzzzz: key is 21 bytes"),
        (&json!({"key": "z", "value": "v".repeat(1001)}).to_string(), "z: value is 1001 bytes"),
        (&json!({"key": "z", "value": "v".repeat(3 << 20)}).to_string(), "z: "),
    ] {
        store.fails(
            "import -",
            valid.clone() + last_line,
            INVALID_INPUT,
            &format!("stdin, line 301: {message}"),
        );
    }
    for (flags, file, message) in [
        ("", &b"{\n\"a\": 1,\n\"a\": 2}"[..], "line 3: duplicate key a, first on line 2"),
        ("", b"{\n\"a\": 1,\n}", "line 3: trailing comma"),
        ("--prefix app/", b"{\"b/a\": 1}", "no key with the prefix app/"),
        ("", b"[\n{\"key\":\"a\",\"value\":\"test\"}]", "line 2: not an entry of `consul kv export`"),
        ("", br#"{"header":{"cluster_id":1},"kvs":[{"key":"YQ=="}]}"#, "without --keys-only"),
        ("", br#"{"header":{"cluster_id":1},"kvs":[],"more":true}"#, "without --limit"),
        ("", store.ok("list -w json", "").as_bytes(), "use `lograft export`"),
        ("", b"A=1\n", "need a prefix"),
        ("--prefix p", b"A='1\n2'\nB=$A\n", "line 3: $ and ` are not expanded"),
        ("--prefix p", b"A=1\nB='2\n", "line 2: a quote is not closed"),
        ("--prefix p", b"A='1' 2\n", "line 1: text follows the closing quote"),
        ("--prefix p", b"a 1\n", "line 1: expected NAME=value"),
        ("", b"\n\xff", "line 2 is neither UTF-8 nor UTF-16"),
    ] {
        store.fails(&format!("import - {flags}"), file, INVALID_INPUT, message);
    }
    store.fails("import missing.json", "", INVALID_INPUT, "missing.json: cannot read it");
    assert_eq!(store.pairs("").await, Pairs::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prune_is_planned_atomic_and_reversible_and_spares_leased_keys() {
    let store = Store::start(&[]).await;
    store.reset(&pairs(&[("app/old", "1"), ("app/same", "1"), ("other", "1")])).await;
    for key in ["app/leased", "app/lock"] {
        store.client.set(key, "1").ttl(Duration::from_secs(3600)).await.expect("a write");
    }
    let before = store.pairs("").await;
    let import = "import - --prefix app/ --prune";
    let file = r#"{"app/new":2,"app/same":1}"#;

    store.fails("import - --prune", file, BAD_ARGUMENTS, "--prefix");
    store.fails("import - --prune --prefix ''", file, BAD_ARGUMENTS, "not empty");
    for unrelated in ["{}", r#"{"other":2}"#] {
        store.fails(&format!("{import} --yes"), unrelated, INVALID_INPUT, "would delete them all");
    }
    store.fails(import, "WRONG=file", INVALID_INPUT, "would delete 2 of 2 keys");
    let plan = "add     app/new\nremove  app/old\ndry run: 1 to add, 0 to change, 1 unchanged, 1 to remove\n";
    assert_eq!(store.ok(&format!("{import} --dry-run"), file), plan);
    let plan: Value =
        serde_json::from_str(&store.ok(&format!("{import} --dry-run -w json"), file)).expect("JSON");
    assert_eq!(
        (&plan["atomic"], &plan["keys"][1]),
        (&json!(true), &json!({"action": "remove", "key": "app/old"}))
    );
    assert_eq!(store.pairs("").await, before);

    let report = store.ok(import, file);
    assert!(report.starts_with("done: 1 added, 0 changed, 1 unchanged, 1 removed\n"), "{report}");
    assert!(report.contains("undo --prefix app/ --revision "), "one transaction: {report}");
    let expected =
        [("app/leased", "1"), ("app/lock", "1"), ("app/new", "2"), ("app/same", "1"), ("other", "1")];
    assert_eq!(store.pairs("").await, pairs(&expected));
    assert!(store.client.get("app/leased").await.expect("a read").expect("the key").lease().is_some());
    store.undo(&report);
    assert_eq!(store.pairs("").await, before);
    assert!(
        store
            .ok(&format!("{import} --yes"), "A=1")
            .starts_with("done: 1 added, 0 changed, 0 unchanged, 2 removed")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_changes_during_an_import_stops_it_or_is_left_alone_by_a_large_one() {
    for (more_keys, added) in [(0, 0), (10_000, 10_001)] {
        let store = Store::start(&[]).await;
        store.reset(&pairs(&[("app/changed", "1"), ("app/deleted", "1"), ("app/pruned", "1")])).await;
        // The limits are checked with the longest key and the largest value, so only the write contains HOLD.
        let keys = [
            ("app/a", "HOLD"),
            ("app/changed", "imported"),
            ("app/created", "imported"),
            ("app/deleted", "imported"),
        ];
        let file = keys.map(|(key, value)| json!({"key": key, "value": value}).to_string() + "\n").concat();
        let file = file + &numbered("app/more", more_keys, "v");
        let (import, release) = store.held("import - --prefix app/ --prune -w json", &file).await;
        let theirs = [("app/changed", "theirs"), ("app/created", "theirs"), ("app/pruned", "theirs")];
        store.reset(&pairs(&theirs)).await;
        drop(release);

        let (code, report, errors) = finish(import);
        assert_eq!(code, CONDITION_FAILED, "{errors}");
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let skipped: Vec<_> =
            report["skipped"].as_array().expect("keys").iter().map(|key| &key["key"]).collect();
        assert_eq!(skipped, ["app/changed", "app/created", "app/deleted", "app/pruned"]);
        assert_eq!([&report["added"], &report["changed"], &report["removed"]], [added, 0, 0]);
        let mut stored = store.pairs("").await;
        assert_eq!(stored.len(), theirs.len() + added);
        stored.retain(|_, value| value == b"theirs");
        assert_eq!(stored, pairs(&theirs));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_import_reports_exactly_what_it_wrote_and_can_be_run_again() {
    let store = Store::start(&[]).await;
    let file = numbered("app/", 1, "HOLD") + &numbered("app/k", 49_999, "a longer value");
    let (import, release) = store.held("import - -w json", &file).await;
    kill_process(Pid::from_child(&import), Signal::INT).expect("a signal");
    drop(release);
    let (code, report, errors) = finish(import);
    assert_eq!(code, INTERRUPTED, "{errors}");
    let report = serde_json::from_str::<Value>(&report).expect("JSON");
    let written = store.pairs("").await.len();
    assert_eq!((&report["added"], &report["complete"]), (&json!(written), &json!(false)));

    let report = store.ok("import -", &file);
    let expected = format!("done: {} added, 0 changed, {written} unchanged", 50_000 - written);
    assert!(report.starts_with(&expected), "{report}");
    assert_eq!(store.ok("export", ""), file);
    store.undo(&report);
    assert_eq!(store.pairs("").await.len(), written);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_fit_the_default_request_limit_and_a_lower_one() {
    let lowered = ["--max-value-bytes=32KiB", "--max-request-bytes=200KiB"];
    for flags in [&[][..], &lowered] {
        let store = Store::start(flags).await;
        let file = numbered("app/", 100, &"v".repeat(30_000));
        assert!(store.ok("import -", &file).starts_with("done: 100 added"));
        assert!(store.ok("export", "") == file, "the export differs");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_needs_permissions_only_for_the_imported_keys() {
    let store = Store::start(&[]).await;
    for (name, permissions) in [
        ("admin", "--read '' --write '' --operator"),
        ("ann", "--read app/ --write app/ --read web/ --write web/ --read shared/"),
    ] {
        store.ok(&format!("role set {name} {permissions}"), "");
        store.ok(&format!("user set {name} {name}"), "");
        fs::write(store.dir.path().join(name), store.ok(&format!("token new {name}"), "")).expect("a file");
    }
    store.ok("auth enable --token-file admin", "");

    let app = numbered("app/", 200, "v");
    let web = numbered("web/", 200, "v");
    store.undo(&store.ok("import - --token-file ann", &app));
    assert!(store.ok("import - --token-file ann", app.clone() + &web).starts_with("done: 400 added"));
    assert_eq!(store.ok("export --prefix app/ --token-file ann", ""), app);
    let report = store.ok("import - --prefix app/ --prune --token-file ann", numbered("app/", 150, "v"));
    assert!(report.contains("150 unchanged, 50 removed"), "{report}");

    store.fails("export --token-file ann", "", ERROR, "lacks permission");
    store.fails("import - --token-file ann", r#"{"app/a":1,"secret":1}"#, ERROR, "lacks permission");
    store.fails("import - --token-file ann", r#"{"app/a":1,"shared/a":1}"#, ERROR, "lacks permission");
    assert_eq!(store.ok("get app/a --token-file ann", ""), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_final_error_names_a_corrupt_snapshot() {
    let mut store = Store::start(&[]).await;
    store.ok("set k v", "");
    store.ok("snapshot", "");
    store.cluster.nodes[0].kill();
    let data_dir = &store.cluster.nodes[0].data_dir;
    let mut files = fs::read_dir(data_dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let is_snapshot = |path: &std::path::PathBuf| path.extension().is_some_and(|extension| extension == "db");
    let snapshot = files.find(is_snapshot).expect("a snapshot");
    let etcd = store.dir.path().join("etcd.db");
    fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/etcd-3.5.30/keys.db"), &etcd)
        .expect("a copy");
    for (file, command) in [(&snapshot, "verify"), (&etcd, "restore --data-dir new")] {
        let mut bytes = fs::read(file).expect("a file");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(file, bytes).expect("a file");
        let argument = if file == &snapshot { data_dir } else { file };
        let output =
            Command::new(program()).args(command.split(' ')).arg(argument).current_dir(&store.dir).output();
        let errors = String::from_utf8(output.expect("the program runs").stderr).expect("text");
        assert!(errors.contains(&file.display().to_string()) && errors.contains("corrupt"), "{errors}");
    }
}
