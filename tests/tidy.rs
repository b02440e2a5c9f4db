//! Rules that Cargo, the compiler and clippy cannot check: no machine-specific paths, the line width of the
//! documentation, and forbidden indirect dependencies.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const MAX_DOC_COLUMNS: usize = 110;

/// Directories to skip: generated files, and the binary fuzz corpora.
const SKIPPED: [&str; 8] =
    [".git", ".mypy_cache", ".pytest_cache", ".venv", "artifacts", "corpus", "lograft-data", "target"];

/// Returns the path and contents of every text file in the source tree.
fn texts() -> Vec<(String, String)> {
    let mut texts = Vec::new();
    let mut open = vec![PathBuf::from(".")];
    while let Some(path) = open.pop() {
        if path.is_dir() {
            let items = fs::read_dir(&path).expect("the source can be listed");
            let names = items.map(|item| item.expect("the source can be listed").file_name());
            let wanted = names.filter(|name| SKIPPED.iter().all(|skipped| name != skipped));
            open.extend(wanted.map(|name| path.join(name)));
        } else if let Ok(text) = fs::read_to_string(&path) {
            texts.push((path.display().to_string(), text));
        }
    }
    texts
}

/// The lines that break a rule.
fn violations(texts: &[(String, String)], breaks: impl Fn(&str, &str) -> bool) -> Vec<String> {
    let lines = texts
        .iter()
        .flat_map(|(name, text)| text.lines().enumerate().map(move |(at, line)| (name, at, line)));
    let broken = lines.filter(|(name, _, line)| breaks(name, line));
    broken.map(|(name, at, line)| format!("{name}:{}: {line}", at + 1)).collect()
}

fn names_a_machine(_: &str, line: &str) -> bool {
    line.contains('/') && local_directories().any(|local| line.contains(&*local.to_string_lossy()))
}

/// The checkout and the home directory of whoever runs the tests: these are the paths that get pasted by accident. A
/// top-level directory, as in a container, is too common a word to prove anything.
fn local_directories() -> impl Iterator<Item = PathBuf> {
    let checkout = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    [checkout].into_iter().chain(std::env::home_dir()).filter(|path| path.components().count() > 2)
}

/// Whether a Markdown line is too long. Tables, links and program output are exempt, since they cannot be wrapped.
fn is_too_wide(name: &str, line: &str) -> bool {
    name.ends_with(".md")
        && line.chars().count() > MAX_DOC_COLUMNS
        && !line.starts_with(['|', '[', '$', ' '])
        && !line.contains("](")
}

/// The distinct lines of `cargo tree`.
fn tree(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix", "none"])
        .args(arguments)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).expect("cargo prints text");
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// The names of the crates that a package needs at run time, directly or not, without its default features.
fn dependencies(package: &str) -> BTreeSet<String> {
    let lines = tree(&["--edges", "normal", "--no-default-features", "--package", package]);
    lines.iter().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

#[test]
fn the_tests_reuse_the_build_of_the_program() {
    let program = tree(&["--format", "{p} {f}", "--edges", "normal,no-proc-macro"]);
    let tests = tree(&["--format", "{p} {f}", "--edges", "normal,dev,no-proc-macro", "--workspace"]);
    let rebuilt: Vec<_> = program.difference(&tests).collect();
    assert!(
        rebuilt.is_empty(),
        "the tests add features to these: add them to testing/cargo-features: {rebuilt:#?}"
    );
}

/// Cargo compiles such a crate again with the LTO setting of the tests, and then everything that depends on it.
/// Naming it in testing/cargo-features does not prevent that, so the tests need another crate.
#[test]
fn the_tests_use_no_crate_that_the_program_needs_only_to_build() {
    let linked = tree(&["--edges", "normal,no-proc-macro"]);
    let compiled = tree(&["--edges", "normal,build"]);
    let tests = tree(&["--edges", "normal,dev,no-proc-macro", "--workspace"]);
    let rebuilt: Vec<_> = compiled.difference(&linked).filter(|line| tests.contains(*line)).collect();
    assert!(rebuilt.is_empty(), "the tests would rebuild the program because of these: {rebuilt:#?}");
}

#[test]
fn dependencies_point_one_way() {
    const WIRE: &[&str] = &["axum", "lograft-client", "lograft-net", "lograft-proto", "prost", "tonic"];
    let rules = [
        ("lograft-server", &["lograft-client"][..]),
        ("lograft-api", &["lograft-etcd-api", "lograft-etcd-files"]),
        ("lograft-actor", WIRE),
        ("lograft-service", WIRE),
        ("lograft-config", WIRE),
    ];
    for (package, forbidden) in rules {
        let needed = dependencies(package);
        assert!(needed.contains("lograft-raft"), "indirect dependencies are listed: {needed:?}");
        for name in forbidden {
            assert!(!needed.contains(*name), "{package} depends on {name}");
        }
    }
}

/// Each top-level module of the server, with those that it may import. Those come earlier, so there is no cycle.
const SERVER_LAYERS: [(&str, &[&str]); 9] = [
    ("etcd_log", &[]),
    ("fingerprint", &[]),
    ("tls", &[]),
    ("port", &["tls"]),
    ("scripted_node", &["port"]),
    ("data_dir", &["fingerprint", "scripted_node"]),
    ("peer", &["etcd_log", "fingerprint", "port", "scripted_node", "tls"]),
    ("fuzzing", &["peer", "port"]),
    ("server", &["data_dir", "etcd_log", "fingerprint", "peer", "port", "tls"]),
];

fn crosses_server_layers(name: &str, line: &str) -> bool {
    let Some(path) = name.strip_prefix("./crates/server/src/") else { return false };
    let module = path.split(['/', '.']).next().unwrap_or_default();
    let Some((_, allowed)) = SERVER_LAYERS.iter().find(|(listed, _)| *listed == module) else {
        return module != "lib";
    };

    // The tests of TLS need a port to connect to.
    if path == "tls/tests.rs" && line == "use crate::scripted_node;" {
        return false;
    }

    // An indented line may belong to an inline module.
    let depth = path.split('/').count() + usize::from(line.starts_with(' '));
    let line = line.replace(&"super::".repeat(depth), "crate::");
    line.split("crate::").skip(1).any(|rest| {
        let imported = rest.split([':', ';', ')', '`', ' ']).next().unwrap_or_default();
        imported != module && !allowed.contains(&imported)
    })
}

#[test]
fn the_servers_modules_import_in_one_direction() {
    let mut below = Vec::new();
    for (module, allowed) in SERVER_LAYERS {
        assert!(allowed.iter().all(|imported| below.contains(imported)), "{module} could close a cycle");
        below.push(module);
    }
    assert_eq!(violations(&texts(), crosses_server_layers), Vec::<String>::new());

    for line in ["use crate::server::Server;", "use super::super::data_dir;", "use crate::{server, tls};"] {
        assert!(crosses_server_layers("./crates/server/src/peer/link.rs", line), "{line}");
    }
}

/// Whether the server's peer transport imports a front end of clients.
fn leads_from_peers_to_clients(name: &str, line: &str) -> bool {
    name.starts_with("./crates/server/src/peer")
        && ["lograft_api", "lograft_etcd_api"].iter().any(|front_end| line.contains(front_end))
}

#[test]
fn the_peer_transport_does_not_import_the_client_api() {
    assert_eq!(violations(&texts(), leads_from_peers_to_clients), Vec::<String>::new());
    assert!(leads_from_peers_to_clients("./crates/server/src/peer/service.rs", "use lograft_api::top_rows;"));
}

#[test]
fn the_security_policy_counts_the_files_with_unsafe_code() {
    let texts = texts();
    let is_unsafe = |text: &str| {
        ["unsafe {", "unsafe fn ", "unsafe impl ", "#[unsafe("].iter().any(|code| text.contains(code))
    };
    let is_shipped =
        |name: &str| ["./crates/", "./src/", "./clients/"].iter().any(|dir| name.starts_with(dir));
    let files =
        texts.iter().filter(|(name, text)| name.ends_with(".rs") && is_shipped(name) && is_unsafe(text));
    let files: Vec<_> = files.map(|(name, _)| name).collect();
    assert!(files.iter().all(|name| name.starts_with("./crates/os/")), "{files:?}");

    let count = "no one two three four five six seven".split(' ').nth(files.len()).expect("few files");
    let policy = fs::read_to_string("SECURITY.md").expect("the file exists");
    assert!(policy.contains(&format!("to {count} files in `crates/os`")), "{files:?}");
}

#[test]
fn the_library_needs_none_of_the_command_lines_dependencies() {
    let mut needed = dependencies("lograft");
    for name in ["clap", "comfy-table", "indicatif", "libmimalloc-sys", "lograft-bench", "tracing-subscriber"]
    {
        assert!(!needed.contains(name), "the library depends on {name}");
    }
    needed.remove("lograft");
    assert_eq!(
        needed,
        dependencies("lograft-embed"),
        "the program's dependencies belong to the feature `cli`"
    );
}

/// Cargo does not discover the suites, so one that is not declared would never run.
#[test]
fn every_suite_is_a_module_of_the_integration_tests() {
    let paths =
        fs::read_dir("tests").expect("the tests can be listed").map(|item| item.expect("an entry").path());
    let suites = paths.filter(|path| {
        path.extension().is_some_and(|extension| extension == "rs") || path.join("main.rs").exists()
    });
    let names = suites.map(|path| path.file_stem().expect("a name").display().to_string());
    let undeclared = names.filter(|name| !include_str!("main.rs").contains(&format!("\nmod {name};")));
    assert_eq!(undeclared.collect::<BTreeSet<_>>(), ["main", "tour"].map(str::to_owned).into());
}

/// A new suite must neither slow down `cargo test`, nor be left out of CI.
#[test]
fn every_suite_but_the_tour_runs_only_in_scripts_check() {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--frozen", "--no-deps", "--format-version", "1"])
        .output()
        .expect("cargo runs");
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("a list");
    let targets = packages.iter().flat_map(|package| package["targets"].as_array().expect("a list"));
    let suites: Vec<_> = targets.filter(|target| target["kind"][0] == "test").collect();
    assert!(suites.len() > 1, "{suites:?}");

    let check: Vec<_> = include_str!("../scripts/check").split_whitespace().collect();
    for suite in suites {
        let name = suite["name"].as_str().expect("a name");
        if name != "tour" {
            assert_eq!(
                suite["test"], false,
                "{name} needs `test = false` and `bench = true` in its Cargo.toml"
            );
            assert!(check.windows(2).any(|words| words == ["--test", name]), "add {name} to scripts/check");
        }
    }
}

#[test]
fn no_file_contains_a_machine_specific_path() {
    assert_eq!(violations(&texts(), names_a_machine), Vec::<String>::new());
}

#[test]
fn documentation_lines_fit_the_column_limit() {
    assert_eq!(violations(&texts(), is_too_wide), Vec::<String>::new());
}

/// The files whose text can reach a user who has no copy of the documentation.
fn shipped_texts() -> Vec<(String, String)> {
    let mut texts = texts();
    texts.retain(|(name, _)| ["./src/", "./crates/", "./deploy/"].iter().any(|root| name.starts_with(root)));
    texts.retain(|(name, _)| !name.contains("tests") && !name.ends_with(".md"));
    texts
}

fn cites_a_file(_: &str, line: &str) -> bool {
    let is_for_maintainers = line.trim_start().starts_with("//") || line.contains("include_str!");
    line.contains("docs/") && line.contains(".md") && !is_for_maintainers
}

#[test]
fn advice_cites_help_topics_and_sections_that_exist() {
    let texts = shipped_texts();
    assert_eq!(violations(&texts, cites_a_file), Vec::<String>::new(), "cite `lograft help TOPIC`");

    let mut sections = 0;
    for (name, text) in &texts {
        for citation in text.split("`lograft help ").skip(1) {
            let (topic, rest) = citation.split_once('`').expect("a closing backtick");
            let (topic, section) = topic.split_once(' ').unwrap_or((topic, ""));
            if matches!(topic, "TOPIC" | "COMMAND") {
                continue;
            }
            let page = fs::read_to_string(format!("docs/guide/{topic}.md"))
                .or_else(|_| fs::read_to_string(format!("docs/reference/{topic}.md")))
                .unwrap_or_else(|error| panic!("{name} cites {topic}: {error}"));
            assert!(
                page.to_lowercase().contains(&format!("# {}", section.replace('-', " "))),
                "{name}: {topic} has no {section:?}"
            );

            let Some(quote) = ["\\\"", "'"].into_iter().find(|quote| rest.starts_with(&format!(", {quote}")))
            else {
                continue;
            };
            let section = rest.split(quote).nth(1).expect("an opening quote");
            // `crates/diagnosis` checks the sections that it fills in.
            if !section.starts_with('{') {
                assert!(page.contains(&format!("# {section}\n")), "{name}: {topic} has no {section:?}");
                sections += 1;
            }
        }
    }
    assert!(sections > 0, "the form of citations has changed");
}

/// The production code that must not know which command has started the node.
fn code_below_the_settings() -> Vec<(String, String)> {
    let mut texts = texts();
    texts.retain(|(name, _)| {
        let is_code = name.ends_with(".rs") && (name.starts_with("./crates/") || name.starts_with("./src/"));
        is_code && !name.starts_with("./crates/config/") && !name.contains("test")
    });
    texts
}

/// Whether a line names the mode, or infers it from the presence of etcd's metrics.
fn asks_for_the_mode(_: &str, line: &str) -> bool {
    let mut words = line.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.any(|word| ["is_etcd", "as_etcd", "etcd_mode"].iter().any(|end| word.ends_with(end)))
        || ["etcd().is_", "etcd_metrics.is_"].iter().any(|question| line.contains(question))
}

#[test]
fn only_the_settings_know_which_command_has_started_the_node() {
    assert!(asks_for_the_mode("", "if config.runs_as_etcd {") && asks_for_the_mode("", "m.etcd().is_some()"));
    assert_eq!(violations(&code_below_the_settings(), asks_for_the_mode), [""; 0]);
}

/// A policy that many files read has become the mode under another name.
#[test]
fn each_policy_is_read_in_few_files() {
    const MAX_FILES: usize = 3;
    let declarations = fs::read_to_string("crates/config/src/policies.rs").expect("the file exists");
    let fields: Vec<_> =
        declarations.lines().filter_map(|line| line.strip_prefix("    pub ")?.split_once(':')).collect();
    assert!(!fields.is_empty());
    let code = code_below_the_settings();
    for (policy, _) in fields {
        let readers: Vec<_> =
            code.iter().filter(|(_, text)| text.contains(policy)).map(|(name, _)| name).collect();
        assert!(readers.len() <= MAX_FILES, "{policy} is read in {readers:?}");
    }
}

/// The text after the parentheses that `code` begins with.
fn after_parentheses(code: &str) -> Option<&str> {
    let mut letters = code.trim_start().strip_prefix('(')?.chars();
    let mut depth = 1;
    let mut is_quoted = false;
    while depth > 0 {
        match letters.next()? {
            '\\' => _ = letters.next(),
            '"' => is_quoted = !is_quoted,
            '(' if !is_quoted => depth += 1,
            ')' if !is_quoted => depth -= 1,
            _ => {}
        }
    }
    Some(letters.as_str())
}

/// Whether `code` begins with a binding or an assignment that builds a tuple only to take it apart.
fn unpacks_a_new_tuple(code: &str) -> bool {
    let Some(rest) = after_parentheses(code.trim_start().trim_start_matches("let ")) else { return false };
    let rest = rest.strip_prefix(':').and_then(after_parentheses).unwrap_or(rest);
    let rest = rest.strip_prefix(" =").and_then(after_parentheses);
    rest.is_some_and(|rest| rest.trim_start().starts_with([';', ',', '}']))
}

/// The numbers of the lines at which a statement or a match arm sets several values through a tuple.
fn tuple_bindings(code: &str) -> Vec<usize> {
    let starts = code.match_indices('\n').chain(code.match_indices("=> ")).map(|(at, mark)| at + mark.len());
    let found = starts.filter(|&at| !code[at..].starts_with('\n') && unpacks_a_new_tuple(&code[at..]));
    found.map(|at| code[..at].split('\n').count()).collect()
}

#[test]
fn each_value_is_bound_in_its_own_statement() {
    let mut found = Vec::new();
    for (name, code) in texts().iter().filter(|(name, _)| name.ends_with(".rs")) {
        found.extend(tuple_bindings(code).iter().map(|line| format!("{name}:{line}")));
    }
    assert_eq!(found, [""; 0], "write one statement for each value");
}

#[test]
fn tuple_bindings_are_distinguished_from_other_patterns() {
    for refused in [
        "let (a, mut b) = (x, y);",
        "let (a, b): (u8, Vec<()>) =\n    (f(x), g(\"\\\")\"));",
        "let (a, b, c) = (\n    x,\n    y,\n    z,\n);",
        "(self.a, *b) = (x, y);",
        "(a, b) = (x, y)\n}",
        concat!("None => ", "(a, b) = (x, y),"),
    ] {
        assert_eq!(tuple_bindings(&format!("{{\n\n    {refused}")), [3], "{refused}");
    }
    for allowed in [
        "let (a, b) = pair();",
        "let (a, b) = (self.pair)(x);",
        "let (a, b) = (0..9)\n    .partition(f);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "if let (Some(a), Some(b)) = (x, y) {}",
        "(a, b) => (x, y),",
    ] {
        assert!(tuple_bindings(&format!("{{\n    {allowed}")).is_empty(), "{allowed}");
    }
}

#[test]
fn the_tests_named_in_the_security_policy_exist() {
    let texts = texts();
    let (_, promises) =
        texts.iter().find(|(name, _)| name.ends_with("tests/security-tests.md")).expect("the file exists");
    let names = promises.split('`').skip(1).step_by(2).filter(|name| name.matches('_').count() > 2);
    let names: Vec<_> = names.collect();
    assert!(names.len() > 20, "{names:?}");
    for name in names {
        let declared = format!("fn {name}(");
        let exists = texts.iter().any(|(file, text)| file.ends_with(".rs") && text.contains(&declared));
        assert!(exists, "tests/security-tests.md names a test that does not exist: {name}");
    }
}

#[test]
fn the_functions_named_in_the_code_tour_exist_at_their_links() {
    let tour = fs::read_to_string("docs/TOUR.md").expect("the file exists");
    let links = tour.split("[`").skip(1).map(|rest| {
        let (name, rest) = rest.split_once("`](../").expect("a link into the source");
        (name, rest.split_once(')').expect("the link's closing parenthesis").0)
    });
    let links: Vec<_> = links.collect();
    assert!(links.len() > 30, "{links:?}");
    for (name, path) in links {
        let source = fs::read_to_string(path).unwrap_or_else(|error| panic!("{path}: {error}"));
        let (owner, function) = name.split_once("::").unwrap_or(("", name));
        let is_there = ['(', '<'].iter().any(|next| source.contains(&format!("fn {function}{next}")));
        assert!(is_there && source.contains(owner), "{path} has no {name}");
    }
}

#[test]
fn injected_violations_are_reported_with_their_line() {
    for local in local_directories() {
        let line = format!("see `{}/notes`", local.display());
        let texts = [("a.md".to_owned(), format!("see /var/lib/lograft\n{line}"))];
        assert_eq!(violations(&texts, names_a_machine), [format!("a.md:2: {line}")]);
    }
    let texts = [("a.md".to_owned(), format!("fine\n{}", "x".repeat(MAX_DOC_COLUMNS + 1)))];
    assert_eq!(violations(&texts, is_too_wide).len(), 1);
}
