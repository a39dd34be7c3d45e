//! Regression tests for bugs that appear only with unusual settings. Each lists its settings and faults.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_simulate::{
    Family, Fault, Options, Plan, RunHandle, ScheduledFault, Setting, Workload, run,
};

/// The problems of a cluster with these settings, and with faults that last from the first second to the end.
fn problems_with(nodes: usize, workload: &str, settings: &str, faults: &[Fault]) -> Vec<String> {
    let time = Duration::from_secs(6);
    let options = Options {
        family: Family::Calm,
        nodes: Some(nodes),
        clients: Some(4),
        time: Some(time),
        workloads: vec![Workload::from_name(workload).unwrap()],
        settings: settings.split(',').map(|it| Setting::parse(it).unwrap()).collect(),
        ..Options::default()
    };
    let (at, duration) = (Duration::from_secs(1), time);
    let schedule = |(number, &fault)| ScheduledFault { number, at, duration, fault };
    let faults = faults.iter().enumerate().map(schedule).collect();
    run(&Plan { faults, ..Plan::from_seed(0, &options) }, &RunHandle::new(false)).problems
}

/// In each round, a range applied one batch of its own hints, and deleted one batch of those delivered.
#[test]
fn delivered_hints_are_deleted_at_once() {
    let settings = "hint-batch=1,pause-millis=5,liveness=0";
    assert_eq!(problems_with(3, "siblings", settings, &[Fault::Kill(2)]), [""; 0]);
}

/// Each repeated `create_index` changed the catalog, and so delayed the change that marks the index ready.
#[test]
fn an_index_becomes_ready_on_slow_disks_while_clients_wait_for_it() {
    assert_eq!(problems_with(4, "index", "sync-micros=500000,liveness=0", &[]), [""; 0]);
}
