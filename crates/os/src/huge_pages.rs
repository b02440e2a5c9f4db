//! The rule for transparent huge pages: a node uses them while it is both large and busy.
//!
//! They save CPU time under load. But they double the memory of a small node, and the kernel keeps merging sparse pages
//! into huge ones, which takes back the memory that a quiet node has returned.
//!
//! Other commands do without them, because the first access to a huge page can take several milliseconds in a virtual
//! machine. The allocator makes that access before `main`, so the program must opt out even earlier, with
//! [`defer_huge_pages!`](crate::defer_huge_pages).

use std::sync::atomic::{AtomicBool, Ordering};

use crate::platform;

/// From this much memory on, a node is large.
const LARGE_BYTES: u64 = 32 << 20;

/// Whether [`adapt`] may change the setting. It does not in a program that only embeds a node.
static IS_MANAGED: AtomicBool = AtomicBool::new(false);

/// Whether huge pages are off only until [`resume`].
static IS_DEFERRED: AtomicBool = AtomicBool::new(false);

/// Turns huge pages off from the start of the program until [`resume`](crate::huge_pages::resume).
#[macro_export]
macro_rules! defer_huge_pages {
    () => {
        #[cfg(target_os = "linux")]
        #[allow(unsafe_code, reason = "the function needs nothing that the standard library initializes")]
        #[unsafe(link_section = ".init_array")]
        #[used]
        static DEFER_HUGE_PAGES: extern "C" fn() = $crate::huge_pages::defer;
    };
}

#[doc(hidden)]
pub extern "C" fn defer() {
    // The parent process may have turned them off for good.
    if platform::allows_huge_pages() {
        IS_DEFERRED.store(true, Ordering::Relaxed);
        platform::allow_huge_pages(false);
    }
}

/// Allows huge pages again if they were deferred. Call this before starting another program, which inherits the setting.
pub fn resume() {
    if IS_DEFERRED.swap(false, Ordering::Relaxed) {
        platform::allow_huge_pages(true);
    }
}

/// Turns huge pages off, and leaves them to [`adapt`], unless they were off already. Child processes inherit the setting.
pub fn manage() {
    resume();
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
    IS_DEFERRED.store(false, Ordering::Relaxed);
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
        defer();
        assert!(!platform::allows_huge_pages());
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
