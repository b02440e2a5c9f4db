//! Workload: clients write, read and watch a few keys through all nodes, with the client library, over HTTP and
//! through etcd's API.
//!
//! Writes to the shared keys carry a request id and are retried until answered. Other writes are sent once, each to a
//! unique key, so a final read reveals their outcome. Every revision is thus accounted for and the full history is
//! known. `model` replays it, and each response must match the model at the response's revision. That revision must not
//! be older than any that was observed before the request was sent. Together, these checks establish linearizability.
//! A read of a past revision must match the model there, unless a small limit or a full disk has evicted it.
//!
//! etcd's API has no request ids. Its writes to the shared keys are sent once, in a transaction that also sets a unique
//! key.

mod changes;
pub(crate) mod etcd;
mod execution;
pub(crate) mod model;
pub(crate) mod requests;
pub(crate) mod transport;
mod watchers;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use lograft_client::v1::op::Op;
use lograft_client::v1::op_result::Result as OpResult;
use lograft_client::{Options, RawClient, v1};
use lograft_fuzz_helpers::chance::Chance;

use crate::cluster::Cluster;
use crate::{Map, Verdict, Violation, locked, require, retry, set_request, sleep_ms};
use model::{Answer, Call, History, Known};
use requests::{Generator, KEYS, Operation, branch};
use transport::{Failure, Transport};

const WRITERS: u64 = 4;
/// Additional writers, which use etcd's API.
const ETCD_WRITERS: u64 = 2;
/// Additional writers, which share one client.
const PIPELINED_WRITERS: u64 = 4;
const WATCHERS: u64 = 5;
/// Clients that open one short watch after another.
const VISITORS: u64 = 2;
/// A lease that outlasts the run.
const LEASE: u64 = 7;
/// Duration of the fault injection phase.
const FAULTS: Duration = Duration::from_secs(20);

/// Observations shared by all clients, verified at the end of the run.
#[derive(Debug, Default)]
struct Seen {
    calls: Vec<Call>,
    /// The writes that were sent once and not answered, by their unique keys.
    unanswered: Vec<(String, Operation, Failure)>,
    /// The highest revision observed so far. Later requests must return at least this revision.
    newest: u64,
    has_ended: bool,
    /// The final revision, once all writes have finished.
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
    transports: Vec<Transport>,
    /// An HTTP transport for each node. HTTP status codes distinguish a rejection from a transient failure.
    http: Vec<Transport>,
    seen: Shared,
    verdict: Verdict,
    requests: Generator,
}

impl Writer {
    async fn run(mut self) {
        for count in 0_u64.. {
            if locked(&self.seen).has_ended {
                return;
            }
            self.step(count).await;
            sleep_ms(self.requests.chance.below(50)).await;
        }
    }

    /// Runs writers that share a client. They begin each step together, so that the client pipelines their requests.
    async fn run_together(mut writers: Vec<Self>) {
        for count in 0_u64.. {
            if locked(&writers[0].seen).has_ended {
                return;
            }
            join_all(writers.iter_mut().map(|writer| writer.step(count))).await;
            sleep_ms(writers[0].requests.chance.below(150)).await;
        }
    }

    async fn step(&mut self, count: u64) {
        let id = format!("{}.{count}", self.name);
        match self.requests.chance.below(10) {
            0..5 if self.uses_etcd() => self.write_marked(&id).await,
            0..5 => {
                let operation = self.requests.write();
                self.write_until_answered(operation, &id).await;
            }
            5 | 6 => self.write_once(&id).await,
            _ => self.read().await,
        }
    }

    fn uses_etcd(&self) -> bool {
        matches!(self.transports[0], Transport::Etcd(_))
    }

    /// Writes values of up to `max_bytes` to keys that only watches read.
    async fn write_large_values(mut self, max_bytes: u64) {
        for count in 0_u64.. {
            if locked(&self.seen).has_ended {
                return;
            }
            let id = format!("{}.{count:05}", self.name);
            let value = id.repeat(self.requests.chance.index(max_bytes as usize / id.len()));
            let set = set_request(&key(KEYS + 10 + count % 2), &value);
            self.write_until_answered(Op::Set(set).into(), &id).await;
            sleep_ms(self.requests.chance.below(600)).await;
        }
    }

    async fn send(&mut self, operation: &Operation, id: &str, needs_http: bool) -> Result<Answer, Failure> {
        let transports = if needs_http { &self.http } else { &self.transports };
        let transport = &transports[self.requests.chance.index(transports.len())];
        let answer = transport.send(operation, id).await;
        tracing::debug!(
            "{} over {transport}: {:.2000} {id}: {answer:?}",
            self.name,
            format!("{operation:?}")
        );
        assert_ne!(answer, Err(Failure::Denied), "auth is disabled");
        answer
    }

    fn note(&mut self, operation: Operation, known: Known, answer: Answer) {
        let mut seen = locked(&self.seen);
        if let Answer::Done(revision, _) = answer {
            seen.newest = seen.newest.max(revision);
        }
        if let Some(kv) = answer.first_kv() {
            self.requests.recent = kv.clone();
        }
        seen.calls.push(Call { operation, known, answer });
    }

    async fn write_until_answered(&mut self, operation: Operation, id: &str) {
        let known = locked(&self.seen).known();
        let mut needs_http = false;
        let answer = loop {
            match self.send(&operation, id, needs_http).await {
                Ok(answer) => break answer,
                Err(failure) => needs_http = failure == Failure::NotApplied && operation.may_be_refused(),
            }
            sleep_ms(50).await;
        };
        self.note(operation.clone(), known, answer.clone());
        let needs_http = self.requests.chance.percent(30);
        if self.requests.chance.percent(25)
            && let Ok(again) = self.send(&operation, id, needs_http).await
            && again != answer
        {
            self.verdict.violate(format!("{operation:?} {id} got {answer:?}, and then {again:?}"));
        }
    }

    async fn write_once(&mut self, id: &str) {
        let key = format!("once/{id}");
        self.send_once(Operation::set(&key), key).await;
    }

    /// Writes to the shared keys once, in a transaction that sets a unique key in both branches.
    async fn write_marked(&mut self, id: &str) {
        let key = format!("once/{id}");
        let mut op = self.requests.write().op;
        etcd::restrict(&mut op);
        let mut txn = match op {
            Op::Txn(txn) => txn,
            op => v1::TxnRequest { success: branch([op]), ..Default::default() },
        };
        for ops in [&mut txn.success, &mut txn.failure] {
            ops.extend(branch([Operation::set(&key).op]));
        }
        self.send_once(Op::Txn(txn).into(), key).await;
    }

    async fn send_once(&mut self, operation: Operation, key: String) {
        let known = locked(&self.seen).known();
        match self.send(&operation, "", false).await {
            Ok(answer) => self.note(operation, known, answer),
            Err(failure) => locked(&self.seen).unanswered.push((key, operation, failure)),
        }
    }

    /// Reads once, or all pages of a list that is sorted by key. Some reads are of a past revision.
    async fn read(&mut self) {
        let newest = locked(&self.seen).newest;
        let mut operation = if self.requests.chance.percent(40) {
            self.requests.past_read(newest)
        } else {
            self.requests.read()
        };
        if self.uses_etcd() {
            etcd::restrict(&mut operation.op);
        }
        loop {
            let known = if operation.may_be_stale() { Known::default() } else { locked(&self.seen).known() };
            let Ok(answer) = self.send(&operation, "", false).await else { return };
            self.note(operation.clone(), known, answer.clone());
            match (&mut operation.op, answer) {
                (Op::List(list), Answer::Done(_, OpResult::List(mut page)))
                    if page.more && list.sort() == v1::list_request::Sort::Key =>
                {
                    list.start_after = page.kvs.pop().expect("a page with `more` set is not empty").key;
                }
                _ => return,
            }
        }
    }
}

/// Waits until one of the nodes reports a pipelined operation.
async fn pipeline_is_used(endpoints: Vec<String>) {
    for endpoint in endpoints.iter().cycle() {
        if let Some(mut metrics) = crate::http::send(endpoint, "GET /metrics", &[], "").await
            && crate::http::sample(&mut metrics, "lograft_pipelined_operations_total")
                .await
                .is_some_and(|count| count > 0.0)
        {
            return;
        }
        sleep_ms(50).await;
    }
}

/// Sends a DeleteRange with a `limit` twice under one request id. The retry must delete nothing more.
async fn delete_a_page(
    transports: [Transport; 2],
    client: RawClient,
    keys: Map,
    limit: u32,
) -> Result<(), Violation> {
    let delete =
        v1::DeleteRangeRequest { prefix: "once/".to_owned(), prev_kv: true, limit, ..Default::default() };
    let operation = Op::DeleteRange(delete).into();
    let Ok(Answer::Done(_, OpResult::DeleteRange(page))) = transports[0].send(&operation, "page").await
    else {
        return Ok(());
    };
    let keys: Vec<_> = keys.into_values().collect();
    let (first, rest) = keys.split_at(keys.len().min(limit as usize));
    require!(page.prev_kvs == first && page.more != rest.is_empty(), "{page:?} should have {first:?}");
    drop(transports[1].send(&operation, "page").await);
    let left = crate::read_all(client, "once/").await;
    require!(
        left.values().eq(rest),
        "a DeleteRange with limit {limit} left {} of {} keys",
        left.len(),
        keys.len()
    );
    Ok(())
}

/// Sends Puts and DeleteRanges through etcd's API, outside of transactions. Nothing could reveal the outcome of one
/// that is not answered, so this runs when no other client writes, and ends at the first failure.
async fn write_unmarked(transport: Transport, mut keys: Map, seed: u64) -> Result<(), Violation> {
    let mut requests = Generator::new(seed, "k/", LEASE);
    for _ in 0..20 {
        let operation = requests.change().0.into();
        let Ok(answer) = transport.send(&operation, "").await else { break };
        let at = match answer {
            Answer::Done(revision, _) => revision - u64::from(answer.changed_at().is_some()),
            _ => 0,
        };
        let (expected, changes) = execution::execute(&operation, &keys, at);
        require!(answer == expected, "{operation:?} got {answer:?}, expected {expected:?}");
        for (key, kv) in changes {
            keys.remove(&key);
            keys.extend(kv.map(|kv| (key, kv)));
        }
    }
    Ok(())
}

/// In a cluster of five, a leader with only one reachable follower accepts a write forwarded by that follower, then
/// stops. The write commits later, so it must not be reported as not applied.
fn stop_leader_with_uncommitted_write(cluster: &mut Cluster) -> Result<(), Violation> {
    let leader = cluster.until("a leader is elected", Cluster::leader)?;
    let [follower, others @ ..] = [1, 2, 3, 4].map(|index| (leader + index) % 5);
    others.iter().for_each(|node| cluster.kill(*node, true));
    let transport = Transport::Http(cluster.endpoint(follower), None);
    let write = cluster.spawn(async move { transport.send(&Operation::set("maybe"), "").await });
    cluster.run_for(Duration::from_millis(100))?;
    cluster.stop(leader);
    let failure = cluster.join("the follower answers", vec![write])?.remove(0).err();
    others[..2].iter().for_each(|node| cluster.start(*node));
    let found = cluster.wait("the key is read", crate::read_all(cluster.client(&[follower]), "maybe"))?;
    require!(
        found.is_empty() || failure.is_none_or(|failure| failure == Failure::Unknown),
        "a forwarded write was reported as not applied, but exists"
    );
    Ok(())
}

/// Runs the workload for one seed. Returns the number of responses verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    cluster.history_limit_bytes = chance.pick(&[Some(4 << 10), Some(64 << 10), None]);
    let mut nodes = cluster.bootstrap(chance.pick(&[3, 3, 3, 3, 5]));
    let seen = Shared::default();
    cluster.wait("a lease is granted", crate::grant(cluster.client(&nodes), LEASE))?;
    // Slow readers fall behind by megabytes, unless that would saturate the network.
    let affordable = cluster.profile().nodes.bytes_per_second.map_or(u64::MAX, |bandwidth| bandwidth / 50);
    let large_bytes = chance.pick(&[4_000, 30_000, 150_000]).min(affordable);
    let mut writers = Vec::new();
    for number in 0..=WRITERS + ETCD_WRITERS {
        chance.shuffle(&mut nodes);
        // Even the shortest client timeout must allow for connecting and for a forwarded write.
        let round_trip = cluster.profile().nodes.round_trip();
        let command_timeout = Duration::from_millis(chance.pick(&[300, 1_500, 5_000])).max(6 * round_trip);
        let library = |nodes: &[usize], request_ids| {
            Transport::Library(
                RawClient::new(&Options { request_ids, command_timeout, ..cluster.options(nodes) })
                    .expect("the endpoints are valid"),
            )
        };
        let http = || cluster.endpoints().into_iter().map(|endpoint| Transport::Http(endpoint, None));
        // Some clients fail over immediately when a node fails, while others keep retrying that node.
        let transports = match number {
            0 | 1 => vec![library(&nodes, true), library(&nodes, true), library(&nodes, false)],
            2 => nodes.iter().map(|node| library(&[*node], true)).collect(),
            3 => http().chain([library(&nodes, true)]).collect(),
            WRITERS => http().take(1).chain([Transport::Library(cluster.client(&nodes))]).collect(),
            _ => cluster.endpoints().into_iter().map(Transport::Etcd).collect(),
        };
        let writer = Writer {
            name: format!("w{number}"),
            transports,
            http: http().collect(),
            seen: Arc::clone(&seen),
            verdict: cluster.verdict.clone(),
            requests: Generator::new(chance.seed(), "k/", LEASE),
        };
        writers.push(match number {
            WRITERS => cluster.spawn(writer.write_large_values(large_bytes)),
            _ => cluster.spawn(writer.run()),
        });
    }
    let options = Options { request_ids: chance.percent(50), ..cluster.options(&nodes) };
    let client = RawClient::new(&options).expect("the endpoints are valid");
    let together = (0..PIPELINED_WRITERS).map(|number| Writer {
        name: format!("p{number}"),
        transports: vec![Transport::Library(client.clone())],
        http: cluster.endpoints().into_iter().map(|endpoint| Transport::Http(endpoint, None)).collect(),
        seen: Arc::clone(&seen),
        verdict: cluster.verdict.clone(),
        requests: Generator::new(chance.seed(), "k/", LEASE),
    });
    let together = Writer::run_together(together.collect());
    writers.push(cluster.spawn(together));
    let watchers =
        (0..WATCHERS + VISITORS).map(|number| watchers::spawn(cluster, number, &seen, chance)).collect();
    let etcd_watcher =
        etcd::watcher::run(cluster.endpoints(), Arc::clone(&seen), Chance::new(chance.seed(), 0));
    let etcd_watcher = cluster.spawn(etcd_watcher);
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
    cluster.wait("a node has served a pipeline", pipeline_is_used(cluster.endpoints()))?;
    locked(&seen).has_ended = true;
    cluster.join("all writes are answered", writers)?;
    // Make a final change that most watchers must receive. The others receive a progress notification.
    let transport = Transport::Library(cluster.client(&nodes));
    let operation = Operation::set(&key(watchers::WATCHED));
    let last = cluster.wait("the last write", async move {
        let answer = retry(|| transport.send(&operation, "last")).await;
        Call { operation, known: Known::default(), answer }
    })?;
    let Answer::Done(revision, _) = last.answer else {
        return Err(Violation(format!("an unconditional write failed: {last:?}")));
    };
    locked(&seen).last = Some(revision);
    locked(&seen).calls.push(last);
    let watched: Vec<_> =
        cluster.join("all watchers have received all events", watchers)?.into_iter().flatten().collect();
    let etcd_watches = cluster.join("etcd's watches have received all events", vec![etcd_watcher])?.remove(0);
    let client = cluster.client(&nodes);
    let unanswered = std::mem::take(&mut locked(&seen).unanswered);
    let found = cluster.wait("the last read", crate::read_all(client, "once/"))?;
    let mut calls = std::mem::take(&mut locked(&seen).calls);
    let answered = calls.len();
    for (key, operation, failure) in unanswered {
        let Some(v1::KeyValue { mod_revision, .. }) = found.get(&key) else { continue };
        require!(
            failure == Failure::Unknown,
            "{key} was reported as not applied, but exists at revision {mod_revision}"
        );
        calls.push(Call { operation, known: Known::default(), answer: Answer::stored(*mod_revision) });
    }
    // A full disk rarely discards history. The log line keeps the check strict in all other runs.
    let has_discarded = cluster.simulation.has_logged("discarding history");
    require!(
        !has_discarded || cluster.faults.has_filled_disk,
        "a node discarded history, but no disk was full"
    );
    let is_limited = cluster.history_limit_bytes.is_some() || has_discarded;
    let history = History::from_calls(&calls, is_limited)?;
    calls[..answered].iter().enumerate().try_for_each(|(position, call)| history.verify(position, call))?;
    require!(
        found == history.keys_at(&("once/".to_owned().."once0".to_owned()), u64::MAX),
        "the keys that were written once differ from the responses to their writes"
    );
    watched.iter().try_for_each(|watched| watched.verify(&history))?;
    etcd_watches.iter().try_for_each(|watch| watch.verify(&history))?;
    changes::verify(cluster, &history)?;
    let keys = history.keys_at(&(key(0)..key(KEYS)), u64::MAX);
    let writes = write_unmarked(Transport::Etcd(cluster.endpoint(nodes[0])), keys, chance.seed());
    cluster.wait("etcd's writes are answered", writes)??;
    let mut transports =
        [Transport::Library(cluster.client(&nodes)), Transport::Http(cluster.endpoint(nodes[0]), None)];
    chance.shuffle(&mut transports);
    let page = delete_a_page(transports, cluster.client(&nodes), found, chance.pick(&[1, 10]));
    cluster.wait("a page of keys is deleted", page)??;
    match chance.below(4) {
        _ if nodes.len() == 5 => stop_leader_with_uncommitted_write(cluster)?,
        0 => watchers::leave_a_lonely_node(cluster)?,
        1 => watchers::wait_through_an_install(cluster)?,
        _ => {}
    }
    let responses = watched.iter().map(|watched| watched.responses.len());
    let responses = responses.chain(etcd_watches.iter().map(|watch| watch.responses.len()));
    Ok((calls.len() + responses.sum::<usize>()) as u64)
}
