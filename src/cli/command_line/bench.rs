//! The arguments of `lograft bench`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use super::ClientArgs;
use crate::cli::exit::{Code, Failure};
use lograft_bench::{Distribution, MAX_KEYS, Plan};
use lograft_config::parse_duration;

/// The workload and the target cluster.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft bench                                        write in a closed loop for 10 s
  lograft bench --fill 1000000 --keep                  write a million keys, each once, and keep them
  lograft bench --fill 1000 --duration 5s --check      then read everything back
  lograft bench --rate 2000 --reads 90 --duration 1m   2000 operations per second
  lograft bench --distribution zipf --endpoints n1:2379,n2:2379,n3:2379 -w json

With --rate, operations are scheduled at fixed times and latency is measured from the scheduled time, so it
includes queueing delay. Without --rate, each client sends its next operation when the previous one
completes. Errors are counted by outcome: writes not applied, writes with an unknown outcome, and others
(reads without a response). Requests are retried only with --request-ids. Ctrl-C stops the run early and prints
the results so far.

Keys have the prefix bench/. Those that the run creates are deleted afterwards, also after Ctrl-C, unless --keep
is given. Concurrent runs share their keys, so they need --keep.")]
pub struct BenchArgs {
    /// First write this many keys, once each
    #[arg(long, value_name = "KEYS", value_parser = value_parser!(u64).range(1..=MAX_KEYS))]
    fill: Option<u64>,
    /// How long to measure [default: 10s, or only --fill if given]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    duration: Option<Duration>,
    /// Warm-up time before the measurement starts
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    warm_up: Option<Duration>,
    /// Operations per second (open loop) [default: unlimited, closed loop]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// Number of clients, each with at most one operation in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..=10_000))]
    clients: u16,
    /// Number of shared connections, spread over the endpoints; none fails over [default: 8, or --clients if fewer]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=10_000))]
    connections: Option<u16>,
    /// Number of distinct keys to read and write [default: --fill, or 100000]
    #[arg(long, value_name = "KEYS", value_parser = value_parser!(u64).range(1..=MAX_KEYS))]
    keys: Option<u64>,
    /// Key size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 16, value_parser = value_parser!(u32).range(7..=MAX_KEY_BYTES))]
    key_bytes: u32,
    /// Value size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = value_parser!(u32).range(0..=MAX_VALUE_BYTES))]
    value_bytes: u32,
    /// Key distribution
    #[arg(long, value_enum, default_value_t = Shape::Uniform)]
    distribution: Shape,
    /// Zipf exponent, above 0 and at most 10: key i is chosen with probability proportional to 1/i^S [default: 0.99]
    #[arg(long, value_name = "S", value_parser = exponent)]
    zipf_exponent: Option<f64>,
    /// Percentage of operations that are reads
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u8).range(0..=100))]
    reads: u8,
    /// Read consistency
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
    /// Attach a request ID to each write, as other subcommands do, so that it is retried if its response is lost
    #[arg(long)]
    pub request_ids: bool,
    /// Random seed for keys and values
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Read back the written keys, and fail if a value is wrong
    #[arg(long)]
    check: bool,
    /// Do not delete the created keys afterwards
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The largest configurable key and value sizes.
const MAX_KEY_BYTES: i64 = 1 << 20;
const MAX_VALUE_BYTES: i64 = 256 << 20;

const DEFAULT_CONNECTIONS: u16 = 8;
/// The Zipf exponent used by the Yahoo! Cloud Serving Benchmark (YCSB).
const DEFAULT_ZIPF_EXPONENT: f64 = 0.99;

/// The values of `--distribution`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shape {
    /// All keys are equally likely
    Uniform,
    /// A few hot keys get most operations
    Zipf,
    /// Keys are used in order
    Sequential,
}

/// The values of `--consistency`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Consistency {
    /// Read the latest committed value
    Linearizable,
    /// Read the endpoint's local state, which may be stale
    Serializable,
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text, Duration::from_millis(1)..=Duration::from_secs(7 * 86_400))
}

fn exponent(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|exponent| *exponent > 0.0 && *exponent <= 10.0);
    number.ok_or_else(|| format!("{text:?} is not a number above 0 and at most 10"))
}

impl BenchArgs {
    /// Builds the workload from the arguments.
    ///
    /// # Errors
    /// Fails if the arguments contradict each other.
    pub fn plan(&self) -> Result<Plan, Failure> {
        let wrong = |message: String| Err(Failure::new(Code::BadArguments, message));
        let fill = self.fill.unwrap_or(0);
        let keys = self.keys.or(self.fill).unwrap_or(Plan::default().keys);
        let only_fills = self.fill.is_some() && self.duration.is_none();
        if only_fills && (self.rate.is_some() || self.warm_up.is_some()) {
            return wrong("--rate and --warm-up do not apply to --fill: also specify --duration".to_owned());
        }
        if let Some(connections) = self.connections.filter(|connections| *connections > self.clients) {
            let clients = self.clients;
            return wrong(format!("--connections {connections} must not exceed --clients {clients}"));
        }
        if self.zipf_exponent.is_some() && self.distribution != Shape::Zipf {
            return wrong("--zipf-exponent needs --distribution zipf".to_owned());
        }
        let key_bytes = self.key_bytes as usize;
        let min_bytes = Plan::min_key_bytes(keys.max(fill));
        if key_bytes < min_bytes {
            let keys = keys.max(fill);
            return wrong(format!(
                "--key-bytes {key_bytes} is too small for {keys} distinct keys: use at least {min_bytes}"
            ));
        }
        Ok(Plan {
            seed: self.seed,
            clients: usize::from(self.clients),
            fill,
            keys,
            distribution: match self.distribution {
                Shape::Uniform => Distribution::Uniform,
                Shape::Zipf => {
                    Distribution::Zipf { exponent: self.zipf_exponent.unwrap_or(DEFAULT_ZIPF_EXPONENT) }
                }
                Shape::Sequential => Distribution::Sequential,
            },
            key_bytes,
            value_bytes: self.value_bytes as usize,
            reads_percent: self.reads,
            serializable: self.consistency == Consistency::Serializable,
            rate: self.rate,
            warm_up: self.warm_up.unwrap_or_default(),
            duration: match self.duration {
                Some(duration) => duration,
                None if only_fills => Duration::ZERO,
                None => Plan::default().duration,
            },
            check: self.check,
        })
    }

    /// The number of connections to open, at most one per client.
    pub fn connections(&self) -> usize {
        usize::from(self.connections.unwrap_or(DEFAULT_CONNECTIONS.min(self.clients)))
    }
}
