use std::future::pending;
use std::path::Path;
use std::time::Duration;

use clap::ColorChoice;
use lograft_client::Ttl;
use lograft_continuous_backup::format_time;
use lograft_continuous_backup::keys::Keys;
use lograft_os::clock::unix_time_ms;

use super::*;
use crate::Node;
use crate::cli::command_line::{CliCommand, ConfigurationCommand, parse};

const HOUR: Duration = Duration::from_secs(3600);

fn arguments(flags: &[&str]) -> ImportArgs {
    let arguments = [&["lograft", "import", "file", "--prefix=app/", "--yes"], flags].concat();
    let CliCommand::Configuration(ConfigurationCommand::Import(args)) =
        parse(arguments, ColorChoice::Never).unwrap().subcommand
    else {
        panic!("an import")
    };
    args
}

fn read(flags: &[&str], name: &str, bytes: impl AsRef<[u8]>) -> Result<Contents, Failure> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    std::fs::write(&path, bytes).unwrap();

    let args = arguments(flags);
    let mut contents = Contents::new(&args, Path::new(name));
    contents.read(&path, args.format, &Keys::default(), Some("app/".as_bytes()))?;
    Ok(contents)
}

fn pairs(contents: &Contents) -> String {
    let pairs = contents
        .records
        .iter()
        .map(|(key, record)| format!("{}={}", key.escape_ascii(), record.value.escape_ascii()));
    pairs.collect::<Vec<_>>().join(" ")
}

async fn make_plan(client: &Client, contents: Contents, schema: Option<v1::Schema>) -> Result<Plan, Failure> {
    let args = arguments(&[]);
    let job = Job {
        operation: Operation::Import,
        contents,
        source_guard: None,
        schema,
        preview: args.preview,
        yes: true,
        args: &args.client,
        client: client.clone(),
    };
    job.confirmed_plan().await
}

async fn write(client: &Client, plan: &Plan) -> Applied {
    apply(client, plan, true, pin!(pending::<Failure>())).await
}

#[test]
fn a_known_extension_decides_the_format() {
    let imported = |name: &str, text: &str| read(&[], name, text).map(|contents| pairs(&contents));
    assert_eq!(imported("a.properties", "k='v'\n").unwrap(), r"app/k=\'v\'");
    assert_eq!(imported("a.env", "k='v'\n").unwrap(), "app/k=v");
    assert_eq!(imported("a.toml.orig", "[db]\nk='v'\n").unwrap(), "app/db/k=v");
    assert!(imported("a.ini", "k=v\n").unwrap_err().message.contains("not supported"));
    assert_eq!(pairs(&read(&["--format=env"], "a.ini", "k=v\n").unwrap()), "app/k=v");
}

#[test]
fn a_file_may_have_a_byte_order_mark_but_no_nul() {
    let utf16: Vec<u8> = "\u{feff}k: v\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in ["\u{feff}k: v\n".as_bytes(), &utf16] {
        assert_eq!(pairs(&read(&[], "a.yaml", bytes).unwrap()), "app/k=v");
    }
    assert!(read(&[], "a.properties", "k=\0\n").is_err_and(|failure| failure.message.contains("NUL")));
}

#[test]
fn the_size_limit_applies_to_a_whole_file_but_to_each_line_of_jsonl() {
    let flags = ["--max-file-bytes=1KiB"];
    let env: String = (0..500).map(|number| format!("K{number}=v\n")).collect();
    assert!(read(&flags, "a.env", env).is_err_and(|failure| failure.message.contains("--max-file-bytes")));
    let jsonl: String =
        (0..500).map(|number| format!("{{\"key\":\"app/{number}\",\"value\":\"v\"}}\n")).collect();
    assert_eq!(read(&flags, "a.jsonl", jsonl).unwrap().records.len(), 500);
}

#[test]
fn a_later_file_merges_mappings_and_replaces_anything_else() {
    for (base, later, merged) in [
        ("db: {a: 1, b: 1}", "db: {b: 2}", "app/db/a=1 app/db/b=2"),
        ("db: {a: 1}", "db: {}", "app/db/a=1"),
        ("db: {a: 1}", "db: 2", "app/db=2"),
        ("db: 1", "db: {a: 2}", "app/db/a=2"),
        ("db: [1, 1]", "db: [2]", "app/db/0=2"),
    ] {
        let [mut contents, later] =
            [base, later].map(|text| read(&["--indexed-lists"], "a.yaml", text).unwrap());
        contents.merge(later);
        assert_eq!(pairs(&contents), merged);
    }
}

#[tokio::test]
async fn an_import_beyond_one_transaction_is_one_revision_or_writes_nothing() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let file: String = (0..300).map(|number| format!("K{number}=v\n")).collect();
    let contents = || read(&[], "a.env", &file).unwrap();

    let outdated = make_plan(&client, contents(), None).await.unwrap();
    client.set("app/K99", "meanwhile").await.unwrap();
    let failure = write(&client, &outdated).await.failure;
    assert_eq!(failure.map(|failure| failure.code), Some(Code::ConditionFailed));
    assert_eq!(client.count("app/").await, Ok(1));

    let plan = make_plan(&client, contents(), None).await.unwrap();
    assert_eq!(write(&client.with_message("why"), &plan).await.revisions.len(), 1);
    assert_eq!(client.count("app/").await, Ok(300));
    assert_eq!(client.history("app/K0").await.unwrap()[0].message.as_deref(), Some("why"));
}

#[tokio::test]
async fn a_key_gets_the_deadline_of_the_file_and_a_granted_lease_keeps_its_key() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let lease = client.lease(HOUR).await.unwrap();
    let txn = client.txn().set_with_lease("app/lock", "", &lease).set_with_ttl("app/session", "", HOUR);
    txn.set_with_ttl("app/permanent", "v", HOUR).set("app/pruned", "").await.unwrap();

    let expiring = |name: &str, at_ms: u64| {
        format!(r#"{{"key":"app/{name}","expiring":{{"at":"{}","value":"v"}}}}"#, format_time(at_ms))
    };
    let permanent = r#"{"key":"app/permanent","value":"v"}"#.to_owned();
    let lines = [permanent, expiring("expired", 1000), expiring("token", unix_time_ms() + 3_600_000)];
    let contents = read(&["--prune"], "a.jsonl", lines.join("\n")).unwrap();
    let plan = Plan::new(&client, &contents, false).await.unwrap();
    let plan = Plan { batches: vec![plan.changes.clone()], ..plan };
    assert_eq!(write(&client, &plan).await.failure, None);

    let entries = client.list("app/").await.unwrap();
    let keys: Vec<_> = entries.iter().map(|entry| entry.key_text().unwrap()).collect();
    assert_eq!(keys, ["app/lock", "app/permanent", "app/session", "app/token"]);
    assert_eq!(client.ttl("app/permanent").await, Ok(Ttl::Permanent));
    assert!(matches!(client.ttl("app/token").await, Ok(Ttl::Left(left)) if left.abs_diff(HOUR) < HOUR / 10));

    let refused = make_plan(&client, read(&[], "a.env", "lock=mine\n").unwrap(), None).await;
    assert!(refused.is_err_and(|failure| failure.message.contains("granted lease")));
}

#[tokio::test]
async fn a_schema_is_set_together_with_the_keys_or_not_at_all() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let json = r#"{"type":"object","properties":{"limit":{"type":"integer"}}}"#;
    for (file, fits) in [("limit: many", false), ("limit: 5", true)] {
        let new = schema::replacement(&[], "app/", json.to_owned(), None);
        let plan = make_plan(&client, read(&[], "a.yaml", file).unwrap(), Some(new)).await.unwrap();
        assert_eq!(write(&client, &plan).await.failure.is_none(), fits, "{file}");
        assert_eq!(client.count("app/").await, Ok(u64::from(fits)));
        assert_eq!(schema::applying_to(&client, b"app/").await.unwrap().len(), usize::from(fits));
    }
}
