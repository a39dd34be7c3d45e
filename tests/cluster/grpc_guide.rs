//! Runs the examples of `docs/guide/grpc.md`: its shell blocks as one script, and the Java program.

use std::path::Path;

use crate::cli::{BINARY, Cli, run_to_completion};
use crate::harness::Cluster;
use crate::tools::require;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(ROOT).join(path)).unwrap()
}

/// The guide's code blocks in one language, joined.
fn blocks(language: &str) -> String {
    let (guide, fence) = (read("docs/guide/grpc.md"), format!("```{language}\n"));
    guide.split(&fence).skip(1).map(|rest| rest.split_once("```").unwrap().0).collect()
}

/// Runs a script against a new cluster. It must print its comments that start with `# => `.
async fn check_script(script: &str) {
    let cluster = Cluster::start(3).await;
    let endpoint = cluster.endpoints().remove(0);
    let expected = Vec::from_iter(script.lines().filter_map(|line| line.strip_prefix("# => ")));
    assert!(!expected.is_empty());
    let script =
        format!("quorate() {{ \"$0\" \"$@\"; }}\n{script}").replace("127.0.0.1:7450", &endpoint);
    let mut bash = Cli::default().program("bash");
    bash.args(["-euc", &script, BINARY])
        .env("QUORATE_ENDPOINTS", endpoint)
        .env("ROOT", ROOT)
        .current_dir(cluster.dir());
    let output = run_to_completion(bash, b"").await;
    assert_eq!((output.code, output.text()), (0, expected.join("\n")), "{}", output.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs grpcurl and jq"]
async fn grpcurl_examples_match_output() {
    require("grpcurl", &["-version"], "grpcurl");
    require("jq", &["--version"], "jq");
    check_script(&blocks("bash")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn java_example_matches_output() {
    require("mvn", &["--version"], "Maven and a JDK");
    // Maven writes next to its sources, so it runs in a copy.
    let copy = "tar -cf - -C \"$ROOT\" docs/examples/java proto/proto | tar -xf -";
    check_script(&format!("{copy}\n{}", blocks("sh"))).await;
}

#[test]
fn the_service_config_is_that_of_the_java_example() {
    assert_eq!(blocks("json"), read("docs/examples/java/service-config.json"));
}
