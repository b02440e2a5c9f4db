//! The training run of profile-guided optimization. The compiler optimizes code that does not run here for size.

use std::process::Command;

use crate::support::etcd::Etcd;
use crate::support::ready;
use crate::{Arguments, KINDS, Workload, fill, start_either, turn};

/// The flags of each run of `lograft bench`. It calls all nodes, so followers forward requests.
const BENCH_RUNS: [&str; 4] = [
    "--clients=1000",
    "--clients=256 --reads=50 --request-ids",
    // A call that is alone on its connection is not pipelined.
    "--clients=64 --connections=64 --reads=50",
    "--clients=16 --value-bytes=100000 --keys=300",
];

pub(crate) async fn run(arguments: &Arguments) {
    let mut cluster = start_either(&arguments.this);
    fill::<Etcd>(&cluster, &KINDS, arguments.keys).await;
    for flags in BENCH_RUNS {
        println!("lograft bench {flags}");
        let mut bench = Command::new(&arguments.this);
        bench.args(["bench", "--keep", "--endpoints", &cluster.endpoints.join(",")]);
        bench.arg(format!("--duration={}s", arguments.seconds)).args(flags.split(' '));
        let output = bench.output().expect("the program starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    for kind in KINDS.into_iter().filter(|kind| !matches!(kind.workload, Workload::Pipelined)) {
        println!("{} through etcd's API", kind.name);
        let turn = turn::<Etcd>(&cluster, kind, kind.max_clients.min(256), arguments).await;
        assert!(turn.operations > 0, "every operation failed");
    }
    // A process writes its profile when it exits, so none may be killed.
    println!("a restart");
    assert!(cluster.processes.nodes[0].terminate().success());
    cluster.restart(0);
    ready::<Etcd>(&cluster.endpoints).await;
    for node in &mut cluster.processes.nodes {
        assert!(node.terminate().success(), "{}", node.log_tail());
    }
}
