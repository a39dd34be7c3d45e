//! Seeded simulations of the eventual store in one process, on a simulated network and disks. They
//! check the guarantees about lost and resurrected writes, convergence, deletes and counters.
//!
//! `QUORATE_SEEDS` sets how many seeds each test runs, and `QUORATE_SEED` the first one. The
//! negative controls plant a bug, and fail if no seed detects it.
//!
//! A run is fully deterministic only if tokio is built with `--cfg tokio_unstable`. Otherwise tokio
//! wakes the tasks that wait for one value in random order.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod clients;
mod closing;
mod converge;
mod counters;
mod deletes;
mod expiry;
mod flapping;
mod large_keys;
mod memory;
mod merkle;
mod network;
mod oracle;
mod planted_bugs;
mod regressions;
mod retries;
mod run;
mod storm;
mod world;
