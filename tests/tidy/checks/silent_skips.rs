//! No test announces a skip and then passes: the harness hides the output of passing tests.

use crate::repository::{lines_of, report, text_files, words};

/// Whether a line contains the skip marker as a whole word.
fn announces_skip(line: &str) -> bool {
    words(line).any(|word| word == "SKIPPED")
}

#[test]
fn no_test_skips_silently() {
    let code = text_files().filter(|(path, _)| !path.ends_with(".md") && path != file!());
    report(
        "mark the test `#[ignore = \"needs …\"]` and make it fail if the prerequisite is missing",
        lines_of(code, announces_skip),
    );
}

#[test]
fn a_printed_skip_is_rejected() {
    assert!(announces_skip(r#"eprintln!("SKIPPED: no etcd");"#));
    assert!(announces_skip("echo SKIPPED; exit 0"));
    assert!(!announces_skip("const SKIPPED_MIN: u64 = 32;"));
}
