//! The `lograft-node-sim` binary. The implementation is in [`lograft_node_sim::command`].

use std::process::ExitCode;

fn main() -> ExitCode {
    lograft_node_sim::command::main()
}
