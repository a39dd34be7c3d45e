//! Negative controls: the ordinary random runs must find each planted bug in backups, feeds and links.
//! Each search starts at a seed that once exposed the bug, and continues with later seeds.

use quorate_seeds::{any_seed_finds, number_from};
use quorate_types::planted::Bug;

use crate::run::run_seed;

macro_rules! controls {
    ($($name:ident: $bug:ident from $first:literal,)*) => {$(
        #[test]
        #[ignore = "slow: runs seeds until one fails"]
        fn $name() {
            let find = |seed| run_seed(seed, Bug::$bug.into()).violation;
            let first = number_from("QUORATE_SEED").unwrap_or($first);
            let count = number_from("QUORATE_SEEDS").unwrap_or(1_000);
            assert!(any_seed_finds(first..first + count, find));
        }
    )*};
}

controls! {
    shared_incarnations: SharedIncarnations from 0,
    alter_breaks_restore: AlterBreaksRestore from 211,
    restore_without_geography: RestoreWithoutGeography from 13,
    restore_opens_early: RestoreOpensEarly from 0,
    restore_newest_backup: RestoreNewestBackup from 2,
    watch_forgets_old_ranges: WatchForgetsOldRanges from 21,
    link_writes_before_pairing: LinkWritesBeforePairing from 18,
    link_restored_counters: LinkRestoredCounters from 70,
    link_ignores_leases: LinkIgnoresLeases from 11,
    copy_waits_for_idle_ranges: CopyWaitsForIdleRanges from 8,
    copy_ignores_expiries: CopyIgnoresExpiries from 24,
    copy_without_leases: CopyWithoutLeases from 2,
    copy_applies_own_rules: CopyAppliesOwnRules from 6,
}
