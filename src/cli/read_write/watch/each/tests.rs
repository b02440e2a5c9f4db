use std::fs;
use std::path::Path;

use clap::ColorChoice;
use tempfile::NamedTempFile;

use super::*;
use crate::cli::command_line::{CliCommand, KeyCommand, parse};

/// A watch whose command appends each change to `log`, and fails for the value "bad".
fn arguments(flags: &[&str], log: &Path) -> WatchArgs {
    let script = r#"read -r value; printf '%s ' "$LOGRAFT_WATCH_KEY=$value" >> "$0"; test "$value" != bad"#;
    let command = ["--", "/bin/sh", "-c", script, log.to_str().unwrap()];
    let arguments = [&["lograft", "watch"][..], flags, &command[..]].concat();
    let CliCommand::Keys(KeyCommand::Watch(args)) = parse(arguments, ColorChoice::Never).unwrap().subcommand
    else {
        panic!("a watch")
    };
    args
}

fn sets(pairs: &[(&str, &str)]) -> v1::WatchResponse {
    let events = pairs.iter().map(|&(key, value)| {
        let kv = v1::KeyValue { key: key.into(), value: value.into(), ..Default::default() };
        v1::Event { r#type: Type::Set.into(), kv: Some(kv), ..Default::default() }
    });
    v1::WatchResponse { events: events.collect(), ..Default::default() }
}

#[tokio::test]
async fn a_failed_run_is_repeated_until_its_key_changes_or_the_watch_restarts() {
    let log = NamedTempFile::new().unwrap();
    let args = arguments(&[], log.path());
    let take_log = || {
        let text = fs::read_to_string(log.path()).unwrap();
        fs::write(log.path(), "").unwrap();
        text
    };
    let mut runs = Runs::new(&args);
    runs.handle(sets(&[("a", "bad"), ("b", "1"), ("c", "bad")])).await.unwrap();
    assert_eq!(take_log(), "a=bad b=1 c=bad ");
    assert!(runs.repeat_at.is_some());

    runs.handle(sets(&[("a", "2")])).await.unwrap();
    runs.repeat().await;
    assert_eq!(take_log(), "a=bad a=2 c=bad ");

    runs.handle(v1::WatchResponse { restart: true, ..Default::default() }).await.unwrap();
    runs.repeat().await;
    assert_eq!((take_log(), runs.repeat_at), (String::new(), None));
}

#[tokio::test]
async fn with_once_a_failed_run_fails_the_watch() {
    let log = NamedTempFile::new().unwrap();
    let args = arguments(&["--once"], log.path());
    let mut runs = Runs::new(&args);
    runs.handle(sets(&[("a", "bad"), ("b", "1")])).await.unwrap();
    assert!(runs.outcome().is_err() && runs.repeat_at.is_none());
}
