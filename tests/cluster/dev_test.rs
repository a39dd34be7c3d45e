//! `quorate dev test`, with shell scripts as applications. `clients/conformance` runs it with the client libraries.

use serde_json::Value;
use tempfile::TempDir;

use crate::cli::{BINARY, Cli};

/// Tests a script in which `$Q` is the CLI, and asserts the exit code. Returns the results and the HTML page.
async fn test(code: i32, flags: &str, script: &str) -> (Value, String) {
    let dir = TempDir::new().unwrap();
    let keys = dir.path().join("secret-keys");
    std::fs::write(&keys, "a2tra2tra2tra2tra2tra2tra2tra2tra2tra2tra2s=\n").unwrap();
    let cli = Cli::default().in_dir(dir.path()).env("Q", BINARY).env("QUORATE_SECRET_KEYS", keys);
    let mut arguments = vec!["dev", "test", "--output=json"];
    arguments.extend(flags.split_whitespace().chain(["--", "sh", "-ec", script]));
    let results = cli.expect(code, &arguments[..]).await.json();
    (results, std::fs::read_to_string(dir.path().join("quorate-test/report.html")).unwrap())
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
    assert!(page.contains("&lt;b&gt;old") && !page.contains("<b>old"), "{page}");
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
#[ignore = "slow"]
async fn secrets_are_masked() {
    let script = "$Q config secret mark db/; for n in 1 2; do $Q put db/password hunter$n; done
        $Q get db/password --level stale";
    let (results, page) = test(1, "--fault lag --deny stale-read", script).await;
    let timeline = results["findings"][0]["timeline"].to_string();
    assert!(timeline.contains("(secret)") && !timeline.contains("hunter"), "{results}");
    assert!(!page.contains("hunter1"), "{page}");
}
