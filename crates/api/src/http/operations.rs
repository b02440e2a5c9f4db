//! The parameters and the response of each route. The router accepts exactly these query parameters, and
//! [`super::openapi`] publishes them.

use lograft_service::Metering;

/// The interface of a route.
pub(super) struct Operation {
    /// The `operationId`, after which generated clients name their methods.
    pub(super) id: &'static str,
    pub(super) summary: &'static str,
    /// The `lograft.v1` message that defines the JSON body or the parameters; empty if there is none.
    pub(super) request: &'static str,
    /// The query parameters: fields of `request`, or names that the handler converts and [`super::openapi`] defines.
    pub(super) parameters: &'static [&'static str],
    /// The query parameters that must be given.
    pub(super) required: &'static [&'static str],
    pub(super) reply: Reply,
    /// How a request counts against rate limits.
    pub(super) metering: Metering,
}

/// The body of a successful response. A name refers to a `lograft.v1` message, or to a document that only the HTTP API
/// has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reply {
    Json(&'static str),
    /// Server-Sent Events with JSON data.
    Events(&'static str),
    /// A key's raw value, or a `GetResponse`, with an `ETag`.
    Value,
    Backup,
    Text,
    /// Plain text, also with status 503.
    Probe,
    /// A `Health` document, also with status 503.
    Health,
    /// A file of the web console. The query is ignored.
    Console,
    /// A redirect to the web console. The query is ignored.
    Redirect,
}

impl Operation {
    const fn new(id: &'static str, summary: &'static str, reply: Reply) -> Self {
        Self { id, summary, request: "", parameters: &[], required: &[], reply, metering: Metering::Request }
    }

    const fn request(self, request: &'static str, parameters: &'static [&'static str]) -> Self {
        Self { request, parameters, ..self }
    }

    const fn required(self, required: &'static [&'static str]) -> Self {
        Self { required, ..self }
    }

    const fn metered(self, metering: Metering) -> Self {
        Self { metering, ..self }
    }

    pub(super) const fn ignores_query(&self) -> bool {
        matches!(self.reply, Reply::Console | Reply::Redirect)
    }
}

const fn json(id: &'static str, summary: &'static str, response: &'static str) -> Operation {
    Operation::new(id, summary, Reply::Json(response))
}

/// The parameters that select keys and a period, followed by the given ones.
macro_rules! selection {
    ($($other:literal),*) => {
        &[
            "key", "prefix", "start", "end", "from_revision", "since", "since_ms", "since_time_ms", "to_revision",
            $($other),*
        ]
    };
}

/// The parameters of etcd's probes. Each probe accepts them all, and ignores those that do not apply to it.
const PROBE_PARAMETERS: &[&str] = &["serializable", "exclude", "verbose"];

pub(super) const GET: Operation =
    Operation::new("get", "Read a key", Reply::Value).request("GetRequest", &["serializable", "revision"]);

pub(super) const SET: Operation = json("set", "Store the body as a key's value", "SetResponse")
    .request(
        "SetRequest",
        &[
            "if_mod_revision",
            "prev_kv",
            "lease",
            "if_lease",
            "keep_lease",
            "keep_value",
            "ttl",
            "ttl_ms",
            "issued_revision",
            "message",
        ],
    )
    .metered(Metering::Write);

pub(super) const DELETE: Operation = json("delete", "Delete a key, if it exists", "DeleteResponse")
    .request("DeleteRequest", &["if_mod_revision", "prev_kv", "if_lease", "issued_revision", "message"]);

pub(super) const LIST: Operation = json("list", "List or count keys", "ListResponse").request(
    "ListRequest",
    &[
        "prefix",
        "start",
        "end",
        "start_after",
        "sort",
        "reverse",
        "limit",
        "keys_only",
        "count_only",
        "serializable",
        "min_mod_revision",
        "max_mod_revision",
        "min_create_revision",
        "max_create_revision",
        "revision",
        "large_page",
    ],
);

pub(super) const DELETE_RANGE: Operation =
    json("deleteRange", "Delete a range of keys", "DeleteRangeResponse").request(
        "DeleteRangeRequest",
        &["prefix", "start", "end", "limit", "prev_kv", "if_lease", "issued_revision", "message"],
    );

pub(super) const TXN: Operation =
    json("txn", "Execute a transaction", "TxnResponse").request("TxnRequest", &[]).metered(Metering::Write);

pub(super) const APPLY: Operation =
    json("apply", "Change many keys and a schema in one revision", "ApplyResponse")
        .request("ApplyRequest", &[])
        .metered(Metering::Write);

pub(super) const IMPORT: Operation = json("importFiles", "Import files in one revision", "ImportResponse")
    .request("ImportRequest", &[])
    .metered(Metering::Write);

pub(super) const COPY: Operation = json("copy", "Copy or move keys in one revision", "ImportResponse")
    .request("CopyRequest", &[])
    .metered(Metering::Write);

pub(super) const SCHEMAS: Operation = json("listSchemas", "List schemas", "SchemasResponse")
    .request("SchemasRequest", &["prefix", "start_after"]);

pub(super) const SET_SCHEMA: Operation =
    json("setSchema", "Store the body as the schema of a prefix", "ApplyResponse")
        .request("Schema", &["prefix", "overrides"])
        .required(&["prefix"])
        .metered(Metering::Write);

pub(super) const DELETE_SCHEMA: Operation =
    json("deleteSchema", "Delete the schema of a prefix", "ApplyResponse")
        .request("Schema", &["prefix"])
        .required(&["prefix"]);

pub(super) const DESCRIBE: Operation =
    json("describe", "Say what the schemas know about keys", "DescribeResponse")
        .request("DescribeRequest", &[]);

pub(super) const ROLLOUT: Operation =
    json("getRollout", "Show how far a rollout has come", "RolloutResponse")
        .request("RolloutRequest", &["name"])
        .required(&["name"]);

pub(super) const WATCH: Operation = Operation::new("watch", "Stream changes", Reply::Events("WatchResponse"))
    .request(
        "WatchRequest",
        &[
            "key",
            "prefix",
            "start",
            "end",
            "from",
            "initial",
            "prev_kv",
            "no_set",
            "no_delete",
            "no_coalesce",
            "more_prefixes",
            "authors",
        ],
    );

pub(super) const USAGE: Operation = json("getUsage", "List the largest folders and keys", "UsageResponse")
    .request("UsageRequest", &["prefix", "depth", "limit", "serializable"]);
pub(super) const TREE: Operation =
    json("listFolder", "List the keys and subfolders of a folder", "TreeResponse")
        .request("TreeRequest", &["prefix", "start", "start_after", "reverse", "limit", "serializable"]);

pub(super) const SEARCH: Operation = json("search", "Find keys by a part of their name", "SearchResponse")
    .request("SearchRequest", &["text", "prefix", "start_after", "limit", "serializable"]);

pub(super) const CHANGES: Operation = json(
    "listChanges",
    "List past changes, newest first",
    "ChangesResponse",
)
.request(
    "ChangesRequest",
    selection!("limit", "values", "page_token", "user", "no_locks", "schemas", "serializable", "large_page"),
);

pub(super) const HISTORY_STATUS: Operation =
    json("getHistoryStatus", "Show the size and extent of the history", "HistoryStatusResponse")
        .request("HistoryStatusRequest", &["prefix", "replaced_keys", "replaced_bytes"]);

pub(super) const HISTORY_LIMIT: Operation =
    json("setHistoryLimit", "Set the size limit of the history", "SetHistoryLimitResponse")
        .request("SetHistoryLimitRequest", &["limit_bytes"])
        .required(&["limit_bytes"]);

pub(super) const COMPACT: Operation =
    json("compact", "Discard the history before a revision", "CompactResponse")
        .request("CompactRequest", &["revision"])
        .required(&["revision"]);

pub(super) const DIFF: Operation =
    json("diff", "List the keys that differ between two revisions", "DiffResponse").request(
        "DiffRequest",
        selection!("limit", "keys_only", "start_after", "serializable", "large_page"),
    );

pub(super) const UNDO: Operation =
    Operation::new("undo", "Revert the changes of a period", Reply::Events("UndoResponse"))
        .request("UndoRequest", selection!("revision", "dry_run", "message"))
        .metered(Metering::MultiWrite);

pub(super) const LEASES: Operation = json("listLeases", "List leases", "LeaseListResponse")
    .request("LeaseListRequest", &["start_after", "limit", "with_time_left", "large_page"]);

pub(super) const GRANT: Operation = json("grantLease", "Grant a lease", "GrantResponse")
    .request("GrantRequest", &["ttl_ms", "id", "name", "lock", "lock_value"])
    .required(&["ttl_ms"]);

pub(super) const TIME_TO_LIVE: Operation =
    json("getLease", "Show a lease's remaining TTL", "TimeToLiveResponse")
        .request("TimeToLiveRequest", &["keys", "start_after"]);

pub(super) const KEEP_ALIVE: Operation =
    json("renewLease", "Renew a lease to its full TTL", "KeepAliveResponse")
        .request("KeepAliveRequest", &[])
        .metered(Metering::Exempt);

pub(super) const REVOKE: Operation =
    json("revokeLease", "Revoke a lease and delete its keys", "RevokeResponse")
        .request("RevokeRequest", &[])
        .metered(Metering::Release);

pub(super) const KEY_TTL: Operation =
    json("getKeyTtl", "Show a key's remaining TTL", "KeyTtlResponse").request("KeyTtlRequest", &[]);

pub(super) const LIST_TTLS: Operation =
    json("listTtls", "List keys with their remaining TTLs", "ListTtlsResponse")
        .request("ListTtlsRequest", &["prefix", "start"]);

pub(super) const RENEW_KEY: Operation =
    json("renewKey", "Restart a key's own TTL", "KeyTtlResponse").request("KeyTtlRequest", &[]);

pub(super) const LOCKS: Operation =
    json("listLocks", "List locks with their holders and waiters", "LocksResponse")
        .request("LocksRequest", &["prefix", "start_after"]);

pub(super) const WHO_AM_I: Operation =
    json("whoAmI", "Show the caller's user and permissions", "WhoAmIResponse").metered(Metering::Exempt);

pub(super) const LOGIN: Operation =
    json("login", "Exchange a password for a token", "LoginResponse").request("LoginRequest", &[]);

pub(super) const LOGOUT: Operation =
    json("logout", "End the caller's login", "LogoutResponse").metered(Metering::Release);

pub(super) const CHANGE_PASSWORD: Operation =
    json("changePassword", "Change the caller's password", "ChangeAuthResponse")
        .request("ChangePasswordRequest", &[]);

pub(super) const PROVIDERS: Operation =
    json("listProviders", "List the issuers through which people can sign in", "ProvidersResponse");

pub(super) const SIGN_IN: Operation =
    json("signIn", "Exchange a provider's code for a token", "LoginResponse").request("SignInRequest", &[]);

pub(super) const SHOW_AUTH: Operation =
    json("getAuth", "List roles, users and token hashes", "ShowAuthResponse")
        .metered(Metering::ExemptForOperators);

pub(super) const CHANGE_AUTH: Operation = json("changeAuth", "Change the auth state", "ChangeAuthResponse")
    .request("ChangeAuthRequest", &[])
    .metered(Metering::ExemptForOperators);

pub(super) const MEMBERS: Operation = json("listMembers", "List the members", "MemberListResponse")
    .request("MemberListRequest", &["serializable"]);

pub(super) const CHANGE_MEMBERS: Operation =
    json("changeMembers", "Change the membership", "MemberChangeResponse")
        .request("MemberChangeRequest", &[]);

pub(super) const TRANSFER: Operation =
    json("transferLeadership", "Transfer leadership", "TransferLeadershipResponse")
        .request("TransferLeadershipRequest", &["to"]);

pub(super) const FINALIZE_UPGRADE: Operation =
    json("finalizeUpgrade", "Finalize an upgrade", "FinalizeUpgradeResponse");

pub(super) const SNAPSHOT: Operation = json("snapshot", "Take a snapshot on this node", "SnapshotResponse");

pub(super) const BACKUP: Operation = Operation::new("backup", "Stream a backup", Reply::Backup)
    .request("BackupRequest", &["serializable", "etcd_format"]);

pub(super) const CLUSTER: Operation =
    json("getCluster", "Show the status of all members", "Cluster").metered(Metering::Exempt);

pub(super) const VERIFY: Operation = json("verify", "Check and repair this node's data", "VerifyResponse")
    .request("VerifyRequest", &["since_time_ms"]);

pub(super) const TOP: Operation = json("getTop", "Show the busiest keys, users and clients", "TopResponse")
    .metered(Metering::ExemptForOperators);
pub(super) const SAMPLES: Operation =
    json("getSamples", "Show the last hour of each member", "SamplesResponse")
        .request("SamplesRequest", &["since_time_ms"])
        .metered(Metering::ExemptForOperators);

pub(super) const STATUS: Operation = json("getStatus", "Show this node's status", "StatusResponse");

pub(super) const OPENAPI: Operation = json("getOpenApi", "Return this description", "OpenApi");

pub(super) const METRICS: Operation = Operation::new("getMetrics", "Return Prometheus metrics", Reply::Text);

pub(super) const VERSION: Operation = json("getVersion", "Show the program and API versions", "Version");

pub(super) const LIVEZ: Operation =
    Operation::new("livez", "Check that the node responds", Reply::Probe).request("", PROBE_PARAMETERS);

pub(super) const READYZ: Operation =
    Operation::new("readyz", "Check that the node serves linearizable reads", Reply::Probe)
        .request("", PROBE_PARAMETERS);

pub(super) const LIVEZ_CHECK: Operation =
    Operation::new("livezCheck", "Run one of etcd's liveness checks", Reply::Probe)
        .request("", PROBE_PARAMETERS);

pub(super) const READYZ_CHECK: Operation =
    Operation::new("readyzCheck", "Run one of etcd's readiness checks", Reply::Probe)
        .request("", PROBE_PARAMETERS);

pub(super) const HEALTH: Operation =
    Operation::new("health", "Check that the node serves reads and accepts writes", Reply::Health)
        .request("", PROBE_PARAMETERS);

pub(super) const ROOT_REDIRECT: Operation =
    Operation::new("redirectFromRoot", "Redirect to the web console", Reply::Redirect);

pub(super) const CONSOLE_REDIRECT: Operation =
    Operation::new("redirectToConsole", "Redirect to the web console", Reply::Redirect);

pub(super) const CONSOLE: Operation = Operation::new("getConsole", "Return the web console", Reply::Console);

pub(super) const CONSOLE_FILE: Operation =
    Operation::new("getConsoleFile", "Return a file of the web console", Reply::Console);
