//! A model-based test of operations in combination.
//!
//! A seed draws a sequence of steps on two simulated clusters: keyspace, index and range changes, links,
//! backups, restores, feeds, crashes and partitions, among writes of every type with TTLs and leases. The
//! steps use the real client, gRPC services and backup library. Contents and options are compared with a
//! model, which is a map for each keyspace.
//!
//! `run` draws the steps. `writes`, `keyspaces`, `links`, `backups` and `feeds` execute them, and `compare`
//! checks the clusters against `model`. `cluster` is the simulated environment. `mix` weights the
//! steps, and `scenarios` has fixed sequences. Runs about lifetimes add touches, `outages` and slow backups.
//!
//! `losses` recovers ranges while `readers`, backups and a link run concurrently. `rollbacks` restores nodes from snapshots.
//!
//! `QUORATE_SEEDS` sets the number of seeds, and `QUORATE_SEED` the first one. `QUORATE_PRINT_STEPS=1` also
//! prints the steps of seeds that pass.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod backups;
mod cluster;
mod compare;
mod feeds;
mod keyspaces;
mod links;
mod losses;
mod mix;
mod model;
mod outages;
mod planted;
mod readers;
mod rollbacks;
mod run;
mod scenarios;
mod writes;

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::Mutex;
use quorate_seeds::{number_from, run_seeds_in_parallel, seeds};
use quorate_types::planted::Bugs;

use crate::run::{Outcome, run_lifetimes_seed, run_seed};

/// Runs seeds, and returns how often each kind of step took effect.
fn check_seeds(
    seeds: Range<u64>,
    run_seed: fn(u64, Bugs) -> Outcome,
) -> BTreeMap<&'static str, u64> {
    let (effects, failed) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    run_seeds_in_parallel(seeds, |seed| {
        let outcome = run_seed(seed, Bugs::default());
        for (kind, count) in outcome.effects {
            *effects.lock().entry(kind).or_default() += count;
        }
        if outcome.violation.is_some() || number_from("QUORATE_PRINT_STEPS").is_some() {
            println!("{}", outcome.log.join("\n"));
        }
        if let Some(violation) = outcome.violation {
            println!("seed {seed} failed: {violation}");
            failed.lock().push(seed);
        }
        1
    });
    let (effects, failed) = (effects.into_inner(), failed.into_inner());
    println!("steps that took effect: {effects:?}");
    assert!(failed.is_empty(), "seeds {failed:?} fail");
    effects
}

fn clusters_match_the_model() {
    check_seeds(seeds(4), run_seed);
}

fn values_outlive_outages_and_slow_backups() {
    check_seeds(seeds(1), run_lifetimes_seed);
}

#[test]
#[ignore = "slow: 30 seeds"]
fn values_outlive_every_kind_of_outage() {
    let effects = check_seeds(1..31, run_lifetimes_seed);
    for kind in ["conflict", "lease", "outage", "overrule", "revoke", "slow backup", "touch"] {
        assert!(effects.contains_key(kind), "no `{kind}` took effect");
    }
}

fn readers_learn_of_lost_writes() {
    check_seeds(seeds(3), losses::run_seed);
}

#[test]
#[ignore = "slow: 100 seeds"]
fn clusters_match_the_model_after_every_kind_of_step() {
    let effects = check_seeds(4..104, run_seed);
    for kind in run::EFFECTS {
        assert!(effects.contains_key(kind), "no `{kind}` took effect");
    }
}

#[test]
#[ignore = "extended"]
fn seed_determines_the_run() {
    let seed = seeds(1).start;
    assert_eq!(run_seed(seed, Bugs::default()).log, run_seed(seed, Bugs::default()).log);
}

quorate_seeds::seeded_tests!(
    clusters_match_the_model,
    values_outlive_outages_and_slow_backups,
    readers_learn_of_lost_writes
);
