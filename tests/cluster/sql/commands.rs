//! `quorate sql` in scripts: exit codes, files, limits, and every kind of keyspace.

use quorate_sql::Cell;
use serde_json::json;

use super::{run_query, session};
use crate::cli::expect_success;
use crate::harness::{Cluster, write_at};

const LOW_MEMORY_FLAG: &str = "--memory-max-bytes=67108864";
const NUMBERS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_queries_are_rejected_with_specific_errors() {
    let cluster = Cluster::start(1).await;
    let file = cluster.dir().join("stolen");
    for (code, query, expected) in [
        (3, "SELECT * FROM nowhere".to_owned(), "SHOW TABLES"),
        (2, "SELECT \"nmae\" FROM default".to_owned(), "no such column"),
        (2, "SELEKT 1".to_owned(), "SELEKT"),
        (2, "SELECT 'open".to_owned(), "not closed"),
        (2, "SELECT ?".to_owned(), "$1"),
        (2, "SET level = 'eventual:all,memory'".to_owned(), "memory"),
        (2, "WITH a AS (SELECT 1) DELETE FROM default".to_owned(), "may not be modified"),
        (2, "WITH a AS (SELECT 1) DELETE FROM pg_class".to_owned(), "read-only"),
        (2, format!("VACUUM INTO '{}'", file.display()), "not supported"),
        (2, format!("SELECT load_extension('{}')", file.display()), "not authorized"),
    ] {
        let ran = cluster.expect(code, &["sql", &query]).await;
        assert!(ran.stderr.contains(expected), "{query}: {ran:?}");
    }
    assert!(!file.exists());
    cluster.expect(2, "scan --output csv").await;
    cluster.expect_stderr(2, "sql --listen 0.0.0.0:5432", "no TLS").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sort_spills_to_disk_and_query_over_memory_limit_is_aborted() {
    let cluster = Cluster::start(1).await;
    // 100 MB each.
    let rows = format!("{NUMBERS} SELECT i, zeroblob(50000) || i AS wide FROM n");
    let sort = format!("SELECT count(wide) AS n FROM ({rows} ORDER BY -i LIMIT -1)");
    let sorted = cluster.expect(0, &["sql", LOW_MEMORY_FLAG, &sort, "-o", "json"]).await;
    assert_eq!(sorted.json(), json!({"n": 2000}));
    let oversized_query =
        format!("{NUMBERS} SELECT length(group_concat(hex(zeroblob(25000)))) FROM n");
    cluster
        .expect_stderr(1, &["sql", LOW_MEMORY_FLAG, &oversized_query], "--memory-max-bytes")
        .await;
    cluster.expect(0, "put goes on").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_is_read_in_utf8_and_utf16() {
    let cluster = Cluster::start(1).await;
    let script = "-- é\r\nSET level = stale;\r\nSELECT 'é' AS e;\r\n";
    let wide: Vec<u8> =
        format!("\u{feff}{script}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [script.into(), format!("\u{feff}{script}").into_bytes(), wide] {
        let ran = cluster.run_with_stdin("sql -o csv", &saved).await;
        assert_eq!(ran.text(), "e\né", "{ran:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_handle_counters_siblings_and_keyspaces_without_history() {
    let cluster = Cluster::start(1).await;
    for line in [
        "keyspace create hits --conflict counter --replication 1",
        "keyspace create plain --history 0 --replication 1",
        "incr a 9 --keyspace hits",
        "incr b 10 --keyspace hits",
        "put a 1 --keyspace plain",
    ] {
        cluster.expect(0, line).await;
    }
    let client = cluster.client();
    for value in ["one", "other"] {
        let empty_context = quorate_client::WriteOptions {
            context: Some(bytes::Bytes::new()),
            ..write_at("eventual:one")
        };
        client.put_with("both", value, empty_context).await.unwrap();
    }
    let mut session = session(&client);
    let (rows, receipt) = run_query(&mut session, "SELECT value FROM plain").await.unwrap();
    assert_eq!((rows, receipt.revision()), (vec![vec![Cell::from("1")]], None));
    run_query(&mut session, "SET level = 'eventual:one'").await.unwrap();
    assert_eq!(
        run_query(&mut session, "SELECT max(value) FROM hits").await.unwrap().0,
        [[Cell::Integer(10)]]
    );
    let siblings = "SELECT key, siblings FROM default WHERE siblings > 0";
    let ran = cluster.expect(0, &["sql", siblings, "--level", "eventual:one", "-o", "json"]).await;
    assert_eq!(ran.json(), json!({"key": "both", "siblings": 1}));
    assert!(ran.stderr.contains("concurrent values"), "{ran:?}");

    // A session sees fields and keyspaces that were created after it started.
    run_query(&mut session, "RESET level").await.unwrap();
    cluster.expect(0, r#"put b {"late":1} --keyspace plain"#).await;
    assert_eq!(
        run_query(&mut session, "SELECT sum(late) FROM plain").await.unwrap().0,
        [[Cell::Integer(1)]]
    );
    cluster.expect(0, "keyspace create newer --replication 1").await;
    let empty = "SELECT count(*) FROM newer a, newer b";
    assert_eq!(run_query(&mut session, empty).await.unwrap().0, [[Cell::Integer(0)]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python"]
async fn duckdb_reads_a_parquet_file_of_several_row_groups() {
    let mut python = tokio::process::Command::new(crate::tools::python("duckdb"));
    let cluster = Cluster::start(1).await;
    let query = format!(
        "{NUMBERS} SELECT i, i / 2.0 AS half, iif(i % 3, 'é' || i, NULL) AS text, x'00ff' AS bytes, \
         hex(zeroblob(10000)) AS wide FROM n"
    );
    let written = cluster.expect(0, &["sql", &query, "-o", "parquet"]).await;
    let file = cluster.dir().join("result.parquet");
    std::fs::write(&file, written.stdout).unwrap();
    python.args(["-c", include_str!("parquet.py")]).arg(file);
    expect_success(python).await;
}
