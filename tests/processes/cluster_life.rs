//! Runs `scripts/cluster-life`, which demonstrates a cluster's life cycle to operators.

use std::path::Path;
use std::process::Command;

use lograft_harness::process::program;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and GNU tools")]
fn a_cluster_grows_is_repaired_replaced_restarted_and_shrinks_under_load_and_loses_nothing() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/cluster-life");
    let output = Command::new(script).env("LOGRAFT", program()).output().expect("the script runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let reported = text(&output.stdout);
    let errors = text(&output.stderr);
    assert!(output.status.success(), "{reported}\n{errors}");
    let summary =
        reported.lines().find(|line| line.starts_with("summary: ")).expect("the script prints a summary");
    assert!(summary.contains(" 0 lost, ") && summary.ends_with(" 0 otherwise"), "{summary}");
    println!("{reported}");
}
