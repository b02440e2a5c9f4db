//! Differential tests: etcd 3.5.30 and Lograft get the same generated requests, and must return the same responses.
//!
//! A seed stands for a batch of sequences on a fresh pair of servers, because starting etcd takes longer than many
//! sequences. `scripts/check` compares Lograft with etcd's recorded responses. The ignored tests need etcd itself: run
//! them with `scripts/soak-parts/etcd-differential`. What may differ is listed in [`differences`].

mod client;
mod differences;
mod generate;
mod member_list;
mod scripted;
mod sequence;
mod server;
mod transcript;
mod txn_lines;
mod watch;

use std::pin::pin;
use std::{env, fs};

use futures_util::{StreamExt, stream};
use lograft_fuzz_helpers::reference;

use differences::Difference;
use sequence::Run;
use server::Server;
use transcript::{Line, POOL, mismatch};

/// The number of sequences of a seed in a live run.
const BATCH_SEQUENCES: u64 = 100;

/// The number of pairs of servers in a live run. More than there are cores, because etcd serves a watch of the past
/// only every 100 ms.
const CONCURRENT_BATCHES: usize = 6;

const RECORDING: &str = "tests/etcd_differential/recorded.txt";

/// The recorded seeds, and how many sequences of each.
const RECORDED: [(u64, u64); 2] = [(0, 20), (1, 16)];

/// Returns the transcript of the recorded seeds, each on a server from `start`.
async fn recorded_seeds(start: impl AsyncFn() -> Server) -> Result<Vec<String>, Vec<String>> {
    let mut text = Vec::new();
    for (seed, sequences) in RECORDED {
        let mut server = start().await;
        let mut run = Run::new(&mut server.client, seed);
        text.push(format!("# Seed {seed}, on a fresh server"));
        for _ in 0..sequences {
            let result = run.sequence().await;
            text.extend(lines(&result).iter().map(Line::to_string));
            if result.is_err() {
                return Err(text);
            }
        }
    }
    Ok(text)
}

fn lines<T>(result: &Result<Vec<T>, Vec<T>>) -> &[T] {
    let (Ok(lines) | Err(lines)) = result;
    lines
}

#[tokio::test]
async fn lograft_returns_the_recorded_responses_of_etcd() {
    let recording = fs::read_to_string(RECORDING).expect("the recording exists");
    let recorded: Vec<_> = recording.lines().map(str::to_owned).collect();
    if let Some(mismatch) = mismatch(&recorded, lines(&recorded_seeds(Server::lograft).await)) {
        panic!("{mismatch}\nIf the requests have changed, run scripts/soak-parts/etcd-differential --record");
    }
}

#[tokio::test]
#[ignore = "needs etcd: scripts/soak-parts/etcd-differential --record"]
async fn the_recording_has_the_responses_of_etcd() {
    let live = recorded_seeds(Server::etcd).await.unwrap_or_else(|lines| panic!("{}", lines.join("\n")));
    let live = live.join("\n") + "\n";
    if env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        fs::write(RECORDING, &live).expect("the recording is writable");
    }
    let is_current = fs::read_to_string(RECORDING).is_ok_and(|recorded| recorded == live);
    assert!(is_current, "the recording is out of date: run scripts/soak-parts/etcd-differential --record");
}

/// Runs the first sequences of a seed on both servers. Returns the number of responses that were compared.
async fn compare(seed: u64, sequences: u64) -> Result<usize, String> {
    let (mut etcd, mut lograft) = tokio::join!(Server::etcd(), Server::lograft());
    let mut etcd = Run::new(&mut etcd.client, seed);
    let mut lograft = Run::new(&mut lograft.client, seed);
    let mut responses = 0;
    for count in 1..=sequences {
        let (expected, found) = tokio::join!(etcd.sequence(), lograft.sequence());
        let aborted =
            || expected.is_err().then(|| format!("both were aborted: {:?}", lines(&expected).last()));
        if let Some(failure) = mismatch(lines(&expected), lines(&found)).or_else(aborted) {
            return Err(format!(
                "{failure}\nTo reproduce: scripts/soak-parts/etcd-differential --seed {seed} {count}"
            ));
        }
        responses += lines(&expected).iter().filter(|line| line.is_response()).count();
    }
    Ok(responses)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: scripts/soak-parts/etcd-differential"]
async fn lograft_returns_the_responses_of_a_live_etcd() {
    let number = |name, default| env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let first_seed: u64 = number("ETCD_SEED", 0);
    let sequences: u64 = number("ETCD_SEQUENCES", 1000);
    let batches = (0..sequences.div_ceil(BATCH_SEQUENCES)).map(|batch| {
        tokio::spawn(compare(first_seed + batch, BATCH_SEQUENCES.min(sequences - batch * BATCH_SEQUENCES)))
    });
    let mut results = pin!(stream::iter(batches).buffer_unordered(CONCURRENT_BATCHES));
    let mut responses = 0;
    let mut failures = 0;
    while let Some(result) = results.next().await {
        match result.expect("the batch does not panic") {
            Ok(count) => responses += count,
            Err(failure) => {
                eprintln!("{failure}\n");
                failures += 1;
            }
        }
        assert!(failures < 10, "stopped after {failures} seeds with a difference");
    }
    assert_eq!(failures, 0, "seeds with a difference");
    println!("\nsummary: etcd: {sequences} sequences from seed {first_seed}, {responses} equal responses");
}

#[test]
fn the_reference_lists_every_call_and_difference() {
    const PAGE: &str = "etcd-compatibility.md";
    let calls = POOL.services().map(|service| {
        let methods: Vec<_> = service.methods().map(|method| method.name().to_owned()).collect();
        format!("| `{}` | {} |\n", service.full_name(), methods.join(", "))
    });
    reference::check(
        PAGE,
        "calls",
        &format!("| Service | Calls |\n|---|---|\n{}", calls.collect::<String>()),
    );

    let row = |Difference { what, reason, .. }: &Difference| format!("| {what} | {reason} |\n");
    let rows: String = differences::NOTABLE.iter().map(row).collect();
    reference::check(PAGE, "notable", &format!("| In Lograft | Reason |\n|---|---|\n{rows}"));
    for (section, differences) in [("unreached", differences::UNREACHED), ("tested", differences::TESTED)] {
        let row = |Difference { name, what, .. }: &Difference| format!("| `{name}` | {what} |\n");
        let rows: String = differences.iter().map(row).collect();
        reference::check(PAGE, section, &format!("| Name | In Lograft |\n|---|---|\n{rows}"));
    }
}
