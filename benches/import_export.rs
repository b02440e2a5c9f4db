//! Imports and exports 100,000 keys through the command line, on three local nodes, and verifies the round trip.
//!
//!     scripts/bench import_export [--keys 100000] [--value-bytes 100] [--this PATH]
//!
//! The values are binary. Each time includes starting the command, and reading or writing its file.

#[expect(dead_code, reason = "nothing here measures what the nodes use")]
mod support;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Parser;
use lograft::client::RawClient;
use tokio::time::Instant;

use support::{Cluster, PROGRAM, ready};

#[derive(Parser, Debug)]
struct Arguments {
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
    keys: u32,
    /// Size of each value.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    value_bytes: u32,
    /// The lograft binary under test; by default, the one built with this benchmark.
    #[arg(long, env = "LOGRAFT", default_value = PROGRAM)]
    this: PathBuf,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Returns the file that an export of the keys should produce. Each `round` has different values.
fn jsonl(arguments: &Arguments, round: u8) -> String {
    let line = |number: u32| {
        // A leading byte of 0xFE or 0xFF is never UTF-8, so the export uses base64 too.
        let pattern = [0xFE + round].into_iter().chain(number.to_le_bytes()).cycle();
        let value: Vec<u8> = pattern.take(arguments.value_bytes as usize).collect();
        format!("{{\"key\":\"bench/{number:010}\",\"value64\":\"{}\"}}\n", STANDARD.encode(value))
    };
    (0..arguments.keys).map(line).collect()
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    let cluster = Cluster::start(3, &arguments.this, &[]);
    ready::<RawClient>(&cluster.endpoints).await;
    let dir = tempfile::tempdir().expect("a directory");
    let timed = |name: &str, words: &[&str]| {
        let mut command = Command::new(&arguments.this);
        command.args(words).args(["--prefix", "bench/", "--endpoints", &cluster.endpoints.join(",")]);
        let started = Instant::now();
        let output = command.stderr(Stdio::inherit()).output().expect("the program runs");
        let seconds = started.elapsed().as_secs_f64();
        assert!(output.status.success(), "{name} failed");
        println!("{name:<20} {seconds:>7.2} s {:>10.0} keys/s", f64::from(arguments.keys) / seconds);
        output.stdout
    };
    let path = dir.path().join("keys.jsonl");
    let import = ["import", path.to_str().expect("a UTF-8 path"), "--prune"];
    for (round, name) in [(0, "import, all new"), (1, "import, all changed"), (1, "import, unchanged")] {
        let file = jsonl(&arguments, round);
        fs::write(&path, &file).expect("a file");
        timed(name, &import);
        assert!(timed("export", &["export"]) == file.as_bytes(), "the export differs from the imported file");
    }
    println!("all {} keys round-tripped", arguments.keys);
}
