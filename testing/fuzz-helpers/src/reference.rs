//! Keeps the generated sections of `docs/reference/` in sync with the code.

use std::path::Path;
use std::{env, fs};

/// Compares `generated` with the text between `<!-- begin generated: SECTION -->` and `<!-- end generated -->` in
/// `docs/reference/PAGE`. With `UPDATE_GOLDENFILES=1`, replaces that text instead.
///
/// # Panics
/// If the page or its markers are missing, or the section is out of date.
pub fn check(page: &str, section: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(page);
    let text = fs::read_to_string(&path).expect("the page exists");
    let begin = format!("<!-- begin generated: {section} -->");
    let end = "<!-- end generated -->";
    let (before, rest) = text.split_once(&begin).expect("the section has a begin marker");
    let (documented, after) = rest.split_once(end).expect("the section has an end marker");
    let documented = documented.trim();
    let generated = generated.trim();
    if documented == generated {
        return;
    }
    let difference = documented.lines().zip(generated.lines()).find(|(old, new)| old != new);
    assert!(
        env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1"),
        "{page} is out of date: run this test with UPDATE_GOLDENFILES=1. First changed line: {difference:#?}"
    );
    fs::write(&path, format!("{before}{begin}\n\n{generated}\n\n{end}{after}"))
        .expect("the page is writable");
}
