//! A client of a scripted node, and the requests that many tests send.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt};
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::testing::{CLUSTER, Script, node};
use lograft_actor::{NodeHandle, RequestOptions};
use lograft_kv::{AccessChange, Command, KeyPermission, Role, UserRef};
use lograft_node::{ClientRequest, Limits};
use lograft_proto::v1;
use lograft_proto::v1::change_auth_request::Change;
use lograft_service::audit::AuditLog;
use lograft_service::{Error, Reason, Remote, ServiceConfig};
use lograft_storage::HostOs;
use lograft_storage::snapshot::SnapshotFile;
use lograft_types::token;

use crate::call::Call;
use crate::{FrontEnd, Session, testing};

/// Longer than any step of a test takes.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(60);

pub type Stream<T> = BoxStream<'static, Result<T, Error>>;

/// A client of a scripted node. Each of its calls is admitted on a new connection.
#[derive(Clone)]
pub struct Client {
    pub front_end: Arc<FrontEnd>,
    pub script: Script,
    pub handle: NodeHandle,
    pub remote: Remote,
    pub authorization: Option<String>,
    pub timeout: Option<Duration>,
}

macro_rules! calls {
    ($($name:ident($request:ident) -> $response:ty;)*) => {$(
        pub fn $name(&self, request: v1::$request) -> impl Future<Output = Result<$response, Error>> + use<> {
            let client = self.clone();
            let is_stream = matches!(stringify!($name), "watch" | "undo" | "backup_chunks");
            async move { client.call(is_stream).await?.$name(request).await }
        }
    )*};
}

impl Client {
    #[expect(clippy::new_without_default, reason = "it starts a node")]
    pub fn new() -> Self {
        Self::configured(Limits::default(), |_| {})
    }

    pub fn configured(limits: Limits, configure: impl FnOnce(&mut ServiceConfig)) -> Self {
        let (handle, script) = node(limits);
        let mut config = testing::config(handle.clone());
        configure(&mut config);
        let remote = Remote { is_private: true, ..Remote::default() };
        Self {
            front_end: testing::front_end(config),
            script,
            handle,
            remote,
            authorization: None,
            timeout: None,
        }
    }

    /// A client of a node that has this snapshot.
    pub fn with_file(file: &SnapshotFile<HostOs>, configure: impl FnOnce(&mut ServiceConfig)) -> Self {
        let client = Self::configured(Limits::default(), |config| {
            config.files = SnapshotFiles::new(file.path().parent().unwrap(), CLUSTER);
            configure(config);
        });
        client.script.has_file(file);
        client
    }

    /// A client of the same node with a certificate for `name`.
    pub fn user(&self, name: &str) -> Self {
        Self { remote: Remote { certificate_name: Some(name.into()), ..self.remote.clone() }, ..self.clone() }
    }

    /// A client of the same node with a token.
    pub fn bearer(&self, secret: &str) -> Self {
        Self { authorization: Some(format!("Bearer {secret}")), ..self.clone() }
    }

    pub fn session(&self) -> Session {
        self.front_end.connect(self.remote.clone())
    }

    pub async fn call(&self, is_stream: bool) -> Result<Call, Error> {
        testing::call(&self.session(), self.authorization.as_deref(), self.timeout, is_stream).await
    }

    pub const fn handle(&self) -> &NodeHandle {
        &self.handle
    }

    /// The requests that have reached the node.
    pub fn seen(&self) -> Vec<ClientRequest> {
        self.script.seen().into_iter().map(|(request, _)| request).collect()
    }

    /// The writes that have reached the node.
    pub fn writes(&self) -> Vec<Command> {
        let command =
            |request| if let ClientRequest::Write(command) = request { Some(command) } else { None };
        self.seen().into_iter().filter_map(command).collect()
    }

    /// Applies a command directly, bypassing the service.
    pub async fn apply(&self, command: Command) {
        self.handle().request(ClientRequest::Write(command), RequestOptions::default()).await.unwrap();
    }

    /// Changes the auth state as root, bypassing the service.
    pub async fn apply_as_root(&self, change: AccessChange) {
        self.apply(Command::Authenticated(
            UserRef::User("root".to_owned()),
            Box::new(Command::Access(change)),
        ))
        .await;
    }

    pub async fn change(&self, change: Change) -> Result<v1::ChangeAuthResponse, Error> {
        self.change_auth(v1::ChangeAuthRequest { change: Some(change) }).await
    }

    /// Adds users: root may do everything, ann may read the prefix `a` and grant leases, eyes is an observer, and saver
    /// may take backups. Sets the keys `a` and `b`.
    pub async fn with_users(self) -> Self {
        let permission = |prefix: &'static str, write| KeyPermission::for_prefix(prefix, true, write);
        for (name, role) in [
            ("root", Role { keys: vec![permission("", true)], operator: true, ..Role::default() }),
            ("ann", Role { keys: vec![permission("a", false)], lease: true, ..Role::default() }),
            ("eyes", Role { observer: true, ..Role::default() }),
            ("saver", Role { backup: true, ..Role::default() }),
        ] {
            let roles = [name.to_owned()].into();
            let name = name.to_owned();
            self.apply(Command::Access(AccessChange::SetRole { name: name.clone(), role })).await;
            self.apply(Command::Access(AccessChange::SetUser { name, roles })).await;
        }
        for key in ["a", "b"] {
            self.set(set(key)).await.unwrap();
        }
        self
    }

    /// Adds the users of [`Self::with_users`], and enables auth.
    pub async fn with_auth(self) -> Self {
        let client = self.with_users().await;
        client.user("root").change(Change::Enabled(true)).await.unwrap();
        client
    }

    calls! {
        get(GetRequest) -> v1::GetResponse;
        set(SetRequest) -> v1::SetResponse;
        delete(DeleteRequest) -> v1::DeleteResponse;
        delete_range(DeleteRangeRequest) -> v1::DeleteRangeResponse;
        list(ListRequest) -> v1::ListResponse;
        txn(TxnRequest) -> v1::TxnResponse;
        watch(WatchRequest) -> Stream<v1::WatchResponse>;
        changes(ChangesRequest) -> v1::ChangesResponse;
        diff(DiffRequest) -> v1::DiffResponse;
        undo(UndoRequest) -> Stream<v1::UndoResponse>;
        grant(GrantRequest) -> v1::GrantResponse;
        revoke(RevokeRequest) -> v1::RevokeResponse;
        keep_alive(KeepAliveRequest) -> v1::KeepAliveResponse;
        time_to_live(TimeToLiveRequest) -> v1::TimeToLiveResponse;
        leases(LeaseListRequest) -> v1::LeaseListResponse;
        show_auth(ShowAuthRequest) -> v1::ShowAuthResponse;
        change_auth(ChangeAuthRequest) -> v1::ChangeAuthResponse;
        status(StatusRequest) -> v1::StatusResponse;
        member_list(MemberListRequest) -> v1::MemberListResponse;
        member_change(MemberChangeRequest) -> v1::MemberChangeResponse;
        transfer_leadership(TransferLeadershipRequest) -> v1::TransferLeadershipResponse;
        snapshot(SnapshotRequest) -> v1::SnapshotResponse;
        backup_chunks(BackupRequest) -> Stream<v1::BackupChunk>;
    }
}

pub fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: key.to_owned(), ..Default::default() }
}

pub fn set(key: &str) -> v1::SetRequest {
    v1::SetRequest { key: key.to_owned(), value: "v".to_owned(), ..Default::default() }
}

pub fn grant(id: u64) -> v1::GrantRequest {
    v1::GrantRequest { ttl_ms: 1000, id, ..Default::default() }
}

pub fn watch(prefix: &str) -> v1::WatchRequest {
    v1::WatchRequest { prefix: prefix.to_owned(), ..Default::default() }
}

pub fn remove_member(member: &str) -> v1::MemberChangeRequest {
    let remove = v1::member_change::Change::Remove(v1::RemoveMember { member: member.to_owned() });
    v1::MemberChangeRequest { changes: vec![v1::MemberChange { change: Some(remove) }] }
}

/// A new token for `user`: its secret, and the message that adds it.
pub fn new_token(user: &str) -> (String, v1::Token) {
    let secret = token::new();
    let sha256 = token::digest(&secret).unwrap();
    (secret, v1::Token { user: user.to_owned(), sha256, ..Default::default() })
}

#[track_caller]
pub fn error<T>(result: Result<T, Error>) -> Error {
    result.map(drop).expect_err("the request succeeded")
}

#[track_caller]
pub fn reason<T>(result: Result<T, Error>) -> Reason {
    error(result).reason
}

/// The next item of a stream that has not ended.
pub async fn next<T>(stream: &mut Stream<T>) -> Result<T, Error> {
    tokio::time::timeout(STEP_TIMEOUT, stream.next()).await.expect("an item in time").expect("an item")
}

/// Polls until a condition holds.
pub async fn eventually(mut holds: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(STEP_TIMEOUT, poll).await.expect("the condition holds in time");
}

pub fn audited(path: &Path, is_required: bool) -> Client {
    let log = Arc::new(AuditLog::open(path, is_required).unwrap());
    Client::configured(Limits::default(), |config| config.audit_log = Some(log))
}
