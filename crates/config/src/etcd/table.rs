//! What each setting of etcd 3.4 to 3.6 means here. The parser, the help and the reference page all read this table.

use Effect::{Ignored, Mapped, Unsupported};

/// Settings of etcd that are treated alike.
#[derive(Debug)]
pub struct Row {
    /// The names, separated by spaces. That of a boolean ends with `?`.
    names: &'static str,
    /// What the settings do.
    pub effect: Effect,
    /// What they map to, why they have no effect, or what to use instead.
    pub note: &'static str,
}

/// The three groups of settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Translated into settings of `lograft serve`: that of the same name, if there is one.
    Mapped,
    /// Accepted, and named in the log.
    Ignored,
    /// Stops the start, unless it is empty or has this default value.
    Unsupported(&'static str),
}

impl Effect {
    /// The heading of the group.
    pub const fn title(self) -> &'static str {
        match self {
            Mapped => "Mapped",
            Ignored => "Without effect",
            Unsupported(_) => "Unsupported",
        }
    }
}

impl Row {
    /// The names of the settings, without dashes.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.names.split(' ').map(|name| name.trim_end_matches('?'))
    }
}

/// One setting of etcd.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) is_boolean: bool,
    pub(super) row: &'static Row,
}

impl Flag {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().flat_map(|row| {
            row.names.split(' ').map(move |name| Self {
                name: name.trim_end_matches('?'),
                is_boolean: name.ends_with('?'),
                row,
            })
        })
    }

    pub(super) fn find(name: &str) -> Option<Self> {
        Self::all().find(|flag| flag.name == name)
    }

    /// Whether etcd ignores this unsupported setting once it has a member's data.
    pub(super) fn is_for_first_start(self) -> bool {
        self.name.starts_with("discovery") || self.name == "proxy"
    }

    /// The name under which a mapped flag is read: that of `lograft serve`, or else etcd's newest.
    pub(super) fn setting(self) -> &'static str {
        match self.name.trim_start_matches("experimental-") {
            "warning-apply-duration" => "slow-request",
            "log-output" => "log-outputs",
            name => name,
        }
    }

    pub(super) fn variable(self) -> String {
        format!("ETCD_{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }
}

const fn row(effect: Effect, names: &'static str, note: &'static str) -> Row {
    Row { names, effect, note }
}

/// Every setting of etcd.
pub static TABLE: &[Row] = &[
    row(
        Mapped,
        "name listen-client-urls listen-peer-urls listen-metrics-urls advertise-client-urls initial-cluster \
         initial-cluster-state initial-cluster-token heartbeat-interval election-timeout snapshot-count \
         max-request-bytes max-txn-ops max-learners experimental-max-learners strict-reconfig-check? \
         auto-compaction-mode auto-compaction-retention watch-progress-notify-interval \
         experimental-watch-progress-notify-interval log-level log-format auth-token-ttl bcrypt-cost",
        "as in `lograft serve`, with etcd's defaults",
    ),
    row(
        Mapped,
        "cert-file key-file trusted-ca-file client-cert-allowed-hostname peer-cert-file peer-key-file \
         peer-trusted-ca-file peer-client-cert-auth? peer-cert-allowed-cn peer-cert-allowed-hostname \
         tls-min-version tls-max-version cipher-suites client-crl-file peer-crl-file",
        "as in `lograft serve`, but the system's CAs replace a missing CA file",
    ),
    row(
        Mapped,
        "auto-tls? peer-auto-tls? self-signed-cert-validity",
        "a self-signed certificate in `fixtures` in the data directory; callers are not authenticated",
    ),
    row(
        Mapped,
        "peer-client-cert-file peer-client-key-file",
        "the certificate for dialing peers; a caller's certificate then need not name a member",
    ),
    row(
        Mapped,
        "peer-skip-client-san-verification? experimental-peer-skip-client-san-verification?",
        "a peer may connect from an address that is not in its certificate",
    ),
    row(Mapped, "client-cert-allowed-cn", "`allowed-cn` of `client-transport-security` in the YAML file"),
    row(Mapped, "client-cert-auth?", "the common name of a client's certificate authenticates a user"),
    row(Mapped, "data-dir", "the files are in its subdirectory `member`"),
    row(Mapped, "auth-token", "of `jwt`, only the fixed `ttl` applies; tokens signed by others are refused"),
    row(Mapped, "wal-dir", "a takeover reads etcd's log there; Lograft's is in the data directory"),
    row(Mapped, "config-file", "a YAML file that replaces all flags and variables"),
    row(
        Mapped,
        "initial-advertise-peer-urls",
        "a member that starts with others uses only the first URL in sorted order",
    ),
    row(
        Mapped,
        "listen-client-http-urls",
        "these serve only HTTP, and `--listen-client-urls` then only gRPC and health checks",
    ),
    row(Mapped, "enable-grpc-gateway?", "`false` also turns off Lograft's HTTP API and the web console"),
    row(
        Mapped,
        "cors",
        "the web origins that may call etcd's HTTP paths, but never Lograft's; by default none, unlike in etcd",
    ),
    row(Mapped, "max-concurrent-streams", "lowers the limit of streams on a client's connection"),
    row(
        Mapped,
        "quota-backend-bytes",
        "as in `lograft serve`, but 0 means 2 GiB, and a negative number no quota",
    ),
    row(
        Mapped,
        "force-new-cluster?",
        "runs `lograft recover` if the cluster has other members; the ids change, and the revision jumps \
         ahead",
    ),
    row(
        Mapped,
        "host-whitelist",
        "the only hosts that a client's HTTP request may name without TLS; by default, programs may name any \
         on etcd's paths, and other requests need an allowed host",
    ),
    row(Mapped, "experimental-enable-lease-checkpoint?", "`--enable-lease-checkpoint`, but off by default"),
    row(Mapped, "enable-v2?", "the v2 API is not served; a takeover stops if v2 keys would be lost"),
    row(Mapped, "log-outputs log-output", "`stderr`, `stdout` and files; `systemd/journal` means `stderr`"),
    row(
        Mapped,
        "enable-log-rotation?",
        "only creates the log file's directory: use logrotate with `copytruncate`",
    ),
    row(Mapped, "debug?", "`--log-level debug`"),
    row(Mapped, "warning-apply-duration experimental-warning-apply-duration", "`--slow-request`"),
    row(
        Mapped,
        "enable-distributed-tracing? experimental-enable-distributed-tracing? distributed-tracing-address \
         experimental-distributed-tracing-address",
        "`--otlp-endpoint`",
    ),
    row(
        Ignored,
        "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
         experimental-backend-bbolt-freelist-type bootstrap-defrag-threshold-megabytes \
         experimental-bootstrap-defrag-threshold-megabytes compaction-batch-limit \
         experimental-compaction-batch-limit compaction-sleep-interval experimental-compaction-sleep-interval \
         memory-mlock? experimental-memory-mlock? experimental-stop-grpc-service-on-defrag? \
         experimental-txn-mode-write-with-shared-buffer?",
        "there is no bbolt database",
    ),
    row(
        Ignored,
        "max-wals max-snapshots snapshot-catchup-entries experimental-snapshot-catchup-entries \
         experimental-snapshot-catch-up-entries unsafe-no-fsync?",
        "the log is in the data directory, is always flushed, and is compacted automatically",
    ),
    row(
        Ignored,
        "feature-gates compact-hash-check-time experimental-compact-hash-check-time \
         experimental-compact-hash-check-enabled? corrupt-check-time experimental-corrupt-check-time \
         experimental-initial-corrupt-check? \
         experimental-enable-lease-checkpoint-persist? pre-vote? initial-election-tick-advance?",
        "corruption checks and pre-vote are always on; of the gates, only `LeaseCheckpoint` applies",
    ),
    row(
        Ignored,
        "grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout \
         raft-read-timeout raft-write-timeout socket-reuse-address? socket-reuse-port?",
        "connections have fixed limits and timeouts",
    ),
    row(
        Ignored,
        "client-cert-file client-key-file",
        "the JSON gateway is part of the server, and checks the same credentials as gRPC",
    ),
    row(
        Ignored,
        "logger log-package-levels log-rotation-config-json \
         warning-unary-request-duration experimental-warning-unary-request-duration",
        "there is one logger with one level, and it rotates no files",
    ),
    row(
        Ignored,
        "metrics enable-pprof? distributed-tracing-instance-id experimental-distributed-tracing-instance-id \
         distributed-tracing-sampling-rate experimental-distributed-tracing-sampling-rate \
         distributed-tracing-service-name experimental-distributed-tracing-service-name",
        "histograms are always exported, there is no Go profiler, and traces have fixed names and sampling",
    ),
    row(
        Ignored,
        "downgrade-check-time experimental-downgrade-check-time next-cluster-version-compatible? \
         v2-deprecation experimental-enable-v2v3",
        "these concern etcd's storage versions and its v2 API",
    ),
    row(
        Ignored,
        "discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback \
         discovery-insecure-skip-tls-verify? discovery-insecure-transport? discovery-keepalive-time \
         discovery-keepalive-timeout discovery-key discovery-password discovery-proxy \
         discovery-request-timeout discovery-srv-name discovery-user proxy-dial-timeout proxy-failure-wait \
         proxy-read-timeout proxy-refresh-interval proxy-write-timeout",
        "these only tune unsupported features",
    ),
    row(
        Unsupported(""),
        "discovery discovery-srv discovery-endpoints discovery-token",
        "list the members in `--initial-cluster`",
    ),
    row(Unsupported("off"), "proxy", "connect the clients to the members, or to a load balancer"),
];
