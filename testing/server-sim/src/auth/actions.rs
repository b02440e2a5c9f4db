//! The kinds of request that require a permission, and a caller that sends them.

use lograft_client::v1::change_auth_request::Change;
use lograft_client::v1::op::Op;
use lograft_client::{RawClient, v1};
use lograft_fuzz_helpers::chance::Chance;

use super::OWN;
use crate::keys::transport::Transport;
use crate::{get_request, http, revision_of, set_request};

/// A lease that belongs to the operator.
pub(super) const OPERATORS_LEASE: u64 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Set,
    Delete,
    DeleteRange,
    /// An HTTP Set without a request id that returns the previous value.
    Swap,
    Get,
    HttpGet,
    List,
    SortedList,
    ReadingTxn,
    /// A transaction that reads the target key and writes the user's own key.
    WritingTxn,
    Watch,
    KeepAlive,
    Revoke,
    LeaseTime,
    LeaseList,
    Attach,
    ChangeAuth,
    ShowAuth,
    AddMember,
    ListMembers,
    MoveLeader,
    Backup,
    Snapshot,
    Status,
}

impl Action {
    pub(super) const ON_KEYS: [Self; 11] = [
        Self::Set,
        Self::Delete,
        Self::DeleteRange,
        Self::Swap,
        Self::Get,
        Self::HttpGet,
        Self::List,
        Self::SortedList,
        Self::ReadingTxn,
        Self::WritingTxn,
        Self::Watch,
    ];

    /// Actions that only the operator may perform: on the operator's lease, and on the cluster.
    pub(super) const OPERATOR_ONLY: [Self; 13] = [
        Self::KeepAlive,
        Self::Revoke,
        Self::LeaseTime,
        Self::LeaseList,
        Self::Attach,
        Self::ChangeAuth,
        Self::ShowAuth,
        Self::AddMember,
        Self::ListMembers,
        Self::MoveLeader,
        Self::Backup,
        Self::Snapshot,
        Self::Status,
    ];

    /// Whether the action returns values, so that write permission is not enough.
    pub(super) fn reads_values(self) -> bool {
        !matches!(self, Self::Set | Self::Delete | Self::DeleteRange)
    }

    /// Whether a node serves the action from its local state, which may be stale.
    pub(super) fn may_be_stale(self, serializable: bool) -> bool {
        let has_choice = matches!(
            self,
            Self::Get
                | Self::HttpGet
                | Self::List
                | Self::SortedList
                | Self::ReadingTxn
                | Self::ListMembers
                | Self::Backup
        );
        has_choice && serializable || matches!(self, Self::Watch | Self::Snapshot | Self::Status)
    }
}

/// A client, with or without a token.
pub(super) struct Caller {
    pub(super) name: &'static str,
    pub(super) client: RawClient,
    /// The endpoint for HTTP requests.
    pub(super) endpoint: String,
    pub(super) token: Option<String>,
}

impl Caller {
    /// Picks gRPC or HTTP at random.
    pub(super) fn transport(&self, chance: &mut Chance) -> Transport {
        match chance.percent(50) {
            true => Transport::Library(self.client.clone()),
            false => Transport::Http(self.endpoint.clone(), self.token.clone()),
        }
    }

    /// Attempts an action. Returns the revision at which it was served, or `None` if it was not served.
    pub(super) async fn perform(&self, action: Action, key: &str, serializable: bool) -> Option<u64> {
        let client = &self.client;
        let id = OPERATORS_LEASE;
        let key = key.to_owned();
        let get = v1::GetRequest { serializable, ..get_request(&key) };
        let list = v1::ListRequest { prefix: key.clone(), serializable, ..Default::default() };
        let txn = |ops: Vec<Op>| {
            let success = ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect();
            client.txn(v1::TxnRequest { success, ..Default::default() })
        };
        let header = match action {
            Action::Set => client.set(set_request(&key, "")).await.ok()?.header,
            Action::Delete => {
                client.delete(v1::DeleteRequest { key, ..Default::default() }).await.ok()?.header
            }
            Action::DeleteRange => {
                client
                    .delete_range(v1::DeleteRangeRequest { prefix: key, ..Default::default() })
                    .await
                    .ok()?
                    .header
            }
            Action::Swap => return self.over_http(&format!("PUT /v1/kv/{key}?prev_kv"), "etag").await,
            Action::Get => client.get(get).await.ok()?.header,
            Action::HttpGet => {
                return self
                    .over_http(&format!("GET /v1/kv/{key}?serializable={serializable}"), "lograft-revision")
                    .await;
            }
            Action::List => client.list(list).await.ok()?.header,
            Action::SortedList => {
                client
                    .list(v1::ListRequest { sort: v1::list_request::Sort::Version.into(), ..list })
                    .await
                    .ok()?
                    .header
            }
            Action::ReadingTxn => txn(vec![Op::Get(get)]).await.ok()?.header,
            Action::WritingTxn => txn(vec![Op::Get(get), Op::Set(set_request(OWN, ""))]).await.ok()?.header,
            Action::Watch => {
                client
                    .watch(v1::WatchRequest { key, initial: true, ..Default::default() })
                    .next()
                    .await
                    .ok()?
                    .header
            }
            Action::KeepAlive => client.keep_alive(id).await.ok().filter(|kept| kept.ttl_ms > 0)?.header,
            Action::Revoke => client.revoke(id).await.ok()?.header,
            Action::LeaseTime => {
                client.time_to_live(v1::TimeToLiveRequest { id, ..Default::default() }).await.ok()?.header
            }
            Action::LeaseList => {
                client
                    .leases(Default::default())
                    .await
                    .ok()
                    .filter(|list| list.leases.iter().any(|lease| lease.id == id))?
                    .header
            }
            Action::Attach => {
                client.set(v1::SetRequest { lease: id, ..set_request(OWN, "") }).await.ok()?.header
            }
            Action::ChangeAuth => client.change_auth(Change::Enabled(false)).await.ok()?.header,
            Action::ShowAuth => client.show_auth().await.ok()?.header,
            Action::AddMember => {
                let add = v1::AddMember {
                    name: "n9".to_owned(),
                    peer_urls: vec!["http://127.0.0.9:2380".to_owned()],
                    no_auto_promote: true,
                };
                client
                    .member_change(vec![v1::MemberChange {
                        change: Some(v1::member_change::Change::Add(add)),
                    }])
                    .await
                    .ok()?
                    .header
            }
            Action::ListMembers => client.member_list(serializable).await.ok()?.header,
            Action::MoveLeader => client.transfer_leadership(String::new()).await.ok()?.header,
            Action::Backup => client.backup(serializable).await.ok()?.next().await.ok()??.header,
            Action::Snapshot => client.snapshot().await.ok()?.header,
            Action::Status => client.status().await.ok()?.header,
        };
        Some(revision_of(header))
    }

    /// Sends an HTTP request and returns the revision in the named response header.
    async fn over_http(&self, request: &str, header: &str) -> Option<u64> {
        self.send(request, None).await?.number(header)
    }

    /// Sends a request over HTTP, with an optional further header.
    pub(super) async fn send(&self, request: &str, header: Option<String>) -> Option<http::Response> {
        let authorization = self.token.iter().map(|token| format!("authorization: Bearer {token}"));
        let headers: Vec<_> = authorization.chain(header).collect();
        http::send(&self.endpoint, request, &headers, "").await
    }
}
