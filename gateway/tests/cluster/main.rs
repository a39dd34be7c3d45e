//! Gateways of four nodes in one process, on real groups with simulated network and disks. Four
//! nodes and three replicas: some ranges have no replica where they are asked for.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod access;
mod access_calls;
mod aggregates;
mod authors;
mod availability;
mod busy_ranges;
mod clocks;
mod console;
mod converge;
mod counted;
mod eviction;
mod explain;
mod failures;
mod fuzz;
mod indexes;
mod keys;
mod leases;
mod levels;
mod merges;
mod mixed_merges;
mod mixed_splits;
mod mixed_transactions;
mod moves;
mod pipelines;
mod planes;
mod receipts;
mod replays;
mod scans;
mod session_histories;
mod session_splits;
mod sessions;
mod skewed_scans;
mod splits;
mod tentative;
mod transactions;
mod triples;
mod typed_keys;
mod unique;
mod upgrades;
mod user_limits;
mod watches;
mod wire;
mod world;
