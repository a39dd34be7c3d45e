//! PostgreSQL clients against `quorate sql --listen`: `psql`, drivers, SQLAlchemy, and a comparison with
//! PostgreSQL itself.

use std::net::SocketAddr;

use quorate_lab::process::Process;
use tokio::process::Command;

use super::fill;
use crate::cli::{BINARY, expect_success, run_to_completion};
use crate::harness::{Cluster, count_from_env, free_address, wait_for_port};

const SCRIPT: &str = include_str!("drivers.py");
const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/sql");
const PASSWORD: &str = "open-sesame";

/// Starts a cluster with 2,500 user records, and a listener for PostgreSQL clients.
async fn start() -> (Cluster, Process, SocketAddr) {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create users --replication 1").await;
    let user = |n| {
        let value = format!(
            r#"{{"name": "n{n}", "age": {}, "score": {n}.5, "admin": {}, "tags": [{n}],
                "made_at": "2026-03-01T10:{:02}:00Z", "token": "00000000-0000-0000-0000-{n:012x}"}}"#,
            n % 50,
            n == 7,
            n % 60
        );
        (format!("user/{n:04}"), value)
    };
    fill(&cluster.client().keyspace("users").unwrap(), (0..2500).map(user)).await;
    listen(cluster).await
}

async fn listen(cluster: Cluster) -> (Cluster, Process, SocketAddr) {
    let (address, file) = (free_address(), cluster.dir().join("password"));
    std::fs::write(&file, format!("{PASSWORD}\n")).unwrap();
    let mut command = cluster.command(&format!("sql --listen {address} --password-file"));
    let listener = Process::start(command.arg(file), &cluster.dir().join("sql.log")).unwrap();
    wait_for_port(address).await;
    (cluster, listener, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs psql"]
async fn psql_lists_tables_and_reads() {
    crate::tools::require("psql", &["--version"], "psql (Debian: postgresql-client)");
    let (_cluster, _listener, address) = start().await;
    let psql = async |password: &str, line: &str| {
        let mut psql = Command::new("psql");
        psql.arg(format!("postgresql://anyuser:{password}@{address}/quorate"));
        psql.args(["--no-psqlrc", "--no-align", "--tuples-only", "--command", line]);
        psql.env("PGOPTIONS", "-c quorate.level=bounded:1h");
        run_to_completion(psql, b"").await
    };
    for (line, expected) in [
        (r"\dt", "public|users|table|quorate"),
        (r"\dt+", "public|users|table|quorate"),
        (r"\d users", "score|double precision|||"),
        (r"\l", "quorate|quorate|UTF8"),
        ("SELECT admin, tags FROM public.users WHERE name ILIKE 'N7'", "t|[7]"),
        ("SELECT count(*) FROM users; SHOW receipt", "users|bounded:1h|"),
    ] {
        let ran = psql(PASSWORD, line).await;
        assert!(ran.code == 0 && ran.text().contains(expected), "{line}: {ran:?} {}", ran.text());
    }
    let refused = psql("open-sesamE", "SELECT 1").await;
    assert!(refused.stderr.contains("wrong password"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python"]
async fn drivers_and_an_orm_reflect_and_read() {
    let mut command = Command::new(crate::tools::python("asyncpg, psycopg, sqlalchemy"));
    let (_cluster, _listener, address) = start().await;
    command.args(["-c", SCRIPT, &address.to_string(), PASSWORD]);
    expect_success(command).await;
}

/// Runs a program of this directory that takes the listener's address and password.
async fn run_driver(interpreter: &str, file: &str) {
    let (_cluster, _listener, address) = start().await;
    let mut command = Command::new(interpreter);
    command.args([&format!("{DIRECTORY}/{file}"), &address.to_string(), PASSWORD]);
    expect_success(command).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs java"]
async fn jdbc_lists_the_catalog_and_binds_parameters() {
    crate::tools::require("javac", &["-version"], "a JDK, and PostgreSQL's driver in CLASSPATH");
    run_driver("java", "Jdbc.java").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs node"]
async fn node_postgres_binds_parameters() {
    crate::tools::require("node", &["-e", "require('pg')"], "Node.js, and pg in NODE_PATH");
    run_driver("node", "node_postgres.cjs").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs postgresql"]
async fn generated_queries_match_postgresql() {
    let python = crate::tools::python("psycopg");
    let (cluster, _listener, address) = listen(Cluster::start(1).await).await;
    let mut command = cluster.cli().program(python);
    command.args(["-B", &format!("{DIRECTORY}/differential.py"), BINARY]);
    command.arg(format!("postgresql://anyuser:{PASSWORD}@{address}/quorate"));
    command.args(
        [count_from_env("QUORATE_SEED", 1), count_from_env("QUORATE_QUERIES", 5000)]
            .map(|it| it.to_string()),
    );
    // The script prints its counts, and every query that differs.
    assert!(command.status().await.unwrap().success());
}
