//! The benchmark's parameters, and the keys and values that it generates.

use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// The largest key space. The check keeps 16 bytes per key.
pub const MAX_KEYS: u64 = 100_000_000;

/// The prefix of all keys.
pub const PREFIX: &str = "bench/";

/// The characters of values: 64, which neither JSON nor a terminal has to escape.
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// The parameters of a benchmark run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Determines the keys drawn and the values.
    pub seed: u64,
    /// How many clients there are; each has at most one operation in flight. At least 1.
    pub clients: usize,
    /// How many keys to write first, each once; 0: none.
    pub fill: u64,
    /// How many keys are read and written afterwards, from 1 to [`MAX_KEYS`].
    pub keys: u64,
    /// How keys are drawn.
    pub distribution: Distribution,
    /// The length of a key in bytes, at least [`Plan::min_key_bytes`].
    pub key_bytes: usize,
    /// The length of a value in bytes.
    pub value_bytes: usize,
    /// The percentage of operations that are reads.
    pub reads_percent: u8,
    /// Whether reads are serializable (served from the node's local state) rather than linearizable.
    pub serializable: bool,
    /// The target rate in operations per second, evenly spaced; `None`: a closed loop.
    pub rate: Option<u32>,
    /// How long to run before anything is measured.
    pub warm_up: Duration,
    /// How long to measure.
    pub duration: Duration,
    /// Whether to record writes for [`super::Load::check`].
    pub check: bool,
}

impl Default for Plan {
    /// Sets of 256 bytes from 64 clients for ten seconds, uniformly over 100,000 keys.
    fn default() -> Self {
        Self {
            seed: 1,
            clients: 64,
            fill: 0,
            keys: 100_000,
            distribution: Distribution::Uniform,
            key_bytes: 16,
            value_bytes: 256,
            reads_percent: 0,
            serializable: false,
            rate: None,
            warm_up: Duration::ZERO,
            duration: Duration::from_secs(10),
            check: false,
        }
    }
}

/// Which keys are drawn.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Distribution {
    /// Each key is as likely as any other.
    Uniform,
    /// Key i is drawn in proportion to 1 / (i + 1)^exponent. The exponent is above 0 and at most 10.
    Zipf {
        /// The exponent.
        exponent: f64,
    },
    /// One key after another, each client at a different offset.
    Sequential,
}

impl Plan {
    /// The shortest key length, in bytes, that can number this many keys.
    pub fn min_key_bytes(keys: u64) -> usize {
        PREFIX.len() + keys.saturating_sub(1).to_string().len()
    }

    /// The key with this number. Keys sort in the order of their numbers.
    pub(super) fn key(&self, number: u64) -> String {
        format!("{PREFIX}{number:0width$}", width = self.key_bytes - PREFIX.len())
    }

    /// Whether the benchmark may write this key.
    pub fn has_key(&self, key: &[u8]) -> bool {
        let number = str::from_utf8(key).ok().and_then(|key| key.strip_prefix(PREFIX)?.parse().ok());
        number.is_some_and(|number| number < self.keys.max(self.fill) && self.key(number).as_bytes() == key)
    }

    /// The value that the write with this sequence number stores in a key.
    pub(super) fn value(&self, key: u64, sequence: u64) -> String {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(mix(mix(self.seed, key), sequence));
        let mut value = vec![0; self.value_bytes];
        // One 64-bit number yields ten characters of six bits each.
        for characters in value.chunks_mut(10) {
            let bits = random.next_u64();
            for (index, character) in characters.iter_mut().enumerate() {
                *character = ALPHABET[(bits >> (6 * index)) as usize % ALPHABET.len()];
            }
        }
        String::from_utf8(value).expect("a generated value should contain only ASCII characters")
    }
}

/// Hashes two numbers into one, so that adjacent inputs give unrelated outputs (the SplitMix64 finalizer).
pub(super) fn mix(a: u64, b: u64) -> u64 {
    let mut mixed = a.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(b);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_have_their_length_and_sort_as_their_numbers() {
        let plan = Plan { key_bytes: 12, ..Plan::default() };
        assert_eq!(plan.key(0), "bench/000000");
        assert!(plan.key(9) < plan.key(10));
        for (keys, min_bytes) in [(1, 7), (10, 7), (11, 8), (MAX_KEYS, 14)] {
            assert_eq!(Plan::min_key_bytes(keys), min_bytes, "{keys}");
            let plan = Plan { key_bytes: min_bytes, ..Plan::default() };
            assert_eq!(plan.key(keys - 1).len(), min_bytes);
        }
    }

    #[test]
    fn a_value_is_determined_by_seed_key_and_sequence() {
        for value_bytes in [0, 1, 9, 10, 11, 256] {
            let plan = Plan { value_bytes, ..Plan::default() };
            assert_eq!(plan.value(7, 8).len(), value_bytes);
            assert_eq!(plan.value(7, 8), plan.value(7, 8));
        }
        let mut values = BTreeSet::new();
        for seed in 0..10 {
            let plan = Plan { seed, value_bytes: 16, ..Plan::default() };
            values.extend(
                (0..10)
                    .flat_map(|key| (0..10).map(move |sequence| (key, sequence)))
                    .map(|(key, sequence)| plan.value(key, sequence)),
            );
        }
        assert_eq!(values.len(), 1000, "all values are distinct");
    }
}
