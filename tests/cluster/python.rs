//! A client without any Quorate code: Python's grpcio, which discovers the services by reflection.

use crate::cli::expect_success;
use crate::harness::Cluster;

const SCRIPT: &str = include_str!("reflection.py");
const MODULES: &str = "grpc, grpc_reflection.v1alpha.proto_reflection_descriptor_database";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python"]
async fn python_needs_nothing_but_reflection() {
    let python = crate::tools::python(MODULES);
    let cluster = Cluster::start(3).await;
    let mut command = tokio::process::Command::new(&python);
    command.args(["-c", SCRIPT, &cluster.endpoints()[0]]);
    expect_success(command).await;
    assert_eq!(cluster.expect(0, "get from-python").await.text(), "hello");
}
