//! `quorate jepsen compare --all-partitions`: a few cells of the atlas on real processes.

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::BINARY;

const RUN_TIMEOUT: Duration = Duration::from_secs(400);

async fn atlas(dir: &Path, arguments: &str) -> Output {
    let mut command = tokio::process::Command::new(BINARY);
    command
        .args("jepsen compare --all-partitions --output=json".split(' '))
        .args(arguments.split(' '))
        .arg("--dir")
        .arg(dir)
        .envs(std::env::var_os("QUORATE_ETCD").map(|path| ("ETCD", path)))
        .kill_on_drop(true);
    let result = tokio::time::timeout(RUN_TIMEOUT, command.output()).await;
    result.expect("the run timed out").unwrap()
}

/// The roles that served any write at `level` after the grace period.
fn writers(measurement: &Value, level: &str) -> Vec<u64> {
    let streams = measurement["streams"].as_array().unwrap().iter();
    streams
        .filter(|it| it["operation"] == "write" && it["level"] == level)
        .filter(|it| it["after_grace"]["ok"] != 0)
        .map(|it| it["role"].as_u64().unwrap())
        .collect()
}

#[tokio::test]
async fn invalid_options_are_rejected_before_anything_starts() {
    let dir = TempDir::new().unwrap();
    for (arguments, expected) in [
        ("--cells=ring", "five/ring"),
        ("--grace=9s", "--cut-time 10s must be at least 3s longer"),
        ("--jobs=0", "from 1 to 8"),
        ("--nodes=7", "cannot be used with"),
        ("--hosts=proxy", "--target quorate"),
        ("--hosts=proxy --target=quorate --cells=net/loss", "netns"),
    ] {
        let output = atlas(dir.path(), arguments).await;
        assert!(!output.status.success(), "{output:?}");
        assert!(format!("{output:?}").contains(expected), "{output:?}");
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}

#[tokio::test]
#[ignore = "slow; needs root, etcd and strace"]
async fn both_stores_get_the_same_faults() {
    let dir = TempDir::new().unwrap();
    let arguments = "--cells=links/AB-BA-AC-CA,node/frozen-leader,node/follower-disk --jobs=1";
    let output = atlas(dir.path(), arguments).await;
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let results: Value = serde_json::from_slice(&output.stdout).unwrap();
    let measurements = results["measurements"].as_array().unwrap();
    let [
        isolated,
        stalled,
        frozen,
        etcd_isolated,
        etcd_stalled,
        etcd_frozen,
    ] = &measurements[..]
    else {
        panic!("{results}");
    };
    for measurement in [isolated, frozen, etcd_isolated, etcd_frozen] {
        assert_eq!(writers(measurement, "linearizable"), [1, 2]);
    }
    assert_eq!(writers(isolated, "eventual:one"), [0, 1, 2]);
    assert_eq!(writers(stalled, "eventual:all,strict"), [0; 0]);
    assert_eq!(writers(etcd_stalled, "linearizable"), [0, 2]);
    for name in ["report.html", "served.svg", "lost.svg", "atlas.csv"] {
        assert!(
            dir.path().join(name).metadata().unwrap().len() > 1000,
            "{name}"
        );
    }
}
