//! Keys that are written in both stores, on whole gateways in one process, by seed: eventual and
//! strong writes of the same keys through cuts, kills and lost power. What the log committed is one
//! history; nothing acknowledged is lost, nothing replaced comes back, and no overlay is left.
//!
//! `QUORATE_SEEDS` sets how many seeds each test runs, and `QUORATE_SEED` the first one. The
//! negative controls plant a bug, and fail if no seed detects it.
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
