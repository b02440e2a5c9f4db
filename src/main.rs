//! The `lograft` program: everything is in the library's [`lograft::cli`].

use std::process::ExitCode;

/// Under load, a node spends a third of its time allocating, and mimalloc is faster than libc, static or dynamic.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

lograft_os::defer_huge_pages!();

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        lograft_os::dns::avoid_plugins();
    }
    lograft::cli::main()
}
