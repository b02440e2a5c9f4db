//! The choices of one client: which key, and whether to read or to write it.

use rand::RngExt;
use rand_distr::{Distribution as _, Zipf};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;

use super::plan::{Distribution, Plan, mix};

/// The random choices of one client, determined by the seed and the client's number.
pub(super) struct Keys {
    random: Xoshiro256PlusPlus,
    keys: u64,
    reads_percent: u8,
    which: KeySampler,
}

enum KeySampler {
    Uniform,
    Zipf(Zipf<f64>),
    Sequential { next: u64, step: u64 },
}

impl Keys {
    pub(super) fn new(plan: &Plan, client: usize) -> Self {
        assert!(plan.keys > 0, "the benchmark plan must have at least one key");
        let which = match plan.distribution {
            Distribution::Uniform => KeySampler::Uniform,
            Distribution::Zipf { exponent } => KeySampler::Zipf(
                Zipf::new(plan.keys as f64, exponent)
                    .expect("the key count and the Zipf exponent should be positive"),
            ),
            Distribution::Sequential => {
                KeySampler::Sequential { next: client as u64 % plan.keys, step: plan.clients as u64 }
            }
        };
        Self {
            random: Xoshiro256PlusPlus::seed_from_u64(mix(plan.seed, client as u64)),
            keys: plan.keys,
            reads_percent: plan.reads_percent,
            which,
        }
    }

    /// Draws the number of a key.
    pub(super) fn draw(&mut self) -> u64 {
        match &mut self.which {
            KeySampler::Uniform => self.random.random_range(0..self.keys),
            // The distribution returns ranks from 1, as floating-point numbers.
            KeySampler::Zipf(zipf) => (zipf.sample(&mut self.random) as u64).clamp(1, self.keys) - 1,
            KeySampler::Sequential { next, step } => {
                let key = *next;
                *next = (*next + *step) % self.keys;
                key
            }
        }
    }

    /// Draws whether the operation is a read.
    pub(super) fn draw_is_read(&mut self) -> bool {
        self.random.random_range(0..100) < self.reads_percent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISTRIBUTIONS: [Distribution; 5] = [
        Distribution::Uniform,
        Distribution::Zipf { exponent: 0.01 },
        Distribution::Zipf { exponent: 1.0 },
        Distribution::Zipf { exponent: 10.0 },
        Distribution::Sequential,
    ];

    fn draws(plan: &Plan, client: usize, count: usize) -> Vec<u64> {
        let mut keys = Keys::new(plan, client);
        (0..count).map(|_| keys.draw()).collect()
    }

    #[test]
    fn random_keys_stay_in_range_and_are_determined_by_seed_and_client() {
        for distribution in DISTRIBUTIONS {
            for keys in [1, 2, 1000, super::super::MAX_KEYS] {
                let plan = Plan { keys, distribution, ..Plan::default() };
                let drawn = draws(&plan, 70, 2000);
                assert!(drawn.iter().all(|key| *key < keys), "{distribution:?} of {keys}");
                assert_eq!(drawn, draws(&plan, 70, 2000), "{distribution:?} of {keys}");
            }
        }
        let plan = Plan::default();
        assert_ne!(draws(&plan, 0, 20), draws(&plan, 1, 20), "clients differ");
        assert_ne!(draws(&plan, 0, 20), draws(&Plan { seed: 2, ..plan.clone() }, 0, 20), "seeds differ");
    }

    #[test]
    fn uniform_reaches_every_key_and_zipf_prefers_the_first() {
        let counts = |distribution| {
            let mut counts = [0_u32; 10];
            for key in draws(&Plan { keys: 10, distribution, ..Plan::default() }, 0, 10_000) {
                counts[key as usize] += 1;
            }
            counts
        };
        let uniform = counts(Distribution::Uniform);
        assert!(uniform.iter().all(|count| (800..1200).contains(count)), "{uniform:?}");
        // The probabilities are 1/1, 1/2, … divided by their sum, 2.93.
        let zipf = counts(Distribution::Zipf { exponent: 1.0 });
        assert!((3200..3650).contains(&zipf[0]) && (1550..1860).contains(&zipf[1]), "{zipf:?}");
        assert!((250..440).contains(&zipf[9]), "{zipf:?}");
    }

    #[test]
    fn sequential_clients_share_the_keys() {
        let plan = Plan { keys: 6, clients: 3, distribution: Distribution::Sequential, ..Plan::default() };
        assert_eq!(draws(&plan, 0, 4), [0, 3, 0, 3]);
        assert_eq!(draws(&plan, 2, 4), [2, 5, 2, 5]);
    }

    #[test]
    fn the_read_percentage_is_respected() {
        for (reads_percent, expected) in [(0, 0..1), (25, 2300..2700), (100, 10_000..10_001)] {
            let mut keys = Keys::new(&Plan { reads_percent, ..Plan::default() }, 0);
            let reads = (0..10_000).filter(|_| keys.draw_is_read()).count();
            assert!(expected.contains(&reads), "{reads_percent} %: {reads}");
        }
    }
}
