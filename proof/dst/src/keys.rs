//! Workload: clients write, read and watch a few keys through all nodes, with the client library and over HTTP.
//!
//! A write of these keys has an id, and is sent again until it is answered. Other writes are sent only once, each to a key of
//! its own, which shows in the end what became of it. So every revision is accounted for, and the whole history is known:
//! `model` plays it again, and each response must be the model's at the revision that it names. No response may name an older
//! revision than was known before its request. Together, that is linearizability.

mod doors;
mod model;
mod watchers;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::client::{Client, Options, v1};
use lograft_fuzzing::chance::Chance;

use crate::cluster::Cluster;
use crate::{Verdict, Violation, locked, require, retry, sleep_ms};
use doors::{Door, Failure};
use model::{Answer, Call, History, Known, Operation};

const WRITERS: u64 = 4;
const WATCHERS: u64 = 5;
const KEYS: u64 = 12;
/// How long faults strike.
const FAULTS: Duration = Duration::from_secs(20);

/// What all clients have seen.
#[derive(Debug, Default)]
struct Seen {
    calls: Vec<Call>,
    /// The writes that were sent once and not answered, by their keys.
    unanswered: Vec<(String, Failure)>,
    /// Whoever asks now is told of this revision, or of a later one.
    newest: u64,
    has_ended: bool,
    /// The revision after all writes.
    last: Option<u64>,
}

impl Seen {
    fn known(&self) -> Known {
        Known { revision: self.newest, calls: self.calls.len() }
    }
}

type Shared = Arc<Mutex<Seen>>;

fn key(number: u64) -> String {
    format!("k/{number:02}")
}

/// A client that writes and reads.
struct Writer {
    name: String,
    doors: Vec<Door>,
    seen: Shared,
    verdict: Verdict,
    chance: Chance,
    /// The last key that it has heard of, and its mod_revision: a condition that may hold.
    known: (String, u64),
}

impl Writer {
    async fn run(mut self) {
        for count in 0_u64.. {
            if locked(&self.seen).has_ended {
                return;
            }
            let id = format!("{}.{count}", self.name);
            match self.chance.below(10) {
                0..4 => self.write_until_answered(&id).await,
                4..6 => self.write_once(&id).await,
                _ => self.read().await,
            }
            sleep_ms(self.chance.below(50)).await;
        }
    }

    async fn send(&mut self, operation: &Operation, id: &str) -> Result<Answer, Failure> {
        let door = &self.doors[self.chance.index(self.doors.len())];
        let answer = door.send(operation, id).await;
        tracing::debug!("{} over {door}: {operation:?} {id}: {answer:?}", self.name);
        answer
    }

    fn note(&mut self, operation: Operation, known: Known, answer: Answer) {
        let mut seen = locked(&self.seen);
        if let Answer::Done(done) = &answer {
            seen.newest = seen.newest.max(done.revision);
            if let Some(kv) = done.kvs.first().filter(|kv| kv.key < key(KEYS)) {
                self.known = (kv.key.clone(), kv.mod_revision);
            }
        }
        seen.calls.push(Call { operation, known, answer });
    }

    async fn write_until_answered(&mut self, id: &str) {
        let (chance, value) = (&mut self.chance, id.to_owned());
        let (number, prev_kv) = (chance.below(KEYS), chance.percent(40));
        let (key, if_mod_revision) = match chance.below(6) {
            0..2 => (self.known.0.clone(), Some(self.known.1)),
            2 => (key(number), Some(0)),
            _ => (key(number), None),
        };
        let operation = match chance.below(12) {
            0 => Operation::Replace { key, value },
            1..6 => Operation::Set { key, value, if_mod_revision, prev_kv },
            6..8 => Operation::Delete { key, if_mod_revision, prev_kv },
            8 => Operation::DeleteRange { keys: self::key(number)..self::key(number + 3) },
            _ => Operation::Txn {
                key,
                ordering: chance.below(3).cmp(&1),
                revision: self.known.1,
                other: self::key(KEYS + number % 3),
                value,
            },
        };
        let known = locked(&self.seen).known();
        let answer = loop {
            match self.send(&operation, id).await {
                Ok(answer) => break answer,
                Err(_) => sleep_ms(50).await,
            }
        };
        self.note(operation.clone(), known, answer.clone());
        if self.chance.percent(15)
            && let Ok(again) = self.send(&operation, id).await
            && again != answer
        {
            self.verdict.violate(format!("{operation:?} {id} got {answer:?}, and then {again:?}"));
        }
    }

    async fn write_once(&mut self, id: &str) {
        let (key, known) = (format!("once/{id}"), locked(&self.seen).known());
        let operation = Operation::set(&key);
        match self.send(&operation, "").await {
            Ok(answer) => self.note(operation, known, answer),
            Err(failure) => locked(&self.seen).unanswered.push((key, failure)),
        }
    }

    async fn read(&mut self) {
        let chance = &mut self.chance;
        let (number, serializable) = (chance.below(KEYS), chance.percent(25));
        let operation = match chance.below(5) {
            2 if !serializable => Operation::Exists { key: key(number) },
            0 => Operation::Get { key: key(number), serializable },
            1 => Operation::GetBoth { keys: [key(number), key(KEYS)], serializable },
            _ => Operation::List {
                after: key(number),
                reverse: chance.percent(30),
                limit: chance.pick(&[2, 100]),
                min_create_revision: chance.below(2),
                serializable,
            },
        };
        let known = if serializable { Known::default() } else { locked(&self.seen).known() };
        if let Ok(answer) = self.send(&operation, "").await {
            self.note(operation, known, answer);
        }
    }
}

/// A leader of five that has only one follower left takes a write from it, and stops. The write is committed later.
fn stop_a_leader_in_doubt(cluster: &mut Cluster) -> Result<(), Violation> {
    let leader = cluster.until("somebody leads", Cluster::leader)?;
    let [follower, others @ ..] = [1, 2, 3, 4].map(|place| (leader + place) % 5);
    others.iter().for_each(|node| cluster.kill(*node, true));
    let door = Door::Http(cluster.endpoint(follower));
    let write = cluster.spawn(async move { door.send(&Operation::set("doubt"), "").await });
    cluster.run_for(Duration::from_millis(100))?;
    cluster.stop(leader);
    let failure = cluster.join("the follower answers", vec![write])?.remove(0).err();
    others[..2].iter().for_each(|node| cluster.start(*node));
    let found = cluster.wait("the key is read", crate::read_all(cluster.client(&[follower]), "doubt"))?;
    require!(
        found.is_empty() || failure.is_none_or(|failure| failure == Failure::Unknown),
        "a forwarded write was called not applied, and is there"
    );
    Ok(())
}

/// Plays a seed. Returns how many responses were judged.
///
/// # Errors
/// What must never happen, happened.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let mut nodes = cluster.found(chance.pick(&[3, 3, 3, 3, 5]));
    let seen = Shared::default();
    let mut writers = Vec::new();
    for number in 0..WRITERS {
        chance.shuffle(&mut nodes);
        // Even the shortest one must leave time to connect, and for a forwarded write.
        let round_trip = cluster.profile().nodes.round_trip();
        let command_timeout = Duration::from_millis(chance.pick(&[300, 1_500, 5_000])).max(6 * round_trip);
        let library = |nodes: &[usize], request_ids| {
            Door::Library(
                Client::new(&Options { request_ids, command_timeout, ..cluster.options(nodes) })
                    .expect("the endpoints are valid"),
            )
        };
        // Some go on at once when a node fails, while others stay with that node.
        let doors = match number {
            0 | 1 => vec![library(&nodes, true), library(&nodes, true), library(&nodes, false)],
            2 => nodes.iter().map(|node| library(&[*node], true)).collect(),
            _ => cluster.endpoints().into_iter().map(Door::Http).chain([library(&nodes, true)]).collect(),
        };
        let (name, chance, verdict) =
            (format!("w{number}"), Chance::new(chance.seed(), 0), cluster.verdict.clone());
        writers.push(cluster.spawn(
            Writer { name, doors, seen: Arc::clone(&seen), verdict, chance, known: (key(0), 0) }.run(),
        ));
    }
    let watchers = (0..WATCHERS).map(|number| watchers::spawn(cluster, number, &seen, chance)).collect();
    cluster.disturb(FAULTS, chance)?;
    cluster.calm()?;
    for node in cluster.all() {
        cluster.spawn(watchers::begin_now(
            cluster.client(&[node]),
            Arc::clone(&seen),
            cluster.verdict.clone(),
        ));
    }
    cluster.run_for(Duration::from_secs(1))?;
    locked(&seen).has_ended = true;
    cluster.join("all writes are answered", writers)?;
    // A change that most watchers have to be told. The others hear of their progress.
    let (door, operation) = (Door::Library(cluster.client(&nodes)), Operation::set(&key(watchers::WATCHED)));
    let last = cluster.wait("the last write", async move {
        let answer = retry(|| door.send(&operation, "last")).await;
        Call { operation, known: Known::default(), answer }
    })?;
    let Answer::Done(done) = &last.answer else {
        return Err(Violation(format!("it has no condition: {last:?}")));
    };
    locked(&seen).last = Some(done.revision);
    locked(&seen).calls.push(last);
    let watched = cluster.join("all watchers are told everything", watchers)?;
    let (client, unanswered) = (cluster.client(&nodes), std::mem::take(&mut locked(&seen).unanswered));
    let found = cluster.wait("the last read", crate::read_all(client, "once/"))?;
    let mut calls = std::mem::take(&mut locked(&seen).calls);
    for (key, failure) in unanswered {
        let Some(v1::KeyValue { mod_revision, .. }) = found.get(&key) else { continue };
        require!(
            failure == Failure::Unknown,
            "{key} was called not applied, and is there at revision {mod_revision}"
        );
        calls.push(Call {
            operation: Operation::set(&key),
            known: Known::default(),
            answer: Answer::stored(*mod_revision),
        });
    }
    let history = History::of(&calls)?;
    calls.iter().enumerate().try_for_each(|(position, call)| history.judge(position, call))?;
    require!(
        found == history.keys_at(&("once/".to_owned().."once0".to_owned()), u64::MAX),
        "the keys that were written once differ from what their writers were told"
    );
    watched.iter().try_for_each(|watched| watched.judge(&history))?;
    match chance.below(4) {
        _ if nodes.len() == 5 => stop_a_leader_in_doubt(cluster)?,
        0 => watchers::leave_a_lonely_node(cluster)?,
        1 => watchers::wait_through_an_install(cluster)?,
        _ => {}
    }
    Ok((calls.len() + watched.iter().map(|watched| watched.responses.len()).sum::<usize>()) as u64)
}
