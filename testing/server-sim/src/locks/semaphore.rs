//! Contenders for a semaphore, who disagree about its size as they do during a rollout.
//!
//! Invariant: no client believes that it holds the semaphore together with more others than it allows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_client::{Client, Lock};
use lograft_fuzz_helpers::chance::Chance;

use crate::interpose::Clock;
use crate::{Verdict, locked, sleep_ms};

pub(super) const CONTENDERS: usize = 5;

#[derive(Debug, Default)]
pub(super) struct Semaphore {
    /// Each holder's slots, lock and clock.
    holders: BTreeMap<usize, (u32, Arc<Lock>, Clock)>,
    /// How often each contender has held the semaphore.
    pub(super) turns: [u64; CONTENDERS],
    /// The most holders that there have been at once.
    pub(super) most_holders: usize,
}

impl Semaphore {
    fn take(&mut self, number: usize, slots: u32, lock: &Arc<Lock>, verdict: &Verdict) {
        self.holders.insert(number, (slots, Arc::clone(lock), Clock::current()));
        self.turns[number] += 1;

        let believers = self.holders.values().filter(|(_, lock, clock)| clock.scope(|| lock.is_held()));
        let limits: Vec<_> = believers.map(|(slots, ..)| *slots as usize).collect();
        if limits.iter().any(|limit| limits.len() > *limit) {
            verdict.violate(format!("clients with the slots {limits:?} hold the semaphore at the same time"));
        }
        self.most_holders = self.most_holders.max(limits.len());
    }
}

pub(super) async fn contend(
    number: usize,
    client: Client,
    shared: Arc<Mutex<Semaphore>>,
    verdict: Verdict,
    mut chance: Chance,
) {
    loop {
        let slots = chance.pick(&[1, 2, 3, 3, 3, 3]);
        let ttl = Duration::from_millis(chance.between(1_000, 4_000));
        if let Ok(lock) = client.lock("pool").slots(slots).ttl(ttl).await {
            let lock = Arc::new(lock);
            locked(&shared).take(number, slots, &lock, &verdict);
            sleep_ms(chance.below(1_500)).await;
            locked(&shared).holders.remove(&number);
            if let Some(lock) = Arc::into_inner(lock).filter(|_| chance.percent(10)) {
                lock.abandon();
            }
        }
        sleep_ms(chance.below(200)).await;
    }
}
