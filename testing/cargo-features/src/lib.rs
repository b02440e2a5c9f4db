//! Makes `cargo test --workspace` reuse what `cargo run` has built.
//!
//! Cargo unites the features that all default members ask for, even if it builds only one of them. This one asks for
//! those that the tests add. A build with `-p lograft`, or by `cargo install`, has none of them.
