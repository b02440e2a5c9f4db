//! The fuzz targets of the program; [`lograft_fuzz_helpers`] defines what a target is.

#[cfg(fuzzing)]
pub use lograft_server::fuzzing::{authority, etcd, http, wire};

pub use crate::cli::fuzzing::arguments;

#[cfg(test)]
mod corpora {
    use lograft_fuzz_helpers::play;

    #[test]
    fn arguments_corpus() {
        play("arguments", super::arguments, &["serve", "cluster", "client", "log", "help", "refused"]);
    }
}
