//! The fuzz targets of the program; [`lograft_fuzzing`] defines what a target is.

#[cfg(fuzzing)]
pub use lograft_server::fuzzing::{authority, etcd, http, wire};

pub use crate::cli::fuzzing::arguments;

#[cfg(test)]
mod corpora {
    use lograft_fuzzing::play;

    #[test]
    fn arguments_corpus() {
        play("arguments", super::arguments, &["serve", "cluster", "client", "log", "help", "refused"]);
    }
}
