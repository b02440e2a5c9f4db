//! Who loads the cluster: a uniform sample of each node's reads, writes, watch events and queued writes, and
//! rankings from it.
//!
//! Each minute has a reservoir for each kind (Vitter's algorithm R), so memory is fixed, light traffic is counted
//! exactly, and an access that is not sampled costs one atomic addition. A sample keeps key, user and client together,
//! which separate sketches would not, and can be filtered by the permissions of the caller.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{Change, Command, KeyRange, Txn};
use lograft_node::Status;
use lograft_os::sync::lock;
use tokio::time::sleep;
use twox_hash::XxHash3_64;

use crate::access::authorizer::{Freshness, Permission};
use crate::{Error, RequestContext, Service};

const PERIOD: Duration = Duration::from_secs(60);
/// How many periods are kept besides the current one.
const PAST_PERIODS: usize = 4;
const RESERVOIR: usize = 256;
/// The typical size of all samples of a busy node.
const NODE_BYTES: usize = KINDS * (PAST_PERIODS + 1) * RESERVOIR * 128;
/// A ranking has this many rows for each kind.
const ROWS: usize = 10;
/// Fewer samples are chance: each one stands for many accesses, even if its key was used once.
const MIN_SAMPLES: u64 = 3;
const MAX_PREFIX_DEPTH: usize = 8;

/// Numbers of reads, writes, watch events and queued writes, in that order.
pub type Counts = [u64; KINDS];

const KINDS: usize = 4;

#[derive(Clone, Copy)]
enum Kind {
    Read,
    Write,
    Event,
    /// A write that had to wait for its turn. A transaction counts once.
    Queued,
}

/// A sampled access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    /// The key, or the prefix that covers the range. All pages of a list have the same one.
    pub name: Bytes,
    /// Whether `name` is a prefix.
    pub is_prefix: bool,
    /// The user; empty if auth is disabled.
    pub user: String,
    /// The client's IP address.
    pub client: String,
    /// How many accesses the sample stands for.
    pub counts: Counts,
}

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    seen: [AtomicU64; KINDS],
    reservoirs: Mutex<[Vec<Hit>; KINDS]>,
    past: Mutex<VecDeque<Vec<Hit>>>,
}

impl Traffic {
    pub(crate) fn read(&self, context: &RequestContext, keys: impl FnOnce() -> KeyRange) {
        self.record(Kind::Read, context, keys);
    }

    /// Counts each change that a transaction may make or, if it is read-only, each read.
    pub(crate) fn txn(&self, context: &RequestContext, txn: &Txn) {
        let is_write = txn.is_write();
        txn.for_each_operation(&mut |operation| {
            if operation.is_write() == is_write {
                let keys = || operation.first_keys().map(|keys| keys.range()).unwrap_or_default();
                self.record(if is_write { Kind::Write } else { Kind::Read }, context, keys);
            }
        });
    }

    pub(crate) fn write(&self, context: &RequestContext, command: &Command) {
        if let Command::Txn(txn) = command.inner() {
            self.txn(context, txn);
        } else if let Some(key) = command.inner().single_key() {
            self.record(Kind::Write, context, || KeyRange::only(key));
        }
    }

    pub(crate) fn queued(&self, context: &RequestContext, command: &Command) {
        self.record(Kind::Queued, context, || {
            command.first_keys().map(|keys| keys.range()).unwrap_or_default()
        });
    }

    /// The users and client addresses with the most queued writes, and how many each has had.
    pub(crate) fn most_queued(&self) -> Vec<(String, u64)> {
        let mut counts = BTreeMap::<_, u64>::new();
        for Hit { user, client, counts: [.., queued], .. } in self.hits() {
            if queued > 0 {
                *counts.entry(if user.is_empty() { client } else { user }).or_default() += queued;
            }
        }
        let mut counts: Vec<_> = counts.into_iter().collect();
        counts.sort_by_key(|(_, queued)| Reverse(*queued));
        counts.truncate(ROWS);
        counts
    }

    pub(crate) fn events(&self, context: &RequestContext, changes: &[Change]) {
        for change in changes {
            self.record(Kind::Event, context, || KeyRange::only(&Bytes::copy_from_slice(&change.key)));
        }
    }

    fn record(&self, kind: Kind, context: &RequestContext, keys: impl FnOnce() -> KeyRange) {
        self.offer(kind, || {
            let keys = keys().abridged();
            Hit {
                name: Bytes::copy_from_slice(keys.common_prefix()),
                is_prefix: keys.key().is_none(),
                user: context.admitted_user.as_deref().unwrap_or_default().to_owned(),
                client: context
                    .reservation
                    .remote()
                    .address
                    .map(|address| address.to_string())
                    .unwrap_or_default(),
                counts: Counts::default(),
            }
        });
    }

    fn offer(&self, kind: Kind, hit: impl FnOnce() -> Hit) {
        let seen = self.seen[kind as usize].fetch_add(1, Ordering::Relaxed) + 1;
        let slot = XxHash3_64::oneshot(&seen.to_le_bytes()) % seen;
        if slot < RESERVOIR as u64 {
            let hit = hit();
            let reservoir = &mut lock(&self.reservoirs)[kind as usize];
            if reservoir.len() < RESERVOIR {
                reservoir.push(hit);
            } else {
                reservoir[slot as usize] = hit;
            }
        }
    }

    /// The samples of the current period, whose counts add up to what was seen.
    fn current(&self) -> Vec<Hit> {
        let mut reservoirs = lock(&self.reservoirs).clone();
        for (kind, hits) in reservoirs.iter_mut().enumerate() {
            let seen = self.seen[kind].load(Ordering::Relaxed);
            let kept = hits.len() as u64;
            (0..)
                .zip(hits)
                .for_each(|(at, hit)| hit.counts[kind] = seen * (at + 1) / kept - seen * at / kept);
        }
        reservoirs.into_iter().flatten().collect()
    }

    fn hits(&self) -> Vec<Hit> {
        lock(&self.past).iter().flatten().cloned().chain(self.current()).collect()
    }

    fn end_period(&self) {
        let mut past = lock(&self.past);
        past.push_front(self.current());
        past.truncate(PAST_PERIODS);
        *lock(&self.reservoirs) = Default::default();
        self.seen.iter().for_each(|seen| seen.store(0, Ordering::Relaxed));
    }

    pub(crate) async fn keep_recent(&self) {
        loop {
            sleep(PERIOD).await;
            self.end_period();
        }
    }
}

impl Service {
    /// Authorizes the caller to see the traffic, and reserves memory for that of all members, which the status lists.
    ///
    /// # Errors
    /// Fails if the principal lacks the observe permission, or the node has stopped.
    pub async fn admit_top(&self, context: &RequestContext) -> Result<Status, Error> {
        self.0.authorizer.authorize(context, Permission::Observe, Freshness::Local).await?;
        let status = self.handle().status().await?;
        context.reserve_response(status.members.len() * NODE_BYTES).await?;
        Ok(status)
    }

    /// This node's samples of the last four to five minutes. Only a peer may see them without the filter of
    /// [`Top::new`].
    pub fn traffic(&self) -> Vec<Hit> {
        self.0.traffic.hits()
    }
}

/// Rankings, each busiest first. A row has the client that has caused most of it, and that client's user.
#[derive(Debug)]
pub struct Top {
    /// Keys, and ranges that were read or deleted as a whole.
    pub keys: Vec<Hit>,
    /// Prefixes that end with a slash, without those whose traffic is all in one subfolder.
    pub prefixes: Vec<Hit>,
    /// Users; empty if auth is disabled.
    pub users: Vec<Hit>,
    /// Client addresses.
    pub clients: Vec<Hit>,
}

impl Top {
    /// Ranks the samples of all members. Keys that the caller may not read count only for their users and clients.
    pub fn new(hits: &[Hit], may_read: impl Fn(&KeyRange) -> bool) -> Self {
        let range =
            |hit: &Hit| if hit.is_prefix { KeyRange::prefix(&hit.name) } else { KeyRange::only(&hit.name) };
        let visible: Vec<_> = hits.iter().filter(|hit| may_read(&range(hit))).collect();
        let mut prefixes = group(visible.iter().flat_map(|&hit| {
            let slashes = (0..hit.name.len()).filter(|at| hit.name[*at] == b'/').take(MAX_PREFIX_DEPTH);
            slashes.map(move |at| ((&hit.name[..=at], true), hit))
        }));
        // A folder directly precedes its first subfolder.
        prefixes.reverse();
        prefixes.dedup_by(|outer, inner| inner.name.starts_with(&outer.name) && inner.counts == outer.counts);
        let by = |name: fn(&Hit) -> &str| {
            group(
                hits.iter()
                    .filter(|hit| !name(hit).is_empty())
                    .map(|hit| ((name(hit).as_bytes(), false), hit)),
            )
        };
        Self {
            keys: busiest(group(visible.iter().map(|&hit| ((&hit.name[..], hit.is_prefix), hit)))),
            prefixes: busiest(prefixes),
            users: busiest(by(|hit| &hit.user)),
            clients: busiest(by(|hit| &hit.client)),
        }
    }
}

fn total(counts: &Counts) -> u64 {
    counts.iter().sum()
}

/// Estimates the accesses of one kind. Too few samples to extrapolate from count only for themselves.
fn estimate(hits: &[&Hit], kind: usize) -> u64 {
    let samples = hits.iter().filter(|hit| hit.counts[kind] > 0).count() as u64;
    if samples < MIN_SAMPLES { samples } else { hits.iter().map(|hit| hit.counts[kind]).sum() }
}

/// Adds up the samples that have the same name, in the order of the names.
fn group<'a>(named: impl Iterator<Item = ((&'a [u8], bool), &'a Hit)>) -> Vec<Hit> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    named.for_each(|(name, hit)| groups.entry(name).or_default().push(hit));
    let sum = |((name, is_prefix), hits): (_, Vec<&Hit>)| {
        let is_exact = hits.iter().all(|hit| total(&hit.counts) <= 1);
        if !is_exact && (hits.len() as u64) < MIN_SAMPLES {
            return None;
        }
        let counts = std::array::from_fn(|kind| estimate(&hits, kind));
        let mut sources = BTreeMap::<_, u64>::new();
        hits.iter()
            .for_each(|hit| *sources.entry((&hit.user, &hit.client)).or_default() += total(&hit.counts));
        let ((user, client), _) = sources.into_iter().max_by_key(|(_, count)| *count)?;
        Some(Hit {
            name: Bytes::copy_from_slice(name),
            is_prefix,
            user: user.clone(),
            client: client.clone(),
            counts,
        })
    };
    groups.into_iter().filter_map(sum).collect()
}

/// Keeps the busiest rows of each kind, so that many reads do not hide the writes.
fn busiest(mut rows: Vec<Hit>) -> Vec<Hit> {
    let mut kept = Vec::new();
    for kind in [Kind::Read, Kind::Write, Kind::Event, Kind::Queued] {
        rows.sort_by_key(|row| Reverse(row.counts[kind as usize]));
        kept.extend(rows.iter().take(ROWS).filter(|row| row.counts[kind as usize] > 0).cloned());
    }
    kept.sort_by_key(|row| (Reverse(total(&row.counts)), row.name.clone(), row.is_prefix));
    kept.dedup();
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_key_stands_out_from_many_others_until_it_is_old() {
        let traffic = Traffic::default();
        for number in 0..500_000 {
            let (key, client) = if number % 5 == 0 { (0, "hammer") } else { (number, "other") };
            traffic.offer(Kind::Write, || Hit {
                name: format!("a/b/{key}").into(),
                is_prefix: false,
                user: String::new(),
                client: client.to_owned(),
                counts: Counts::default(),
            });
        }
        (0..PAST_PERIODS).for_each(|_| traffic.end_period());
        assert_eq!(traffic.hits().len(), RESERVOIR);
        let top = Top::new(&traffic.hits(), |_| true);
        let ([key], [prefix]) = (&top.keys[..], &top.prefixes[..]) else { panic!("{top:?}") };
        assert!(
            key.name == "a/b/0" && key.client == "hammer" && key.counts[1].abs_diff(100_000) < 30_000,
            "{key:?}"
        );
        assert_eq!((&prefix.name[..], prefix.counts), (&b"a/b/"[..], [0, 500_000, 0, 0]));
        traffic.end_period();
        assert_eq!(traffic.hits(), []);
    }

    #[test]
    fn a_single_write_to_a_key_that_is_often_read_is_not_extrapolated() {
        let hit = |counts: Counts| Hit {
            name: "key".into(),
            is_prefix: false,
            user: String::new(),
            client: String::new(),
            counts,
        };
        let hits = [[10, 0, 0, 0], [10, 0, 0, 0], [10, 0, 0, 0], [0, 6, 0, 0]].map(hit);
        assert_eq!(Top::new(&hits, |_| true).keys, [hit([30, 1, 0, 0])]);
    }
}
