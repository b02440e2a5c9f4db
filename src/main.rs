//! The `lograft` program: everything is in the library's [`lograft::cli`].

use std::process::ExitCode;

/// Under load, a node spends a third of its time allocating, and mimalloc is faster than libc, static or dynamic.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    lograft::cli::main()
}
