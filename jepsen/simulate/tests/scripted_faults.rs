//! Regression tests that need restarts of whole nodes. Each lists its faults, so it does not depend on a seed's draws.

use std::time::Duration;

use quorate_simulate::{Family, Fault, Options, Plan, RunHandle, ScheduledFault, Workload, run};

/// The problems of three nodes with these faults, each given with its start and its duration in milliseconds.
fn problems_with(faults: &[(u64, u64, Fault)]) -> Vec<String> {
    let options = Options {
        family: Family::Calm,
        nodes: Some(3),
        clients: Some(2),
        time: Some(Duration::from_secs(5)),
        workloads: vec![Workload::Registers],
        ..Options::default()
    };
    let scheduled = faults.iter().enumerate();
    let scheduled = scheduled.map(|(number, (at_ms, duration_ms, fault))| ScheduledFault {
        number,
        at: Duration::from_millis(*at_ms),
        duration: Duration::from_millis(*duration_ms),
        fault: *fault,
    });
    let plan = Plan { faults: scheduled.collect(), ..Plan::from_seed(0, &options) };
    run(&plan, &RunHandle::new(false)).problems
}

/// The node kept reporting the full disk that it had measured first, so its only peer refused `eventual:one` writes.
#[test]
fn node_that_hangs_in_its_start_does_not_report_a_full_disk() {
    for (restart_ms, stop) in [(400, Fault::PowerCutAll), (100, Fault::Kill(2))] {
        let problems = problems_with(&[
            (800, 3_000, Fault::FillDisks(0b111, 0)),
            (1_000, 20_000, Fault::Isolate(1)),
            (1_500, 20_000, Fault::StallDisk(2)),
            (2_000, restart_ms, stop),
        ]);
        assert_eq!(problems, [""; 0], "{stop:?}");
    }
}

/// The node took its peer for an old copy until it heard it again, so `explain` ruled out levels that it served.
#[test]
fn late_heartbeat_of_a_killed_process_does_not_affect_advice() {
    let problems = problems_with(&[
        (900, 200, Fault::Kill(0)),
        (1_900, 2_000, Fault::Kill(0)),
        (1_950, 50, Fault::ReplayAfterRestart(1)),
        (2_600, 20_000, Fault::PartialPartition(0, 1)),
    ]);
    assert_eq!(problems, [""; 0]);
}
