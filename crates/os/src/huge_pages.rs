//! Postpones the use of transparent huge pages until a process gains from them.
//!
//! The first access to a huge page clears 2 MiB, which can take several milliseconds in a virtual machine. That doubles
//! the time of a short command, and the memory of an empty node. The allocator makes its first accesses before `main`,
//! so the program must opt out even earlier, with [`defer_huge_pages!`](crate::defer_huge_pages).

use std::sync::atomic::{AtomicBool, Ordering};

use crate::platform;

/// A node uses huge pages once it has this much memory, or is about to. They save CPU time under load.
pub const MIN_MEMORY_BYTES: u64 = 16 << 20;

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

/// Turns huge pages off for good.
pub fn disable() {
    IS_DEFERRED.store(false, Ordering::Relaxed);
    platform::allow_huge_pages(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(any(not(target_os = "linux"), feature = "portable"), ignore = "needs Linux")]
    fn only_deferred_huge_pages_are_resumed() {
        platform::allow_huge_pages(true);
        defer();
        assert!(!platform::allows_huge_pages());
        resume();
        assert!(platform::allows_huge_pages());

        defer();
        disable();
        resume();
        assert!(!platform::allows_huge_pages());

        // This is how a process starts whose parent has disabled them.
        defer();
        resume();
        assert!(!platform::allows_huge_pages());
    }
}
