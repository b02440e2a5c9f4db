//! Lograft's wire format: the generated messages of package `lograft.v1`, their gRPC clients, their JSON form and the
//! names of headers.
//!
//! The feature `server` adds what only a node needs: the peer protocol and etcd's API.

#![forbid(unsafe_code)]

pub mod json;
pub mod pipeline;

/// Package `lograft.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod v1 {
    tonic::include_proto!("lograft.v1");
    #[cfg(feature = "server")]
    include!(concat!(env!("OUT_DIR"), "/peers/lograft.v1.rs"));
}

/// The messages of etcd's v3 API, by package.
#[cfg(feature = "server")]
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod etcd {
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    pub mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }

    /// The compiled protos, for server reflection and the JSON gateway.
    pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd_descriptor.bin"));
}

/// Defines a method that returns a text field or its `_bytes` counterpart, whichever is set.
macro_rules! raw_accessor {
    ($method:ident($text:ident, $bytes:ident) for $($message:ident),+) => {$(
        impl v1::$message {
            #[doc = concat!("Returns either `", stringify!($text), "` or `", stringify!($bytes), "`, as bytes.")]
            pub fn $method(&self) -> &[u8] {
                if self.$bytes.is_empty() { self.$text.as_bytes() } else { &self.$bytes }
            }
        }
    )+};
}

raw_accessor!(raw_key(key, key_bytes) for KeyValue, Change, KeyDiff, UndoKey, TreeEntry);
raw_accessor!(raw_value(value, value_bytes) for KeyValue, KeyVersion);
raw_accessor!(raw_name(name, name_bytes) for TopRow);
raw_accessor!(raw_prefix(prefix, prefix_bytes) for KeyPermission);
raw_accessor!(raw_from(from, from_bytes) for RangePermission, Keys);
raw_accessor!(raw_to(to, to_bytes) for RangePermission, Keys);

/// Implements `Debug` with only the listed fields, because another one is secret.
macro_rules! debug_only {
    ($message:ident { $($field:ident),* }) => {
        impl std::fmt::Debug for v1::$message {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let mut shown = formatter.debug_struct(stringify!($message));
                $(shown.field(stringify!($field), &self.$field);)*
                shown.finish_non_exhaustive()
            }
        }
    };
}

debug_only!(LoginRequest { user });
debug_only!(LoginResponse { header, ttl_s });
debug_only!(Password { user });
debug_only!(ChangePasswordRequest {});
debug_only!(SignInRequest { issuer });
debug_only!(Issuer { name, url, audiences, required_claims, client_id });

/// The outcome of a failed write, as gRPC metadata and as an HTTP header: `not-applied` or `unknown`.
pub const OUTCOME: &str = "lograft-outcome";
/// The value of [`OUTCOME`] for a write that was not applied, and never will be.
pub const NOT_APPLIED: &str = "not-applied";
/// Metadata of a failed condition: the key's mod_revision, 0 if the key does not exist.
pub const FOUND_MOD_REVISION: &str = "lograft-found-mod-revision";

/// The `lease` that the clients of 0.5 and 0.6 send with `keep_lease` beside a [`v1::SetRequest::ttl_ms`].
pub const TTL_GUARD_LEASE: u64 = u64::MAX;
/// The id of the cluster that a request is intended for, as gRPC metadata and as an HTTP header. A node of another
/// cluster rejects the request, and returns its own cluster id under the same name.
pub const CLUSTER_ID: &str = "lograft-cluster-id";

/// The compiled protos, for server reflection.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/lograft_descriptor.bin"));
