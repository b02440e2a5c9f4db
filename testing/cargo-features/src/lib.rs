//! Makes `cargo run` and `cargo test` compile each dependency once.
//!
//! Cargo compiles a crate again for each set of features: that of the program, of the tests, and of build scripts and
//! macros. It also unites the features that all default members ask for, even if it builds only one of them. So this
//! member asks for the differences. A build with `-p lograft`, or by `cargo install`, has none of them.
//!
//! With `lto = "off"`, Cargo also compiles a crate differently if only build scripts use it. The tests use `regex`, and
//! so does the build script of the protos. The server's feature `shared-regex` therefore makes it a dependency of the
//! program too. Otherwise, the tests would compile the protos and every crate above them again.
//!
//! `cargo tree --duplicates --format '{p} {f}'` shows the crates that are still compiled twice.
