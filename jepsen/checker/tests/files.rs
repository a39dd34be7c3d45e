//! Parsing of history files. An invalid file is rejected with a line number and a reason.

use std::path::Path;

use quorate_jepsen::history::{ReadStats, operations};
use quorate_jepsen::{Budget, CheckError, Model, Options, Verdict, check};

fn check_file(name: &str, bytes: &[u8]) -> Result<Verdict, CheckError> {
    let stream = operations(bytes, Path::new(name));
    let options = Options::default();
    check(stream, Model::CasRegister, &options, &mut Budget::unbounded())
        .map(|report| report.verdict)
}

/// Asserts that a file is rejected at `line` with a message that contains `reason`.
fn assert_rejected(name: &str, bytes: impl AsRef<[u8]>, line: u64, reason: &str) {
    let bytes = bytes.as_ref();
    let shown = String::from_utf8_lossy(bytes);
    let (found, problem) = match check_file(name, bytes) {
        Ok(verdict) => panic!("{name} is {verdict}: {shown}"),
        Err(CheckError::Read(error)) => (error.line, error.problem.to_string()),
        Err(CheckError::Misfit(misfit)) => (misfit.line, misfit.reason),
        Err(other) => panic!("{other:?}"),
    };
    assert!(problem.contains(reason), "expected `{reason}`, found `{problem}` for {shown}");
    assert_eq!(found, line, "{problem}: {shown}");
}

const INVOKE: &str = "{:process 0 :type :invoke :f :write :value 1}\n";
const OK: &str = "{:process 0 :type :ok :f :write :value 1}\n";

#[test]
fn a_levels_history_with_a_retired_field_is_read() {
    let call = r#"{"operation":"get","start_ns":1,"end_ns":2,"before_upgrade":false}"#;
    let event = |kind| format!(r#"{{"process":0,"type":"{kind}","f":"get","value":{call}}}"#);
    let history = ["invoke", "ok"].map(event).join("\n");
    let stream = operations(history.as_bytes(), Path::new("h.jsonl"));
    let report = check(stream, Model::Levels, &Options::default(), &mut Budget::unbounded());
    assert!(report.is_ok(), "{:?}", report.err());
}

#[test]
fn all_formats_are_read() {
    let json = r#"{"process":0,"type":"invoke","f":"write","value":1,"time":5,"index":0}
{"process":0,"type":"ok","f":"write","value":1,"time":6,"index":1}"#;
    let array = format!("[{}]", json.replace('\n', ",\n"));
    let log = "INFO  jepsen.util - 0\t:invoke\t:write\t1\nINFO  jepsen.util - 0 :ok :write 1\n";
    let edn = format!("; a comment\n[{INVOKE} #_ignored {OK}]");
    for (name, text) in [
        ("h.edn", edn.as_str()),
        ("h.jsonl", json),
        ("h.json", &array),
        ("h.log", log),
        ("h", json),
        ("h", &array),
        ("h", log),
        ("h.txt", &format!("{INVOKE}{OK}")),
    ] {
        let verdict =
            check_file(name, text.as_bytes()).unwrap_or_else(|error| panic!("{name}: {error:?}"));
        assert_eq!(verdict, Verdict::Valid, "{name}");
    }
}

/// Covers the logger prefixes that Jepsen has used since 2014.
#[test]
fn logs_of_all_jepsen_versions_are_parsed() {
    let events = [
        ":nemesis\t:info\t:start\t\"halves {:n1 #{:n2}}\"",
        "0\t:invoke\t:write\t4",
        "0\t:ok\t:write\t4",
        "1\t:invoke\t:read\tnil",
        "1\t:ok\t:read\t5",
        "2\t:invoke\t:cas\t[4 3]",
        "2\t:info\t:cas\t:timed-out",
        "3\t:invoke\t:write\t6",
        "3\t:info\t:write\t6\tUnable to connect (\"n1",
    ];
    for (name, prefix) in [
        ("console.txt", "INFO  jepsen.util - "),
        ("h.log", "INFO [2017-01-02 10:00:00,001] jepsen worker 0 - jepsen.util "),
        ("h.log", "INFO [2017-01-02 10:00:00,001] jepsen worker 0 - jepsen.util\n"),
        ("h", "INFO\t[jepsen worker 0] jepsen.util: "),
        ("jepsen.log", "2026-01-02 10:00:00,001{GMT}\tINFO\t[jepsen worker 0] jepsen.print: "),
        ("history.txt", ""),
    ] {
        for end in ["\n", "\r\n", "\r"] {
            let lines = events.iter().map(|event| format!("{prefix}{event}{end}"));
            let wrong: String = lines.collect();
            let right = wrong.replace(":read\t5", ":read\t4");
            let [wrong, right] = [wrong, right].map(|text| check_file(name, text.as_bytes()));
            assert_eq!(wrong.expect(prefix), Verdict::Invalid, "{prefix}");
            assert_eq!(right.expect(prefix), Verdict::Valid, "{prefix}");
        }
    }
}

#[test]
fn non_event_log_lines_are_counted() {
    let text = "2026-01-02 10:00:00,001{GMT}\tINFO\t[main] jepsen.core: Command line:\n\
                lein run test\n\
                INFO  jepsen.os - :n1 set up\n\
                INFO  jepsen.util - 0\t:invoke\t:read\tnil\n\
                :depth 2 :width 2\n\
                INFO  jepsen.util - :nemesis\t:info\t:start\tnil\n\
                {:valid? true, :op {:process 0, :type :ok, :f :read}}\n";
    let mut stream = operations(text.as_bytes(), Path::new("jepsen.log"));
    assert_eq!(stream.by_ref().filter_map(Result::ok).count(), 1);
    let expected = ReadStats { events: 2, nemesis_events: 1, open_operations: 1, other_lines: 5 };
    assert_eq!(stream.stats(), expected);
    assert_rejected("jepsen.log", "INFO jepsen.util - 3\t:inv", 1, "`type` must be");
    assert_rejected("h.log", "0\t:ok\t:read\t[1\n", 1, "truncated");
    assert_rejected("h.log", "0 :ok :read 4 1 :ok :read 5\n", 1, "two lines");
}

#[test]
fn format_is_detected_from_content() {
    let json = "{\"process\":0,\"type\":\"invoke\",\"f\":\"read\"}\n\
                {\"process\":0,\"type\":\"ok\",\"f\":\"read\",\"value\":null}\n";
    let edn = "; a comment\n#jepsen.history.Op{:process 0, :type :invoke, :f :read, :value nil}\n\
               #jepsen.history.Op{:process 0, :type :ok, :f :read, :value nil}\n#_{:process 7}\n";
    let logged = "{\"level\":\"INFO\",\"logger_name\":\"jepsen.core\",\"message\":\"Running\"}\n\
                  {\"level\":\"INFO\",\"logger_name\":\"jepsen.util\",\
                  \"message\":\"0\\t:invoke\\t:read\\tnil\"}\n";
    for name in ["h.edn", "h.json", "h.log", "h.txt", "h"] {
        for text in [json, edn, &format!("[{edn}]"), logged] {
            let verdict = check_file(name, text.as_bytes());
            let verdict = verdict.unwrap_or_else(|error| panic!("{name}: {error:?}\n{text}"));
            assert_eq!(verdict, Verdict::Valid, "{name}: {text}");
        }
    }
}

#[test]
fn binary_files_are_rejected_with_advice() {
    assert_rejected("h.edn.gz", b"\x1f\x8b\x08\0", 1, "gunzip");
    assert_rejected("test.jepsen", b"JEPSEN\0\0", 1, "history.edn");
}

#[test]
fn empty_files_are_rejected() {
    for name in ["h.edn", "h.json", "h.jsonl", "h.log", "h"] {
        assert_rejected(name, "", 1, "empty");
        assert_rejected(name, "\n\n", 3, "empty");
    }
    assert_rejected("h.edn", "[]", 1, "empty");
    assert_rejected("h.json", "[]", 1, "empty");
}

#[test]
fn truncated_files_report_the_line() {
    assert_rejected("h.edn", format!("{INVOKE}{{:process 0 :type"), 2, "truncated");
    assert_rejected("h.edn", format!("[{INVOKE}{OK}"), 3, "truncated");
    assert_rejected("h.json", r#"{"process":0,"type":"inv"#, 1, "truncated");
    assert_rejected("h.json", r#"[{"process":0,"type":"invoke"}"#, 1, "truncated");
    assert_rejected("h.edn", "{:process 0 :error \"never ends", 1, "truncated");
}

#[test]
fn interleaved_lines_are_rejected() {
    assert_rejected(
        "h.jsonl",
        "{\"process\":0,\"type\":\"inv{\"process\":1}\noke\"}",
        1,
        "unexpected character",
    );
    assert_rejected("h.edn", "{:process 0 :type {:process 1 :type :invoke}}", 1, "`type` must be");
    assert_rejected(
        "h.log",
        "INFO  jepsen.util - 0 :invINFO  jepsen.util - 1 :invoke :read nil\n",
        1,
        "`type` must be",
    );
}

#[test]
fn invalid_utf8_is_rejected() {
    assert_rejected(
        "h.edn",
        [INVOKE.as_bytes(), b"{:process 0 :type :ok :value \"\xff\"}"].concat(),
        2,
        "UTF-8",
    );
    assert_rejected("h.json", b"{\"process\":\"\xc3\x28\"}", 1, "UTF-8");
    assert_rejected("h.log", b"INFO \xff", 1, "UTF-8");
}

#[test]
fn non_history_files_are_rejected() {
    assert_rejected("h.json", "hello", 1, "not valid JSON");
    assert_rejected("h.edn", "hello world", 1, "expected an event map");
    assert_rejected("h.log", "GET / HTTP/1.1", 1, "expected: INFO");
    assert_rejected("h.json", "{\"a\":1}", 1, "has no `type`");
    assert_rejected("h.edn", "\u{1}\u{2}[", 1, "expected an event map");
    assert_rejected("h.edn", "[".repeat(1000), 1, "too deep");
    assert_rejected("h.json", format!("[{}", "[".repeat(1000)), 1, "too deep");
}

#[test]
fn completions_need_an_invocation() {
    assert_rejected("h.edn", OK, 1, "without an invocation");
    assert_rejected("h.edn", format!("{INVOKE}{OK}{OK}"), 3, "twice");
    assert_rejected("h.edn", format!("{INVOKE}{INVOKE}"), 2, "is still pending");
    let other = OK.replace(":write", ":read");
    assert_rejected("h.edn", format!("{INVOKE}{other}"), 2, "but line 1 invoked `write`");
}

#[test]
fn events_must_be_in_time_order() {
    let event = |kind: &str, process: u32, time: i64| {
        format!("{{:process {process} :type :{kind} :f :read :time {time}}}\n")
    };
    let second = 1_000_000_000;
    let own = event("invoke", 0, 10) + &event("ok", 0, 9);
    assert_rejected("h.edn", own, 2, "out of time order");
    let far = event("invoke", 0, 5 * second) + &event("invoke", 1, second);
    assert_rejected("h.edn", far, 2, "out of time order");
    let near = event("invoke", 0, 5 * second) + &event("invoke", 1, 5 * second - 9);
    assert!(
        check_file("h.edn", near.as_bytes()).is_ok(),
        "adjacent events may be slightly out of order"
    );
    let client = |process| event("invoke", process, 10) + &event("ok", process, 20);
    let joined = client(0) + &event("invoke", 0, 30) + &event("ok", 0, 40) + &client(1);
    assert_rejected("h.edn", joined, 6, "sort the events by `time`");
    let index =
        "{:index 4 :process 0 :type :invoke :f :read}\n{:index 4 :process 0 :type :ok :f :read}";
    assert_rejected("h.edn", index, 2, "index 4 follows index 4");
}

#[test]
fn operations_must_fit_the_model() {
    assert_rejected(
        "h.edn",
        INVOKE.replace("write", "transfer"),
        1,
        "expected one of: read, write, delete, cas",
    );
    assert_rejected("h.edn", INVOKE.replace("write", "cas"), 1, "[OLD NEW]");
}

#[test]
fn expired_deadline_gives_unknown_verdict() {
    let stream = operations(INVOKE.as_bytes(), Path::new("h.edn"));
    let mut budget = Budget::new(&|| true, usize::MAX);
    let report = check(stream, Model::ListAppend, &Options::default(), &mut budget);
    assert!(matches!(report, Err(CheckError::Misfit(_))), "a write is not a transaction");
    let text = "{:process 0 :type :invoke :f :txn :value [[:append :x 1]]}";
    let stream = operations(text.as_bytes(), Path::new("h.edn"));
    let report =
        check(stream, Model::ListAppend, &Options::default(), &mut budget).expect("a report");
    assert_eq!(report.verdict, Verdict::Unknown);
}
