//! The heavy tenant. Each of its writes creates a key of its own, which shows afterwards whether it was applied.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_client::v1::compare::{Operand, Result as Relation};
use lograft_client::v1::op::Op;
use lograft_client::{OUTCOME, Options, Outcome, RawClient, v1};
use lograft_fuzz_helpers::chance::Chance;
use lograft_harness::etcd::Etcd;
use lograft_proto::NOT_APPLIED;
use tokio::time::timeout;
use tonic::codegen::http::uri::PathAndQuery;

use crate::keys::etcd::connect;
use crate::keys::requests::branch;
use crate::{Map, Violation, locked, require, retry, set_request, sleep_ms};

/// The prefix of the keys that identify writes, and of the keys with a TTL.
pub(super) const PREFIX: &str = "heavy/";
const EXPIRING_PREFIX: &str = "heavy/expiring/";
const COMPARED_PREFIX: &str = "compared/";

pub(super) const TTL_MS: u64 = 500;
const LARGE_VALUE_BYTES: usize = 100_000;
/// The most operations that a transaction may have.
const BATCH_KEYS: usize = 128;
const COMPARED_KEYS: usize = 10 * BATCH_KEYS;

const CONNECTIONS: usize = 4;
/// A caller's pause after a failure.
const BACKOFF_MS: u64 = 200;

/// What the heavy tenant writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    LargeValues,
    /// Transactions of 128 writes.
    Batches,
    /// Small transactions that compare a large range.
    Comparisons,
    /// Transactions that create keys with a TTL.
    ExpiringKeys,
}

impl Load {
    pub(super) const ALL: [Self; 4] =
        [Self::LargeValues, Self::Batches, Self::Comparisons, Self::ExpiringKeys];

    /// The number of requests in flight, which are about four seconds of work.
    fn callers(self) -> usize {
        match self {
            Self::LargeValues => 100,
            Self::Batches | Self::Comparisons | Self::ExpiringKeys => 200,
        }
    }

    /// Returns the write with this number.
    fn request(self, number: u64) -> v1::TxnRequest {
        let mut compare = Vec::new();
        let mut sets = vec![set_request(&marker(number), "")];
        match self {
            Self::LargeValues => sets[0].value = "v".repeat(LARGE_VALUE_BYTES),
            Self::Batches => sets.extend((1..BATCH_KEYS).map(|key| set_request(&format!("batch/{key}"), ""))),
            Self::Comparisons => compare.push(v1::Compare {
                prefix: COMPARED_PREFIX.to_owned(),
                result: Relation::Greater.into(),
                operand: Some(Operand::Version(0)),
                ..Default::default()
            }),
            Self::ExpiringKeys => sets.extend((1..BATCH_KEYS).map(|key| v1::SetRequest {
                ttl_ms: Some(TTL_MS),
                ..set_request(&format!("{EXPIRING_PREFIX}{number}/{key}"), "")
            })),
        }
        v1::TxnRequest { compare, success: branch(sets.into_iter().map(Op::Set)), ..Default::default() }
    }
}

/// The key that only the write with this number creates.
fn marker(number: u64) -> String {
    format!("{PREFIX}{number}")
}

/// Writes the keys that a load needs.
pub(super) async fn fill(client: RawClient, load: Load) {
    if load != Load::Comparisons {
        return;
    }
    for first in (0..COMPARED_KEYS).step_by(BATCH_KEYS) {
        let sets = (first..first + BATCH_KEYS).map(|key| set_request(&format!("{COMPARED_PREFIX}{key}"), ""));
        let txn = v1::TxnRequest { success: branch(sets.map(Op::Set)), ..Default::default() };
        retry(|| client.txn(txn.clone())).await;
    }
}

/// The outcomes of the heavy tenant's writes, across its processes. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger(Arc<Mutex<Outcomes>>);

#[derive(Debug, Default)]
struct Outcomes {
    started: u64,
    acknowledged: Vec<u64>,
    not_applied: Vec<u64>,
}

impl Ledger {
    /// Returns the number of a new write.
    fn start(&self) -> u64 {
        let mut outcomes = locked(&self.0);
        outcomes.started += 1;
        outcomes.started
    }

    fn finish(&self, number: u64, result: Result<(), Outcome>) {
        match result {
            Ok(()) => locked(&self.0).acknowledged.push(number),
            Err(Outcome::NotApplied) => locked(&self.0).not_applied.push(number),
            Err(Outcome::Unknown) => {}
        }
    }

    /// Compares the outcomes with the keys under [`PREFIX`] after the load. Returns the number of known outcomes.
    pub(super) fn verify(&self, keys: &Map) -> Result<u64, Violation> {
        let Outcomes { started, acknowledged, not_applied } = &*locked(&self.0);
        tracing::info!(
            started,
            acknowledged = acknowledged.len(),
            not_applied = not_applied.len(),
            "the heavy writes"
        );

        require!(!acknowledged.is_empty(), "none of {started} heavy writes succeeded");
        for &number in acknowledged {
            require!(keys.contains_key(&marker(number)), "write {number} was acknowledged, but is lost");
        }
        for &number in not_applied {
            require!(
                !keys.contains_key(&marker(number)),
                "write {number} was applied, but reported as not applied"
            );
        }
        let unexpired = keys.keys().filter(|key| key.starts_with(EXPIRING_PREFIX)).count();
        require!(unexpired == 0, "{unexpired} keys with a TTL remain after the load");
        Ok((acknowledged.len() + not_applied.len()) as u64)
    }
}

#[derive(Clone, Debug)]
pub(super) struct HeavyTenant {
    pub(super) load: Load,
    /// The `HOST:PORT` of the node in `options`.
    pub(super) endpoint: String,
    pub(super) options: Options,
    /// Whether to use the client library, which pipelines and retries writes. Otherwise each write is one unary call.
    pub(super) uses_library: bool,
    /// Whether the callers of one connection have a short deadline.
    pub(super) has_short_deadlines: bool,
    pub(super) ledger: Ledger,
}

impl HeavyTenant {
    /// Starts the callers, which run until the process is killed.
    pub(super) async fn send(self, seed: u64) {
        let mut chance = Chance::new(seed, 0);
        for number in 0..CONNECTIONS {
            let is_short = self.has_short_deadlines && number == 0;
            let deadline_ms = if is_short { chance.between(100, 600) } else { 5_000 };
            let connection = self.connect(Duration::from_millis(deadline_ms)).await;
            for _ in 0..self.load.callers() / CONNECTIONS {
                tokio::spawn(write_forever(connection.clone(), self.load, self.ledger.clone()));
            }
        }
    }

    async fn connect(&self, deadline: Duration) -> Connection {
        if self.uses_library {
            let options = Options { command_timeout: deadline, ..self.options.clone() };
            return Connection::Library(RawClient::new(&options).expect("the endpoint is valid"));
        }
        let mut grpc = connect(&self.endpoint).await.expect("the node listens");
        if let Some(token) = &self.options.token {
            grpc = grpc.with("authorization", &format!("Bearer {token}"));
        }
        Connection::Unary(grpc, deadline)
    }
}

#[derive(Clone)]
enum Connection {
    Library(RawClient),
    /// The node does not learn this deadline: the client cancels the call.
    Unary(Etcd, Duration),
}

impl Connection {
    async fn write(&self, txn: v1::TxnRequest) -> Result<(), Outcome> {
        match self {
            Self::Library(client) => client.txn(txn).await.map(drop).map_err(|error| error.outcome()),
            Self::Unary(grpc, deadline) => {
                let call =
                    grpc.call_path::<v1::TxnResponse>(PathAndQuery::from_static("/lograft.v1.Kv/Txn"), txn);
                match timeout(*deadline, call).await {
                    Ok(Ok(_)) => Ok(()),
                    Ok(Err(status)) if status.metadata().get(OUTCOME).is_some_and(|it| it == NOT_APPLIED) => {
                        Err(Outcome::NotApplied)
                    }
                    Ok(Err(_)) | Err(_) => Err(Outcome::Unknown),
                }
            }
        }
    }
}

async fn write_forever(connection: Connection, load: Load, ledger: Ledger) {
    loop {
        let number = ledger.start();
        let result = connection.write(load.request(number)).await;
        ledger.finish(number, result);
        if result.is_err() {
            sleep_ms(BACKOFF_MS).await;
        }
    }
}
