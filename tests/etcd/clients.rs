//! Unmodified third-party clients put, watch and lock while the leader is killed.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_proto::etcd::etcdserverpb::StatusRequest;
use quorate_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::transport::Endpoint;

use super::servers::{Server, start_quorate};
use crate::harness::signal;
use crate::tools::{python, require};

/// Kills the leader of the etcd keyspace with SIGKILL.
fn kill_leader(server: &Server) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let leader = runtime.block_on(async {
        let endpoint = Endpoint::from_shared(server.endpoints[0].clone()).unwrap();
        let mut client = MaintenanceClient::new(endpoint.connect().await.unwrap());
        let status = client.status(StatusRequest {}).await.unwrap();
        status.into_inner().leader
    });
    signal(server.nodes[&leader].try_into().unwrap(), "KILL");
}

/// Runs a client and echoes its output. Kills the leader when the client prints `kill`.
fn run(mut client: Command, server: &Server) {
    let mut child = client
        .args(&server.endpoints)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut output_lines = Vec::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if line == "kill" {
            kill_leader(server);
            writeln!(input, "done").unwrap();
        }
        eprintln!("client: {line}");
        output_lines.push(line);
    }
    let status = child.wait().unwrap();
    assert!(status.success(), "{status}: {output_lines:#?}");
    assert!(
        output_lines.iter().any(|line| line == "kill"),
        "{output_lines:#?}"
    );
}

#[test]
#[ignore = "slow; needs go"]
fn go_client_survives_leader_failure() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd/go");
    require("go", &["version"], "Go 1.26 or newer");
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("client");
    let mut go = Command::new("go");
    go.args(["build", "-o"]).arg(&program).current_dir(source);
    let build_output = go.output().unwrap();
    assert!(
        build_output.status.success(),
        "{}",
        String::from_utf8_lossy(&build_output.stderr)
    );
    run(Command::new(program), &start_quorate());
}

#[test]
#[ignore = "slow; needs protoc"]
fn rust_client_survives_leader_failure() {
    let protoc = std::env::var("PROTOC").unwrap_or_else(|_| "protoc".to_owned());
    require(&protoc, &["--help"], "protoc (in PATH, or PROTOC)");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = root.join("tests/etcd/crate");
    let target = root.join("target/etcd-crate");
    let cargo = |arguments: &[&str]| {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(arguments).current_dir(&source);
        cargo.env("CARGO_TARGET_DIR", &target);
        cargo.output().unwrap()
    };
    let build_output = cargo(&["build", "--locked"]);
    assert!(
        build_output.status.success(),
        "{}",
        String::from_utf8_lossy(&build_output.stderr)
    );
    let program = target.join("debug/etcd-crate-client");
    run(Command::new(program), &start_quorate());
}

#[test]
#[ignore = "needs python"]
fn python_json_client_survives_leader_failure() {
    let mut client = Command::new(python("json"));
    client.args(["-c", include_str!("client.py")]);
    run(client, &start_quorate());
}
