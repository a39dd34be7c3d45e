//! Unmodified third-party clients put, watch and lock while the leader is killed.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_proto::etcd::etcdserverpb::StatusRequest;
use quorate_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;

use super::servers::start_quorate;
use crate::cli::CommandOutput;
use crate::dev::Dev;
use crate::harness::signal;
use crate::tools::{python, require};

/// Kills the leader of the etcd keyspace with SIGKILL.
async fn kill_leader(server: &Dev) {
    let client = MaintenanceClient::connect(server.etcd[0].clone()).await;
    let status = client.unwrap().status(StatusRequest {}).await.unwrap();
    let leader = status.into_inner().leader;
    let mut nodes = server.ready["nodes"].as_array().unwrap().iter();
    let pid = nodes.find(|node| node["id"] == leader).unwrap()["pid"].as_u64();
    signal(pid.unwrap().try_into().unwrap(), "KILL");
}

/// Runs a client and echoes its output. Kills the leader when the client prints `kill`.
async fn run(mut client: Command) {
    let server = start_quorate(3).await;
    let mut child =
        client.args(&server.etcd).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut output_lines = Vec::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if line == "kill" {
            kill_leader(&server).await;
            writeln!(input, "done").unwrap();
        }
        eprintln!("client: {line}");
        output_lines.push(line);
    }
    let status = child.wait().unwrap();
    assert!(status.success(), "{status}: {output_lines:#?}");
    assert!(output_lines.iter().any(|line| line == "kill"), "{output_lines:#?}");
}

fn build(command: &mut Command) {
    let output = CommandOutput::from(command.output().unwrap());
    assert_eq!(output.code, 0, "{output:?}");
}

#[tokio::test]
#[ignore = "slow; needs go"]
async fn go_client_survives_leader_failure() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd/go");
    require("go", &["version"], "Go 1.26 or newer");
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("client");
    let mut go = Command::new("go");
    go.args(["build", "-o"]).arg(&program).current_dir(source);
    build(&mut go);
    run(Command::new(program)).await;
}

#[tokio::test]
#[ignore = "slow; needs protoc"]
async fn rust_client_survives_leader_failure() {
    let protoc = std::env::var("PROTOC").unwrap_or_else(|_| "protoc".to_owned());
    require(&protoc, &["--help"], "protoc (in PATH, or PROTOC)");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = root.join("tests/etcd/crate");
    let target = root.join("target/etcd-crate");
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--locked"]).current_dir(&source);
    build(cargo.env("CARGO_TARGET_DIR", &target));
    let program = target.join("debug/etcd-crate-client");
    run(Command::new(program)).await;
}

#[tokio::test]
#[ignore = "needs python"]
async fn python_json_client_survives_leader_failure() {
    let mut client = Command::new(python("json"));
    client.args(["-c", include_str!("client.py")]);
    run(client).await;
}
