//! Estimates the memory that a node's store may need, to warn of a memory limit before the kernel enforces it.
//!
//! The figures are those of "Sizing" in `docs/PERFORMANCE.md`. Requests, watches and request ids come on top.

use lograft_kv::Usage;
use lograft_node::limits::MIB;

/// The memory that a key takes besides its name and value.
const KEY_OVERHEAD_BYTES: u64 = 90;

/// The estimate is raised by this percentage, for the allocator and for values that a snapshot in progress keeps alive.
const HEADROOM_PERCENT: u64 = 30;

/// Returns the memory for a store with this data and history.
pub fn needed_bytes(data: Usage, history_bytes: u64) -> u64 {
    (min_bytes(data, history_bytes) / 100).saturating_mul(100 + HEADROOM_PERCENT)
}

/// Like [`needed_bytes`], without headroom.
pub fn min_bytes(data: Usage, history_bytes: u64) -> u64 {
    data_bytes(data).saturating_add(history_bytes)
}

fn data_bytes(data: Usage) -> u64 {
    data.bytes + data.keys * KEY_OVERHEAD_BYTES
}

/// Returns a warning if `limit_bytes` of memory cannot hold the data and a full history.
pub(crate) fn warning(limit_bytes: u64, data: Usage, history_limit_bytes: u64) -> Option<String> {
    let data_bytes = data_bytes(data);
    let needed_bytes = needed_bytes(data, history_limit_bytes);
    let [limit, data, history, needed] =
        [limit_bytes, data_bytes, history_limit_bytes, needed_bytes].map(|bytes| bytes.div_ceil(MIB as u64));
    (limit_bytes < needed_bytes).then(|| {
        format!(
            "the memory limit of the cgroup is {limit} MiB, but {data} MiB of data and up to {history} MiB of history \
             need at least {needed} MiB: raise the limit, or keep less history with `lograft history keep` or a lower \
             --quota-backend-bytes"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_must_hold_the_data_and_the_history_that_may_be_kept() {
        let (data, history) = (Usage { keys: 1_000_000, bytes: 126_000_000 }, 288 << 20);
        assert_eq!(warning(1 << 30, data, history), None);
        assert_eq!(warning(512 << 20, Usage::default(), history), None);
        assert_eq!(warning(512 << 20, data, 32 << 20), None);
        let text = warning(512 << 20, data, history).unwrap();
        assert!(
            text.contains("is 512 MiB, but 206 MiB of data and up to 288 MiB of history need at least 643"),
            "{text}"
        );
        assert!(warning(1 << 40, data, u64::MAX).is_some());
    }
}
