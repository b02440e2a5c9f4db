//! The table of etcd's methods. gRPC and the JSON gateway both dispatch through it.
//!
//! Rate limits do not count keep-alives, so that no limit costs a client its leases, nor a stream of watches, whose
//! watches count instead.

use lograft_api::decode_guard::{FLAT, Nesting};

use crate::output::Output;
use crate::{auth, election, kv, lease, maintenance, members, watch};

/// A method of etcd's API. Its paths in the gateway lack the prefix `/v3`.
pub(crate) type Method = lograft_api::method::Method<Output>;

static TXN: Nesting = Nesting(|field| matches!(field, 2 | 3).then_some(&OP));
static OP: Nesting = Nesting(|field| (field == 4).then_some(&TXN));

/// Every method that is served. A test checks this table against the protobuf descriptors.
pub(crate) static METHODS: &[Method] = lograft_api::methods! {
    "etcdserverpb", "etcd." {
        "KV/Range" ["/kv/range"]: Unary, Users, Request, None => output(kv::range);
        "KV/Txn" ["/kv/txn"]: Unary, Users, Request, Some(&TXN) => output(kv::txn), Write;
        "KV/Put" ["/kv/put"]: Unary, Users, Request, None => unary(kv::put), Write;
        "KV/DeleteRange" ["/kv/deleterange"]: Unary, Users, Request, None => output(kv::delete_range);
        "KV/Compact" ["/kv/compaction"]: Unary, Users, Name, None => unary(kv::compact);
        "KV/RangeStream": ServerStream, Users, Request, None => server_stream(kv::range_stream);
        "Watch/Watch" ["/watch"]: Bidirectional, Users, Range, None => bidirectional(watch::watch), Exempt;
        "Lease/LeaseGrant" ["/lease/grant"]: Unary, Users, Name, None => unary(lease::grant);
        "Lease/LeaseRevoke" ["/lease/revoke", "/kv/lease/revoke"]: Unary, Users, Name, None
            => unary(lease::revoke), Release;
        "Lease/LeaseKeepAlive" ["/lease/keepalive"]: Bidirectional, Users, Key, None
            => bidirectional(lease::keep_alive), Exempt;
        "Lease/LeaseTimeToLive" ["/lease/timetolive", "/kv/lease/timetolive"]: Unary, Users, Name, None
            => unary(lease::time_to_live);
        "Lease/LeaseLeases" ["/lease/leases", "/kv/lease/leases"]: Unary, Users, Name, None => unary(lease::leases);
        "Cluster/MemberList" ["/cluster/member/list"]: Unary, Users, Name, None => unary(members::list);
        "Cluster/MemberAdd" ["/cluster/member/add"]: Unary, Users, Name, Some(&FLAT) => unary(members::add);
        "Cluster/MemberRemove" ["/cluster/member/remove"]: Unary, Users, Name, None => unary(members::remove);
        "Cluster/MemberUpdate" ["/cluster/member/update"]: Unary, Users, Name, Some(&FLAT) => unary(members::update);
        "Cluster/MemberPromote" ["/cluster/member/promote"]: Unary, Users, Name, None => unary(members::promote);
        "Maintenance/Status" ["/maintenance/status"]: Unary, Users, Name, None => unary(maintenance::status), Exempt;
        "Maintenance/Alarm" ["/maintenance/alarm"]: Unary, Users, Name, None => unary(maintenance::alarm);
        "Maintenance/Defragment" ["/maintenance/defragment"]: Unary, Users, Name, None
            => unary(maintenance::defragment);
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
    "v3lockpb", "etcd." {
        "Lock/Lock" ["/lock/lock"]: Waiting, Users, Range, None => unary(election::lock), MultiWrite;
        "Lock/Unlock" ["/lock/unlock"]: Unary, Users, Range, None => unary(election::unlock), Release;
    }
    "v3electionpb", "etcd." {
        "Election/Campaign" ["/election/campaign"]: Waiting, Users, Request, None
            => unary(election::campaign), MultiWrite;
        "Election/Proclaim" ["/election/proclaim"]: Unary, Users, Request, None
            => unary(election::proclaim), MultiWrite;
        "Election/Leader" ["/election/leader"]: Unary, Users, Range, None => unary(election::leader);
        "Election/Observe" ["/election/observe"]: ServerStream, Users, Range, None => server_stream(election::observe);
        "Election/Resign" ["/election/resign"]: Unary, Users, Range, None => unary(election::resign), Release;
    }
};
