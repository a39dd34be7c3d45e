//! Negative controls: the ordinary random runs must find each planted bug in backups, feeds and links.

use quorate_seeds::{any_seed_finds, seeds};
use quorate_types::planted::Bug;

use crate::run::run_seed;

macro_rules! controls {
    ($($name:ident: $bug:ident,)*) => {$(
        #[test]
        #[ignore = "slow: runs seeds until one fails"]
        fn $name() {
            let find = |seed| run_seed(seed, Bug::$bug.into()).violation;
            assert!(any_seed_finds(seeds(1_000), find));
        }
    )*};
}

controls! {
    shared_incarnations: SharedIncarnations,
    alter_breaks_restore: AlterBreaksRestore,
    restore_without_geography: RestoreWithoutGeography,
    restore_opens_early: RestoreOpensEarly,
    restore_newest_backup: RestoreNewestBackup,
    watch_forgets_old_ranges: WatchForgetsOldRanges,
    link_writes_before_pairing: LinkWritesBeforePairing,
    link_restored_counters: LinkRestoredCounters,
    link_ignores_leases: LinkIgnoresLeases,
    copy_waits_for_idle_ranges: CopyWaitsForIdleRanges,
    copy_ignores_expiries: CopyIgnoresExpiries,
    copy_without_leases: CopyWithoutLeases,
    copy_applies_own_rules: CopyAppliesOwnRules,
}
