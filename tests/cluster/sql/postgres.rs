//! PostgreSQL clients against `quorate sql --listen`: `psql`, Python drivers and SQLAlchemy.

use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;

use tokio::process::{Child, Command};

use super::{fill, run};
use crate::harness::{Cluster, READY_TIMEOUT, free_address, run_to_completion, wait_until};

const SCRIPT: &str = include_str!("drivers.py");
const PASSWORD: &str = "open-sesame";

/// Starts a cluster with 2,500 user records, and a listener for PostgreSQL clients.
async fn start() -> (Cluster, Child, SocketAddr) {
    let cluster = Cluster::start(1).await;
    run(&cluster, "keyspace create users --replication 1").await;
    let user = |n| {
        let value = format!(
            r#"{{"name": "n{n}", "age": {}, "score": {n}.5, "admin": {}, "tags": [{n}]}}"#,
            n % 50,
            n == 7
        );
        (format!("user/{n:04}"), value)
    };
    fill(
        &cluster.client().keyspace("users").unwrap(),
        (0..2500).map(user),
    )
    .await;
    let (address, file) = (free_address(), cluster.dir().join("password"));
    std::fs::write(&file, format!("{PASSWORD}\n")).unwrap();
    let mut command = cluster.command();
    command
        .args(["sql", "--listen", &address.to_string(), "--password-file"])
        .arg(file);
    let listener = command.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the port", READY_TIMEOUT, async || {
        TcpStream::connect(address).is_ok()
    })
    .await;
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
        psql.args([
            "--no-psqlrc",
            "--no-align",
            "--tuples-only",
            "--command",
            line,
        ]);
        psql.env("PGOPTIONS", "-c quorate.level=bounded:1h");
        run_to_completion(psql, b"").await
    };
    for (line, expected) in [
        (r"\dt", "public|users|table|quorate"),
        (r"\dt+", "public|users|table|quorate"),
        (r"\d users", "score|double precision|||"),
        (r"\l", "quorate|quorate|UTF8"),
        (
            "SELECT admin, tags FROM public.users WHERE name ILIKE 'N7'",
            "t|[7]",
        ),
        (
            "SELECT count(*) FROM users; SHOW receipt",
            "users|bounded:1h|",
        ),
    ] {
        let ran = psql(PASSWORD, line).await;
        assert!(
            ran.code == 0 && ran.text().contains(expected),
            "{line}: {ran:?} {}",
            ran.text()
        );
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
    let ran = run_to_completion(command, b"").await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
}
