//! The arguments of `lograft bench`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use super::ClientArgs;
use crate::cli::exit::{Code, Failure};
use lograft_bench::{Distribution, MAX_KEYS, Plan};
use lograft_config::parse_duration;

pub(super) const BENCH_NOTES: &str = "\
Examples:
  lograft bench                                        Sets in a closed loop for 10 s
  lograft bench --fill 1000000                         write a million keys, each once
  lograft bench --fill 1000 --duration 5s --check      then read everything back
  lograft bench --rate 2000 --reads 90 --duration 1m   2000 operations per second
  lograft bench --distribution zipf --endpoints n1:2379,n2:2379,n3:2379 -w json

With --rate, operations are due at fixed times, and latency counts from the time when an
operation was due: what waits for a slow operation is slow too. Without it, each client
sends its next operation when its last one has ended.

Errors are counted by outcome: writes that were not applied, writes with an unknown
outcome, and others (reads without a response). Nothing is sent twice without --request-ids.

The keys begin with bench/ and stay in the store. Ctrl-C ends the load early, and prints
the figures until then.";

/// The load, and the cluster to put it on.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Write this many keys first, each once
    #[arg(long, value_name = "KEYS", value_parser = value_parser!(u64).range(1..=MAX_KEYS))]
    fill: Option<u64>,
    /// How long to measure [default: 10s, or only --fill if given]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    duration: Option<Duration>,
    /// How long to run before measuring
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    warm_up: Option<Duration>,
    /// Operations per second (open loop) [default: as many as clients can send one after another]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,
    /// How many clients, each with at most one operation in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..=10_000))]
    clients: u16,
    /// How many connections the clients share, over the endpoints in turn [default: 8, or --clients if fewer]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=10_000))]
    connections: Option<u16>,
    /// How many keys to read and write [default: those of --fill, or 100000]
    #[arg(long, value_name = "KEYS", value_parser = value_parser!(u64).range(1..=MAX_KEYS))]
    keys: Option<u64>,
    /// The size of a key
    #[arg(long, value_name = "BYTES", default_value_t = 16, value_parser = value_parser!(u32).range(7..=MAX_KEY_BYTES))]
    key_bytes: u32,
    /// The size of a value
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = value_parser!(u32).range(0..=MAX_VALUE_BYTES))]
    value_bytes: u32,
    /// Which keys to read and write
    #[arg(long, value_enum, default_value_t = Shape::Uniform)]
    distribution: Shape,
    /// For zipf: key i is drawn in proportion to 1/i^S, with S above 0 and up to 10 [default: 0.99]
    #[arg(long, value_name = "S", value_parser = exponent)]
    zipf_exponent: Option<f64>,
    /// How many percent of the operations are reads
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u8).range(0..=100))]
    reads: u8,
    /// What reads ask for; a serializable read returns what the endpoint has at once
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
    /// Give each write an id, as other commands do, so that it is sent again if its response is lost
    #[arg(long)]
    pub request_ids: bool,
    /// The keys drawn and the values follow from this number
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Read back what was written, and fail if a key holds something else
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The largest key and value that a server can be configured to take.
const MAX_KEY_BYTES: i64 = 1 << 20;
const MAX_VALUE_BYTES: i64 = 256 << 20;

const DEFAULT_CONNECTIONS: u16 = 8;
/// The exponent of the Yahoo! Cloud Serving Benchmark.
const DEFAULT_ZIPF_EXPONENT: f64 = 0.99;

/// Which keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shape {
    /// Each key is as likely as any other
    Uniform,
    /// A few keys are drawn most of the time
    Zipf,
    /// One key after another
    Sequential,
}

/// What reads ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Consistency {
    /// The latest value
    Linearizable,
    /// The value that the endpoint has
    Serializable,
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text, Duration::from_millis(1)..=Duration::from_secs(7 * 86_400))
}

fn exponent(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|exponent| *exponent > 0.0 && *exponent <= 10.0);
    number.ok_or_else(|| format!("{text:?} is not a number above 0 and up to 10"))
}

impl BenchArgs {
    /// The load that the arguments ask for.
    ///
    /// # Errors
    /// Arguments that contradict each other.
    pub fn plan(&self) -> Result<Plan, Failure> {
        let wrong = |message: String| Err(Failure::new(Code::BadArguments, message));
        let fill = self.fill.unwrap_or(0);
        let keys = self.keys.or(self.fill).unwrap_or(Plan::default().keys);
        let only_fills = self.fill.is_some() && self.duration.is_none();
        if only_fills && (self.rate.is_some() || self.warm_up.is_some()) {
            return wrong(
                "--rate and --warm-up are not for the keys of --fill: give --duration too".to_owned(),
            );
        }
        if let Some(connections) = self.connections.filter(|connections| *connections > self.clients) {
            let clients = self.clients;
            return wrong(format!("--connections {connections} is more than --clients {clients} can use"));
        }
        if self.zipf_exponent.is_some() && self.distribution != Shape::Zipf {
            return wrong("--zipf-exponent needs --distribution zipf".to_owned());
        }
        let (key_bytes, min_bytes) = (self.key_bytes as usize, Plan::min_key_bytes(keys.max(fill)));
        if key_bytes < min_bytes {
            let keys = keys.max(fill);
            return wrong(format!(
                "--key-bytes {key_bytes} is too short to number {keys} keys: write {min_bytes}"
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

    /// How many connections to make, at most one per client.
    pub fn connections(&self) -> usize {
        usize::from(self.connections.unwrap_or(DEFAULT_CONNECTIONS.min(self.clients)))
    }
}
