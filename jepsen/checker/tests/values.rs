//! The contents of histories: values of any size and type, named clients, and keys. Each model must
//! distinguish a correct history from a minimally incorrect one.

use std::path::Path;

use quorate_jepsen::history::operations;
use quorate_jepsen::{Budget, CheckError, Model, Options, Report, Verdict, check};

fn check_file(model: &str, file: &str, text: &str) -> Result<Report, CheckError> {
    let model: Model = model.parse().expect("a model");
    let stream = operations(text.as_bytes(), Path::new(file));
    check(stream, model, &Options::default(), &mut Budget::unbounded())
}

/// Asserts that a history gets this verdict.
fn expect(model: &str, file: &str, text: &str, expected: Verdict) {
    let report = check_file(model, file, text);
    let report = report.unwrap_or_else(|error| panic!("{model}: {text}\n{error:?}"));
    assert_eq!(report.verdict, expected, "{text}\n{}", report.to_text(model));
}

/// Asserts that a history is rejected at `line` with a message that contains `reason`.
fn assert_rejected(model: &str, text: &str, line: u64, reason: &str) {
    let (found, problem) = match check_file(model, "h", text) {
        Ok(report) => panic!("{model} is {}: {text}", report.verdict),
        Err(CheckError::Read(error)) => (error.line, error.problem.to_string()),
        Err(CheckError::Misfit(misfit)) => (misfit.line, misfit.reason),
        Err(other) => panic!("{other:?}"),
    };
    assert!(problem.contains(reason), "expected `{reason}`, found `{problem}` for {text}");
    assert_eq!(found, line, "{problem}: {text}");
}

/// Builds an EDN history with one event per line.
fn edn(events: &[(&str, &str, &str)]) -> String {
    let lines = events.iter().map(|(kind, f, rest)| {
        let process = if rest.contains(":process") { "" } else { ":process 0" };
        format!("{{{process} :type :{kind} :f :{f} {rest}}}\n")
    });
    lines.collect()
}

fn value(value: &str) -> String {
    format!(":value {value}")
}

/// Builds register, set and list histories that write one value and read another.
fn write_then_read(written: &str, read: &str) -> [(&'static str, String); 3] {
    let [put, seen] = [written, read].map(value);
    let [lists, list] =
        [format!(":value [[:append 1 {written}]]"), format!(":value [[:r 1 [{read}]]]")];
    [
        (
            "cas-register",
            edn(&[
                ("invoke", "write", &put),
                ("ok", "write", &put),
                ("invoke", "read", ""),
                ("ok", "read", &seen),
            ]),
        ),
        (
            "set",
            edn(&[
                ("invoke", "add", &put),
                ("ok", "add", &put),
                ("invoke", "read", ""),
                ("ok", "read", &format!(":value #{{{read}}}")),
            ]),
        ),
        (
            "list-append",
            edn(&[
                ("invoke", "txn", &lists),
                ("ok", "txn", &lists),
                ("invoke", "txn", ":value [[:r 1 nil]]"),
                ("ok", "txn", &list),
            ]),
        ),
    ]
}

#[test]
fn equivalent_values_are_equal() {
    for (written, read) in [
        ("9223372036854775808", "9223372036854775808N"),
        ("100000000000000000001", "100000000000000000001"),
        ("-9223372036854775809", "-9223372036854775809"),
        ("1.50", "1.5M"),
        ("1e3", "1000"),
        ("1/3", "1/3"),
        ("\"a b\"", "\"a\\u0020b\""),
        (":a/b", ":a/b"),
        ("[1 [2 nil]]", "(1, [2 nil])"),
        ("{:a 1 :b 2}", "{:b 2, :a 1}"),
        ("#{1 2 3}", "#{3 1 2}"),
        ("#:a{:b 1}", "{:a/b 1}"),
        ("#uuid \"c0\"", "#uuid \"c0\""),
        ("^{:line 3} [1]", "[1 #_2]"),
        ("true", "true"),
        ("##Inf", "##Inf"),
    ] {
        for (model, history) in write_then_read(written, read) {
            expect(model, "h.edn", &history, Verdict::Valid);
        }
    }
}

#[test]
fn nearly_equal_values_differ() {
    for (written, read) in [
        ("9223372036854775808", "9223372036854775809"),
        ("100000000000000000001", "100000000000000000002"),
        ("-9223372036854775809", "-9223372036854775810"),
        ("0.1", "0.10000000000000000001"),
        ("1/3", "0.3333333333333333"),
        ("4", "\"4\""),
        ("\"nil\"", "nil"),
        (":a", "\"a\""),
        ("[1 2]", "[2 1]"),
        ("{:a 1}", "{:a 2}"),
        ("#inst \"2026-01-02\"", "\"2026-01-02\""),
        ("true", "\"true\""),
    ] {
        for (model, history) in write_then_read(written, read) {
            // A list element that was never appended may come from a writer outside the history.
            if model != "list-append" {
                expect(model, "h.edn", &history, Verdict::Invalid);
            }
        }
    }
}

#[test]
fn incomparable_values_are_rejected() {
    for (value, reason) in [
        ("#{1 2 ...}", "truncated when"),
        ("##NaN", "NaN is not equal"),
        ("#object[java.util.Date 0x1f \"x\"]", "address"),
        ("#<Object java.lang.Object@1f>", "address"),
        ("[1 #]", "truncated when"),
    ] {
        assert_rejected("cas-register", &write_then_read(value, value)[0].1, 1, reason);
    }
    // Such values are harmless outside the values that clients wrote or read.
    let history = "{:process :nemesis :type :info :f :start :value #<Node n1>}\n\
                   {:process 0 :type :invoke :f :read}\n\
                   {:process 0 :type :info :f :read :value ##NaN :error #object[E 0x1 \"e\"]}\n";
    expect("cas-register", "h", history, Verdict::Valid);
}

#[test]
fn named_processes_are_clients() {
    for (writer, reader) in [
        ("\"client-1\"", "\"client-2\""),
        (":a", ":b"),
        ("\"0b5d1c9e-6f0a-4f8e-9d53-0c0ffee00001\"", "\"0b5d1c9e-6f0a-4f8e-9d53-0c0ffee00002\""),
        ("99999999999999999999", "99999999999999999998"),
        ("[1 2]", "[1 3]"),
    ] {
        let history = |read: i64| {
            edn(&[
                ("invoke", "write", &format!(":process {writer} :value 4")),
                ("invoke", "read", &format!(":process {reader}")),
                ("ok", "write", &format!(":process {writer} :value 4")),
                ("ok", "read", &format!(":process {reader} :value {read}")),
            ])
        };
        expect("cas-register", "h", &history(4), Verdict::Valid);
        expect("cas-register", "h", &history(7), Verdict::Invalid);
    }
    let report = check_file(
        "cas-register",
        "h",
        &write_then_read("4", "7")[0]
            .1
            .replace(":process 0", ":process \"a client with quite a long name\""),
    );
    let text = report.expect("a report").to_text("cas-register");
    assert!(text.contains("process a client w… long name, lines 3–4"), "{text}");
}

#[test]
fn misnamed_nemesis_is_rejected() {
    let history = "{:process \"monkey\" :type :info :f :kill}\n";
    assert_rejected("cas-register", history, 1, "must be named `nemesis`");
}

#[test]
fn keyed_objects_are_checked_per_key() {
    let two = |second: i64| {
        edn(&[
            ("invoke", "write", ":key :x :value 1"),
            ("ok", "write", ":key :x :value 1"),
            ("invoke", "write", ":key :y :value 2"),
            ("ok", "write", ":key :y :value 2"),
            ("invoke", "read", ":key :x"),
            ("ok", "read", &format!(":key :x :value {second}")),
        ])
    };
    expect("cas-register", "h", &two(1), Verdict::Valid);
    expect("cas-register", "h", &two(2), Verdict::Invalid);
    let locks = edn(&[
        ("invoke", "acquire", ":key :a"),
        ("ok", "acquire", ":key :a"),
        ("invoke", "acquire", ":key :b"),
        ("ok", "acquire", ":key :b"),
    ]);
    expect("mutex", "h", &locks, Verdict::Valid);
    assert_rejected("mutex", &locks.replace(":key", ":value"), 3, "move them to the `key` field");
    assert_rejected("cas-register", &two(1).replacen(":key :x", "", 2), 3, "line 1");
    let other = two(1).replacen(":ok :f :write :key :x", ":ok :f :write :key :y", 1);
    assert_rejected("cas-register", &other, 2, "completes key");
}

#[test]
fn key_value_pairs_require_independent() {
    let write = ":value [:x 1]";
    let read = edn(&[
        ("invoke", "write", write),
        ("ok", "write", write),
        ("invoke", "read", ":value [:y nil]"),
        ("ok", "read", ":value [:y nil]"),
        ("invoke", "read", ":value [:x nil]"),
        ("ok", "read", ":value [:x 1]"),
    ]);
    assert_rejected("cas-register", &read, 3, "--independent");
    let cas = edn(&[("invoke", "cas", ":value [:x [1 2]]"), ("ok", "cas", ":value [:x [1 2]]")]);
    assert_rejected("cas-register", &cas, 1, "--independent");
}

#[test]
fn completions_must_match_invocations() {
    let written = |answer: &str| {
        edn(&[
            ("invoke", "write", ":value 4"),
            ("ok", "write", answer),
            ("invoke", "read", ""),
            ("ok", "read", ":value 4"),
        ])
    };
    expect("cas-register", "h", &written(""), Verdict::Valid);
    assert_rejected("cas-register", &written(":value \"OK\""), 1, "completed with");
    let cas = edn(&[("invoke", "cas", ":value [nil 4]"), ("ok", "cas", ":value false")]);
    assert_rejected("cas-register", &cas, 1, "completed with");
    let transaction = |answer: &str| {
        edn(&[("invoke", "txn", ":value [[:append 1 2] [:r 1 nil]]"), ("ok", "txn", answer)])
    };
    let right = transaction(":value [[:append 1 2] [:r 1 [2]]]");
    expect("list-append", "h", &right, Verdict::Valid);
    assert_rejected("list-append", &transaction(""), 1, "results are unknown");
    assert_rejected(
        "list-append",
        &transaction(":value [[:append 1 3] [:r 1 [3]]]"),
        1,
        "different steps",
    );
}

#[test]
fn misnamed_fields_are_rejected() {
    let json = |fields: &str| {
        format!(
            "{{\"process\":0,\"type\":\"invoke\",\"f\":\"read\"}}\n\
             {{\"process\":0,\"type\":\"ok\",\"f\":\"read\",{fields}}}\n"
        )
    };
    assert_rejected("cas-register", &json("\"result\":7"), 2, "rename it to `value`");
    assert_rejected("cas-register", &json("\"k\":\"x\",\"value\":7"), 2, "rename it to `key`");
    assert_rejected("cas-register", &json("\"value\":7,\"value\":8"), 2, "twice");
    assert_rejected("cas-register", &json("\"value\":7,\"Value\":8"), 2, "twice");
    expect("cas-register", "h", &json("\"VALUE\":7"), Verdict::Invalid);
    expect("cas-register", "h", &json("\"value\":null,\"node\":1"), Verdict::Valid);
}

#[test]
fn adds_after_the_final_read_are_not_lost() {
    let history = |read: &str| {
        edn(&[
            ("invoke", "add", ":value 1"),
            ("invoke", "read", ":process 1"),
            ("ok", "add", ":value 1"),
            ("ok", "read", &format!(":process 1 :value {read}")),
            ("invoke", "add", ":value 2"),
            ("ok", "add", ":value 2"),
        ])
    };
    expect("set", "h", &history("[]"), Verdict::Valid);
    expect("set", "h", &history("[1]"), Verdict::Valid);
    expect("set", "h", &history("[1 2]"), Verdict::Invalid);
    expect("set-full", "h", &history("[1 2]"), Verdict::Invalid);
}

#[test]
fn oversized_integers_are_rejected() {
    let history = edn(&[("invoke", "add", ":value 9223372036854775808")]);
    assert_rejected("counter", &history, 1, "9223372036854775808");
    let history = edn(&[("invoke", "read", ""), ("ok", "read", ":value {0 9223372036854775808}")]);
    assert_rejected("bank", &history, 1, "9223372036854775808");
}
