//! Parses the configurable limits, and computes those derived from them.

use std::time::Duration;

use lograft_node::config::limits::{KIB, LARGEST_KEY_BYTES, LARGEST_VALUE_BYTES, Limits, MIB};
use lograft_node::space::budget::MIN_MEMORY_LIMIT_BYTES;

use super::error::ConfigError;
use super::layers::Layers;

const GIB: usize = MIB << 10;

/// The upper bound of `--max-lease-ttl`: about 285 years, as in etcd.
const LONGEST_LEASE: Duration = Duration::from_secs(9_000_000_000);

/// Parses each limit by itself.
pub(super) fn from_layers(layers: &Layers) -> Result<Limits, ConfigError> {
    let bytes = |name, min: usize, max: usize| layers.number(name, min as u64, max as u64);
    Ok(Limits {
        max_key_bytes: bytes("max-key-bytes", 1, LARGEST_KEY_BYTES)?,
        max_value_bytes: bytes("max-value-bytes", 1, LARGEST_VALUE_BYTES)?,
        max_request_bytes: bytes("max-request-bytes", 1, 512 * MIB)?,
        max_txn_ops: layers.number("max-txn-ops", 1, u32::MAX.into())?,
        max_pending_requests: bytes("max-pending-requests", 1, 1 << 20)?,
        max_pending_bytes: bytes("max-pending-bytes", KIB, 64 * GIB)?,
        request_timeout_ms: layers
            .milliseconds("request-timeout", Duration::from_millis(1)..=Duration::from_secs(3600))?,
        max_watches: layers.number("max-watches", 1, 1 << 30)?,
        max_leases: layers.number("max-leases", 1, 1 << 30)?,
        max_lease_ttl_ms: layers.milliseconds("max-lease-ttl", Duration::from_millis(1)..=LONGEST_LEASE)?,
        quota_bytes: layers.number("quota-backend-bytes", 0, i64::MAX.cast_unsigned())?,
        max_memory_bytes: max_memory_bytes(layers)?,
    })
}

/// Derives the limits that depend on others, and checks that all are consistent.
pub(super) fn complete(mut limits: Limits, layers: &Layers) -> Result<Limits, ConfigError> {
    // As in etcd, the limit for requests is then the only one.
    let is_derived = layers.given("max-request-bytes").is_some() && layers.given("max-value-bytes").is_none();
    if is_derived {
        limits.max_value_bytes = limits.max_request_bytes.min(LARGEST_VALUE_BYTES);
    }
    let set = limits.max_key_bytes + limits.max_value_bytes;
    if !is_derived {
        check_set_fits("max-request-bytes", limits.max_request_bytes, set)?;
    } else if layers.given("max-pending-bytes").is_none() {
        limits.max_pending_bytes = limits.max_pending_bytes.max(set.next_multiple_of(KIB));
    }
    // Pending bytes are counted in whole KiB.
    check_set_fits("max-pending-bytes", limits.max_pending_bytes / KIB * KIB, set)?;
    Ok(limits)
}

/// Reads `--memory-limit`; `None` if it sets no limit.
///
/// # Errors
/// Fails if the value is not a size, or is out of range.
pub fn max_memory_bytes(layers: &Layers) -> Result<Option<u64>, ConfigError> {
    const NAME: &str = "memory-limit";
    match layers.number::<u64>(NAME, 0, u64::MAX)? {
        0 => Ok(None),
        _ => layers.number(NAME, MIN_MEMORY_LIMIT_BYTES, 1 << 50).map(Some),
    }
}

/// Parses a setting as a count from `min` to `max`. Returns `None` for `auto`.
pub(super) fn count_or_auto(
    layers: &Layers,
    name: &'static str,
    min: u64,
    max: u64,
) -> Result<Option<usize>, ConfigError> {
    match layers.text(name) {
        "auto" => Ok(None),
        _ => layers.number(name, min, max).map(Some),
    }
}

/// Checks that a Set of the longest key and value fits into a limit.
fn check_set_fits(limit: &str, limit_bytes: usize, set_bytes: usize) -> Result<(), ConfigError> {
    if set_bytes <= limit_bytes {
        return Ok(());
    }
    Err(ConfigError::Contradiction(format!(
        "--max-key-bytes and --max-value-bytes allow a Set request of {set_bytes} bytes, but --{limit} is only \
         {limit_bytes}: raise --{limit}, or lower the key or value limit"
    )))
}
