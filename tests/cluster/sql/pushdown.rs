//! Pushdown and join caching do not change results: random queries return the same rows as on a plain SQLite
//! table. Also checks that they reduce reads.

use std::collections::BTreeMap;

use quorate_sql::{Cell, Row};
use quorate_types::rng::SeededRng;
use rusqlite::Connection;

use super::{fill, run_query, session};
use crate::harness::{Cluster, count_from_env};

/// Key fragments: wildcards, upper and lower case, digits, and invalid UTF-8.
const PIECES: [&[u8]; 10] =
    [b"a", b"A", b"b", b"/", b"%", b"0", b"5", b"\0", "é".as_bytes(), b"\xff"];
const KEY_MAX_PIECES: u64 = 4;
/// Possible field values, as JSON.
const FIELDS: [&str; 9] = ["0", "5", "5.0", "-0.0", "\"5\"", "\"05\"", "\"a\"", "\"a/b\"", "null"];

fn pick<T: Copy>(rng: &mut SeededRng, from: &[T]) -> T {
    from[usize::try_from(rng.below(from.len() as u64)).unwrap()]
}

fn key(rng: &mut SeededRng, pieces_max: u64) -> Vec<u8> {
    (0..=rng.below(pieces_max)).flat_map(|_| pick(rng, &PIECES).to_vec()).collect()
}

fn condition(rng: &mut SeededRng, depth: u32) -> String {
    let text = |rng: &mut SeededRng| {
        let hex = Cell::Bytes(key(rng, KEY_MAX_PIECES + 1)).to_string();
        format!("CAST(x'{}' AS TEXT)", &hex[2..])
    };
    let operator = pick(rng, &["=", "<", "<=", ">", ">=", "<>"]);
    let pattern: String =
        (0..3).map(|_| pick(rng, &["a", "A", "5", "é", "/", "%", "_", "*", "?"])).collect();
    let constant = ["5", "5.0", "0", "'5'", "'a'", "'05'", "NULL", "x'61'"];
    if rng.percent(25) {
        return match rng.below(4) {
            0 => format!("t.f LIKE '{pattern}%'"),
            1 => format!("t.n IN (3, '4', {})", pick(rng, &constant)),
            2 => format!("t.n {operator} {}", pick(rng, &constant).replace("'a'", "'4'")),
            _ => format!("t.f {operator} {}", pick(rng, &constant)),
        };
    }
    match rng.below(if depth < 2 { 12 } else { 8 }) {
        0 | 1 => format!("t.key {operator} {}", text(rng)),
        2 => format!("t.key LIKE '{pattern}%'"),
        3 => format!("t.key GLOB '{pattern}*'"),
        4 => format!("t.key IN ({}, 'a', 'b/', 5)", text(rng)),
        5 => format!(
            "t.key {operator} {}",
            pick(rng, &["5", "NULL", "''", "x'61'", "'a' COLLATE NOCASE"])
        ),
        6 => format!("t.n {operator} {}", rng.below(60)),
        7 => format!("t.key BETWEEN {} AND {}", text(rng), text(rng)),
        8 => format!("({} OR {})", condition(rng, depth + 1), condition(rng, depth + 1)),
        _ => format!("{} AND {}", condition(rng, depth + 1), condition(rng, depth + 1)),
    }
}

fn query(rng: &mut SeededRng) -> String {
    let (condition, order) = (condition(rng, 0), pick(rng, &["", "DESC"]));
    let on = pick(
        rng,
        &["u.key = t.f", "u.key = t.n", "u.n = t.f", "u.f = t.n", "u.f = t.f", "u.key = t.key"],
    );
    let prefix = pick(rng, &["", "a", "é", "5/"]);
    let (summed, group) =
        (pick(rng, &["n", "iif(f LIKE 'a%', NULL, f)"]), pick(rng, &["n % 7", "n", "typeof(f)"]));
    match rng.below(12) {
        8 => format!(
            "SELECT {group}, count(*), count(f), sum({summed}), avg(n), min(n), max(n) FROM t \
             WHERE key LIKE '{prefix}%' GROUP BY 1 ORDER BY 1"
        ),
        9 => format!("SELECT count(*), total(n), count(DISTINCT n) FROM t WHERE {condition}"),
        10 => format!(
            "SELECT substr(key, 1, 2), sum(n) FROM t WHERE key >= '{prefix}' GROUP BY 1 \
             HAVING count(*) > 1 ORDER BY 1"
        ),
        0 => format!(
            "SELECT count(*), min(u.key), max(u.key) FROM t JOIN t u ON {on} WHERE {condition}"
        ),
        1 => format!(
            "SELECT t.key, count(u.key) FROM t LEFT JOIN t u ON {on} WHERE {condition} GROUP BY 1 ORDER BY 1"
        ),
        2 => format!(
            "SELECT (SELECT u.key FROM t u WHERE u.key < t.key ORDER BY u.key DESC LIMIT 1) FROM t \
             WHERE {condition} ORDER BY t.key LIMIT 600"
        ),
        3 => format!("SELECT count(*), max(t.key) FROM t WHERE {condition}"),
        4 => format!(
            "SELECT t.key FROM t WHERE {condition} ORDER BY t.key {order} LIMIT 5 OFFSET 130"
        ),
        _ => format!(
            "SELECT t.key, t.value, t.n, t.f FROM t WHERE {condition} ORDER BY t.key {order}"
        ),
    }
}

fn plain_table(rows: &BTreeMap<Vec<u8>, String>) -> Connection {
    let plain = Connection::open_in_memory().unwrap();
    let create =
        "PRAGMA case_sensitive_like = ON; CREATE TABLE t (key TEXT, value TEXT, n INTEGER, f)";
    plain.execute_batch(create).unwrap();
    for (key, value) in rows {
        let insert = "INSERT INTO t VALUES (CAST(?1 AS TEXT), ?2, ?2 ->> 'n', ?2 ->> 'f')";
        plain.execute(insert, (key, value)).unwrap();
    }
    plain
}

fn plain_rows(plain: &Connection, query: &str) -> Vec<Row> {
    let mut statement = plain.prepare(query).unwrap();
    let width = statement.column_count();
    let rows = statement.query_map([], |row| {
        (0..width).map(|column| row.get_ref(column).map(Cell::from)).collect()
    });
    rows.unwrap().map(Result::unwrap).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn random_queries_match_plain_sqlite_table() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let mut rng = SeededRng::new(1);
    let row = |_| {
        let (n, f) = (rng.below(60), pick(&mut rng, &FIELDS));
        (key(&mut rng, KEY_MAX_PIECES), format!(r#"{{"n": {n}, "f": {f}}}"#))
    };
    let rows: BTreeMap<_, _> = (0..1500).map(row).collect();
    let plain = plain_table(&rows);
    let shapes = ["--mode strong", "--partitioning hash(3) --key-max-bytes 8", "--mode eventual"];
    for shape in shapes {
        cluster.expect(0, &format!("keyspace create t --replication 1 {shape}")).await;
        let table = client.keyspace("t").unwrap();
        for (key, value) in &rows {
            table.put(key.clone(), value.clone()).await.unwrap();
        }
        if shape == shapes[0] {
            cluster.expect(0, "range split a5 --keyspace t").await;
        }
        let (mut session, mut multi_row_results) = (session(&client), 0);
        let queries = count_from_env("QUORATE_QUERIES", 100);
        for number in 0..queries {
            if number == queries / 3 {
                cluster.expect(0, "index create by-n --keyspace t --on $.n").await;
                cluster.expect(0, "index create by-f --keyspace t --on $.f").await;
                session = super::session(&client);
            }
            let query = query(&mut rng);
            let found = run_query(&mut session, &query).await;
            let (found, _) = found.unwrap_or_else(|error| panic!("{shape}: {query}: {error}"));
            assert!(found == plain_rows(&plain, &query), "{shape}: {query}");
            multi_row_results += usize::from(found.len() > 1);
        }
        assert!(multi_row_results > queries / 8, "only {multi_row_results} queries found rows");
        cluster.expect(0, "keyspace drop t --yes").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_reads_no_more_than_it_needs() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    fill(
        &client,
        (0..3000).map(|n| (format!("k/{n:04}"), format!(r#"{{"n": {n}, "m": {}}}"#, -n))),
    )
    .await;
    cluster.expect(0, "index create by-m --on $.m").await;
    let mut session = session(&client);
    for (query, expected, rows_max, requests_max) in [
        ("SELECT n FROM default WHERE m = -7", 7, 1, 1),
        ("SELECT sum(n) FROM default WHERE m > -3", 3, 4, 1),
        ("SELECT max(n) FROM default", 2999, 3, 3),
        ("SELECT n FROM default WHERE key = 'k/0007'", 7, 1, 1),
        ("SELECT count(*) FROM default WHERE key LIKE 'k/12%'", 100, 100, 1),
        ("SELECT sum(n) FROM default WHERE key IN ('k/0001', 'k/2000')", 2001, 2, 3),
        ("SELECT n FROM default WHERE key < 'l' ORDER BY key DESC LIMIT 1", 2999, 128, 1),
        ("SELECT count(*) FROM default a JOIN default b ON b.n = a.n + 1", 2999, 9100, 14),
        ("SELECT count(b.n) FROM default a LEFT JOIN default b ON b.key = a.key", 3000, 6600, 520),
    ] {
        let (rows, receipt) = run_query(&mut session, query).await.unwrap();
        assert_eq!(rows, [[Cell::Integer(expected)]], "{query}");
        let read = &receipt.reads[0];
        assert!(read.rows <= rows_max && read.requests <= requests_max, "{query}: {receipt}");
    }
}
