//! The table of settings: flags, environment variables, keys of the file and the help all come from here.

/// The setting that names the configuration file. It is the only setting that cannot appear in that file.
pub const CONFIG_FILE_SETTING: &str = "config-file";

/// The definition of one setting.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// The heading in the help.
    pub group: &'static str,
    /// The flag without the leading dashes, and the key in the configuration file.
    pub name: &'static str,
    /// The placeholder for the value in the help.
    pub value_name: &'static str,
    /// How the value is written in a file.
    pub kind: Kind,
    /// The default value. `None` if there is no default, or if it depends on other settings as described in `help`.
    pub default: Option<&'static str>,
    /// One line for the help.
    pub help: &'static str,
}

impl Setting {
    /// Whether the setting only adjusts how a node behaves. Any other one belongs to a particular cluster: it names
    /// that cluster's members, addresses, files or services, or depends on a setting that does.
    pub fn is_tuning(&self) -> bool {
        const GROUPS: [&str; 4] = [ALL_TLS, TIMING, LIMITS, ETCD_API];
        const OTHERS: [&str; 12] = [
            "allowed-host",
            "cors",
            "client-threads",
            "auto-finalize-after",
            "auto-rejoin",
            "auth-token-ttl",
            "bcrypt-cost",
            "allow-plaintext-auth",
            "etcd-version",
            "log-level",
            "log-format",
            "slow-request",
        ];
        GROUPS.contains(&self.group) || OTHERS.contains(&self.name)
    }
}

/// How a value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A string.
    Text,
    /// Strings, separated by commas or as an array.
    List,
    /// An integer, or a size with a KiB, MiB or GiB suffix.
    Number,
    /// A string such as 100ms or 5s.
    Duration,
    /// A duration in which a bare number means milliseconds, for compatibility with etcd.
    Milliseconds,
    /// true or false; the flag alone means true.
    Switch,
}

/// The environment variable of a setting: `LOGRAFT_` and its name in upper case.
pub fn env_name(setting: &str) -> String {
    format!("LOGRAFT_{}", setting.to_ascii_uppercase().replace('-', "_"))
}

const NODE: &str = "Node";
const CLUSTER: &str = "Cluster bootstrap (with an existing data directory, only the URLs are used)";
const TLS: &str = "TLS for clients (--listen-client-urls https://…)";
const PEER_TLS: &str = "TLS between nodes (https:// in --listen-peer-urls and --initial-cluster)";
const ALL_TLS: &str = "TLS on all ports";
const TIMING: &str = "Timing";
const LOGGING: &str = "Logging";
const BACKUP: &str = "Continuous backup (the same on every member)";
const LIMITS: &str = "Limits";
const ETCD_API: &str = "etcd's API";

type Text = &'static str;

const fn file(group: Text, name: Text, help: Text) -> Setting {
    Setting { group, name, value_name: "FILE", kind: Kind::Text, default: None, help }
}

const fn urls(group: Text, name: Text, default: Option<Text>, help: Text) -> Setting {
    Setting { group, name, value_name: "URLS", kind: Kind::List, default, help }
}

const fn switch(group: Text, name: Text, default: Option<Text>, help: Text) -> Setting {
    Setting { group, name, value_name: "BOOL", kind: Kind::Switch, default, help }
}

const fn size(group: Text, name: Text, default: Text, help: Text) -> Setting {
    Setting { group, name, value_name: "BYTES", kind: Kind::Number, default: Some(default), help }
}

const fn duration(group: Text, name: Text, default: Text, help: Text) -> Setting {
    Setting { group, name, value_name: "DURATION", kind: Kind::Duration, default: Some(default), help }
}

/// All settings, in the order of the help.
pub const SETTINGS: &[Setting] = &[
    Setting {
        group: NODE,
        name: "name",
        value_name: "NAME",
        kind: Kind::Text,
        default: Some("default"),
        help: "Name of this node, as listed in --initial-cluster",
    },
    Setting {
        group: NODE,
        name: "data-dir",
        value_name: "DIR",
        kind: Kind::Text,
        default: None,
        help: "Directory for the node's log and snapshots [default: ./NAME.lograft]",
    },
    urls(
        NODE,
        "listen-client-urls",
        Some("http://127.0.0.1:2379"),
        "URLs to listen on for client traffic (gRPC and HTTP); http://[::]:2379 listens on every address, http://0.0.0.0:2379 on those of IPv4, and port 0 on a free port",
    ),
    urls(
        NODE,
        "advertise-client-urls",
        None,
        "Client URLs to advertise; must not be 0.0.0.0 [default: --listen-client-urls]",
    ),
    Setting {
        group: NODE,
        name: "allowed-host",
        value_name: "HOSTS",
        kind: Kind::List,
        default: None,
        help: "Additional names accepted in the HTTP Host header; .example.com matches all subdomains, and * every name. IP addresses, names without a dot and the hosts in --advertise-client-urls are always allowed",
    },
    Setting {
        group: NODE,
        name: "cors",
        value_name: "ORIGINS",
        kind: Kind::List,
        default: None,
        help: "Origins of the web pages that may call the HTTP APIs, such as https://app.example.com; * allows every page. While auth is disabled, these pages can read and write all keys",
    },
    urls(
        NODE,
        "listen-peer-urls",
        Some("http://127.0.0.1:2380"),
        "URLs to listen on for peer traffic; a single node can use port 0 for a free port",
    ),
    urls(
        NODE,
        "listen-metrics-urls",
        None,
        "Extra listener for /metrics, /livez, /readyz, /health and the status (unauthenticated, no client certificate)",
    ),
    Setting {
        group: NODE,
        name: "client-threads",
        value_name: "COUNT",
        kind: Kind::Number,
        default: Some("auto"),
        help: "Threads that serve client connections, up to 256. With 0, they share the thread that runs Raft. auto is 0 below four cores, and otherwise half the cores, at most 4",
    },
    duration(
        NODE,
        "auto-finalize-after",
        "24h",
        "Finalize an upgrade once all members have run the new release for this long (1s to 1year), or off. A finalized upgrade cannot be rolled back. The longest setting of any member applies",
    ),
    switch(
        NODE,
        "auto-rejoin",
        Some("true"),
        "Let a member that starts with an empty data directory replace its old identity, without `lograft member replace`. If false, this node neither rejoins that way nor, as the leader, replaces others",
    ),
    Setting {
        group: NODE,
        name: "auth-token-ttl",
        value_name: "SECONDS",
        kind: Kind::Number,
        default: Some("300"),
        help: "A login with a password ends when its token has been unused for this long",
    },
    Setting {
        group: NODE,
        name: "bcrypt-cost",
        value_name: "COST",
        kind: Kind::Number,
        default: Some("10"),
        help: "Cost of new password hashes, from 4 to 31; each step doubles the time of a login",
    },
    switch(
        NODE,
        "allow-plaintext-auth",
        None,
        "Accept passwords and tokens from other machines without TLS, where anyone on the network can read them",
    ),
    file(
        NODE,
        "root-token-file",
        "File with a token from `lograft token generate`. The node gives it to the user root and enables authentication before it serves any request, once for each token. The file is read again when it changes",
    ),
    Setting {
        group: NODE,
        name: "kubernetes-audience",
        value_name: "AUDIENCE",
        kind: Kind::Text,
        default: None,
        help: "Accept the service account tokens of the Kubernetes in which this node runs, if they have this audience. They get their roles from the bindings of the issuer `kubernetes`",
    },
    switch(
        NODE,
        "disable-auth",
        None,
        "Disable authentication for the whole cluster at startup, to regain access when all operator tokens are lost. Remove this flag afterwards",
    ),
    Setting {
        group: NODE,
        name: "etcd-version",
        value_name: "VERSION",
        kind: Kind::Text,
        default: Some(lograft_types::ETCD_VERSION),
        help: "Version reported to etcd's clients, some of which require a minimum version. It does not change the node's behavior",
    },
    urls(
        CLUSTER,
        "initial-advertise-peer-urls",
        None,
        "Peer URL to advertise; must not be 0.0.0.0. Changing it on a later start updates the member's peer URL [default: this node's URL in --initial-cluster, else --listen-peer-urls]",
    ),
    Setting {
        group: CLUSTER,
        name: "initial-cluster",
        value_name: "MEMBERS",
        kind: Kind::List,
        default: None,
        help: "All initial members, the same on every node: n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,… On a restart, the list is used only to find members whose peer URLs have changed [default: this node alone]",
    },
    Setting {
        group: CLUSTER,
        name: "initial-cluster-token",
        value_name: "TOKEN",
        kind: Kind::Text,
        default: Some("lograft-cluster"),
        help: "Token included in the cluster ID, to distinguish clusters with the same initial members",
    },
    Setting {
        group: CLUSTER,
        name: "initial-cluster-state",
        value_name: "STATE",
        kind: Kind::Text,
        default: Some("new"),
        help: "Startup mode for a new data directory. new: bootstrap a cluster once all initial members (under `lograft etcd`, a majority) confirm that it does not exist yet, or join it if it does. existing: never bootstrap, and only join a cluster to which this node was added (`lograft member add`)",
    },
    file(TLS, "cert-file", "Server certificate chain (PEM). The TLS files can be replaced without a restart"),
    file(TLS, "key-file", "Private key of the certificate (PEM)"),
    file(TLS, "trusted-ca-file", "Require client certificates signed by one of these CAs (PEM)"),
    switch(
        TLS,
        "client-cert-auth",
        None,
        "Require client certificates. Needs --trusted-ca-file, which makes them required even without this flag",
    ),
    file(
        TLS,
        "client-crl-file",
        "Refuse the client certificates in this revocation list (PEM or DER), and close their connections",
    ),
    Setting {
        group: TLS,
        name: "client-cert-allowed-hostname",
        value_name: "HOSTS",
        kind: Kind::List,
        default: None,
        help: "Accept only client certificates that are valid for one of these host names or addresses",
    },
    file(
        PEER_TLS,
        "peer-cert-file",
        "Peer certificate chain (PEM); it must be valid for --name, or for the host of the peer URL. The TLS files can be replaced without a restart",
    ),
    file(PEER_TLS, "peer-key-file", "Private key of the certificate (PEM)"),
    file(PEER_TLS, "peer-trusted-ca-file", "Require peer certificates signed by one of these CAs (PEM)"),
    switch(
        PEER_TLS,
        "peer-client-cert-auth",
        None,
        "Require peer certificates; always on when peers use TLS",
    ),
    file(
        PEER_TLS,
        "peer-crl-file",
        "Refuse the peer certificates in this revocation list (PEM or DER), and close their connections",
    ),
    Setting {
        group: PEER_TLS,
        name: "peer-cert-allowed-cn",
        value_name: "NAMES",
        kind: Kind::List,
        default: None,
        help: "Accept only peer certificates with one of these common names",
    },
    Setting {
        group: PEER_TLS,
        name: "peer-cert-allowed-hostname",
        value_name: "HOSTS",
        kind: Kind::List,
        default: None,
        help: "Accept only peer certificates that are valid for one of these host names or addresses",
    },
    Setting {
        group: ALL_TLS,
        name: "tls-min-version",
        value_name: "VERSION",
        kind: Kind::Text,
        default: Some("TLS1.2"),
        help: "Oldest accepted version: TLS1.2 or TLS1.3",
    },
    Setting {
        group: ALL_TLS,
        name: "tls-max-version",
        value_name: "VERSION",
        kind: Kind::Text,
        default: Some("TLS1.3"),
        help: "Newest accepted version: TLS1.2 or TLS1.3",
    },
    Setting {
        group: ALL_TLS,
        name: "cipher-suites",
        value_name: "SUITES",
        kind: Kind::List,
        default: None,
        help: "Allowed cipher suites of TLS 1.2, by their IANA names. Only those with ECDHE and either GCM or ChaCha20 are ever offered [default: all of those]",
    },
    Setting {
        group: TIMING,
        name: "heartbeat-interval",
        value_name: "DURATION",
        kind: Kind::Milliseconds,
        default: Some("100ms"),
        help: "How often a leader sends heartbeats. Also the initial backoff between election attempts. Set it above the round-trip time between members (10ms to 10s; a bare number is milliseconds)",
    },
    Setting {
        group: TIMING,
        name: "election-timeout",
        value_name: "DURATION",
        kind: Kind::Milliseconds,
        default: Some("1s"),
        help: "How long a follower waits for a heartbeat before starting an election (50ms to 50s, at least five heartbeat intervals; a bare number is milliseconds). If a follower receives no data at all from the leader, it suspects a failure earlier: after 40% of this timeout, but at least 400ms",
    },
    Setting {
        group: LOGGING,
        name: "log-level",
        value_name: "LEVEL",
        kind: Kind::Text,
        default: Some("info"),
        help: "Log level: error, warn, info, debug or trace",
    },
    Setting {
        group: LOGGING,
        name: "log-format",
        value_name: "FORMAT",
        kind: Kind::Text,
        default: Some("console"),
        help: "Log format: console (human-readable) or json (one object per line); the log goes to stderr",
    },
    duration(
        LOGGING,
        "slow-request",
        "100ms",
        "Log requests slower than this, with a breakdown of their latency (1ms to 1h)",
    ),
    Setting {
        group: LOGGING,
        name: "otlp-endpoint",
        value_name: "URL",
        kind: Kind::Text,
        default: None,
        help: "Send traces to this OpenTelemetry collector over gRPC, for example http://127.0.0.1:4317. Requests are traced if their traceparent header has the sampled flag; a small fraction of other requests is traced too",
    },
    file(
        LOGGING,
        "audit-log",
        "Audit log file. Records the changes, backups, logins and denied requests that this node handles, each with user, operation, keys, time and client address. The file can be rotated by renaming it",
    ),
    switch(
        LOGGING,
        "audit-log-required",
        None,
        "Reject changes and backups that cannot be recorded in --audit-log. With this flag, each such request is also recorded before it is executed",
    ),
    Setting {
        group: BACKUP,
        name: "backup-url",
        value_name: "URL",
        kind: Kind::Text,
        default: None,
        help: "Back up every write within seconds to s3://BUCKET/PREFIX, with the AWS_* variables, or to file:///PATH, which all members share",
    },
    file(
        BACKUP,
        "backup-key-file",
        "Keys that encrypt and decrypt the backup, from `lograft backup-key` or `age-keygen`. A running node rereads the file",
    ),
    duration(
        BACKUP,
        "backup-retention",
        "7d",
        "For how long every point in time stays restorable. The longest setting of any member applies",
    ),
    size(
        BACKUP,
        "backup-log-bytes",
        "256MiB",
        "How much of its log a node keeps for an outage of the backup. After more writes than this, the backup has a gap",
    ),
    size(LIMITS, "max-key-bytes", "4KiB", "Maximum key size"),
    size(LIMITS, "max-value-bytes", "1536KiB", "Maximum value size"),
    size(
        LIMITS,
        "max-request-bytes",
        "2MiB",
        "Maximum encoded size of a client request. If given, it also sets --max-value-bytes, unless that is given too",
    ),
    Setting {
        group: LIMITS,
        name: "max-txn-ops",
        value_name: "OPERATIONS",
        kind: Kind::Number,
        default: Some("128"),
        help: "Maximum number of comparisons in a transaction, and of operations in each of its branches",
    },
    Setting {
        group: LIMITS,
        name: "max-pending-requests",
        value_name: "REQUESTS",
        kind: Kind::Number,
        default: Some("4096"),
        help: "Maximum number of pending client requests; further requests are rejected immediately",
    },
    size(LIMITS, "max-pending-bytes", "64MiB", "Maximum total size of pending client requests"),
    Setting {
        group: LIMITS,
        name: "max-connections",
        value_name: "CONNECTIONS",
        kind: Kind::Number,
        default: Some("auto"),
        help: "Maximum number of client connections; auto: half of the file descriptor limit, at most 10000, and fewer with little memory",
    },
    Setting {
        group: LIMITS,
        name: "max-watches",
        value_name: "WATCHES",
        kind: Kind::Number,
        default: Some("10000"),
        help: "Maximum number of watches of a user on this node, or of a client address while auth is disabled. Each takes up to 10KiB of memory",
    },
    Setting {
        group: LIMITS,
        name: "max-leases",
        value_name: "LEASES",
        kind: Kind::Number,
        default: Some("200000"),
        help: "Maximum number of leases of a user. More leases make a new leader slower to start",
    },
    duration(LIMITS, "request-timeout", "5s", "Server-side timeout for client requests (1ms to 1h)"),
    duration(
        LIMITS,
        "max-lease-ttl",
        "9000000000s",
        "Maximum lease TTL, which bounds how long a lock stays held after its holder dies. The default is etcd's limit, about 285 years",
    ),
    switch(
        LIMITS,
        "enable-lease-checkpoint",
        Some("true"),
        "As a new leader, keep the remaining TTL of each lease. If false, restart it at its full TTL, so that frequent elections can keep an abandoned lease alive",
    ),
    size(
        LIMITS,
        "memory-limit",
        "0",
        "Memory that the process may use; 0 for the limit of its cgroup, or else the machine's memory. Buffers, history and data stay within it. At least 96MiB",
    ),
    size(
        LIMITS,
        "quota-backend-bytes",
        "0",
        "Space quota; 0 for none. While the keys and values exceed it, only deletions are accepted. The history lasts until it is compacted, within the rest of the quota. Use the same value on all members",
    ),
    Setting {
        group: LIMITS,
        name: "auto-compaction-mode",
        value_name: "MODE",
        kind: Kind::Text,
        default: Some("periodic"),
        help: "Unit of --auto-compaction-retention. periodic: a duration, where a bare number is hours. revision: a number of revisions",
    },
    Setting {
        group: LIMITS,
        name: "auto-compaction-retention",
        value_name: "RETENTION",
        kind: Kind::Text,
        default: Some("0"),
        help: "Discard the history that is older than this; 0 for never. Unless it is set, `lograft etcd` trims a large history after a day. A periodic compaction runs once per retention and at least hourly, a compaction by revision every five minutes",
    },
    Setting {
        group: LIMITS,
        name: "snapshot-count",
        value_name: "ENTRIES",
        kind: Kind::Number,
        default: Some("100000"),
        help: "Take a snapshot after this many log entries, provided that the log has grown by 16MiB or a quarter of the state size, whichever is larger. Regardless of the entry count, a snapshot is taken once the log has grown by 64MiB or a quarter of the state size, whichever is larger. Under heavy load, the log must also have grown by two to five times the history in the last snapshot",
    },
    size(
        LIMITS,
        "max-segment-bytes",
        "64MiB",
        "Maximum size of a log segment, a power of two (128KiB to 1GiB). Segments grow up to this size with the log and the rate of writes, and shrink again. The disk needs space for three segments. An entry that exceeds this size gets a larger segment",
    ),
    duration(
        ETCD_API,
        "watch-progress-notify-interval",
        "10s",
        "How often an idle watch with progress_notify receives the current revision",
    ),
    Setting {
        group: ETCD_API,
        name: "max-learners",
        value_name: "LEARNERS",
        kind: Kind::Number,
        default: Some("1"),
        help: "Maximum number of learners that MemberAdd accepts",
    },
    switch(
        ETCD_API,
        "strict-reconfig-check",
        Some("true"),
        "Refuse MemberAdd and MemberRemove where etcd would. A change that would lose the quorum is refused in any case",
    ),
];
