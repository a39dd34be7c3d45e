//! Planted bugs that only a simulation can trigger must be detected.
//!
//! A search runs the seeds whose plans have what its bug needs, so it does not depend on where it starts.
//! `QUORATE_SEED` sets that start, and `QUORATE_SHARE=N` counts the detections in N such seeds.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::time::Duration;

use quorate_seeds::{any_seed_finds, number_from};
use quorate_simulate::{
    Family, Fault, Options, Plan, RunHandle, ScheduledFault, Setting, Workload, run,
};
use quorate_types::planted::{Bug, Bugs};

/// Maximum number of runs per bug.
const RUNS_MAX: u64 = 100;
/// Searches skip longer runs, which cost several short ones each.
const TIME_MAX: Duration = Duration::from_secs(8);
/// A search has none of these final phases unless it enables one.
const QUICK_END: &str = "liveness=0 rolling-restart=0 idle-fault=0 overload=0 sudden-requests=0";
const HOUR_MS: i64 = 3_600_000;

/// Parses words that name a scenario or a workload, or that set `nodes`, `clients`, `seconds` or a setting.
fn options(words: &str, planted: Bugs) -> Options {
    let mut options = Options { planted, ..Options::default() };
    for word in words.split_whitespace() {
        match word.split_once('=') {
            Some(("nodes", count)) => options.nodes = Some(count.parse().unwrap()),
            Some(("clients", count)) => options.clients = Some(count.parse().unwrap()),
            Some(("seconds", it)) => options.time = Some(Duration::from_secs(it.parse().unwrap())),
            Some(_) => options.settings.push(Setting::parse(word).unwrap()),
            None => match Family::from_name(word) {
                Ok(family) => options.family = family,
                Err(_) => options.workloads.push(Workload::from_name(word).unwrap()),
            },
        }
    }
    options
}

fn problems_of(plan: &Plan) -> Vec<String> {
    let outcome = run(plan, &RunHandle::new(false));
    outcome.violations.into_iter().chain(outcome.tolerated).map(|it| it.text).collect()
}

/// Runs the plans that `filters` accept until a problem contains `symptom`. An empty symptom is for a bug that no
/// one check is specific to: the same plan must then pass without the bug.
fn assert_detected(bug: Bug, words: &str, filters: &[fn(&Plan) -> bool], symptom: &str) {
    let options = options(&format!("{QUICK_END} {words}"), bug.into());
    let plans =
        (number_from("QUORATE_SEED").unwrap_or(0)..).map(|it| Plan::from_seed(it, &options));
    let plans = plans.filter(|it| {
        it.time <= options.time.unwrap_or(TIME_MAX) && filters.iter().all(|accepts| accepts(it))
    });
    let find = |number| {
        let plan = plans.clone().nth(number as usize)?;
        let problems = problems_of(&plan);
        println!("run {number} has seed {}, and these problems: {problems:?}", plan.seed);
        let problem = problems.into_iter().find(|it| it.contains(symptom))?;
        let without_bug = Plan { planted: Bugs::default(), ..plan };
        (!symptom.is_empty() || problems_of(&without_bug).is_empty()).then_some(problem)
    };
    assert!(any_seed_finds(0..RUNS_MAX, find), "{bug:?} is not detected in {RUNS_MAX} runs");
}

/// Accepts the plans with at least `$count` faults that match, or one.
macro_rules! has {
    ($count:literal of $fault:pat) => {
        |plan| plan.faults.iter().filter(|it| matches!(it.fault, $fault)).count() >= $count
    };
    ($fault:pat) => { has!(1 of $fault) };
}

/// Makes a test of each `name: bug in "options" [if plan filter] => "symptom"`, with the attribute `$tier`.
macro_rules! searches {
    (#[$tier:meta] $($name:ident: $bug:ident in $words:literal $(if $filter:expr)? => $symptom:literal,)*) => {$(
        #[test]
        #[$tier]
        fn $name() {
            let filters: &[fn(&Plan) -> bool] = &[$($filter)?];
            assert_detected(Bug::$bug, $words, filters, $symptom);
        }
    )*};
}

searches! {
    #[ignore = "extended: searches for a planted bug"]
    single_lying_sync: LyingSync in "crashes registers" if has!(Fault::PowerCutAll) => "",
    reused_replica_number: ReuseReplicaNumber in "topology registers nodes=4" if has!(3 of Fault::Move { .. }) => "",
    index_after_value: IndexAfterValue in "index" => "the index lacks",
    index_entry_believed: TrustEntries in "eventual-index" => "the index lacks",
    unique_without_claims: IgnoreClaims in "unique" => "two keys have the term",
    row_without_seed: RowWithoutSeed in "mixed ranges=1" => "nonlinearizable",
    base_while_fresh: BaseWhileFresh in "mixed ranges=1 absorb-keys=1 keys=8" => "vanished",
    snapshot_without_clock: SnapshotWithoutClock in "mixed ranges=1 purge-entries=4 kept-entries=1" => "",
    mixed_context_ignored: LogIgnoresContexts in "mixed ranges=1" => "nonlinearizable",
    ignore_tokens: IgnoreTokens in "sessions ranges=1" => "read-your-writes",
    watch_skips_history: WatchSkipsHistory in "watches small-watch-buffers=1" => "watches: lost",
    watch_misses_snapshot: FeedOverSnapshot in "network watches nodes=3 clients=8 purge-entries=4 kept-entries=1 flush-millis=100" if has!(Fault::Isolate(_)) => "watches: lost",
    tentative_after_commit: WatchCommittedAsTentative in "calm await clients=8 seconds=3 pause-millis=20 small-watch-buffers=1" => "tentative after it was committed",
    etcd_revision_not_stored: ForgetRevisions in "crashes etcd" => "was acknowledged after",
    etcd_txn_reads_early: ReadBeforeApplied in "network etcd" => "etcd: wrong response",
    etcd_watch_skips_history: WatchSkipsHistory in "etcd" => "differs from the log",
    model_context_ignored: LogIgnoresContexts in "network model" => "no write can have replaced it",
    model_sibling_dropped: LatestSibling in "network eventual-model" => "eventual-model: partial",
    model_batch_half_applied: HalfBatches in "network strong-model" => "strong-model: vanished",
    model_index_lags: IndexAfterValue in "network model" => "model: misread",
    model_page_border_lost: LoseBorderRow in "network model" => "model: misread",
    levels_unseen_value_replaced: TentativeAsPut in "levels" => "no write was allowed to replace",
    levels_context_ignored: LogIgnoresContexts in "levels" => "no write was allowed to replace",
    trust_any_process: TrustAnyProcess in "accidents" => "",
    serve_without_membership: ServeWithoutMembership in "accidents" => "",
    discard_last_copy: DiscardLastCopy in "accidents nodes=5" => "",
    old_copy_keeps_dots: OldCopyKeepsDots in "accidents" => "",
}

searches! {
    #[ignore = "slow: runs seeds until one fails"]
    hint_revives_collected: ReviveCollected in "crashes siblings nodes=4 clients=6 seconds=6 replication=3" if stops_two_nodes_in_turn => "",
    // Two transactions must interleave their steps: many clients use few keys, each in its own range.
    unreserved_compare_keys: ReserveOnlyWrites in "calm transactions clients=16 seconds=2 ranges=8 keys=6 pause-millis=10" => "a cycle",
    duplicate_kept: DuplicatesKept in "levels clients=1 fallback=0 flapping=0 lost-responses=1 late-attempts=1" => "",
    // The switch between the log and the overlays.
    log_tail_ignored: LogTailIgnored in "levels clients=1" if only_flaps => "",
    overlay_marks_ignored: OverlayMarksIgnored in "levels clients=1" if only_flaps => "",
    attempt_after_fallback: AttemptAfterFallback in "levels clients=1" if only_flaps => "",
    strict_write_without_read: BlindStrictWrite in "levels clients=1" if only_flaps => "",
    quorum_write_without_context: NoLeaderContext in "levels clients=1" if only_flaps => "",
    context_before_own_entry: ContextBeforeOwnEntry in "levels clients=1" if only_flaps => "",
    // Release 2 had the following bugs. With three nodes, each node that misses a split is a primary.
    token_in_any_range: TokenInAnyRange in "network tokens nodes=3 clients=8 seconds=20 pause-millis=30" if isolates_a_node_early => "",
    unverified_snapshot: UnverifiedSnapshot in "clocks sequential" if has!(3 of Fault::ClockJump(..)) => "the earlier write",
    transfer_without_timeout: TransferWithoutTimeout in "calm registers seconds=1 idle-fault=1" => "",
    absorb_whole_keys: AbsorbWholeKeys in "" if has_large_siblings => "oversized log entry",
    delay_as_clock_offset: DelayAsClockOffset in "network" if has!(Fault::DelayInbound(_, 600..)) => "unjustified CLOCK_OFFSET",
    counter_expires_in_parts: CounterExpiresInParts in "counters" => "counters: partial",
    default_ttl_for_leased_keys: DefaultTtlForLeasedKeys in "leases" => "leases: vanished",
    delete_always_counts: DeleteAlwaysCounts in "siblings" => "",
    estimate_ignores_losses: EstimateIgnoresLosses in "network siblings" => "estimate of",
    no_check_quorum: NoCheckQuorum in "network registers liveness=1" if deafens_a_node => "",
    pause_as_partition: PauseAsPartition in "calm registers seconds=1 sudden-requests=1" => "after a pause",
    ignore_stalled_disk: IgnoreStalledDisk in "disks mixed liveness=1" if |it| lasting(it).any(|it| matches!(it.fault, Fault::StallDisk(_))) => "",
    admit_everything: AdmitEverything in "calm registers seconds=1 overload=1" => "after a stall",
    serve_late_writes: ServeLateWrites in "calm registers seconds=1 overload=1" => "after a stall",
    quiesced_after_restart: QuiescedAfterRestart in "calm registers seconds=1 rolling-restart=1" => "",
}

/// Whether `levels` has its episodes of flapping, and no others that are optional.
fn only_flaps(plan: &Plan) -> bool {
    let it = &plan.settings;
    it.flaps && !(it.forces_fallback || it.loses_responses || it.holds_attempts)
}

/// Whether the plan writes large values, and has the memory for several at once.
fn has_large_siblings(plan: &Plan) -> bool {
    let (bytes, memory_bytes) = (plan.settings.value_max_bytes, plan.settings.memory_bytes as u64);
    plan.workloads.contains(&Workload::LargeValues)
        && (384 << 10..memory_bytes / 8).contains(&bytes)
}

/// Whether a node can be a stand-in for a while before it stops too, and keeps its hints until the end.
fn stops_two_nodes_in_turn(plan: &Plan) -> bool {
    matches!(Vec::from_iter(lasting(plan))[..], [first, second]
        if first.at + plan.time / 8 < second.at && second.at < plan.time / 2)
}

/// The faults that are still in effect when the workload ends.
fn lasting(plan: &Plan) -> impl Iterator<Item = &ScheduledFault> {
    plan.faults.iter().filter(|it| it.at + it.duration > plan.time)
}

/// Whether the only lasting fault leaves one node without incoming messages.
fn deafens_a_node(plan: &Plan) -> bool {
    let is_deaf = |fault| matches!(fault, Fault::OneWayPartition(bits) if bits.count_zeros() == 1);
    matches!(Vec::from_iter(lasting(plan))[..], [it] if is_deaf(it.fault))
}

/// Whether the only lasting fault isolates a node for most of the run.
fn isolates_a_node_early(plan: &Plan) -> bool {
    matches!(Vec::from_iter(lasting(plan))[..], [it]
        if matches!(it.fault, Fault::Isolate(_)) && it.at < plan.time / 4)
}

/// The problems of three nodes that run the register workload with exactly these faults, all at once.
fn problems_with(words: &str, faults: &[Fault], planted: Bugs) -> Vec<String> {
    let plain = "calm registers nodes=3 clients=6 seconds=5 keys=2 pause-millis=20 liveness=0";
    let (at, duration) = (Duration::from_millis(500), Duration::from_secs(4));
    let schedule = |(number, &fault)| ScheduledFault { number, at, duration, fault };
    let faults = faults.iter().enumerate().map(schedule).collect();
    let options = options(&format!("{plain} {words}"), planted);
    problems_of(&Plan { faults, ..Plan::from_seed(0, &options) })
}

#[test]
#[ignore = "extended"]
fn ignoring_future_revisions_is_detected() {
    let faults = [0, 1, 2].map(|node| Fault::ClockSkew(node, HOUR_MS));
    let problems = problems_with("", &faults, Bug::IgnoreFutureRevisions.into());
    assert!(problems.iter().any(|it| it.starts_with("corrected clocks")), "{problems:?}");
    assert_eq!(problems_with("", &faults, Bugs::default()), [""; 0]);
}

/// An isolated leader whose clock is set back keeps trusting its lease.
#[test]
#[ignore = "extended"]
fn wall_clock_lease_is_detected() {
    let bug = Bugs::from(Bug::LeaseByWallClock);
    let faults = |node| [Fault::Isolate(node), Fault::ClockSkew(node, -HOUR_MS)];
    let has_stale_read = |node: &u64| {
        let problems = problems_with("", &faults(*node), bug);
        println!("node {node}: {problems:?}");
        problems.iter().any(|it| it.starts_with("receipt: staleness of 0 ms"))
    };
    let leader = (0..3).find(has_stale_read).expect("a stale linearizable read");
    // It takes both the bug and the wrong clock.
    assert_eq!(problems_with("", &faults(leader), Bugs::default()), [""; 0]);
    assert_eq!(problems_with("", &[Fault::Isolate(leader)], bug), [""; 0]);
}

#[test]
#[ignore = "extended"]
fn lease_read_despite_a_wrong_clock_is_detected() {
    let problems_of =
        |planted| problems_with("lease-bound-millis=100", &[Fault::ClockSkew(1, 400)], planted);
    let problems = problems_of(Bug::LeaseDespiteWrongClock.into());
    assert!(problems.iter().any(|it| it.contains("lease read although")), "{problems:?}");
    assert_eq!(problems_of(Bugs::default()), [""; 0]);
}
