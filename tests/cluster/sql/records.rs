//! Queries on untidy records: mixed types, names that differ in case, and long integers.

use quorate_sql::{Cell, Session};

use super::{fill, run_query, session};
use crate::harness::Cluster;

/// Checks the cells of each query, separated by spaces, or a part of its error after `!`.
async fn check(session: &mut Session, cases: &[(&str, &str)]) {
    for (query, expected) in cases {
        match (run_query(session, query).await, expected.strip_prefix('!')) {
            (Ok((rows, _)), None) => {
                let cells: Vec<String> = rows.iter().flatten().map(Cell::to_string).collect();
                assert_eq!(cells.join(" "), *expected, "{query}");
            }
            (Err(error), Some(part)) if error.to_string().contains(part) => {}
            (other, _) => panic!("{query}: {other:?}"),
        }
    }
}

/// Checks the queries without and with an index on `field`.
async fn check_with_index(
    rows: &[(&'static str, &'static str)],
    field: &str,
    cases: &[(&str, &str)],
) {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create t --replication 1").await;
    fill(&cluster.client().keyspace("t").unwrap(), rows.iter().copied()).await;
    let mut session = session(&cluster.client());
    check(&mut session, cases).await;
    cluster.expect(0, &format!("index create i --on $.{field} --keyspace t")).await;
    check(&mut session, cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_subquery_returns_each_matching_row_once() {
    let rows = [
        ("0008", r#"{"ref":8,"n":7,"mixed":9}"#),
        ("7", r#"{"ref":"7","n":8,"mixed":"9"}"#),
        ("9", r#"{"ref":"9"}"#),
    ];
    let cases = [
        ("SELECT key FROM t WHERE key IN (SELECT n FROM t)", "0008 7"),
        ("SELECT key FROM t WHERE key IN (SELECT mixed FROM t)", "9"),
        ("SELECT key FROM t WHERE key IN (SELECT value ->> 'mixed' FROM t)", "9"),
        ("SELECT key FROM t WHERE ref = ANY (SELECT n FROM t)", "0008 7"),
        ("SELECT key FROM t WHERE key IN (SELECT n + 0.0 FROM t)", "0008 7"),
        // The replicas do not sum text, so this falls back to the rows.
        ("SELECT sum(ref) FROM t", "24"),
        ("SELECT key FROM t WHERE (ref, 1) IN (SELECT n, 1 FROM t)", "0008 7"),
    ];
    check_with_index(&rows, "ref", &cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_reads_the_field_with_its_exact_spelling() {
    let rows = [
        ("a", r#"{"Email":"x","Key":1}"#),
        ("b", r#"{"email":"y"}"#),
        ("c", r#"{"email":"z","email_":2}"#),
    ];
    let cases = [
        ("SELECT key FROM t WHERE email = 'y'", "b"),
        ("SELECT count(email), count(Email), max(Key), max(email_) FROM t", "2 1 1 2"),
        ("CREATE VIEW v AS SELECT Email, email FROM t", ""),
        ("SELECT max(s.email) FROM (SELECT * FROM v) s", "z"),
        ("SELECT EMAIL FROM t", "!ambiguous"),
        ("SELECT 1 FROM t JOIN v USING (email)", "!case or type"),
    ];
    check_with_index(&rows, "email", &cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_integers_are_exact_or_refused() {
    let rows = [
        ("a", r#"{"id":18446744073709551615,"x":18446744073709551615}"#),
        ("b", r#"{"id":18446744073709551614,"x":0.5}"#),
        ("c", r#"{"id":9}"#),
    ];
    let cases = [
        ("SELECT id FROM t ORDER BY id", "9 18446744073709551614 18446744073709551615"),
        ("SELECT count(DISTINCT id), min(id) FROM t", "3 9"),
        ("SELECT key FROM t WHERE id = 18446744073709551614", "b"),
        ("SELECT sum(id) FROM t", "!64 bits"),
        ("SELECT max(x) FROM t", "!64 bits"),
    ];
    check_with_index(&rows, "id", &cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_record_is_found_by_its_stored_spelling() {
    let cluster = Cluster::start(1).await;
    let file = cluster.dir().join("users.csv");
    std::fs::write(&file, "id;mail\r\n007;Ada@x\r\n").unwrap();
    cluster.expect(0, &["import", file.to_str().unwrap(), "--key-field=id"]).await;
    for (name, on, term) in [
        ("whole", "lower($.mail)", "Ada@x"),
        ("part", "split_part(LOWER($.mail),'@',1)||'/'", "Ada/"),
        ("half", "lower($.mail)||$.mail", "ada@xAda@x"),
    ] {
        cluster.expect(0, &format!("index create {name} --on {on}")).await;
        let found =
            cluster.expect(0, &["query", "--keys-only", "--index", name, "--equals", term]).await;
        assert_eq!(found.text(), "007", "{on}");
    }
    cluster.expect_stderr(0, "query --index=whole --to=B", "capital letters").await;
    let cases = [("SELECT id FROM default WHERE whole = 'Ada@x'", "007")];
    check(&mut session(&cluster.client()), &cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_record_does_not_affect_the_rest_of_its_batch() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create t --mode strong --replication 1 --key-max-bytes 8").await;
    cluster.expect(0, "index create u --on $.n --unique --keyspace t").await;
    cluster.expect(0, r#"put 5 {"n":-5} --keyspace t"#).await;
    cluster.expect(0, r#"put taken {"n":7} --keyspace t"#).await;
    let file = cluster.dir().join("rows.csv");
    let rows: String = (0..20).map(|n| format!("{n},{n}\n")).collect();
    for (last, expected) in [("", [19, 0, 1]), ("far-too-long,20\n21,21", [1, 19, 2])] {
        std::fs::write(&file, format!("key,n\n{rows}{last}")).unwrap();
        let ran = cluster
            .run_with_stdin(&["import", file.to_str().unwrap(), "--keyspace=t", "-o", "json"], b"")
            .await;
        assert_eq!(
            ["written", "unchanged", "failed"].map(|name| ran.json()[name].as_u64().unwrap()),
            expected,
            "{ran:?}"
        );
    }
    check(&mut session(&cluster.client()), &[("SELECT count(*), min(n) FROM t", "21 0")]).await;
}
