//! Seeded in-process tests of eventual and strong writes to the same keys, under partitions, kills and
//! power loss. The log commits a single history, no acknowledged write is lost, no replaced value
//! reappears, and all overlays drain.
//!
//! `QUORATE_SEEDS` sets the number of seeds per test (three by default), and `QUORATE_SEED` the first one.
//! The negative controls plant a bug, and fail if no seed detects it.
//!
//! A run is fully deterministic only if tokio is built with `--cfg tokio_unstable`. Otherwise tokio
//! wakes the tasks that wait for one value in random order.

mod backpressure;
mod checks;
mod clients;
mod fences;
mod ladders;
mod leases;
mod ledger;
mod planted_bugs;
mod redelivery;
mod regressions;
mod requests;
mod retirement;
mod run;
mod scans;
mod scenarios;
mod sessions;
mod storm;
mod tentative_checker;
mod typed;
mod watching;
mod world;
