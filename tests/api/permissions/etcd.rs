//! The rows of the permission table for etcd's API.

use tonic::Code;

use super::{
    ANY_USER, BACKUP, Case, LEASE, METADATA, Needs, OPERATE, OTHER_KEYS, READS, READS_AND_WRITES,
    UNOWNED_LEASES, WRITE, WRITES, case,
};
use crate::api::call::product;

const KEY: &str = "key:'k/key'";
const RANGE: &str = "key:'k/a' range_end:'k/z'";

/// A range that extends beyond the keys that any of the users may access.
const UNBOUNDED: &str = r"key:'k/a' range_end:'\0'";

pub(super) fn cases() -> Vec<Case> {
    [lease_cases(), key_cases(), watch_cases(), election_cases(), auth_cases(), admin_cases()]
        .into_iter()
        .flatten()
        .collect()
}

fn failing(permitted: Code, case: Case) -> Case {
    Case { permitted, ..case }
}

/// Operations that can stand alone or in a transaction: the method, the field of `RequestOp`, and the request.
fn operations() -> Vec<(&'static str, &'static str, String, Needs)> {
    let mut all = Vec::new();
    let mut add = |method, field, parts: &[&[&str]], needs| {
        all.extend(product(parts).into_iter().map(|request| (method, field, request, needs)));
    };
    let range = "etcd.KV/Range";
    let reads = ["", "serializable:true", "revision:2"];
    let without_values = ["keys_only:true", "count_only:true"];
    let sorts = [
        "sort_order:DESCEND limit:1",
        "sort_order:ASCEND sort_target:VERSION min_mod_revision:1 max_mod_revision:1000000",
        "sort_target:CREATE min_create_revision:1",
        "sort_target:MOD max_create_revision:1000000",
        "sort_target:VALUE keys_only:true",
    ];
    add(range, "request_range", &[&[KEY, RANGE], &reads], READS);
    add(range, "request_range", &[&[KEY], &without_values], METADATA);
    add(range, "request_range", &[&[RANGE], &[&without_values[..], &sorts].concat()], READS);
    for (prev_kv, needs) in [("", WRITES), ("prev_kv:true", READS_AND_WRITES)] {
        let puts = ["value:'v'", "value:'v' lease:7", "ignore_value:true ignore_lease:true"];
        add("etcd.KV/Put", "request_put", &[&[KEY], &puts, &[prev_kv]], needs);
        add("etcd.KV/DeleteRange", "request_delete_range", &[&[KEY, RANGE], &[prev_kv]], needs);
    }
    all
}

fn key_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut parts = Vec::new();
    for (method, field, request, needs) in operations() {
        cases.push(case(method, &request, needs));
        // RangeStream refuses sorts and revision filters.
        if method == "etcd.KV/Range" && !request.contains("sort_") {
            cases.push(case("etcd.KV/RangeStream", &request, needs));
        }
        parts.extend(
            ["success", "failure"].map(|branch| (format!("{branch}{{{field}{{{request}}}}}"), needs)),
        );
    }
    for (operand, needs) in [
        ("target:VALUE value:'guess'", READS),
        ("version:1 result:NOT_EQUAL", METADATA),
        ("target:CREATE create_revision:1 result:GREATER", METADATA),
        ("target:MOD mod_revision:-1 result:LESS", METADATA),
        ("target:LEASE lease:7", METADATA),
    ] {
        parts.push((format!("compare{{{KEY} {operand}}}"), needs));
        parts.push((format!("compare{{{RANGE} {operand}}}"), READS));
    }
    // A transaction that only reads takes another path, so each part also appears beside a permitted write.
    let surroundings: [(&str, Needs); 3] = [
        ("PART", &[]),
        (
            "success{request_range{key:'other'}} failure{request_txn{success{request_txn{PART}}}}",
            &[OTHER_KEYS],
        ),
        ("success{request_put{key:'other'}} success{request_txn{PART}}", &[OTHER_KEYS]),
    ];
    for (part, needs) in parts {
        for (around, also) in surroundings {
            let txn = case("etcd.KV/Txn", &around.replace("PART", &part), &[needs, also].concat());
            cases.push(Case { is_top_level: around == "PART" && part.starts_with("compare"), ..txn });
        }
    }
    // The error for a future revision reveals the current one, so the denial must come first.
    let future = format!("{RANGE} revision:1000000");
    let beside_write = format!("success{{request_put{{{KEY}}}}} success{{request_range{{{future}}}}}");
    cases.extend([
        failing(Code::OutOfRange, case("etcd.KV/Range", &future, READS)),
        failing(Code::OutOfRange, case("etcd.KV/Txn", &beside_write, READS_AND_WRITES)),
        failing(Code::OutOfRange, case("etcd.KV/Compact", "revision:1000000 physical:true", &[OPERATE])),
        failing(Code::PermissionDenied, case("etcd.KV/Range", UNBOUNDED, READS)),
        failing(Code::PermissionDenied, case("etcd.KV/DeleteRange", UNBOUNDED, WRITES)),
        failing(Code::PermissionDenied, case("etcd.KV/Txn", &format!("compare{{{UNBOUNDED}}}"), READS)),
    ]);
    cases
}

fn watch_cases() -> Vec<Case> {
    let watch = |request: &str| case("etcd.Watch/Watch", &format!("create_request{{{request}}}"), READS);
    let options = [
        "",
        "start_revision:1",
        "start_revision:1000000",
        "prev_kv:true fragment:true",
        "progress_notify:true watch_id:5",
        "filters:NOPUT filters:NODELETE",
    ];
    let mut cases: Vec<_> =
        product(&[&[KEY, RANGE], &options]).iter().map(|request| watch(request)).collect();
    cases.push(failing(Code::PermissionDenied, watch(UNBOUNDED)));
    cases
}

fn lease_cases() -> Vec<Case> {
    let grants = &[LEASE | WRITE | OTHER_KEYS | OPERATE];
    vec![
        case("etcd.Lease/LeaseGrant", "TTL:3600", grants),
        case("etcd.Lease/LeaseGrant", "TTL:3600 ID:9", grants).after(&[("Lease/Revoke", "id:9")]),
        case("etcd.Lease/LeaseLeases", "", ANY_USER),
        case("etcd.Lease/LeaseKeepAlive", "ID:7", ANY_USER),
        case("etcd.Lease/LeaseKeepAlive", "ID:8", WRITES).after(&UNOWNED_LEASES),
        case("etcd.Lease/LeaseTimeToLive", "ID:8", ANY_USER),
        case("etcd.Lease/LeaseTimeToLive", "ID:8 keys:true", METADATA),
        case("etcd.Lease/LeaseRevoke", "ID:8", WRITES).after(&UNOWNED_LEASES),
    ]
}

/// Every candidate has the same lease, so none of them waits.
fn election_cases() -> Vec<Case> {
    let campaign = ("etcd.Election/Campaign", "name:'k/e' lease:7 value:'secret'");
    let former = "leader{name:'k/e' key:'k/e/7' rev:1 lease:7}";
    vec![
        case("etcd.Lock/Lock", "name:'k/l' lease:7", READS_AND_WRITES),
        case("etcd.Lock/Unlock", "key:'k/l/7'", WRITES),
        case(campaign.0, campaign.1, READS_AND_WRITES),
        case("etcd.Election/Leader", "name:'k/e'", READS).after(&[campaign]),
        case("etcd.Election/Observe", "name:'k/e'", READS).after(&[campaign]),
        failing(Code::Unknown, case("etcd.Election/Proclaim", &format!("{former} value:'v'"), WRITES)),
        case("etcd.Election/Resign", former, WRITES),
    ]
}

fn auth_cases() -> Vec<Case> {
    let hash =
        "hashedPassword:'JDJhJDA0JC4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4uLi4u'";
    let operate = |(method, request): (&'static str, &str)| case(method, request, &[OPERATE]);
    let add_user = ("etcd.Auth/UserAdd", "name:'e' options{no_password:true}");
    let delete_user = ("etcd.Auth/UserDelete", "name:'e'");
    let add_role = ("etcd.Auth/RoleAdd", "name:'e'");
    let delete_role = ("etcd.Auth/RoleDelete", "role:'e'");
    let grant_role = ("etcd.Auth/UserGrantRole", "user:'e' role:'e'");
    let grant = ("etcd.Auth/RoleGrantPermission", "name:'e' perm{permType:WRITE key:'a' range_end:'c'}");
    vec![
        operate(("etcd.Auth/AuthDisable", "")),
        operate(("etcd.Auth/AuthEnable", "")),
        operate(add_user).after(&[delete_user]),
        operate((add_user.0, "name:'e' password:'p'")).after(&[delete_user]),
        operate((add_user.0, &format!("name:'e' {hash}"))).after(&[delete_user]),
        operate(("etcd.Auth/UserChangePassword", "name:'e' password:'p'")),
        operate(("etcd.Auth/UserChangePassword", &format!("name:'e' {hash}"))),
        operate(add_role).after(&[delete_role]),
        operate(grant_role),
        operate(grant),
        operate((grant.0, "name:'e' perm{permType:READWRITE key:'a'}")),
        operate(("etcd.Auth/UserGet", "name:'e'")),
        operate(("etcd.Auth/RoleGet", "role:'e'")),
        operate(("etcd.Auth/UserList", "")),
        operate(("etcd.Auth/RoleList", "")),
        operate(("etcd.Auth/RoleRevokePermission", "role:'e' key:'a' range_end:'c'")).after(&[grant]),
        operate(("etcd.Auth/UserRevokeRole", "name:'e' role:'e'")).after(&[grant_role]),
        operate(delete_role).after(&[add_role]),
        operate(delete_user).after(&[add_user]),
    ]
}

fn admin_cases() -> Vec<Case> {
    vec![
        case("etcd.Auth/AuthStatus", "", ANY_USER),
        failing(
            Code::InvalidArgument,
            case("etcd.Auth/Authenticate", "name:'root' password:'guess'", ANY_USER),
        ),
        case("etcd.Cluster/MemberList", "", ANY_USER),
        case("etcd.Cluster/MemberList", "linearizable:true", ANY_USER),
        failing(Code::NotFound, case("etcd.Cluster/MemberRemove", "ID:1", &[OPERATE])),
        failing(Code::NotFound, case("etcd.Cluster/MemberPromote", "ID:1", &[OPERATE])),
        failing(
            Code::NotFound,
            case("etcd.Cluster/MemberUpdate", "ID:1 peerURLs:'http://127.0.0.1:1'", &[OPERATE]),
        ),
        failing(
            Code::InvalidArgument,
            case("etcd.Cluster/MemberAdd", "peerURLs:'nowhere' isLearner:true", &[OPERATE]),
        ),
        case("etcd.Maintenance/Status", "", ANY_USER),
        case("etcd.Maintenance/Defragment", "", &[OPERATE]),
        case("etcd.Maintenance/Snapshot", "", &[BACKUP | OPERATE]),
        case("etcd.Maintenance/Alarm", "", ANY_USER),
        case("etcd.Maintenance/Alarm", "action:DEACTIVATE memberID:1 alarm:NOSPACE", &[OPERATE]),
        failing(
            Code::Unimplemented,
            case("etcd.Maintenance/Alarm", "action:ACTIVATE alarm:CORRUPT", ANY_USER),
        ),
        case("etcd.Maintenance/Hash", "", &[BACKUP | OPERATE]),
        case("etcd.Maintenance/HashKV", "revision:2", &[BACKUP | OPERATE]),
        failing(Code::FailedPrecondition, case("etcd.Maintenance/MoveLeader", "targetID:1", &[OPERATE])),
    ]
}
