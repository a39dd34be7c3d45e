//! `quorate simulate --plant` detects the storage bugs that no other test plants.

use quorate_types::planted::Bug;

use crate::cli::Cli;

/// Maximum number of seeds to try per bug.
const SEEDS_MAX: u64 = 50;

/// Runs seeds until one fails with the bug and passes without it. No one check is specific to these bugs.
async fn assert_detected(bug: Bug, name: &str, settings: &str) {
    let cli = Cli::default();
    for seed in 0..SEEDS_MAX {
        let line = format!(
            "simulate --seeds {seed} --scenario crashes --work registers --nodes 3 --time 4s --no-shrink \
             --settings {settings}"
        );
        let planted = cli.run(&format!("{line} --plant {name}")).await;
        if planted.code != 0 {
            assert_eq!(planted.code, 1, "{planted:?}");
            cli.expect(0, &line).await;
            return eprintln!("{bug:?}: {}", planted.text());
        }
    }
    panic!("{bug:?} was not detected in {SEEDS_MAX} seeds");
}

#[tokio::test]
#[ignore = "slow"]
async fn purging_unflushed_entries_is_detected() {
    // The log is purged often, and the engine does not flush by itself.
    let settings =
        "ranges=1,purge-entries=20,kept-entries=0,flush-millis=60000,memory-bytes=100000000";
    assert_detected(Bug::PurgeBeforeFlush, "purge-before-flush", settings).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn disks_that_never_sync_are_detected() {
    // In the simulator, this name selects lying disks.
    assert_detected(Bug::LyingSyncs, "ack-before-fsync", "ranges=1").await;
}
