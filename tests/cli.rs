//! The command line as scripts see it: exit codes, one-line errors on stderr, and output.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use lograft_harness::free_ports;
use lograft_harness::process::{Cluster, program};

const OK: i32 = 0;
const ERROR: i32 = 1;
const BAD_CONNECTION: i32 = 2;
const INVALID_INPUT: i32 = 3;
const NO_SUCH_KEY: i32 = 4;
const INTERRUPTED: i32 = 5;
const BAD_ARGUMENTS: i32 = 128;

fn lograft(arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    // The environment of the tests must not leak in.
    command.args(arguments).env_clear().stdin(Stdio::null());
    command
}

fn run(arguments: &[&str]) -> Output {
    lograft(arguments).output().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Runs a command that must fail with this code and one line on stderr. Returns the line.
#[track_caller]
fn fails(mut command: Command, code: i32) -> String {
    let output = command.output().unwrap();
    let line = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}");
    assert_eq!(line.lines().count(), 1, "expected one line on stderr: {line:?}");
    assert!(line.starts_with("lograft: ") && !line.contains("panicked"), "{line:?}");
    line
}

#[track_caller]
fn assert_contains(line: &str, parts: &[&str]) {
    for part in parts {
        assert!(line.contains(part), "{line:?} does not contain {part:?}");
    }
}

/// An address that nothing listens on.
fn dead_endpoint() -> String {
    format!("127.0.0.1:{}", free_ports(1)[0])
}

#[test]
fn help_and_version_go_to_stdout_and_exit_with_0() {
    for arguments in [
        &["--help"][..],
        &["serve", "--help"],
        &["cluster", "--help"],
        &["set", "--help"],
        &["man", "--help"],
        &["help"],
        &["help", "serve"],
    ] {
        let output = run(arguments);
        assert_eq!(output.status.code(), Some(OK), "{arguments:?}");
        assert!(output.stderr.is_empty());
        assert_contains(&stdout(&output), &["Usage:", "lograft"]);
    }
    let help = stdout(&run(&["--help"]));
    assert_contains(&help, &["Observe:", "LOGRAFT_ENDPOINTS", "Examples:", "completions", "man", "--color"]);
    let help = stdout(&run(&["serve", "--help"]));
    assert_contains(
        &help,
        &["--max-value-bytes", "LOGRAFT_MAX_VALUE_BYTES", "--initial-cluster", "--config-file", "100ms"],
    );
    for arguments in [&["--version"][..], &["version"]] {
        let output = run(arguments);
        assert_eq!(output.status.code(), Some(OK));
        assert_eq!(stdout(&output), format!("lograft {}\n", env!("CARGO_PKG_VERSION")));
    }
}

#[test]
fn help_lists_and_prints_every_page_of_the_guide_and_the_reference() {
    let overview = stdout(&run(&["help"]));
    let (_, listed) = overview.split_once("Topics").expect("a list of topics");
    for directory in ["docs/guide", "docs/reference"] {
        for file in std::fs::read_dir(directory).expect("the pages can be listed") {
            let path = file.expect("the pages can be listed").path();
            let topic = path.file_stem().expect("a name").to_string_lossy().replace("README", "guide");
            assert!(listed.contains(&topic), "add {topic} to src/cli/help/topics.rs");
            let page = std::fs::read_to_string(&path).expect("the page is readable");
            assert_eq!(stdout(&run(&["help", topic.as_str()])), page, "{topic}");
        }
    }
}

#[test]
fn help_prints_the_security_policy_and_single_sections() {
    assert_eq!(stdout(&run(&["help", "security"])), include_str!("../SECURITY.md"));

    let section = stdout(&run(&["help", "errors", "Exit codes"]));
    assert!(section.starts_with("## Exit codes\n") && !section.contains("\n## "), "{section}");
    for arguments in [&["help", "errors", "exit", "codes"][..], &["help", "errors.md#exit-codes"]] {
        assert_eq!(stdout(&run(arguments)), section);
    }
    assert_contains(&fails(lograft(&["help", "errors", "fly"]), BAD_ARGUMENTS), &["Exit codes"]);
}

#[test]
fn the_connection_flags_are_listed_once() {
    for subcommand in [&["get"][..], &["member", "add"], &["export"]] {
        let help = stdout(&run(&[subcommand, &["--help"]].concat()));
        assert!(help.lines().count() <= 60 && !help.contains("--dial-timeout"), "{help}");
        assert_contains(&help, &["`lograft help flags client-flags`", "--write-out"]);
    }
    assert_contains(&stdout(&run(&["help", "flags", "client-flags"])), &["--endpoints", "--dial-timeout"]);
    assert_contains(&stdout(&run(&["lock", "--help"])), &["--command-timeout <DURATION>"]);
}

#[test]
fn the_short_help_of_serve_has_only_what_deployments_set() {
    let help = stdout(&run(&["serve", "-h"]));
    assert_contains(&help, &["--initial-cluster", "--peer-cert-file", "--backup-url", "--help lists all"]);
    assert!(!help.contains("--max-txn-ops") && !help.contains("Timing"), "{help}");
}

#[test]
fn without_arguments_the_help_is_shown() {
    assert_eq!(run(&[]), run(&["--help"]));
}

#[test]
fn bad_arguments_are_reported_in_one_line_with_code_128() {
    for (arguments, expected_text) in [
        (&["serve", "--nme", "n1"][..], &["--nme", "--name"][..]),
        (&["fly"], &["fly"]),
        (&["get"], &["<KEY>"]),
        (&["get", "k", "--endpoints", "nowhere"], &["nowhere", "no port"]),
        (&["get", "k", "--endpoints", ""], &["--endpoints is empty"]),
        (&["--endpoints", "a:1", "serve"], &["--endpoints is a client flag", "serve does not"]),
        (&["help", "fly"], &["fly"]),
        (&["get", "k", "--command-timeout", "soon"], &["soon", "5s"]),
        (&["get", "k", "--command-timeout", "5"], &["\"5\"", "5s"]),
        (&["get", "k", "--color", "green"], &["green", "auto", "never"]),
        (&["completions", "tcsh"], &["tcsh", "bash"]),
        (&["man", "fly"], &["fly", "serve"]),
        (&["get", "k", "-w", "xml"], &["xml", "json"]),
        (&["set", "k", "v", "--if-mod-revision", "-1"], &["-1"]),
        (&["set", "answer", "-42"], &["-4"]),
        (&["get", "k", "--prefix", "p"], &["cannot be used with --prefix PREFIX"]),
        (&["del", "--prefix"], &["--prefix needs a prefix"]),
        (&["del", "k", "--dry-run"], &["--prefix"]),
        (&["del", "k", "--dry-run", "--if-mod-revision", "2"], &["--dry-run"]),
        (&["set", "k", "v", "--ttl", "1m", "--lease", "7"], &["--ttl", "--lease"]),
        (&["watch", "k", "--debounce", "1s"], &["COMMAND"]),
        (&["get", "k", "--revision", "0"], &["--revision", "revisions start at 1"]),
        (&["history", "k", "--since", "2027-01-21"], &["RFC 3339", "10m"]),
        (&["history", "k", "--since", "1h", "--from", "3"], &["--since", "--from"]),
        (&["history", "keep", "0"], &["KiB, MiB or GiB", "default"]),
        (&["history", "--values", "keep"], &["history -- keep"]),
        (&["diff", "k"], &["--since", "--from"]),
        (&["get", "k", "--at", "yesterday"], &["--at", "yesterday"]),
        (&["get", "k", "--at", "10m", "--revision", "3"], &["--at", "--revision"]),
        (&["undo"], &["a key or --prefix"]),
        (&["undo", "--prefix", "p"], &["--since", "--from", "--revision"]),
        (&["undo", "k", "--to", "4"], &["--since", "--from", "--revision"]),
        (&["undo", "--since", "1h"], &["a key or --prefix"]),
        (&["undo", "--prefix", "", "--since", "1h"], &["must not be empty"]),
        (&["undo", "--revision", "3", "--to", "4"], &["--revision", "--to"]),
        (&["config", "--cors", "app.example"], &["cors", "not an origin"]),
        (&["config", "--cors", "https://app.example/page"], &["cors", "not an origin"]),
        (&["config", "--cors", "https://app.example:web"], &["cors", "not an origin"]),
        (&["config", "--cors", "https://*.example"], &["cors", "not an origin"]),
        (&["cluster", "--nodes", "0"], &["1..=9"]),
        (&["cluster", "--nodes", "10"], &["1..=9"]),
        (&["cluster", "--base-client-port", "65535"], &["--base-client-port", "65530"]),
        (&["bench", "--clients", "0"], &["--clients", "1..=10000"]),
        (&["bench", "--connections", "0"], &["--connections", "1..=10000"]),
        (&["bench", "--connections", "9", "--clients", "8"], &["--connections 9", "--clients 8"]),
        (&["bench", "--rate", "0"], &["--rate", "1..=1000000"]),
        (&["bench", "--rate", "5", "--fill", "10"], &["--rate", "--duration"]),
        (&["bench", "--duration", "0s"], &["--duration", "1ms"]),
        (&["bench", "--reads", "101"], &["--reads", "0..=100"]),
        (&["bench", "--keys", "0"], &["--keys", "1..="]),
        (&["bench", "--keys", "1000", "--key-bytes", "8"], &["--key-bytes 8", "1000 distinct keys", "9"]),
        (&["bench", "--distribution", "zipf", "--zipf-exponent", "0"], &["\"0\"", "above 0 and at most 10"]),
        (&["bench", "--zipf-exponent", "1"], &["--zipf-exponent needs --distribution zipf"]),
        (&["bench", "--distribution", "pareto"], &["pareto", "uniform", "zipf", "sequential"]),
    ] {
        assert_contains(&fails(lograft(arguments), BAD_ARGUMENTS), expected_text);
    }
}

#[test]
fn a_contradictory_configuration_is_reported_in_one_line_with_code_128() {
    let three = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380";
    for (flags, expected_text) in [
        (&["--name", "n4", "--initial-cluster", three][..], &["n4", "not in --initial-cluster"][..]),
        (&["--initial-cluster", "default=http://a:1,default=http://b:1"], &["default", "twice"]),
        (&["--initial-cluster", "default=http://a:1,n2=http://a:1"], &["http://a:1", "same URL"]),
        (&["--advertise-client-urls", "http://0.0.0.0:2379"], &["0.0.0.0", "cannot advertise"]),
        (&["--listen-client-urls", "http://0.0.0.0:2379"], &["--advertise-client-urls"]),
        (&["--listen-client-urls", "https://127.0.0.1:2379"], &["TLS"]),
        (&["--election-timeout", "100ms"], &["five times"]),
        (&["--request-timeout", "5"], &["--request-timeout", "5s"]),
        (&["--max-value-bytes", "2MiB"], &["raise --max-request-bytes"]),
        (&["--config-file", "/nowhere/lograft.toml"], &["/nowhere/lograft.toml"]),
    ] {
        for subcommand in ["serve", "config"] {
            let arguments = [&[subcommand], flags].concat();
            assert_contains(&fails(lograft(&arguments), BAD_ARGUMENTS), expected_text);
        }
    }
}

#[test]
fn config_prints_the_merged_result_and_where_each_value_came_from() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("lograft.toml");
    std::fs::write(&file, "heartbeat-interval = 50\nmax-key-bytes = 50\nrequest-timeout = \"1s\"\n").unwrap();
    let mut command = lograft(&["config", "--max-key-bytes", "70"]);
    command.env("LOGRAFT_CONFIG_FILE", &file);
    command.env("LOGRAFT_MAX_KEY_BYTES", "60").env("LOGRAFT_REQUEST_TIMEOUT", "2s");
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(OK));
    let text = stdout(&output);
    let from_file = format!("heartbeat-interval = \"50ms\"  # file, {}:1", file.display());
    assert_contains(
        &text,
        &[
            "max-key-bytes = 70  # flag",
            "request-timeout = \"2s\"  # environment, LOGRAFT_REQUEST_TIMEOUT",
            &from_file,
            "max-value-bytes = \"1536KiB\"  # default",
        ],
    );
    // The output is a valid configuration file.
    let printed = dir.path().join("printed.toml");
    std::fs::write(&printed, &text).unwrap();
    let again = run(&["config", "--config-file", printed.to_str().unwrap()]);
    let values = |text: &str| -> Vec<String> {
        text.lines().map(|line| line.split("  #").next().unwrap().to_owned()).collect()
    };
    assert_eq!(values(&stdout(&again)), values(&text));
}

#[test]
fn an_unknown_key_of_the_file_is_named_with_its_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("lograft.toml");
    std::fs::write(&file, "name = \"n1\"\nheart-beat = 50\n").unwrap();
    let line = fails(lograft(&["config", "--config-file", file.to_str().unwrap()]), BAD_ARGUMENTS);
    assert_contains(&line, &["lograft.toml:2", "heart-beat"]);
}

#[test]
fn completions_for_each_shell_name_subcommands_and_flags() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = run(&["completions", shell]);
        assert_eq!(output.status.code(), Some(OK), "{shell}");
        assert!(output.stderr.is_empty());
        assert_contains(&stdout(&output), &["lograft", "serve", "max-value-bytes", "command-timeout"]);
    }
    assert_contains(&stdout(&run(&["completions", "--help"])), &["bash", "zsh", "fish"]);
    // Client flags may precede any subcommand, but are completed only for the subcommands whose help lists them.
    let script = stdout(&run(&["completions", "bash"]));
    let serve = script.lines().find(|line| line.contains("--initial-cluster-token")).unwrap();
    assert!(!serve.contains("--endpoints"), "{serve}");
}

#[test]
fn bash_loads_its_completions_and_completes_a_subcommand() {
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("lograft.bash");
    std::fs::write(&script, run(&["completions", "bash"]).stdout).unwrap();
    let test = "source \"$1\"; COMP_WORDS=(lograft se); COMP_CWORD=1; _lograft lograft se lograft; echo \"${COMPREPLY[@]}\"";
    let output = Command::new("bash").args(["-c", test, "bash"]).arg(&script).output().unwrap();
    assert_eq!(stdout(&output), "serve set\n", "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_program_and_each_subcommand_have_a_manual_page() {
    let page = stdout(&run(&["man"]));
    assert_contains(&page, &[".TH lograft 1", ".SH SYNOPSIS", "LOGRAFT_ENDPOINTS", "serve"]);
    for (subcommand, expected_text) in
        [("serve", "max\\-value\\-bytes"), ("get", "serializable"), ("man", "SUBCOMMAND")]
    {
        let page = stdout(&run(&["man", subcommand]));
        assert_contains(
            &page,
            &[&format!(".TH lograft\\-{subcommand} 1").replace("\\-", "-"), ".SH SYNOPSIS", expected_text],
        );
    }
}

#[test]
fn colors_are_used_on_request_but_never_in_machine_readable_output() {
    let escapes = |command: &mut Command| command.output().unwrap().stdout.contains(&0x1b);
    for always in [&["--color", "always", "--help"][..], &["serve", "--help", "--color=always"]] {
        assert!(escapes(&mut lograft(always)), "{always:?}");
        assert!(escapes(lograft(always).env("NO_COLOR", "1")), "the flag takes precedence");
    }
    // Stdout is not a terminal here, so `auto` disables colors.
    for plain in [&["--help"][..], &["--color", "auto", "--help"], &["--color=never", "serve", "--help"]] {
        assert!(!escapes(&mut lograft(plain)), "{plain:?}");
    }
    for machine in [&["config", "--color", "always"][..], &["man", "--color", "always"]] {
        assert!(!escapes(&mut lograft(machine)), "{machine:?}");
    }
    fails(lograft(&["fly", "--color", "always"]), BAD_ARGUMENTS);
}

#[test]
fn the_log_of_serve_is_colored_when_asked_for() {
    for (color, colored) in [("always", true), ("auto", false), ("never", false)] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = lograft(&["serve", "--color", color]);
        command.arg("--listen-client-urls=http://127.0.0.1:0").arg("--listen-peer-urls=http://127.0.0.1:0");
        command.arg("--advertise-client-urls=http://127.0.0.1:1");
        command.arg("--initial-advertise-peer-urls=http://127.0.0.1:2").arg("--data-dir").arg(dir.path());
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stderr.take().unwrap()).read_line(&mut line).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(line.contains("INFO"), "{color}: {line:?}");
        assert_eq!(line.contains('\x1b'), colored, "{color}: {line:?}");
    }
}

#[test]
fn unreachable_endpoints_are_each_listed_in_the_connection_error() {
    let one = dead_endpoint();
    let two = dead_endpoint();
    let endpoints = format!("{one},{two}");
    for subcommand in [&["get", "k"][..], &["set", "k", "v"], &["del", "k"], &["list"], &["bench"]] {
        let line = fails(lograft(&[subcommand, &["--endpoints", &endpoints]].concat()), BAD_CONNECTION);
        assert_contains(&line, &[&one, &two]);
    }
    for variable in [one.clone(), format!("{one},")] {
        let mut command = lograft(&["get", "k"]);
        command.env("LOGRAFT_ENDPOINTS", variable);
        assert_contains(&fails(command, BAD_CONNECTION), &[&one]);
    }
    assert_contains(&fails(lograft(&["--endpoints", &one, "get", "k"]), BAD_CONNECTION), &[&one]);
    let output = run(&["-w", "table", "--endpoints", &endpoints, "status"]);
    assert_eq!(output.status.code(), Some(BAD_CONNECTION));
    assert_contains(&stdout(&output), &[&one, &two, "unreachable"]);
    let output = run(&["health", "--endpoints", &endpoints]);
    assert_eq!(output.status.code(), Some(BAD_CONNECTION));
    assert_contains(&stdout(&output), &[&format!("{one}, unhealthy: "), &format!("{two}, unhealthy: ")]);
    let output = run(&["status", "-w", "json", "--endpoints", &endpoints]);
    assert_eq!(output.status.code(), Some(BAD_CONNECTION));
    assert_contains(&stdout(&output), &["\"error\"", &one, &two]);
}

#[test]
fn a_set_without_a_value_and_with_nothing_on_stdin_is_invalid_input() {
    // Stdin is /dev/null, as in many scripts.
    let line = fails(lograft(&["set", "k", "--endpoints", &dead_endpoint()]), INVALID_INPUT);
    assert_contains(&line, &["no value", "stdin is empty", "''"]);
    // An explicit "-" or empty value is valid input, so the command proceeds and fails to connect.
    for explicit in ["-", ""] {
        fails(lograft(&["set", "k", explicit, "--endpoints", &dead_endpoint()]), BAD_CONNECTION);
    }
}

/// Runs commands against a single-node cluster.
struct Solo {
    cluster: Cluster,
    endpoint: String,
}

impl Solo {
    async fn start() -> Self {
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        node.name = "solo".to_owned();
        node.has_initial_cluster = false;
        let mut command = lograft(&[]);
        command.args(node.arguments()).arg("--log-format=json");
        node.start_as(command);
        cluster.ready().await;
        Self { endpoint: cluster.nodes[0].endpoint(), cluster }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        lograft(&[arguments, &["--endpoints", &self.endpoint]].concat())
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }
}

#[tokio::test]
async fn every_subcommand_alias_works_against_a_running_node() {
    let node = Solo::start().await;
    let ok = |arguments: &[&str]| {
        let output = node.run(arguments);
        assert_eq!(output.status.code(), Some(OK), "{arguments:?}: {output:?}");
        stdout(&output)
    };
    assert_eq!(ok(&["put", "k", "v"]), "OK\n");
    assert_eq!(ok(&["get", "--fail", "k"]), "k\nv\n");
    assert_eq!(ok(&["rm", "k"]), "1\n");
    assert_eq!(ok(&["get", "k"]), "", "without the flag a missing key is no failure");
    assert_contains(&fails(node.command(&["get", "--fail", "k"]), NO_SUCH_KEY), &["key not found"]);
    assert_eq!(ok(&["set", "escape", "\x1b[31mred\x1b[0m"]), "OK\n");
    assert_eq!(ok(&["get", "escape"]), "escape\n\x1b[31mred\x1b[0m\n", "piped output must not be escaped");

    let endpoint = &node.endpoint;
    assert_eq!(ok(&["health"]), format!("{endpoint}, healthy\n"));
    assert_eq!(
        ok(&["health", "--cluster", "-w", "json"]),
        format!("[{{\"endpoint\":\"{endpoint}\",\"health\":true}}]\n")
    );
    assert_contains(&ok(&["status", "--cluster"]), &[&format!("{endpoint}, solo, leader, leader solo, ")]);
    let id = ok(&["status", "-w", "json"]);
    let id: serde_json::Value = serde_json::from_str(&id).unwrap();
    let id = id[0]["status"]["members"][0]["id"].as_str().unwrap();
    assert!(id.parse::<u64>().is_ok(), "ids are decimal: {id}");

    let log = std::fs::read_to_string(node.cluster.nodes[0].log_path()).unwrap();
    let lines: Vec<serde_json::Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let role = lines.iter().rfind(|line| line["message"] == "became leader").unwrap();
    assert!(role["term"].is_u64(), "the term must be a JSON number: {role}");
    let recovered = lines.iter().find(|line| line["message"] == "recovered the log").unwrap();
    assert!(recovered["term"].is_u64() && recovered["entries"].is_u64(), "{recovered}");
}

#[tokio::test]
async fn every_client_flag_has_an_environment_variable() {
    let node = Solo::start().await;
    let dir = tempfile::tempdir().unwrap();
    let [token, empty] = ["token", "empty"].map(|name| dir.path().join(name).display().to_string());
    let with = |variables: &[(&str, &str)], arguments: &[&str]| {
        let mut command = node.command(arguments);
        command.envs(variables.iter().copied());
        command
    };
    let succeeds = |mut command: Command| {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        stdout(&output)
    };
    succeeds(with(&[], &["role", "set", "all", "--read=", "--operator"]));
    succeeds(with(&[], &["user", "set", "ann", "all"]));
    std::fs::write(&token, succeeds(with(&[], &["token", "new", "ann"]))).unwrap();
    std::fs::write(&empty, "\n").unwrap();
    let file = ("LOGRAFT_TOKEN_FILE", token.as_str());
    succeeds(with(&[file], &["auth", "enable"]));
    assert!(succeeds(with(&[file, ("LOGRAFT_WRITE_OUT", "json")], &["get", "k"])).starts_with('{'));

    let both = [file, ("LOGRAFT_TOKEN", "other")];
    assert_contains(
        &fails(with(&both, &["get", "k"]), INVALID_INPUT),
        &["LOGRAFT_TOKEN and LOGRAFT_TOKEN_FILE"],
    );
    succeeds(with(&both, &["get", "k", "--token-file", &token]));
    let line = fails(with(&[("LOGRAFT_TOKEN_FILE", &empty)], &["get", "k"]), INVALID_INPUT);
    assert_contains(&line, &["LOGRAFT_TOKEN_FILE", "empty"]);

    for name in
        ["LOGRAFT_WRITE_OUT", "LOGRAFT_COMMAND_TIMEOUT", "LOGRAFT_DIAL_TIMEOUT", "LOGRAFT_INSECURE_TOKEN"]
    {
        assert_contains(&fails(with(&[file, (name, "nonsense")], &["get", "k"]), BAD_ARGUMENTS), &[name]);
        succeeds(with(&[file, (name, ""), ("LOGRAFT_TOKEN", "")], &["get", "k"]));
        let mut offline = lograft(&["config"]);
        offline.env(name, "nonsense");
        succeeds(offline);
    }
}

#[tokio::test]
async fn binary_values_round_trip_from_stdin_a_file_and_an_argument() {
    let node = Solo::start().await;
    let value = b"\0\r\n\xff\xfe";
    let mut set = node.command(&["set", "from/stdin"]);
    let mut set = set.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    set.stdin.take().unwrap().write_all(value).unwrap();
    assert!(set.wait().unwrap().success());
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), value).unwrap();
    let file = file.path().to_str().unwrap();
    assert_eq!(stdout(&node.run(&["set", "from/file", "--value-file", file])), "OK\n");
    for key in ["from/stdin", "from/file"] {
        assert_eq!(node.run(&["get", key, "--print-value-only"]).stdout, [&value[..], b"\n"].concat());
        assert_eq!(node.run(&["get", key, "--value-file", "-"]).stdout, value);
        assert_eq!(stdout(&node.run(&["get", key, "--value-file", file])), "");
        assert_eq!(std::fs::read(file).unwrap(), value);
    }
    let key = OsStr::from_bytes(b"\xff/key");
    assert!(node.command(&["set"]).arg(key).arg("v").status().unwrap().success());
    assert_eq!(node.command(&["get"]).arg(key).output().unwrap().stdout, b"\xff/key\nv\n");
    assert_eq!(node.run(&["list", "--reverse", "--keys-only"]).stdout, b"\xff/key\nfrom/stdin\nfrom/file\n");
    assert_eq!(stdout(&node.run(&["list", "--prefix", "from/", "--count-only"])), "2\n");
    assert_contains(
        &fails(node.command(&["set", "k", "--value-file", "/nowhere"]), INVALID_INPUT),
        &["/nowhere"],
    );
}

#[tokio::test]
async fn a_watch_exits_with_its_reader_and_does_not_treat_an_empty_key_as_all_keys() {
    let node = Solo::start().await;
    assert!(node.run(&["set", "k", "v"]).status.success());
    let mut watch = node.command(&["watch", "--initial"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(watch.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "SET\n");
    // The watch must exit because its stdout is closed, although no further event arrives.
    assert_eq!(watch.wait().unwrap().code(), Some(OK));
    assert_contains(&fails(node.command(&["watch", ""]), INVALID_INPUT), &["key is 0 bytes"]);
}

#[tokio::test]
async fn a_bench_measures_and_checks_a_running_node() {
    let node = Solo::start().await;
    let flags =
        ["--fill", "1000", "--duration", "1s", "--reads", "50", "--clients", "8", "--check", "-w", "json"];
    for extra in [&[][..], &["--rate", "200", "--distribution", "zipf", "--warm-up", "100ms"]] {
        let output = node.run(&[&["bench", "--keep"], &flags[..], extra].concat());
        assert_eq!(output.status.code(), Some(OK), "{output:?}");
        let notes = String::from_utf8_lossy(&output.stderr);
        assert_eq!(notes.contains("not for production"), cfg!(debug_assertions), "{notes}");
        assert_eq!(notes.lines().count(), usize::from(cfg!(debug_assertions)), "no progress bar: {notes}");
        let document: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(document["fill"]["writes"]["ok"], 1000, "{document}");
        let none = serde_json::json!({"not_applied": 0, "unknown": 0, "other": 0});
        for tally in [&document["fill"]["writes"], &document["run"]["reads"], &document["run"]["writes"]] {
            assert_eq!(tally["errors"], none, "{document}");
            assert!(tally["per_second"].as_f64().unwrap() > 0.0, "{document}");
            let latency =
                ["p50", "p90", "p99", "p99.9", "max"].map(|at| tally["latency_us"][at].as_u64().unwrap());
            assert!(latency.is_sorted() && latency[0] > 0, "{document}");
        }
        assert_eq!(document["check"]["keys"], 1000, "{document}");
        assert_eq!(document["interrupted"], false, "{document}");
    }
    let keys = stdout(&node.run(&["list", "--prefix", "bench/", "--keys-only"]));
    assert_eq!(keys.lines().count(), 1000);
    assert_eq!(keys.lines().next(), Some("bench/0000000000"));

    let output = node.run(&["bench", "--fill", "10", "--check"]);
    let text = stdout(&output);
    assert_contains(&text, &["fill writes: 10 ok, ", "p99.9 ", "0 not applied, 0 unknown, 0 other\n"]);
    assert_contains(&text, &["check: 10 keys, 0 wrong, 0 unread\n"]);
    assert_eq!(text.lines().count(), 2, "{text}");
    let table = stdout(&node.run(&["bench", "--fill", "10", "-w", "table"]));
    assert_contains(&table, &["NOT APPLIED", "P99.9", "| fill", "| writes"]);
    // Every value is above the node's limit.
    let refused = node.command(&["bench", "--fill", "3", "--value-bytes", "1572865"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(ERROR), "{refused:?}");
    assert_contains(&stdout(&refused), &["fill writes: 0 ok", "p50 -", "3 not applied, 0 unknown"]);
    assert_contains(&String::from_utf8(refused.stderr).unwrap(), &["3 operations failed", "1572865"]);
}

#[tokio::test]
async fn a_bench_that_is_interrupted_prints_the_figures_until_then() {
    let node = Solo::start().await;
    let arguments = ["bench", "--clients", "2", "--duration", "1h", "--check", "-w", "json"];
    let mut bench = node.command(&arguments);
    let bench = bench.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The load has begun once a key is written.
    for attempt in 0.. {
        if node.run(&["list", "--prefix", "bench/", "--limit", "1"]).stdout.len() > 100 {
            break;
        }
        assert!(attempt < 600, "nothing was written");
        std::thread::sleep(Duration::from_millis(20));
    }
    let pid = rustix::process::Pid::from_child(&bench);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let output = bench.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(INTERRUPTED), "{output:?}");
    let document: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(document["interrupted"], true);
    assert!(document["run"]["writes"]["ok"].as_u64().unwrap() > 0, "{document}");
    assert!(document["check"].is_null(), "{document}");
    assert_contains(&String::from_utf8(output.stderr).unwrap(), &["interrupted: the results are partial"]);
}

#[test]
fn log_rejects_a_path_that_is_not_a_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    for path in [path, "/nowhere"] {
        assert_contains(&fails(lograft(&["log", path]), INVALID_INPUT), &[path, "not a data directory"]);
    }
}

#[test]
fn a_cluster_whose_port_is_in_use_starts_nothing() {
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = taken.local_addr().unwrap().port().min(65_530).to_string();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let arguments = ["cluster", "--base-client-port", &port, "--data-dir", data.to_str().unwrap()];
    let line = fails(lograft(&arguments), ERROR);
    assert_contains(&line, &[&port, "--base-client-port", "nothing was started"]);
    assert!(!Path::new(&data).exists());
}

/// The writing end of a pipe whose reader has exited.
fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

#[tokio::test]
async fn closed_output_never_changes_the_exit_code() {
    let node = Solo::start().await;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup.db");
    let file = backup.to_str().unwrap();
    assert!(node.run(&["set", "k", "v"]).status.success() && node.run(&["backup", file]).status.success());
    let mut bytes = std::fs::read(&backup).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&backup, bytes).unwrap();
    let up = &*node.endpoint;
    let down = &*dead_endpoint();
    for (arguments, code) in [
        (&["config"][..], OK),
        (&["--help"], OK),
        (&["list", "--endpoints", up], OK),
        (&["verify", file], ERROR),
        (&["config", "--election-timeout", "50ms"], BAD_ARGUMENTS),
        (&["doctor", "--endpoints", down], ERROR),
        (&["status", "--endpoints", down], BAD_CONNECTION),
        (&["health", "--endpoints", down], BAD_CONNECTION),
        (&["get", "--fail", "missing", "-w", "json", "--endpoints", up], NO_SUCH_KEY),
        (&["watch", "k", "--once", "--command-timeout", "100ms", "--endpoints", up], ERROR),
    ] {
        let status = lograft(arguments).stdout(closed_pipe()).stderr(closed_pipe()).status().unwrap();
        assert_eq!(status.code(), Some(code), "{arguments:?}");
    }
}

#[tokio::test]
async fn endless_commands_exit_with_the_reader_of_their_output() {
    let node = Solo::start().await;
    assert!(node.run(&["lease", "grant", "1h", "--id", "7"]).status.success());
    assert!(node.run(&["set", "k/1", "v"]).status.success());
    let mut candidate = lograft(&["elect", "job", "me", "--endpoints", &node.endpoint])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    for line in ["lease keep-alive 7", "watch k/1 --initial", "elect job"] {
        let arguments: Vec<_> = line.split(' ').chain(["--endpoints", &*node.endpoint]).collect();
        let mut child = lograft(&arguments).stdout(Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(&mut child.stdout.take().unwrap(), &mut [0]).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(OK), "{line}");
    }
    candidate.kill().unwrap();
    candidate.wait().unwrap();
}

#[test]
fn every_path_argument_names_a_dangling_symlink() {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("volume/data", dir.path().join("link")).unwrap();
    for line in [
        "serve --data-dir PATH",
        "serve --config-file PATH",
        "serve --audit-log PATH",
        "serve --listen-client-urls https://127.0.0.1:1 --cert-file PATH --key-file PATH",
        "cluster --data-dir PATH",
        "doctor --endpoints 127.0.0.1:1 --data-dir PATH",
        "verify PATH",
        "log PATH",
        "backup PATH",
        "restore PATH",
        "restore backup.db --data-dir PATH",
        "cert ca --dir PATH",
        "token new alice PATH",
        "set k --value-file PATH",
        "get k --token-file PATH",
        "get k --endpoints https://127.0.0.1:1 --cacert PATH",
    ] {
        for path in ["link", "link/", "link/below"] {
            let line = line.replace("PATH", path);
            let output = lograft(&line.split(' ').collect::<Vec<_>>()).current_dir(&dir).output().unwrap();
            let text = stdout(&output) + &String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success(), "{line}");
            assert!(
                text.contains("link is a symbolic link to volume/data, which does not exist"),
                "{line}: {text}"
            );
        }
    }
}
