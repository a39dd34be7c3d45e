//! The operations that findings cite, and the evidence that a verdict needs.

use std::path::Path;

use quorate_jepsen::Evidence;
use quorate_jepsen::history::operations;

use crate::models::{report, sequence};

/// A sequential history of `FUNCTION VALUE` operations, separated by commas.
fn history(text: &str) -> String {
    let events = text.split(", ").map(|operation| {
        let (f, value) = operation.split_once(' ').expect("a function and a value");
        let value = format!(":value {value}");
        sequence(&[(0, f, if f == "read" { "" } else { &value }, &value)])
    });
    events.collect()
}

/// The operations that the first finding cites, in the same notation.
fn cited(model: &str, text: &str) -> String {
    let all: Vec<&str> = text.split(", ").collect();
    let report = report(model, "", &history(text));
    let cited = report.findings[0].operations.iter();
    let cited = cited.map(|location| all[location.lines().0 as usize / 2]);
    cited.collect::<Vec<_>>().join(", ")
}

#[test]
fn stale_read_is_reduced_to_three_operations() {
    let chain = (1..100).map(|old| format!("read {old}, cas [{old} {}], ", old + 1));
    let text = format!("write 1, {}write 500, read 7", chain.collect::<String>());
    assert_eq!(cited("cas-register", &text), "cas [6 7], write 500, read 7");
}

#[test]
fn reduction_keeps_every_write_of_an_observed_value() {
    let text = "write 1, cas [1 2], write 1, write 3, read 1, write 4";
    assert_eq!(cited("cas-register", text), "write 1, write 1, write 3, read 1");
}

#[test]
fn findings_cite_their_operations() {
    let set = "add 1, add 2, read [1 2], add 3, read [1 3]";
    assert_eq!(cited("set-full", set), "add 2, read [1 2], read [1 3]");
    assert_eq!(cited("counter", "add 1, add 2, read 1, add 3"), "add 2, read 1");
    let bank = "read {0 1 1 1}, read {0 2 1 0}, read {0 2 1 1}";
    assert_eq!(cited("bank", bank), "read {0 1 1 1}, read {0 2 1 1}");
    let lists = "txn [[:append 1 1]], txn [[:r 1 []]], txn [[:r 1 [1]]]";
    assert_eq!(cited("list-append", lists), "txn [[:append 1 1]], txn [[:r 1 []]]");
}

#[test]
fn history_without_successful_reads_or_writes_lacks_evidence() {
    let gap = |succeeded: &str, failed: &str, count| {
        let text = history(succeeded) + &history(failed).replace(":ok", ":fail").repeat(count);
        let mut evidence = Evidence::default();
        for operation in operations(text.as_bytes(), Path::new("history.edn")) {
            evidence.add(&operation.expect("a valid history"));
        }
        evidence.gap().unwrap_or_default()
    };
    assert_eq!(gap("read nil", "write 1", 10), "none of 10 writes succeeded");
    assert_eq!(gap("txn [[:w 1 1]]", "txn [[:r 1 nil]]", 10), "none of 10 reads succeeded");
    assert_eq!(gap("read nil", "write 1", 1), "");
    assert_eq!(gap("write 2, read 2", "write 1", 10), "");
    assert!(Evidence::default().gap().is_some());
}
