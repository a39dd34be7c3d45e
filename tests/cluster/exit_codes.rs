//! A command that fails after it has written exits with 6, and any other keeps the code of its error.

use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_failure_after_a_write_exits_with_6() {
    let cluster = Cluster::start(1).await;
    std::fs::write(cluster.dir().join("half.jsonl"), "{\"key\":\"k\",\"value\":\"v\"}\ninvalid\n")
        .unwrap();
    // Every command fails, at the latest when it prints its result.
    for (code, arguments) in [
        (6, &["put", "a", "1"][..]),
        (1, &["get", "a"]),
        (6, &["put", "a", "2", "--token", "missing/token"]),
        (6, &["delete", "a", ""]),
        (2, &["delete", "a", ""]),
        (6, &["import", "half.jsonl"]),
        (6, &["lease", "grant", "30"]),
        (6, &["keyspace", "create", "new"]),
        (4, &["keyspace", "create", "new"]),
        (6, &["keyspace", "alter", "new", "--history", "1h"]),
        (1, &["keyspace", "list"]),
    ] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut command = cluster.command(arguments);
        command.current_dir(cluster.dir()).stdout(full).stderr(std::process::Stdio::piped());
        let output = command.spawn().unwrap().wait_with_output().await.unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    }

    // A reader that has gone, such as `head`, does not hide a failure.
    std::fs::write(cluster.dir().join("invalid.jsonl"), "invalid\n".repeat(1000)).unwrap();
    let (_, closed) = std::io::pipe().unwrap();
    let mut command = cluster.command("import invalid.jsonl");
    command.current_dir(cluster.dir()).stdout(closed).stderr(std::process::Stdio::piped());
    let output = command.spawn().unwrap().wait_with_output().await.unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("999 more failed"), "{output:?}");

    // Nor does it end a command before its change.
    std::fs::write(cluster.dir().join("app.json"), r#"{"port": 1}"#).unwrap();
    let (_, closed) = std::io::pipe().unwrap();
    let mut command = cluster.command("config apply app app.json --yes");
    let status = command.current_dir(cluster.dir()).stdout(closed).status().await.unwrap();
    assert!(status.success());
    cluster.expect(0, "get app/port").await;
}
