//! Reads the fixtures. In the previous release's tree, `scripts/fixtures replay` replaces this module with a writer.

pub(crate) const IS_RECORDING: bool = false;

/// Compares a scenario's checkpoints with the recorded ones.
pub(crate) fn finish(scenario: &str, checkpoints: &[String]) {
    let path = format!("{}/../../tests/fixtures/replay/{scenario}.txt", env!("CARGO_MANIFEST_DIR"));
    let fixture = std::fs::read_to_string(path).expect("scripts/fixtures replay records a new scenario");
    let recorded: Vec<_> = fixture.lines().filter(|line| !line.starts_with('#')).collect();

    for (actual, recorded) in checkpoints.iter().zip(&recorded) {
        assert_eq!(actual, recorded, "{scenario}: this version (left) diverges from the release (right)");
    }
    assert_eq!(checkpoints.len(), recorded.len(), "{scenario}: the number of checkpoints differs");
}
