//! The table of gRPC methods.
//!
//! Rate limits do not count keep-alives, so that no limit costs a client its leases, nor a pipeline, whose operations
//! count instead. An operator must be able to see and lift a limit, even their own.

use lograft_proto::v1;
use lograft_service::Error;

use crate::call::{Call, Messages};
use crate::decode_guard::{CHANGE_AUTH, FLAT, MEMBER_CHANGES, TXN};
use crate::method::{Frames, Method, Output};

/// The gRPC methods of Lograft's API, health and reflection. The methods of a service are adjacent. A test checks this
/// table against the protobuf descriptors.
pub static METHODS: &[Method] = crate::methods! {
    "lograft.v1", "" {
        "Kv/Get": Unary, Users, Request, None => unary(Call::get);
        "Kv/Set": Unary, Users, Request, None => unary(Call::set), Write;
        "Kv/Txn": Unary, Users, Request, Some(&TXN) => unary(Call::txn), Write;
        "Kv/Apply": Unary, Users, Request, Some(&FLAT) => unary(Call::apply), Write;
        "Kv/Schemas": Unary, Users, Range, None => unary(Call::schemas);
        "Kv/List": Unary, Users, Request, None => unary(Call::list);
        "Kv/Delete": Unary, Users, Request, None => unary(Call::delete);
        "Kv/DeleteRange": Unary, Users, Request, None => unary(Call::delete_range);
        "Kv/Watch": ServerStream, Users, Request, Some(&FLAT) => server_stream(Call::watch);
        "Kv/Tree": Unary, Users, Request, None => unary(Call::tree);
        "Kv/Usage": Unary, Users, Request, None => unary(Call::usage);
        "Kv/Search": Unary, Users, Request, None => unary(Call::search);
        "Kv/Pipeline": Bidirectional, Users, Pipeline, Some(&TXN) => Pipeline, Exempt;
        "History/Changes": Unary, Users, Request, None => unary(Call::changes);
        "History/Diff": Unary, Users, Request, None => unary(Call::diff);
        "History/Undo": ServerStream, Users, Request, None => server_stream(Call::undo), MultiWrite;
        "History/Status": Unary, Users, Name, None => unary(Call::history_status);
        "History/SetLimit": Unary, Users, Name, None => unary(Call::set_history_limit);
        "History/Compact": Unary, Users, Name, None => unary(Call::compact);
        "Import/Files": Unary, Users, Request, Some(&FLAT) => unary(Call::import), Write;
        "Import/Copy": Unary, Users, Request, Some(&FLAT) => unary(Call::copy), Write;
        "Settings/Describe": Unary, Users, Request, Some(&FLAT) => unary(Call::describe);
        "Settings/Rollout": Unary, Users, Key, None => unary(Call::rollout);
        "Lease/Grant": Unary, Users, Key, None => unary(Call::grant);
        "Lease/Revoke": Unary, Users, Key, None => unary(Call::revoke), Release;
        "Lease/KeepAlive": Bidirectional, Users, Key, None => bidirectional(keep_alive), Exempt;
        "Lease/TimeToLive": Unary, Users, Key, None => unary(Call::time_to_live);
        "Lease/KeyTtl": Unary, Users, Request, None => unary(Call::key_ttl);
        "Lease/ListTtls": Unary, Users, Range, None => unary(Call::list_ttls);
        "Lease/RenewKey": Unary, Users, Request, None => unary(Call::renew_key);
        "Lease/List": Unary, Users, Key, None => unary(Call::leases);
        "Lease/Locks": Unary, Users, Range, None => unary(Call::locks);
        "Auth/WhoAmI": Unary, Users, Name, None => unary(Call::who_am_i), Exempt;
        "Auth/Login": Unary, Public, Name, None => unary(Call::login);
        "Auth/Logout": Unary, Users, Name, None => unary(Call::logout), Release;
        "Auth/ChangePassword": Unary, Users, Name, None => unary(Call::change_password);
        "Auth/Providers": Unary, Public, Name, None => unary(Call::providers);
        "Auth/SignIn": Unary, Public, Name, None => unary(Call::sign_in);
        "Auth/Show": Unary, Users, Request, None => unary(Call::show_auth), ExemptForOperators;
        "Auth/Change": Unary, Users, Request, Some(&CHANGE_AUTH) => unary(Call::change_auth), ExemptForOperators;
        "Cluster/Status": Unary, Observers, Name, None => unary(Call::status);
        "Cluster/Samples": Unary, Users, Name, None => unary(Call::samples), ExemptForOperators;
        "Cluster/Top": Unary, Users, Name, None => unary(Call::top), ExemptForOperators;
        "Cluster/Health": Unary, Probes, Name, None => unary(Call::health);
        "Cluster/MemberList": Unary, Users, Request, None => unary(Call::member_list);
        "Cluster/MemberChange": Unary, Users, Request, Some(&MEMBER_CHANGES) => unary(Call::member_change);
        "Cluster/TransferLeadership": Unary, Users, Request, None => unary(Call::transfer_leadership);
        "Cluster/FinalizeUpgrade": Unary, Users, Name, None => unary(Call::finalize_upgrade);
        "Cluster/Snapshot": Unary, Users, Request, None => unary(Call::snapshot);
        "Cluster/Verify": Unary, Users, Name, None => unary(Call::verify);
        "Cluster/Backup": ServerStream, Users, Request, None => server_stream(Call::backup_chunks);
    }
    "grpc.health.v1", "" {
        "Health/Check" as "health": Unary, Probes, Name, None => Health;
        "Health/Watch" as "health": ServerStream, Public, Name, None => Health;
    }
    "grpc.reflection.v1", "" {
        "ServerReflection/ServerReflectionInfo" as "other": Bidirectional, Public, Name, None => Reflection;
    }
    "grpc.reflection.v1alpha", "" {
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

async fn keep_alive(call: Call, requests: Messages<v1::KeepAliveRequest>) -> Result<Frames, Error> {
    call.keep_alive_stream(requests).await.map(Frames::stream)
}
