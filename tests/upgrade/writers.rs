//! Clients that write and keep a lease alive.
//!
//! A writer owns its keys, and retries each write until it has the revision. No outcome stays unknown, so the model is
//! exact.

use std::sync::Arc;

use lograft_client::v1;
use lograft_harness::etcd::{Etcd, bytes, operations};
use lograft_harness::{pause, set_request};
use lograft_proto::etcd::etcdserverpb as pb;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use tonic::Status;

use super::clients::{Api, Dialer, back_off};
use super::load::Shared;
use super::model::Change;

/// A round renews the lease and writes each of this many keys.
const KEYS: usize = 16;
/// Far shorter than the test, so the leases depend on their renewals.
const LEASE_TTL_S: u64 = 15;

/// When a writer moves to the next member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Routing {
    /// When a request fails.
    Failover,
    /// Also for each round, so it reaches members that are still starting.
    RoundRobin,
}

pub(super) struct Writer {
    pub(super) id: usize,
    pub(super) routing: Routing,
    pub(super) prefix: &'static str,
    pub(super) value_bytes: usize,
    pub(super) dialer: Dialer,
    pub(super) shared: Arc<Shared>,
}

impl Writer {
    pub(super) async fn run(self, api: Api) {
        match api {
            Api::Lograft => self.run_lograft().await,
            Api::Etcd => self.run_etcd().await,
        }
    }

    /// Returns a write with a new value, and without a revision yet. Every other key is attached to the lease.
    fn plan(&self, round: usize, slot: usize, lease: u64) -> Change {
        Change {
            revision: 0,
            key: format!("{}{}/{slot}", self.prefix, self.id),
            value: Some(format!("{round:.<width$}", width = self.value_bytes)),
            lease: if slot.is_multiple_of(2) { lease } else { 0 },
        }
    }

    async fn run_lograft(mut self) {
        let grant = v1::GrantRequest { ttl_ms: LEASE_TTL_S * 1000, ..Default::default() };
        let mut client = self.dialer.lograft();
        let lease = client.grant(grant).await.expect("the lease is granted").id;

        for round in (0..).take_while(|_| self.shared.is_running()) {
            if self.routing == Routing::RoundRobin {
                self.dialer.rotate();
                client = self.dialer.lograft();
            }
            let renewal = client.keep_alive(lease).await.expect("the renewal is answered");
            assert!(renewal.ttl_ms > 0, "writer {} has lost its lease", self.id);

            for slot in 0..KEYS {
                let mut change = self.plan(round, slot, lease);
                let mut set = set_request(&change.key, change.value.as_ref().expect("a value"));
                set.lease = change.lease;
                let response = client.set(set).await.expect("the write is acknowledged");
                change.revision = response.header.expect("a header").revision;
                self.shared.acknowledge(self.id, change);
                pause().await;
            }

            let key = self.plan(round, round % KEYS, lease).key;
            let delete = v1::DeleteRequest { key: key.clone(), ..Default::default() };
            let response = client.delete(delete).await.expect("the deletion is acknowledged");
            let revision = response.header.expect("a header").revision;
            self.shared.acknowledge(self.id, Change { revision, key, value: None, lease: 0 });
        }
    }

    async fn run_etcd(mut self) {
        let mut client = self.dialer.next_etcd().await;
        let grant = client.grant(0, LEASE_TTL_S.cast_signed()).await;
        let lease = grant.expect("the lease is granted").id;
        let mut revisions = [0; KEYS];

        for round in (0..).take_while(|_| self.shared.is_running()) {
            if self.routing == Routing::RoundRobin {
                client = self.dialer.next_etcd().await;
            }
            while let Err(status) = renew(&client, lease).await {
                back_off(&status).await;
                client = self.dialer.next_etcd().await;
            }

            for (slot, revision) in revisions.iter_mut().enumerate() {
                let mut change = self.plan(round, slot, lease.cast_unsigned());
                *revision = loop {
                    match put_once(&client, &change, *revision).await {
                        Ok(written) => break written,
                        Err(status) => back_off(&status).await,
                    }
                    client = self.dialer.next_etcd().await;
                };
                change.revision = revision.cast_unsigned();
                self.shared.acknowledge(self.id, change);
                pause().await;
            }
        }
    }
}

async fn renew(client: &Etcd, id: i64) -> Result<(), Status> {
    let mut stream = client.server_stream("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id }).await?;
    let renewal: pb::LeaseKeepAliveResponse = lograft_harness::etcd::next(&mut stream).await?;
    assert!(renewal.ttl > 0, "lease {id} is lost");
    Ok(())
}

/// Puts a key unless an earlier attempt has done so, and returns the revision. etcd's API has no request ids.
async fn put_once(client: &Etcd, change: &Change, previous_revision: i64) -> Result<i64, Status> {
    let key = bytes(&change.key);
    let value = bytes(change.value.as_ref().expect("a value"));
    let is_unchanged = pb::Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(previous_revision)),
        ..Default::default()
    };
    let lease = change.lease.cast_signed();
    let put = pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![is_unchanged],
        success: operations([Request::RequestPut(put)]),
        failure: operations([Request::RequestRange(pb::RangeRequest { key, ..Default::default() })]),
    };

    let response = client.txn(txn).await?;
    if response.succeeded {
        return Ok(response.header.expect("a header").revision);
    }

    let Some(Response::ResponseRange(range)) = &response.responses[0].response else {
        panic!("unexpected response: {response:?}");
    };
    let found = range.kvs.first().map(|kv| &kv.value);
    assert_eq!(found, Some(&value), "{} has lost revision {previous_revision}", change.key);
    Ok(range.kvs[0].mod_revision)
}
