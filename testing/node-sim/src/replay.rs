//! Builds the command line that is printed with a failure to reproduce it.

use std::path::Path;

/// Returns the command line that runs `lograft-node-sim` with `arguments`. From a test binary, it is a `cargo run` command.
pub(super) fn command(arguments: &str) -> String {
    let called = std::env::args().next().unwrap_or_default();
    match Path::new(&called).file_name().and_then(|name| name.to_str()) {
        Some("lograft-node-sim") => format!("{called} {arguments}"),
        _ => format!("cargo run --bin lograft-node-sim -- {arguments}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_prints_how_to_build_the_replay_program() {
        let command = command("--seed 7 --seeds 1");
        assert!(
            command.starts_with("cargo run ") && command.ends_with(" -- --seed 7 --seeds 1"),
            "{command}"
        );
    }
}
