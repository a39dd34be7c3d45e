//! Seeded in-process tests of eventual and strong writes to the same keys, under partitions, kills and
//! power loss. The log commits a single history, no acknowledged write is lost, no replaced value
//! reappears, and all overlays drain.
//!
//! `QUORATE_SEEDS` sets the number of seeds per test, and `QUORATE_SEED` the first one. The negative
//! controls plant a bug, and fail if no seed detects it.
//!
//! A run is fully deterministic only if tokio is built with `--cfg tokio_unstable`. Otherwise tokio
//! wakes the tasks that wait for one value in random order.

mod asking;
mod clients;
mod closing;
mod fences;
mod held;
mod judge;
mod ladders;
mod leases;
mod ledger;
mod mistakes;
mod redelivery;
mod regressions;
mod run;
mod scans;
mod scenarios;
mod sessions;
mod storm;
mod twice;
mod typed;
mod watching;
mod world;
