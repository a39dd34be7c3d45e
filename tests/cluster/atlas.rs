//! `quorate jepsen compare --all-partitions`: a few cells of the atlas on real processes.

use serde_json::Value;

use crate::lab_run::LabRun;

const ATLAS: &str = "compare --all-partitions --output=json";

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
    let lab = LabRun::new();
    for (arguments, expected) in [
        ("--cells=ring", "five/ring"),
        ("--grace=9s", "--cut-time 10s must be at least 3s longer"),
        ("--jobs=0", "from 1 to 8"),
        ("--nodes=7", "cannot be used with"),
        ("--hosts=proxy", "--target quorate"),
        ("--hosts=proxy --target=quorate --cells=net/loss", "netns"),
    ] {
        lab.expect_rejection(&format!("{ATLAS} {arguments}"), expected).await;
    }
}

#[tokio::test]
#[ignore = "slow; needs root, etcd and strace"]
async fn both_stores_get_the_same_faults() {
    let lab = LabRun::new();
    let arguments = "--cells=links/AB-BA-AC-CA,node/frozen-leader,node/follower-disk --jobs=1";
    let output = lab.run(&format!("{ATLAS} {arguments}"), &[]).await;
    assert_eq!(output.code, 0, "{}", output.stderr);
    let results = output.json();
    let measurements = results["measurements"].as_array().unwrap();
    let [isolated, stalled, frozen, etcd_isolated, etcd_stalled, etcd_frozen] = &measurements[..]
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
        assert!(lab.dir.join(name).metadata().unwrap().len() > 1000, "{name}");
    }
}
