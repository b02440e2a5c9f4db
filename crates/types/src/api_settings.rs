//! The settings of the client API that are not limits. The configuration chooses them, and the service follows them.

/// How a node handles logins, the calls of etcd's API, and probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApiSettings {
    /// A login ends when its token has been unused for this many seconds.
    pub token_ttl_s: u64,
    /// Whether `token_ttl_s` counts from the login instead, as with etcd's JWTs.
    pub is_token_ttl_fixed: bool,
    /// The cost of new password hashes, from 4 to 31. Each step doubles the time.
    pub bcrypt_cost: u32,
    /// Whether passwords and tokens are accepted from other machines without TLS.
    pub allows_plaintext_auth: bool,
    /// Whether etcd's Txn call must be empty, as with its `--max-txn-ops=0`. The limit itself cannot be 0, because
    /// ranges and locks run as transactions too.
    pub refuses_etcd_txns: bool,
    /// How often an idle watch of etcd's API reports progress if its client has asked for that, in milliseconds.
    pub progress_notify_ms: u64,
    /// The most learners that etcd's API adds.
    pub max_learners: usize,
    /// Whether etcd's API refuses the membership changes that could cost an etcd cluster its quorum.
    pub strict_reconfig_check: bool,
    /// Whether the metrics that are not named `lograft_…` can be read without a login.
    pub has_public_metrics: bool,
    /// Whether `/readyz` also fails during an alarm for corruption.
    pub has_strict_readiness: bool,
}

impl Default for ApiSettings {
    fn default() -> Self {
        Self {
            token_ttl_s: 300,
            is_token_ttl_fixed: false,
            bcrypt_cost: 10,
            allows_plaintext_auth: false,
            refuses_etcd_txns: false,
            progress_notify_ms: 10_000,
            max_learners: 1,
            strict_reconfig_check: true,
            has_public_metrics: false,
            has_strict_readiness: false,
        }
    }
}
