//! The table of settings: flags, environment variables, keys of the file and the help all come from here.

/// The setting that names the configuration file. It is the only one that the file itself cannot hold.
pub const CONFIG_FILE_SETTING: &str = "config-file";

/// One thing that can be set.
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
    /// The value if nothing is set; `None`: it depends on other settings, as `help` says.
    pub default: Option<&'static str>,
    /// One line for the help.
    pub help: &'static str,
}

/// How a value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A string.
    Text,
    /// Strings, separated by commas or as an array.
    List,
    /// A whole number; of bytes also a string with KiB, MiB or GiB.
    Number,
    /// A string such as 100ms or 5s.
    Duration,
    /// The same; a bare number means milliseconds, as etcd's users write it.
    Milliseconds,
    /// true or false; the flag alone means true.
    Switch,
}

/// The environment variable of a setting: `LOGRAFT_` and its name in upper case.
pub fn env_name(setting: &str) -> String {
    format!("LOGRAFT_{}", setting.to_ascii_uppercase().replace('-', "_"))
}

const NODE: &str = "Node";
const CLUSTER: &str = "Cluster (for a new data directory; later, only the addresses count)";
const TLS: &str = "TLS for clients (--listen-client-urls https://…)";
const PEER_TLS: &str = "TLS between nodes (https:// in --listen-peer-urls and --initial-cluster)";
const TIMING: &str = "Timing";
const LOGGING: &str = "Logging";
const LIMITS: &str = "Limits";

/// All settings, in the order of the help.
pub const SETTINGS: &[Setting] = &[
    Setting {
        group: NODE,
        name: "name",
        value_name: "NAME",
        kind: Kind::Text,
        default: Some("default"),
        help: "This node's name, as --initial-cluster lists it",
    },
    Setting {
        group: NODE,
        name: "data-dir",
        value_name: "DIR",
        kind: Kind::Text,
        default: None,
        help: "Where the node keeps its log [default: ./NAME.lograft]",
    },
    Setting {
        group: NODE,
        name: "listen-client-urls",
        value_name: "URLS",
        kind: Kind::List,
        default: Some("http://127.0.0.1:2379"),
        help: "Where to listen for clients (gRPC and HTTP); http://0.0.0.0:2379 listens on every address",
    },
    Setting {
        group: NODE,
        name: "advertise-client-urls",
        value_name: "URLS",
        kind: Kind::List,
        default: None,
        help: "How clients reach this node, never 0.0.0.0 [default: --listen-client-urls]",
    },
    Setting {
        group: NODE,
        name: "allowed-host",
        value_name: "HOSTS",
        kind: Kind::List,
        default: None,
        help: "More names by which clients may reach this node over HTTP; .example.com allows all names below it. Addresses, names without a dot and those in --advertise-client-urls are always allowed",
    },
    Setting {
        group: NODE,
        name: "listen-peer-urls",
        value_name: "URLS",
        kind: Kind::List,
        default: Some("http://127.0.0.1:2380"),
        help: "Where to listen for the other nodes",
    },
    Setting {
        group: NODE,
        name: "listen-metrics-urls",
        value_name: "URLS",
        kind: Kind::List,
        default: None,
        help: "Where to listen for those who only watch over the node, too: /metrics, /livez, /readyz, /health and the status, without a certificate and without a user",
    },
    Setting {
        group: NODE,
        name: "disable-auth",
        value_name: "BOOL",
        kind: Kind::Switch,
        default: None,
        help: "Stop checking rights in the whole cluster, once, for those who have lost the tokens of all operators",
    },
    Setting {
        group: CLUSTER,
        name: "initial-advertise-peer-urls",
        value_name: "URLS",
        kind: Kind::List,
        default: None,
        help: "How the other nodes reach this one, never 0.0.0.0; a new one moves the member there at any start [default: this node's URL in --initial-cluster, else --listen-peer-urls]",
    },
    Setting {
        group: CLUSTER,
        name: "initial-cluster",
        value_name: "MEMBERS",
        kind: Kind::List,
        default: None,
        help: "All initial members, the same on every node: n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,… Later, where the members are now [default: this node alone]",
    },
    Setting {
        group: CLUSTER,
        name: "initial-cluster-token",
        value_name: "TOKEN",
        kind: Kind::Text,
        default: Some("lograft-cluster"),
        help: "Part of the cluster's id: tells clusters with the same members apart",
    },
    Setting {
        group: CLUSTER,
        name: "initial-cluster-state",
        value_name: "STATE",
        kind: Kind::Text,
        default: Some("new"),
        help: "What a new data directory may do. new: found the cluster, once all initial members have said that there is none yet, or join it; existing: only join a cluster that waits for this node (`lograft member add`)",
    },
    Setting {
        group: TLS,
        name: "cert-file",
        value_name: "FILE",
        kind: Kind::Text,
        default: None,
        help: "The node's certificate in PEM, with those between it and its authority. The files may be replaced at any time",
    },
    Setting {
        group: TLS,
        name: "key-file",
        value_name: "FILE",
        kind: Kind::Text,
        default: None,
        help: "The key of that certificate, in PEM",
    },
    Setting {
        group: TLS,
        name: "trusted-ca-file",
        value_name: "FILE",
        kind: Kind::Text,
        default: None,
        help: "Clients must show a certificate of these authorities (in PEM)",
    },
    Setting {
        group: TLS,
        name: "client-cert-auth",
        value_name: "BOOL",
        kind: Kind::Switch,
        default: None,
        help: "The same as --trusted-ca-file, which it needs",
    },
    Setting {
        group: PEER_TLS,
        name: "peer-cert-file",
        value_name: "FILE",
        kind: Kind::Text,
        default: None,
        help: "The node's certificate in PEM, with those between it and its authority. One of its names must be --name. The files may be replaced at any time",
    },
    Setting {
        group: PEER_TLS,
        name: "peer-key-file",
        value_name: "FILE",
        kind: Kind::Text,
        default: None,
        help: "The key of that certificate, in PEM",
    },
    Setting {
        group: PEER_TLS,
        name: "peer-trusted-ca-file",
        value_name: "FILE",
        kind: Kind::Text,
        default: None,
        help: "The other nodes must show a certificate of these authorities (in PEM)",
    },
    Setting {
        group: PEER_TLS,
        name: "peer-client-cert-auth",
        value_name: "BOOL",
        kind: Kind::Switch,
        default: None,
        help: "Always so: nodes show each other certificates",
    },
    Setting {
        group: TIMING,
        name: "heartbeat-interval",
        value_name: "DURATION",
        kind: Kind::Milliseconds,
        default: Some("100ms"),
        help: "How often a leader sends heartbeats, and the first step of the election backoff; set it above the round trip between members (10ms to 10s; a bare number is milliseconds)",
    },
    Setting {
        group: TIMING,
        name: "election-timeout",
        value_name: "DURATION",
        kind: Kind::Milliseconds,
        default: Some("1s"),
        help: "How long a follower trusts a leader without heartbeats; one from which no bytes arrive is suspected after two fifths of it, but not before 400ms (50ms to 50s, at least five heartbeats; a bare number is milliseconds)",
    },
    Setting {
        group: LOGGING,
        name: "log-level",
        value_name: "LEVEL",
        kind: Kind::Text,
        default: Some("info"),
        help: "error, warn, info, debug or trace",
    },
    Setting {
        group: LOGGING,
        name: "log-format",
        value_name: "FORMAT",
        kind: Kind::Text,
        default: Some("console"),
        help: "console (for people) or json (one object per line); the log goes to stderr",
    },
    Setting {
        group: LOGGING,
        name: "slow-request",
        value_name: "DURATION",
        kind: Kind::Duration,
        default: Some("100ms"),
        help: "A request that takes longer is logged with what took so long (1ms to 1h)",
    },
    Setting {
        group: LOGGING,
        name: "otlp-endpoint",
        value_name: "URL",
        kind: Kind::Text,
        default: None,
        help: "Send traces to this OpenTelemetry collector over gRPC, for example http://127.0.0.1:4317: of requests whose header traceparent asks for it, and now and then of another",
    },
    Setting {
        group: LOGGING,
        name: "audit-log",
        value_name: "FILE",
        kind: Kind::Text,
        default: None,
        help: "Write a line here for everything that a client changes through this node, for backups, logins and refusals: who, what, which keys, when, from where. The file may be renamed at any time",
    },
    Setting {
        group: LOGGING,
        name: "audit-log-required",
        value_name: "BOOL",
        kind: Kind::Switch,
        default: None,
        help: "Refuse changes and backups that cannot be noted in --audit-log. Each is then noted before it is made, too",
    },
    Setting {
        group: LIMITS,
        name: "max-key-bytes",
        value_name: "BYTES",
        kind: Kind::Number,
        default: Some("4KiB"),
        help: "The longest key",
    },
    Setting {
        group: LIMITS,
        name: "max-value-bytes",
        value_name: "BYTES",
        kind: Kind::Number,
        default: Some("1MiB"),
        help: "The longest value",
    },
    Setting {
        group: LIMITS,
        name: "max-request-bytes",
        value_name: "BYTES",
        kind: Kind::Number,
        default: Some("1536KiB"),
        help: "The largest client request on the wire",
    },
    Setting {
        group: LIMITS,
        name: "max-pending-requests",
        value_name: "REQUESTS",
        kind: Kind::Number,
        default: Some("4096"),
        help: "How many client requests may wait at a time; the next one is refused at once",
    },
    Setting {
        group: LIMITS,
        name: "max-pending-bytes",
        value_name: "BYTES",
        kind: Kind::Number,
        default: Some("64MiB"),
        help: "How many bytes of client requests may wait at a time",
    },
    Setting {
        group: LIMITS,
        name: "max-connections",
        value_name: "CONNECTIONS",
        kind: Kind::Number,
        default: Some("auto"),
        help: "How many connections clients may have; auto: half of the file descriptors that the process may open, at most 10000",
    },
    Setting {
        group: LIMITS,
        name: "request-timeout",
        value_name: "DURATION",
        kind: Kind::Duration,
        default: Some("5s"),
        help: "How long a request may wait for its response (1ms to 1h)",
    },
    Setting {
        group: LIMITS,
        name: "max-lease-ttl",
        value_name: "DURATION",
        kind: Kind::Duration,
        default: Some("1d"),
        help: "The longest time to live of a lease: so long a lock may be lost if its holder dies",
    },
    Setting {
        group: LIMITS,
        name: "snapshot-count",
        value_name: "ENTRIES",
        kind: Kind::Number,
        default: Some("100000"),
        help: "The map is written to a database file after this many entries, once the log has grown by a quarter of the map (at least 16MiB); with 64MiB of log it is written anyway",
    },
    Setting {
        group: LIMITS,
        name: "max-segment-bytes",
        value_name: "BYTES",
        kind: Kind::Number,
        default: Some("64MiB"),
        help: "Where the log's segments stop doubling, a power of two (128KiB to 1GiB); the disk needs room for three. A larger entry gets a larger segment",
    },
];
