//! `quorate dev test`, with shell scripts as applications. `clients/conformance` runs it with the client libraries.

use std::path::Path;

use serde_json::Value;
use tempfile::TempDir;

use crate::cli::{BINARY, Cli};

fn cli_in(dir: &Path) -> Cli {
    let keys = dir.join("secret-keys");
    std::fs::write(&keys, "a2tra2tra2tra2tra2tra2tra2tra2tra2tra2tra2s=\n").unwrap();
    Cli::default().in_dir(dir).env("Q", BINARY).env("QUORATE_SECRET_KEYS", keys)
}

/// Tests a script in which `$Q` is the CLI, and asserts the exit code. Returns the results, and the HTML page followed by
/// the JUnit file.
async fn test(code: i32, flags: &str, script: &str) -> (Value, String) {
    let dir = TempDir::new().unwrap();
    let mut arguments = vec!["dev", "test", "--output=json"];
    arguments.extend(flags.split_whitespace().chain(["--", "sh", "-ec", script]));
    let results = cli_in(dir.path()).expect(code, &arguments[..]).await.json();
    let read = |name| std::fs::read_to_string(dir.path().join("quorate-test").join(name)).unwrap();
    (results, read("report.html") + &read("junit.xml"))
}

/// The requests of a timeline.
fn requests(timeline: &Value) -> Vec<&str> {
    timeline.as_array().unwrap().iter().map(|step| step["request"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn stale_read_fails_a_test_and_is_explained() {
    let script = r#"$Q put a/1 '<b>old'; $Q put a/1 new; sleep 0.3; [ "$($Q get a/1 --level stale)" = new ]"#;
    let (results, page) = test(1, "--fault lag", script).await;
    let finding = &results["findings"][0];
    assert_eq!(
        [&finding["kind"], &finding["prefix"], &finding["level"]],
        ["stale-read", "a/", "stale"],
        "{results}"
    );
    assert!(finding["age_max_ms"].as_u64() >= Some(300), "{finding}");
    let lasting = &results["lasting_outages"][0];
    assert_eq!([&lasting["side"], &lasting["level"]], ["the cut-off side", "linearizable"]);
    assert_eq!(lasting["served"], 0.0, "{results}");
    assert!(page.contains("&lt;b&gt;old") && !page.contains("<b>old"), "{page}");
}

/// Tests a program that reads at one level what it has written at another, and retries after errors.
async fn check_overlap(write: &str, read: &str) {
    let token = if read == "session" { "--token $(mktemp -up .)" } else { "" };
    let script = format!(
        r#"for value in old new; do until $Q put k $value --level {write}; do :; done; done
        until found=$($Q get k --level {read} {token}); do [ $? != 3 ] || break; done
        echo "$found" | grep -qx new"#
    );
    let overlaps = match write {
        "eventual:all,strict" => true,
        "eventual:quorum,strict" => read.ends_with(",strict"),
        "linearizable" => read.ends_with(",strict") || read == write,
        _ => false,
    };
    let flags = "--fault lag,split-brain,partition";
    let (results, _) = test(i32::from(!overlaps), flags, &script).await;
    let kinds = results["findings"].as_array().unwrap().iter().map(|it| &it["kind"]);
    let misses = kinds.filter(|kind| *kind == "stale-read").count();
    assert_eq!(misses == 0, overlaps, "{write}, then {read}: {results}");
}

#[tokio::test]
#[ignore = "timing: the read must follow the write within one fault"]
async fn read_at_a_sloppy_quorum_misses_a_linearizable_write() {
    check_overlap("linearizable", "eventual:quorum").await;
}

#[tokio::test]
#[ignore = "timing: the read must follow the write within one fault"]
async fn read_misses_a_write_on_the_minority_side_or_without_its_token() {
    check_overlap("eventual:quorum", "linearizable").await;
    check_overlap("linearizable", "session").await;
}

#[tokio::test]
#[ignore = "slow: 54 tests of a program"]
async fn each_pair_of_levels_fails_exactly_if_a_partition_separates_it() {
    let levels = [
        "linearizable",
        "eventual:all,strict",
        "eventual:quorum,strict",
        "eventual:all",
        "eventual:quorum",
        "eventual:one",
    ];
    for write in levels {
        for read in levels.into_iter().chain(["session", "bounded:5s", "stale"]) {
            check_overlap(write, read).await;
        }
    }
}

#[tokio::test]
async fn denied_finding_fails_a_command_that_succeeds() {
    let script = "for value in a b; do $Q put k $value --level eventual:one; done";
    let (results, _) = test(1, "--fault split-brain --deny unmerged-siblings", script).await;
    assert_eq!(results["findings"][0]["kind"], "unmerged-siblings", "{results}");
    assert_eq!(results["runs"][1]["failure"], Value::Null);
}

#[tokio::test]
async fn retried_write_passes_and_has_no_finding() {
    let (results, _) = test(0, "--fault lost-responses --runs 1", "$Q cas k v --absent").await;
    assert_eq!(results["runs"][1]["requests"], 2, "{results}");
    assert_eq!(results["findings"].as_array().unwrap().len(), 0, "{results}");
}

#[tokio::test]
async fn command_that_meets_no_fault_does_not_pass() {
    let (results, _) = test(2, "", "true").await;
    assert_eq!(results["outcome"], "inconclusive");
}

#[tokio::test]
async fn missing_coverage_is_named_and_fails_only_if_required() {
    let (flags, script) = ("--fault slow-writes,kill --runs 1", "$Q put a/1 v");
    let (results, _) = test(0, flags, script).await;
    let uncovered = serde_json::json!([{"pattern": "put a/*", "faults": ["kill"]}]);
    assert_eq!(results["coverage"]["uncovered"], uncovered, "{results}");
    let (_, files) = test(1, &format!("{flags} --require-coverage"), script).await;
    assert!(files.contains(">put a/*: kill</failure>"), "{files}");
}

#[tokio::test]
async fn exempt_prefix_is_not_denied() {
    let script = "for value in a b; do $Q put cache/k $value --level eventual:one; done";
    let flags = "--fault split-brain --deny unmerged-siblings --exempt unmerged-siblings=cache/";
    let (results, _) = test(0, flags, script).await;
    assert_eq!(results["findings"][0]["kind"], "unmerged-siblings", "{results}");
}

#[tokio::test]
async fn failure_without_a_finding_shows_its_requests_and_output() {
    let script = r#"[ -z "$($Q scan '')" ]; $Q put a/1 v; $Q scan a/; echo "<the end>"; false"#;
    let (results, files) = test(1, "", script).await;
    assert_eq!(requests(&results["requests_around_failure"]), ["scan", "put a/1 = v", "scan a/"]);
    assert_eq!(files.matches("\n&lt;the end&gt;").count(), 2, "{files}");
}

#[tokio::test]
async fn signal_reaches_the_command_while_its_cluster_runs() {
    let dir = TempDir::new().unwrap();
    let script = "trap '$Q put k v && touch cleaned; exit' INT; kill -INT $PPID; while :; do sleep 0.1; done";
    cli_in(dir.path()).expect(2, &["dev", "test", "--", "sh", "-c", script][..]).await;
    assert!(dir.path().join("cleaned").exists());
}

#[tokio::test]
#[ignore = "needs curl"]
async fn etcd_client_gets_a_stale_read_and_a_remedy_in_its_api() {
    // The key is `k`, and the values are `1` and `2`.
    let script = r#"call() { curl -sf "$ETCDCTL_ENDPOINTS/v3/kv/$1" -d "{\"key\": \"aw==\", $2}"; }
        call put '"value": "MQ=="'; call put '"value": "Mg=="'
        call range '"serializable": true' | grep Mg=="#;
    let (results, _) = test(1, "--fault lag", script).await;
    let finding = &results["findings"][0];
    assert_eq!(requests(&finding["timeline"]), ["put k = 1", "put k = 2", "range k"], "{results}");
    assert!(finding["remedy"].as_str().unwrap().contains("`serializable`"), "{finding}");
    let probe = &results["probes"][0];
    assert_eq!((&probe["level"], &probe["served"]), (&"linearizable".into(), &probe["sent"]));
}

#[tokio::test]
#[ignore = "extended: real time"]
async fn secrets_are_masked() {
    let script = "$Q config secret mark db/; for n in 1 2; do $Q put db/password hunter$n; done
        $Q get db/password --level stale; echo hunter$n";
    let (results, page) = test(1, "--fault lag --deny stale-read", script).await;
    let timeline = results["findings"][0]["timeline"].to_string();
    assert!(timeline.contains("(secret)") && !timeline.contains("hunter"), "{results}");
    assert!(!page.contains("hunter"), "{page}");
}
