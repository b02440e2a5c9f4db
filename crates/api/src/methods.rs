//! The table of gRPC methods, for Lograft's API and etcd's. gRPC and etcd's JSON gateway both dispatch through it.

#[cfg(test)]
mod tests;

use lograft_proto::v1;
use lograft_service::Error;

use crate::call::{Audience, Call, Messages};
use crate::decode_guard::{CHANGE_AUTH, ETCD_TXN, FLAT, MEMBER_CHANGES, TXN};
use crate::etcd::{auth, election, kv, lease, maintenance, members, watch};
use crate::grpc::transport::SizeLimit;
use crate::method::{self, Api, Handler, Kind, Method};
use crate::output::Output;

/// Builds the table. A row reads `NAME [GATEWAY PATHS] as LABEL: KIND, AUDIENCE, SIZE LIMIT, DECODE GUARD => HANDLER`;
/// the paths and the label are optional.
macro_rules! methods {
    (@handler bidirectional($run:path)) => { Handler::Stream(|call, input| method::bidirectional(call, input, $run)) };
    (@handler $adapter:ident($run:path)) => { Handler::Single(|call, input| method::$adapter(call, input, $run)) };
    (@handler $variant:ident) => { Handler::$variant };
    ($($api:ident $package:literal {
        $($name:literal $([$($gateway:literal),+])? $(as $label:literal)?:
            $kind:ident, $audience:ident, $limit:ident, $nesting:expr => $handler:ident $(($run:path))?;)+
    })+) => {
        &[$($(Method {
            api: Api::$api,
            path: concat!("/", $package, ".", $name),
            gateway: &[$($($gateway),+)?],
            label: match Api::$api {
                Api::Lograft => [$($label,)? $name][0],
                Api::Etcd => [$($label,)? concat!("etcd.", $name)][0],
            },
            kind: Kind::$kind,
            audience: Audience::$audience,
            limit: SizeLimit::$limit,
            nesting: $nesting,
            handler: methods!(@handler $handler $(($run))?),
        },)+)+]
    };
}

/// Every gRPC method of the client port. The methods of a service are adjacent. A test checks this table against the
/// protobuf descriptors.
pub(crate) static METHODS: &[Method] = methods! {
    Lograft "lograft.v1" {
        "Kv/Get": Unary, Users, Request, None => unary(Call::get);
        "Kv/Set": Unary, Users, Request, None => unary(Call::set);
        "Kv/Txn": Unary, Users, Request, Some(&TXN) => unary(Call::txn);
        "Kv/List": Unary, Users, Request, None => unary(Call::list);
        "Kv/Delete": Unary, Users, Request, None => unary(Call::delete);
        "Kv/DeleteRange": Unary, Users, Request, None => unary(Call::delete_range);
        "Kv/Watch": ServerStream, Users, Request, None => server_stream(Call::watch);
        "Kv/Tree": Unary, Users, Request, None => unary(Call::tree);
        "Kv/Usage": Unary, Users, Request, None => unary(Call::usage);
        "Kv/Search": Unary, Users, Request, None => unary(Call::search);
        "Kv/Pipeline": Bidirectional, Users, Pipeline, Some(&TXN) => Pipeline;
        "History/Changes": Unary, Users, Request, None => unary(Call::changes);
        "History/Diff": Unary, Users, Request, None => unary(Call::diff);
        "History/Undo": ServerStream, Users, Request, None => server_stream(Call::undo);
        "History/Status": Unary, Users, Name, None => unary(Call::history_status);
        "History/SetLimit": Unary, Users, Name, None => unary(Call::set_history_limit);
        "History/Compact": Unary, Users, Name, None => unary(Call::compact);
        "Lease/Grant": Unary, Users, Key, None => unary(Call::grant);
        "Lease/Revoke": Unary, Users, Key, None => unary(Call::revoke);
        "Lease/KeepAlive": Bidirectional, Users, Key, None => bidirectional(keep_alive);
        "Lease/TimeToLive": Unary, Users, Key, None => unary(Call::time_to_live);
        "Lease/List": Unary, Users, Key, None => unary(Call::leases);
        "Lease/Locks": Unary, Users, Range, None => unary(Call::locks);
        "Auth/WhoAmI": Unary, Users, Name, None => unary(Call::who_am_i);
        "Auth/Login": Unary, Public, Name, None => unary(Call::login);
        "Auth/Logout": Unary, Users, Name, None => unary(Call::logout);
        "Auth/Show": Unary, Users, Request, None => unary(Call::show_auth);
        "Auth/Change": Unary, Users, Request, Some(&CHANGE_AUTH) => unary(Call::change_auth);
        "Cluster/Status": Unary, Observers, Name, None => unary(Call::status);
        "Cluster/Samples": Unary, Users, Name, None => unary(Call::samples);
        "Cluster/Top": Unary, Users, Name, None => unary(Call::top);
        "Cluster/Health": Unary, Probes, Name, None => unary(Call::health);
        "Cluster/MemberList": Unary, Users, Request, None => unary(Call::member_list);
        "Cluster/MemberChange": Unary, Users, Request, Some(&MEMBER_CHANGES) => unary(Call::member_change);
        "Cluster/TransferLeadership": Unary, Users, Request, None => unary(Call::transfer_leadership);
        "Cluster/FinalizeUpgrade": Unary, Users, Name, None => unary(Call::finalize_upgrade);
        "Cluster/Snapshot": Unary, Users, Request, None => unary(Call::snapshot);
        "Cluster/Verify": Unary, Users, Name, None => unary(Call::verify);
        "Cluster/Backup": ServerStream, Users, Request, None => server_stream(Call::backup_chunks);
    }
    Etcd "etcdserverpb" {
        "KV/Range" ["/kv/range"]: Unary, Users, Request, None => output(kv::range);
        "KV/Txn" ["/kv/txn"]: Unary, Users, Request, Some(&ETCD_TXN) => output(kv::txn);
        "KV/Put" ["/kv/put"]: Unary, Users, Request, None => unary(kv::put);
        "KV/DeleteRange" ["/kv/deleterange"]: Unary, Users, Request, None => output(kv::delete_range);
        "KV/Compact" ["/kv/compaction"]: Unary, Users, Name, None => unary(kv::compact);
        "KV/RangeStream": ServerStream, Users, Request, None => server_stream(kv::range_stream);
        "Watch/Watch" ["/watch"]: Bidirectional, Users, Range, None => bidirectional(watch::watch);
        "Lease/LeaseGrant" ["/lease/grant"]: Unary, Users, Name, None => unary(lease::grant);
        "Lease/LeaseRevoke" ["/lease/revoke", "/kv/lease/revoke"]: Unary, Users, Name, None => unary(lease::revoke);
        "Lease/LeaseKeepAlive" ["/lease/keepalive"]: Bidirectional, Users, Key, None
            => bidirectional(lease::keep_alive);
        "Lease/LeaseTimeToLive" ["/lease/timetolive", "/kv/lease/timetolive"]: Unary, Users, Name, None
            => unary(lease::time_to_live);
        "Lease/LeaseLeases" ["/lease/leases", "/kv/lease/leases"]: Unary, Users, Name, None => unary(lease::leases);
        "Cluster/MemberList" ["/cluster/member/list"]: Unary, Users, Name, None => unary(members::list);
        "Cluster/MemberAdd" ["/cluster/member/add"]: Unary, Users, Name, Some(&FLAT) => unary(members::add);
        "Cluster/MemberRemove" ["/cluster/member/remove"]: Unary, Users, Name, None => unary(members::remove);
        "Cluster/MemberUpdate" ["/cluster/member/update"]: Unary, Users, Name, Some(&FLAT) => unary(members::update);
        "Cluster/MemberPromote" ["/cluster/member/promote"]: Unary, Users, Name, None => unary(members::promote);
        "Maintenance/Status" ["/maintenance/status"]: Unary, Users, Name, None => unary(maintenance::status);
        "Maintenance/Alarm" ["/maintenance/alarm"]: Unary, Users, Name, None => unary(maintenance::alarm);
        "Maintenance/Defragment" ["/maintenance/defragment"]: Unary, Users, Name, None => unary(maintenance::defragment);
        "Maintenance/Hash" ["/maintenance/hash"]: Unary, Users, Name, None => unary(maintenance::hash);
        "Maintenance/HashKV" ["/maintenance/hashkv"]: Unary, Users, Name, None => unary(maintenance::hash_kv);
        "Maintenance/Snapshot" ["/maintenance/snapshot"]: ServerStream, Users, Name, None
            => server_stream(maintenance::snapshot);
        "Maintenance/MoveLeader" ["/maintenance/transfer-leadership"]: Unary, Users, Name, None
            => unary(maintenance::move_leader);
        "Auth/Authenticate" ["/auth/authenticate"]: Unary, Public, Name, None => unary(auth::authenticate);
        "Auth/AuthStatus" ["/auth/status"]: Unary, Public, Name, None => unary(auth::status);
        "Auth/AuthEnable" ["/auth/enable"]: Unary, Users, Name, None => unary(auth::enable);
        "Auth/AuthDisable" ["/auth/disable"]: Unary, Users, Name, None => unary(auth::disable);
        "Auth/UserAdd" ["/auth/user/add"]: Unary, Users, Name, None => unary(auth::add_user);
        "Auth/UserGet" ["/auth/user/get"]: Unary, Users, Name, None => unary(auth::get_user);
        "Auth/UserList" ["/auth/user/list"]: Unary, Users, Name, None => unary(auth::list_users);
        "Auth/UserDelete" ["/auth/user/delete"]: Unary, Users, Name, None => unary(auth::delete_user);
        "Auth/UserChangePassword" ["/auth/user/changepw"]: Unary, Users, Name, None => unary(auth::change_password);
        "Auth/UserGrantRole" ["/auth/user/grant"]: Unary, Users, Name, None => unary(auth::grant_role);
        "Auth/UserRevokeRole" ["/auth/user/revoke"]: Unary, Users, Name, None => unary(auth::revoke_role);
        "Auth/RoleAdd" ["/auth/role/add"]: Unary, Users, Name, None => unary(auth::add_role);
        "Auth/RoleGet" ["/auth/role/get"]: Unary, Users, Name, None => unary(auth::get_role);
        "Auth/RoleList" ["/auth/role/list"]: Unary, Users, Name, None => unary(auth::list_roles);
        "Auth/RoleDelete" ["/auth/role/delete"]: Unary, Users, Name, None => unary(auth::delete_role);
        "Auth/RoleGrantPermission" ["/auth/role/grant"]: Unary, Users, Range, None => unary(auth::grant_permission);
        "Auth/RoleRevokePermission" ["/auth/role/revoke"]: Unary, Users, Range, None => unary(auth::revoke_permission);
    }
    Etcd "v3lockpb" {
        "Lock/Lock" ["/lock/lock"]: Waiting, Users, Range, None => unary(election::lock);
        "Lock/Unlock" ["/lock/unlock"]: Unary, Users, Range, None => unary(election::unlock);
    }
    Etcd "v3electionpb" {
        "Election/Campaign" ["/election/campaign"]: Waiting, Users, Request, None => unary(election::campaign);
        "Election/Proclaim" ["/election/proclaim"]: Unary, Users, Request, None => unary(election::proclaim);
        "Election/Leader" ["/election/leader"]: Unary, Users, Range, None => unary(election::leader);
        "Election/Observe" ["/election/observe"]: ServerStream, Users, Range, None => server_stream(election::observe);
        "Election/Resign" ["/election/resign"]: Unary, Users, Range, None => unary(election::resign);
    }
    Lograft "grpc.health.v1" {
        "Health/Check" as "health": Unary, Probes, Name, None => Health;
        "Health/Watch" as "health": ServerStream, Public, Name, None => Health;
    }
    Lograft "grpc.reflection.v1" {
        "ServerReflection/ServerReflectionInfo" as "other": Bidirectional, Public, Name, None => Reflection;
    }
    Lograft "grpc.reflection.v1alpha" {
        "ServerReflection/ServerReflectionInfo" as "other": Bidirectional, Public, Name, None => Reflection;
    }
};

/// Returns the method with this gRPC path.
pub(crate) fn find(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path == path)
}

/// Returns the full names of the services.
pub(crate) fn services() -> Vec<&'static str> {
    let mut services: Vec<_> = METHODS.iter().map(|method| method.service_and_name().0).collect();
    services.dedup();
    services
}

async fn keep_alive(call: Call, requests: Messages<v1::KeepAliveRequest>) -> Result<Output, Error> {
    call.keep_alive_stream(requests).await.map(Output::stream)
}
