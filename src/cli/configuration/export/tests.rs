use std::time::Duration;

use clap::ColorChoice;
use lograft_continuous_backup::format_time;
use serde_json::Value;

use super::*;
use crate::Node;
use crate::cli::command_line::{CliCommand, ConfigurationCommand, parse};

const HOUR: Duration = Duration::from_secs(3600);

async fn first_batch(
    client: &Client,
    revision: u64,
    skips_ttls: bool,
) -> Result<Vec<(Entry, Fate)>, Failure> {
    let mut source = Source {
        client,
        prefix: b"",
        revision,
        entries: client.list("").at_revision(revision),
        lifetimes: Lifetimes::new(client.raw()),
        ended_leases: None,
        skips_ttls,
        has_begun: false,
    };
    Ok(source.next_batch().await?.unwrap())
}

#[test]
fn a_line_escapes_text_and_encodes_other_bytes() {
    let entry = |key: &'static [u8], value: &'static [u8]| {
        Entry::from(v1::KeyValue { key_bytes: key.into(), value_bytes: value.into(), ..Default::default() })
    };
    assert_eq!(jsonl::line(&entry(b"a\"b", b"\xff"), None).trim_end(), r#"{"key":"a\"b","value64":"/w=="}"#);
    let at = format_time(1000);
    assert_eq!(
        jsonl::line(&entry(b"\xff", b"1\n2"), Some(1000)).trim_end(),
        format!(r#"{{"key64":"/w==","expiring":{{"at":"{at}","value":"1\n2"}}}}"#)
    );
}

#[tokio::test]
async fn no_export_turns_a_key_with_a_lease_into_a_permanent_one() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let lease = client.lease(HOUR).await.unwrap();
    let txn = client.txn().set_with_lease("lock", "", &lease).set("setting", "");
    let revision = txn.set_with_ttl("token", "v", HOUR).await.unwrap().revision();

    let batch = first_batch(&client, 0, false).await.unwrap();
    let [(_, Fate::Omitted(Omission::Granted)), (_, Fate::Permanent), (token, Fate::Until { deadline_ms })] =
        &batch[..]
    else {
        panic!("only the key with a TTL should have a deadline")
    };
    // The importer of 0.6 would accept a line that has a value at its top level.
    let line: Value = serde_json::from_str(&jsonl::line(token, Some(*deadline_ms))).unwrap();
    assert!(line.get("value").is_none() && line["expiring"]["value"] == "v", "{line}");

    let CliCommand::Configuration(ConfigurationCommand::Export(args)) =
        parse(["lograft", "export", "--format=json"], ColorChoice::Never).unwrap().subcommand
    else {
        panic!("an export")
    };
    assert!(write_keys(&client, &args, b"token").await.unwrap_err().message.contains("--skip-ttl"));

    client.set("token", "newer").ttl(2 * HOUR).await.unwrap();
    assert!(
        first_batch(&client, revision, false)
            .await
            .is_err_and(|failure| failure.message.contains("deadline"))
    );
    let skipped = first_batch(&client, revision, true).await.unwrap();
    assert!(matches!(skipped[..], [(_, Fate::Skipped), (_, Fate::Permanent), (_, Fate::Skipped)]));
}

#[test]
fn no_piece_of_an_unfinished_export_ends_with_a_whole_line() {
    for length in 0..200 {
        let text = format!("{{\"key\":\"k\",\"value\":\"{}\"}}\n", "v".repeat(length)).repeat(500);
        let unfinished = &text.as_bytes()[..text.len() - LINE_END.len()];
        let mut written = Vec::new();
        for piece in pieces(unfinished) {
            assert!(piece.len() <= rustix::pipe::PIPE_BUF);
            written.extend(piece);
            let last_line = written.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap();
            assert!(serde_json::from_slice::<Value>(last_line).is_err(), "{length}");
        }
        assert_eq!(written, unfinished);
    }
}
