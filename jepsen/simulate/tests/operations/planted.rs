//! Negative controls: the ordinary random runs must find each planted bug in backups, feeds and links.
//! Each search starts at a seed that once exposed the bug, and continues with later seeds.

use quorate_seeds::{any_seed_finds, number_from};
use quorate_types::planted::Bug;

use crate::run::{run_lifetimes_seed, run_seed};

macro_rules! controls {
    ($run:ident; $($name:ident: $bug:ident from $first:literal causes $symptom:literal,)*) => {$(
        #[test]
        #[ignore = "slow: runs seeds until one fails"]
        fn $name() {
            let violation = |seed| $run(seed, Bug::$bug.into()).violation;
            let find = |seed| violation(seed).filter(|it| it.contains($symptom));
            let first = number_from("QUORATE_SEED").unwrap_or($first);
            let count = number_from("QUORATE_SEEDS").unwrap_or(1_000);
            assert!(any_seed_finds(first..first + count, find));
        }
    )*};
}

controls! {
    run_seed;
    shared_incarnations: SharedIncarnations from 0 causes "differs from its source",
    alter_breaks_restore: AlterBreaksRestore from 211 causes "failed to restore",
    restore_without_geography: RestoreWithoutGeography from 13 causes "has lease_reads_ms",
    restore_opens_early: RestoreOpensEarly from 0 causes "before its unique index",
    restore_newest_backup: RestoreNewestBackup from 2 causes "no keyspace",
    watch_forgets_old_ranges: WatchForgetsOldRanges from 21 causes " skipped ",
    link_writes_before_pairing: LinkWritesBeforePairing from 18 causes ", not Cell",
    link_restored_counters: LinkRestoredCounters from 70 causes ", not Cell",
    link_ignores_leases: LinkIgnoresLeases from 11 causes "expiry: Lease",
    copy_waits_for_idle_ranges: CopyWaitsForIdleRanges from 8 causes "does not catch up",
    copy_ignores_expiries: CopyIgnoresExpiries from 24 causes " has lost ",
    copy_without_leases: CopyWithoutLeases from 2 causes "expiry: Lease",
    copy_applies_own_rules: CopyAppliesOwnRules from 6 causes "does not catch up",
}

controls! {
    run_lifetimes_seed;
    link_takes_expiry_for_delete: LinkTakesExpiryForDelete from 0 causes " has lost ",
    link_keeps_no_history: LinkKeepsNoHistory from 0 causes "should not exist",
    backup_keeps_no_history: BackupKeepsNoHistory from 0 causes "/restored has ",
}
