//! The rule for transparent huge pages: a node uses them while it is both large and busy.
//!
//! They save CPU time under load. But they double the memory of a small node, and the kernel keeps merging sparse pages
//! into huge ones, which takes back the memory that a quiet node has returned.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::platform;

/// From this much memory on, a node is large.
const LARGE_BYTES: u64 = 32 << 20;

/// Whether [`adapt`] may change the setting. It does not in a program that only embeds a node.
static IS_MANAGED: AtomicBool = AtomicBool::new(false);

/// Turns huge pages off, and leaves them to [`adapt`], unless they were off already. Child processes inherit the setting.
pub fn manage() {
    if platform::allows_huge_pages() {
        IS_MANAGED.store(true, Ordering::Relaxed);
        platform::allow_huge_pages(false);
    }
}

/// Applies the rule to a process that has this much memory, or is about to.
pub fn adapt(memory_bytes: u64, is_busy: bool) {
    if IS_MANAGED.load(Ordering::Relaxed) {
        platform::allow_huge_pages(is_busy && memory_bytes >= LARGE_BYTES);
    }
}

/// Turns huge pages off for good.
pub fn disable() {
    IS_MANAGED.store(false, Ordering::Relaxed);
    platform::allow_huge_pages(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(any(not(target_os = "linux"), feature = "portable"), ignore = "needs Linux")]
    fn only_a_large_and_busy_process_gets_huge_pages_and_only_if_it_had_them() {
        platform::allow_huge_pages(true);
        manage();
        assert!(!platform::allows_huge_pages());
        for (memory_bytes, is_busy, is_allowed) in
            [(LARGE_BYTES, true, true), (LARGE_BYTES, false, false), (LARGE_BYTES - 1, true, false)]
        {
            adapt(memory_bytes, is_busy);
            assert_eq!(platform::allows_huge_pages(), is_allowed);
        }

        // This is also how a process starts whose parent has disabled them.
        disable();
        manage();
        adapt(LARGE_BYTES, true);
        assert!(!platform::allows_huge_pages());
    }
}
