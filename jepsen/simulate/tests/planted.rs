//! Planted bugs that only a simulation can trigger must be detected. Each search starts at the seed that
//! once exposed the bug, and continues with later seeds.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::time::Duration;

use quorate_simulate::{
    Family, Fault, Options, Plan, RunHandle, ScheduledFault, Setting, Workload, run,
};
use quorate_types::planted::{Bug, Bugs};

use Symptom::{OnlyWithBug, Text};

/// Maximum number of seeds to try per bug. The rarest bug appears in about one seed in fifty.
const SEEDS_MAX: usize = 300;
/// Searches skip longer runs, which cost twenty short ones each.
const TIME_MAX: Duration = Duration::from_secs(60);
const HOUR_MS: i64 = 3_600_000;

/// What shows that a run failed because of its planted bug.
#[derive(Clone, Copy, Debug)]
enum Symptom {
    /// A problem contains this text.
    Text(&'static str),
    /// The same seed passes without the bug. For bugs that no one check is specific to.
    OnlyWithBug,
}

/// Runs seeds with a planted bug until one exposes it.
fn assert_detected(first: u64, family: Family, work: Workload, bug: Bug, symptom: Symptom) {
    let options =
        Options { family, workloads: vec![work], planted: bug.into(), ..Options::default() };
    find_failing_seed(first.., &options, symptom);
}

fn find_failing_seed(seeds: impl Iterator<Item = u64>, options: &Options, symptom: Symptom) {
    let without_bug = Options { planted: Bugs::default(), ..options.clone() };
    let is_short = |seed: &u64| Plan::from_seed(*seed, options).time <= TIME_MAX;
    for seed in seeds.filter(is_short).take(SEEDS_MAX) {
        let problems_of = |options: &Options| {
            run(&Plan::from_seed(seed, options), &RunHandle::new(false)).problems
        };
        let problems = problems_of(options);
        let found = match symptom {
            Text(text) => problems.iter().find(|it| it.contains(text)),
            OnlyWithBug => problems.first().filter(|_| problems_of(&without_bug).is_empty()),
        };
        if let Some(problem) = found {
            println!("seed {seed}: {problem}");
            return;
        }
        println!("seed {seed} lacks the symptom; its problems: {problems:?}");
    }
    panic!("no {symptom:?} in {SEEDS_MAX} seeds");
}

/// The problems of three nodes that run the register workload with exactly these faults, all at once.
fn problems_with(faults: &[Fault], planted: Bugs) -> Vec<String> {
    problems_with_settings(&[], faults, planted)
}

fn problems_with_settings(extra: &[&str], faults: &[Fault], planted: Bugs) -> Vec<String> {
    let settings = ["keys=2", "pause-millis=20", "ranges=1", "liveness=0"];
    let options = Options {
        family: Family::Calm,
        nodes: Some(3),
        clients: Some(6),
        time: Some(Duration::from_secs(5)),
        workloads: vec![Workload::Registers],
        settings: settings.iter().chain(extra).map(|text| Setting::parse(text).unwrap()).collect(),
        planted,
        ..Options::default()
    };
    let scheduled = faults.iter().enumerate().map(|(number, fault)| ScheduledFault {
        number,
        at: Duration::from_millis(500),
        duration: Duration::from_secs(4),
        fault: *fault,
    });
    let plan = Plan { faults: scheduled.collect(), ..Plan::from_seed(0, &options) };
    run(&plan, &RunHandle::new(false)).problems
}

#[test]
#[ignore = "extended"]
fn ignoring_future_revisions_is_detected() {
    let faults = [0, 1, 2].map(|node| Fault::ClockSkew(node, HOUR_MS));
    let problems = problems_with(&faults, Bug::IgnoreFutureRevisions.into());
    assert!(problems.iter().any(|it| it.starts_with("corrected clocks")), "{problems:?}");
    assert_eq!(problems_with(&faults, Bugs::default()), [""; 0]);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn single_lying_sync_is_detected() {
    assert_detected(29, Family::All, Workload::Registers, Bug::LyingSync, OnlyWithBug);
}

/// An isolated leader whose clock is set back keeps trusting its lease.
#[test]
#[ignore = "extended"]
fn wall_clock_lease_is_detected() {
    let bug = Bugs::from(Bug::LeaseByWallClock);
    let faults = |node| [Fault::Isolate(node), Fault::ClockSkew(node, -HOUR_MS)];
    let has_stale_read = |node: &u64| {
        let problems = problems_with(&faults(*node), bug);
        println!("node {node}: {problems:?}");
        problems.iter().any(|it| it.starts_with("receipt: staleness of 0 ms"))
    };
    let leader = (0..3).find(has_stale_read).expect("a stale linearizable read");
    // It takes both the bug and the wrong clock.
    assert_eq!(problems_with(&faults(leader), Bugs::default()), [""; 0]);
    assert_eq!(problems_with(&[Fault::Isolate(leader)], bug), [""; 0]);
}

#[test]
#[ignore = "slow: searches many seeds"]
fn hint_resurrecting_collected_value_is_detected() {
    assert_detected(140, Family::All, Workload::Siblings, Bug::ReviveCollected, OnlyWithBug);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn reused_replica_number_is_detected() {
    assert_detected(
        15,
        Family::Topology,
        Workload::Registers,
        Bug::ReuseReplicaNumber,
        OnlyWithBug,
    );
}

#[test]
#[ignore = "slow: searches many seeds"]
fn unreserved_compare_keys_are_detected() {
    // Two transactions must interleave their steps: use many clients and few keys, each in its own range.
    let settings = ["ranges=8", "keys=6", "pause-millis=10"];
    let options = Options {
        family: Family::Calm,
        clients: Some(16),
        time: Some(Duration::from_secs(2)),
        workloads: vec![Workload::Transactions],
        settings: settings.map(|text| Setting::parse(text).unwrap()).into(),
        planted: Bug::ReserveOnlyWrites.into(),
        ..Options::default()
    };
    find_failing_seed(100.., &options, Text("a cycle"));
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn inconsistent_indexes_are_detected() {
    assert_detected(0, Family::All, Workload::Index, Bug::IndexAfterValue, Text("the index lacks"));
    assert_detected(
        0,
        Family::All,
        Workload::EventualIndex,
        Bug::TrustEntries,
        Text("the index lacks"),
    );
    assert_detected(
        0,
        Family::All,
        Workload::Unique,
        Bug::IgnoreClaims,
        Text("two keys have the term"),
    );
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn replacing_unseen_values_breaks_a_guarantee_of_levels() {
    let options = Options {
        family: Family::Levels,
        planted: Bug::TentativeAsPut.into(),
        ..Options::default()
    };
    find_failing_seed(0.., &options, Text("no write was allowed to replace"));
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn a_log_that_ignores_contexts_breaks_a_guarantee_of_levels() {
    let options = Options {
        family: Family::Levels,
        planted: Bug::LogIgnoresContexts.into(),
        ..Options::default()
    };
    find_failing_seed(10.., &options, Text("no write was allowed to replace"));
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn a_log_that_ignores_contexts_breaks_the_mixed_model() {
    assert_workload_detects(
        0,
        Family::All,
        Workload::Mixed,
        "",
        Bug::LogIgnoresContexts,
        Text("nonlinearizable"),
    );
}

/// Searches the scenario `levels`, with few calls besides those of the episodes that `settings` turn on.
fn assert_levels_detect(first: u64, settings: &str, bug: Bug) {
    let settings = ["fallback=0", "upgrade=0"].into_iter().chain(settings.split(','));
    let options = Options {
        family: Family::Levels,
        clients: Some(1),
        settings: settings.map(|text| Setting::parse(text).unwrap()).collect(),
        planted: bug.into(),
        ..Options::default()
    };
    find_failing_seed(first.., &options, OnlyWithBug);
}

#[test]
#[ignore = "slow: runs seeds until one fails"]
fn a_kept_duplicate_is_detected() {
    assert_levels_detect(0, "flapping=0,lost-responses=1,late-attempts=1", Bug::DuplicatesKept);
}

#[test]
#[ignore = "slow: runs seeds until one fails"]
fn bugs_in_the_switch_between_log_and_overlays_are_detected() {
    for (first, bug) in [
        (3, Bug::LogTailIgnored),
        (3, Bug::OverlayMarksIgnored),
        (5, Bug::AttemptAfterFallback),
        (27, Bug::BlindStrictWrite),
        (2, Bug::NoLeaderContext),
        (10, Bug::ContextBeforeOwnEntry),
    ] {
        assert_levels_detect(first, "flapping=1,lost-responses=0,late-attempts=0", bug);
    }
}

/// Release 2 had this bug. It is too rare for the default sweep to find it reliably.
#[test]
#[ignore = "slow: searches many seeds"]
fn token_applied_to_another_range_is_detected() {
    // With three nodes, each node that misses a split is a primary.
    let options = Options {
        family: Family::Network,
        nodes: Some(3),
        clients: Some(8),
        workloads: vec![Workload::Tokens],
        planted: Bug::TokenInAnyRange.into(),
        ..Options::default()
    };
    find_failing_seed(42.., &options, Text("tokens: vanished"));
}

#[test]
#[ignore = "extended"]
fn lease_read_despite_a_wrong_clock_is_detected() {
    let settings = ["lease-bound-millis=100", "regions=0"];
    let problems_of =
        |planted| problems_with_settings(&settings, &[Fault::ClockSkew(1, 400)], planted);
    let problems = problems_of(Bug::LeaseDespiteWrongClock.into());
    assert!(problems.iter().any(|it| it.contains("lease read although")), "{problems:?}");
    assert_eq!(problems_of(Bugs::default()), [""; 0]);
}

/// Searches runs of one workload in one range, with further `settings`, and without the slow final checks.
fn assert_workload_detects(
    first: u64,
    family: Family,
    work: Workload,
    settings: &str,
    bug: Bug,
    symptom: Symptom,
) {
    let settings = ["liveness=0", "rolling-restart=0", "idle-fault=0", "ranges=1"]
        .into_iter()
        .chain(settings.split_terminator(','));
    let options = Options {
        family,
        workloads: vec![work],
        settings: settings.map(|text| Setting::parse(text).unwrap()).collect(),
        planted: bug.into(),
        ..Options::default()
    };
    find_failing_seed(first.., &options, symptom);
}

macro_rules! workload_controls {
    ($($name:ident: $bug:ident in $family:ident $work:ident $settings:literal from $first:literal causes $symptom:expr,)*) => {$(
        #[test]
        #[ignore = "extended: searches for a planted bug"]
        fn $name() {
            assert_workload_detects($first, Family::$family, Workload::$work, $settings, Bug::$bug, $symptom);
        }
    )*};
}

workload_controls! {
    row_without_seed: RowWithoutSeed in All Mixed "" from 0 causes Text("nonlinearizable"),
    base_while_fresh: BaseWhileFresh in All Mixed "absorb-keys=1,keys=8" from 2 causes Text("vanished"),
    snapshot_without_clock: SnapshotWithoutClock in All Mixed "purge-entries=20,kept-entries=3" from 6 causes OnlyWithBug,
    ignore_tokens: IgnoreTokens in All Sessions "" from 0 causes Text("read-your-writes"),
    watch_skips_history: WatchSkipsHistory in All Watches "small-watch-buffers=1" from 0 causes Text("watches: lost"),
    watch_misses_snapshot: FeedOverSnapshot in All Watches "purge-entries=20,kept-entries=3" from 43 causes Text("watches: lost"),
    tentative_after_commit: WatchCommittedAsTentative in All Await "" from 10 causes Text("tentative after it was committed"),
    etcd_revision_not_stored: ForgetRevisions in Crashes Etcd "" from 0 causes Text("was acknowledged after"),
    model_context_ignored: LogIgnoresContexts in Network Model "" from 2 causes Text("no write can have replaced it"),
    model_sibling_dropped: LatestSibling in Network EventualModel "" from 4 causes Text("eventual-model: partial"),
    model_batch_half_applied: HalfBatches in Network StrongModel "" from 10 causes Text("strong-model: misapplied"),
    model_index_lags: IndexAfterValue in Network Model "" from 1 causes Text("model: misread"),
    model_page_border_lost: LoseBorderRow in Network Model "" from 8 causes Text("model: misread"),
}

/// Searches the default sweep. If the bug needs one of `needed`, skips the seeds without these workloads.
fn assert_default_sweep_detects(first: u64, bug: Bug, needed: &[Workload], symptom: Symptom) {
    let options = Options { planted: bug.into(), ..Options::default() };
    let seeds = (first..).filter(|seed| {
        let workloads = Plan::from_seed(*seed, &options).workloads;
        needed.is_empty() || needed.iter().any(|it| workloads.contains(it))
    });
    find_failing_seed(seeds, &options, symptom);
}

macro_rules! default_sweep_controls {
    ($($name:ident: $bug:ident $(in $needed:ident)? from $first:literal causes $symptom:expr,)*) => {$(
        #[test]
        #[ignore = "slow: runs seeds until one fails"]
        fn $name() {
            assert_default_sweep_detects($first, Bug::$bug, &[$(Workload::$needed)?], $symptom);
        }
    )*};
}

// The simulator passed while release 2 had these bugs.
default_sweep_controls! {
    unverified_snapshot: UnverifiedSnapshot in Sequential from 161 causes Text("the earlier write"),
    transfer_without_timeout: TransferWithoutTimeout from 152 causes OnlyWithBug,
    absorb_whole_keys: AbsorbWholeKeys in LargeValues from 103 causes Text("oversized log entry"),
    delay_as_clock_offset: DelayAsClockOffset from 19 causes Text("unjustified CLOCK_OFFSET"),
    counter_expires_in_parts: CounterExpiresInParts in Counters from 295 causes Text("counters: partial"),
    default_ttl_for_leased_keys: DefaultTtlForLeasedKeys in Leases from 84 causes Text("leases: vanished"),
    delete_always_counts: DeleteAlwaysCounts from 5 causes OnlyWithBug,
    estimate_ignores_losses: EstimateIgnoresLosses from 57 causes Text("estimate of"),
    no_check_quorum: NoCheckQuorum from 1 causes OnlyWithBug,
    ignore_stalled_disk: IgnoreStalledDisk from 9 causes OnlyWithBug,
    quiesced_after_restart: QuiescedAfterRestart from 48 causes OnlyWithBug,
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn misplaced_trust_in_a_process_is_detected() {
    for (first, bug) in [
        (0, Bug::TrustAnyProcess),
        (1, Bug::ServeWithoutMembership),
        (29, Bug::DiscardLastCopy),
        (4, Bug::OldCopyKeepsDots),
    ] {
        let options =
            Options { family: Family::Accidents, planted: bug.into(), ..Options::default() };
        find_failing_seed(first.., &options, OnlyWithBug);
    }
}
